"""Converts between the blocking and the asyncio client, for code that serves both kinds."""

import asyncio
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any, TypeVar

from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.blocking.client import Statehouse
from statehouse._client.calls.scope import Scope
from statehouse._client.session.drivers import (
    AsyncSession,
    BlockingSession,
    InlineSession,
    WorkerSession,
    open_session,
)
from statehouse._client.session.drivers import run_inline as run_inline
from statehouse._client.transport.local.transport import LocalTransport
from statehouse._shared.threads import in_thread
from statehouse.config import ClientConfig

Client = TypeVar("Client", Statehouse, AsyncStatehouse)
Result = TypeVar("Result")


def inline_view(client: Statehouse) -> AsyncStatehouse:
    """Return the asyncio API over a blocking client's connections. Drive it with `run_inline`."""
    return _new_client(
        AsyncStatehouse, InlineSession(session_of(client)), client, owns_session=False
    )


def new_blocking_client(like: Statehouse | AsyncStatehouse) -> Statehouse:
    """Create a blocking client with its own connections, and another's settings and scope."""
    session = open_session(BlockingSession, config_of(like))
    return _new_client(Statehouse, session, like, owns_session=True)


def new_async_client(like: Statehouse | AsyncStatehouse) -> AsyncStatehouse:
    """Create an asyncio client with its own connections, and another's settings and scope."""
    session = open_session(AsyncSession, config_of(like))
    return _new_client(AsyncStatehouse, session, like, owns_session=True)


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
    with closing(WorkerSession(session_of(client))) as session:
        blocking_view = _new_client(Statehouse, session, client, owns_session=False)
        return await in_thread(function, blocking_view)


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
    session = session_of(client).without_root_spans()
    return _new_client(type(client), session, client, owns_session=False)


def session_of(client: Statehouse | AsyncStatehouse) -> Any:
    return client._session  # a view shares its connections


def _local_transport(client: Statehouse | AsyncStatehouse) -> LocalTransport | None:
    transport = session_of(client).nodes.transport  # no public option decides when a node stops
    return transport if isinstance(transport, LocalTransport) else None


def config_of(client: Statehouse | AsyncStatehouse) -> ClientConfig:
    """Return the settings that a client shares with its views."""
    return client._config  # has the credentials, which no public property shows


def scope_of(client: Statehouse | AsyncStatehouse) -> Scope:
    return client._scope  # a view reads the same namespace and point


def _new_client(
    kind: type[Client], session: Any, like: Statehouse | AsyncStatehouse, *, owns_session: bool
) -> Client:
    create = kind._on_session  # the public constructor opens a session of its own
    return create(session, config_of(like), scope_of(like), owns_session=owns_session)
