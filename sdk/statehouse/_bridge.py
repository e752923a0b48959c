"""Converts between the blocking and the asyncio client, for integrations that serve both kinds."""

from typing import NamedTuple, TypeVar

from statehouse._async.client import AsyncStatehouse
from statehouse._session.drivers import (
    AsyncSession,
    BlockingSession,
    InlineSession,
    open_session,
    run_inline,
)
from statehouse._sync.client import Statehouse
from statehouse.config import ClientConfig

__all__ = [
    "Location",
    "inline_view",
    "location_of",
    "new_async_client",
    "new_blocking_client",
    "run_inline",
]

Client = TypeVar("Client", Statehouse, AsyncStatehouse)


class Location(NamedTuple):
    """Where a client stores its data."""

    cluster_id: str
    namespace: str


def location_of(client: AsyncStatehouse) -> Location:
    """Return a client's location. The cluster is known once it has made a call."""
    return Location(client._session.cluster_id, client.namespace)


def inline_view(client: Statehouse) -> AsyncStatehouse:
    """Return the asyncio API over a blocking client's connections. Drive it with `run_inline`."""
    return _on_session(AsyncStatehouse, client._config, InlineSession(client._session))


def new_blocking_client(template: AsyncStatehouse) -> Statehouse:
    """Create a blocking client with the same settings and its own connections."""
    return _on_session(
        Statehouse, template._config, open_session(BlockingSession, template._config)
    )


def new_async_client(template: Statehouse) -> AsyncStatehouse:
    """Create an asyncio client with the same settings and its own connections."""
    return _on_session(
        AsyncStatehouse, template._config, open_session(AsyncSession, template._config)
    )


def _on_session(kind: type[Client], config: ClientConfig, session: object) -> Client:
    """Build a client from resolved settings. It lacks the unused `auth` and `cluster`."""
    client = object.__new__(kind)
    vars(client).update(_config=config, _session=session)
    return client
