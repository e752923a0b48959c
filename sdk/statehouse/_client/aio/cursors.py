"""The stored positions of subscriptions."""

from __future__ import annotations

from typing import Unpack

from statehouse_proto.v2 import history_pb2

from statehouse._client.aio.group import AsyncGroup
from statehouse._client.calls import reads, subscription
from statehouse.models.events import (
    MetadataFields,
)
from statehouse.models.history import (
    Cursor,
    ReadOptions,
)


class AsyncCursors(AsyncGroup):
    """The stored positions of subscriptions, available as `AsyncStatehouse.cursors`."""

    async def delete(self, name: str, **metadata: Unpack[MetadataFields]) -> int:
        """Delete the cursor of a subscription.

        Args:
            name: The name of the subscription.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the deletion.

        Raises:
            NotFoundError: There is no such cursor.
            ConflictError: The cursor moved concurrently.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        tx = self._scope.transaction(metadata)
        return await self._session.run(subscription.delete_cursor, tx, name)

    async def list(self, **options: Unpack[ReadOptions]) -> list[Cursor]:
        """List the cursors of all subscriptions in a namespace.

        Args:
            **options: `stale`; see `ReadOptions`.

        Returns:
            The cursors in bytewise order of their names.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = self._scope.request(history_pb2.ListCursorsRequest, options)
        return await self._session.run(reads.items, request, "cursors")
