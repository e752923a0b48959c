"""Converts between the blocking and the asyncio client, and reaches the private parts of either."""

import asyncio
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import TypeVar, cast

from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.aio.driver import AsyncDriver
from statehouse._client.blocking.client import Statehouse
from statehouse._client.calls.scope import Scope
from statehouse._client.session.drivers import AsyncSession, BlockingSession, open_session
from statehouse._client.session.drivers import run_inline as run_inline
from statehouse._client.session.session import Session
from statehouse._client.transport.local.transport import LocalTransport
from statehouse._shared.threads import in_thread
from statehouse._toolkit.view_sessions import InlineSession, WorkerSession
from statehouse.config import ClientConfig
from statehouse.models.history import Head

Client = TypeVar("Client", Statehouse, AsyncStatehouse)
Result = TypeVar("Result")


def inline_view(client: Statehouse) -> AsyncStatehouse:
    """Return the asyncio API over a blocking client's connections. Drive it with `run_inline`."""
    session = InlineSession(client._session)
    return AsyncStatehouse._on_session(session, client._config, client._scope, owns_session=False)


def pinned_view(client: AsyncStatehouse, commit_ts: int) -> AsyncStatehouse:
    """Like `as_of`, but without a call, for a commit at which a read has been served."""
    if not commit_ts:
        return client  # Before the first commit, there is no point to name.
    # Another node may not have that commit yet, so the reads must not be stale.
    return client._with_scope(replace(client._scope, point=Head(commit_ts, b""), stale=False))


def new_blocking_client(like: Statehouse | AsyncStatehouse) -> Statehouse:
    """Create a blocking client with its own connections, and another's settings and scope."""
    session = open_session(BlockingSession, config_of(like))
    return Statehouse._on_session(session, like._config, like._scope, owns_session=True)


def new_async_client(like: Statehouse | AsyncStatehouse) -> AsyncStatehouse:
    """Create an asyncio client with its own connections, and another's settings and scope."""
    session = open_session(AsyncSession, config_of(like))
    return AsyncStatehouse._on_session(session, like._config, like._scope, owns_session=True)


def keep_node_if_dropped(client: Statehouse | AsyncStatehouse, keeps_node: bool) -> None:
    """Set whether a directory's node keeps running if the client is dropped without `close()`."""
    if (transport := _local_transport(client)) is not None:
        transport.keep_node_if_dropped(keeps_node)


def is_node_kept(client: Statehouse | AsyncStatehouse) -> bool:
    """Return whether the node of a client's directory is kept running for a dropped client."""
    transport = _local_transport(client)
    return transport is not None and transport.is_node_kept


async def run_blocking(client: AsyncStatehouse, function: Callable[[], object]) -> None:
    """Call a blocking function: directly for an `inline_view`, and otherwise in a thread."""
    if isinstance(session_of(client), InlineSession):
        function()
    else:
        await in_thread(function)


async def run_in_worker(
    client: AsyncStatehouse, function: Callable[[Statehouse], Result]
) -> Result:
    """Call a function in a new thread, with a blocking client that reads through `client`.

    This keeps a function that alternates between reading and computing off the event loop. If the
    caller is cancelled, the function ends at its next read.
    """
    with closing(WorkerSession(cast("AsyncSession", client._session))) as session:
        view = Statehouse._on_session(session, client._config, client._scope, owns_session=False)
        return await in_thread(function, view)


async def sleep(client: AsyncStatehouse, seconds: float) -> None:
    """Wait: by blocking for an `inline_view`, and otherwise on the event loop."""
    if isinstance(session_of(client), InlineSession):
        time.sleep(seconds)
    else:
        await asyncio.sleep(seconds)


def without_root_spans(client: Client) -> Client:
    """Return a view of a client that adds spans to the current trace, but never starts a trace.

    A framework makes many calls per run, and its tracer may not make the run's span current. Each
    call would then be a trace of its own, and commits would link to those.
    """
    if not config_of(client).tracing:
        return client
    session = client._session.without_root_spans()
    return client._on_session(session, client._config, client._scope, owns_session=False)


def session_of(client: AsyncStatehouse) -> AsyncDriver:
    return client._session  # a view shares its connections


def _local_transport(client: Statehouse | AsyncStatehouse) -> LocalTransport | None:
    transport = cast("Session", client._session).nodes.transport  # only its owner asks, no view
    return transport if isinstance(transport, LocalTransport) else None


def config_of(client: Statehouse | AsyncStatehouse) -> ClientConfig:
    """Return the settings that a client shares with its views."""
    return client._config  # has the credentials, which no public property shows


def scope_of(client: Statehouse | AsyncStatehouse) -> Scope:
    return client._scope  # a view reads the same namespace and point
