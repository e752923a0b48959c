"""The set-up methods of LangGraph's savers and stores for SQLite and PostgreSQL."""

from collections.abc import Callable
from typing import Any, Self

from statehouse.integrations._base.awaitables import OptionalCoroutine, completed
from statehouse.integrations._base.clients import ClientOrUrl, ClientOwner


class SqlReplacement(ClientOwner):
    """A saver or a store that the set-up code of the blocking and asyncio SQL classes works on."""

    @classmethod
    def from_conn_string(
        cls,
        conn_string: ClientOrUrl,
        *,
        pipeline: bool = False,
        pool_config: Any = None,
        **options: Any,
    ) -> Self:
        """Create an instance, for `with` or `async with`.

        Args:
            conn_string: A Statehouse URL or a data directory.
            pipeline: Ignored: concurrent calls always share a connection.
            pool_config: Ignored, for the same reason.
            **options: The other arguments of the constructor.

        Returns:
            The instance.
        """
        constructor: Callable[..., Self] = cls
        return constructor(conn_string, **options)

    def setup(self) -> OptionalCoroutine[None]:
        """Do nothing, not even connect: there are no tables to create. It may be awaited."""
        return completed(None)
