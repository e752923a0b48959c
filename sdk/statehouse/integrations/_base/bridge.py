"""Converts between the blocking and the asyncio client, for integrations that serve both kinds."""

import asyncio
import copy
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
from statehouse.config import ClientConfig

__all__ = [
    "Location",
    "config_of",
    "inline_view",
    "location_of",
    "new_async_client",
    "new_blocking_client",
    "run_blocking",
    "run_inline",
    "sleep",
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


def inline_view(client: Statehouse) -> AsyncStatehouse:
    """Return the asyncio API over a blocking client's connections. Drive it with `run_inline`."""
    return _on_session(AsyncStatehouse, client._config, InlineSession(client._session))


def config_of(client: Statehouse | AsyncStatehouse) -> ClientConfig:
    """Return a client's resolved settings."""
    return client._config


def new_blocking_client(config: ClientConfig) -> Statehouse:
    """Create a blocking client with its own connections."""
    return _on_session(Statehouse, config, open_session(BlockingSession, config))


def new_async_client(config: ClientConfig) -> AsyncStatehouse:
    """Create an asyncio client with its own connections."""
    return _on_session(AsyncStatehouse, config, open_session(AsyncSession, config))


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
    view = copy.copy(client)
    vars(view)["_session"] = client._session.without_root_spans()
    return view


def _on_session(kind: type[Client], config: ClientConfig, session: object) -> Client:
    """Build a client from resolved settings. It lacks the unused `auth` and `cluster`."""
    client = object.__new__(kind)
    vars(client).update(_config=config, _session=session)
    return client
