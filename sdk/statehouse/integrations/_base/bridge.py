"""Converts between the blocking and the asyncio client, for integrations that serve both kinds."""

import asyncio
import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from statehouse._async.client import AsyncStatehouse
from statehouse._session.drivers import (
    AsyncSession,
    BlockingSession,
    InlineSession,
    open_session,
    run_inline,
)
from statehouse._shared.threads import in_thread
from statehouse._sync.client import Statehouse
from statehouse.models.history import Head

__all__ = [
    "Location",
    "inline_view",
    "location_of",
    "new_async_client",
    "new_blocking_client",
    "run_blocking",
    "run_inline",
    "sleep",
    "trusted_head",
    "without_root_spans",
]

Client = TypeVar("Client", Statehouse, AsyncStatehouse)


class Location(NamedTuple):
    """Where a client stores its data."""

    cluster_id: str
    namespace: str


def location_of(client: AsyncStatehouse) -> Location:
    """Return a client's location. The cluster is known once it has made a call."""
    return Location(client._session.cluster_id, client.namespace)


def trusted_head(client: Statehouse | AsyncStatehouse) -> Head | None:
    """Return the head that a client verifies its reads against, if it has one."""
    return client._scope.verified if isinstance(client._scope.verified, Head) else None


def inline_view(client: Statehouse) -> AsyncStatehouse:
    """Return the asyncio API over a blocking client's connections. Drive it with `run_inline`."""
    session = InlineSession(client._session)
    return AsyncStatehouse._on_session(session, client._config, client._scope, owns_session=False)


def new_blocking_client(like: Statehouse | AsyncStatehouse) -> Statehouse:
    """Create a blocking client with its own connections, and another's settings and scope."""
    session = open_session(BlockingSession, like._config)
    return Statehouse._on_session(session, like._config, like._scope, owns_session=True)


def new_async_client(like: Statehouse | AsyncStatehouse) -> AsyncStatehouse:
    """Create an asyncio client with its own connections, and another's settings and scope."""
    session = open_session(AsyncSession, like._config)
    return AsyncStatehouse._on_session(session, like._config, like._scope, owns_session=True)


async def run_blocking(client: AsyncStatehouse, function: Callable[[], object]) -> None:
    """Call a blocking function: directly for an `inline_view`, and otherwise in a thread."""
    if isinstance(client._session, InlineSession):
        function()
    else:
        await in_thread(function)


async def sleep(client: AsyncStatehouse, seconds: float) -> None:
    """Wait: by blocking for an `inline_view`, and otherwise on the event loop."""
    if isinstance(client._session, InlineSession):
        time.sleep(seconds)
    else:
        await asyncio.sleep(seconds)


def without_root_spans(client: Client) -> Client:
    """Return a view of a client that adds spans to the current trace, but never starts a trace.

    A framework makes many calls per run, and its tracer may not make the run's span current. Each
    call would then be a trace of its own, and commits would link to those.
    """
    if not client._config.tracing:
        return client
    session = client._session.without_root_spans()
    return client._on_session(session, client._config, client._scope, owns_session=False)
