"""Starts the console on a client. `statehouse.gateway.server` serves it."""

import secrets
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import NamedTuple

from starlette.types import ASGIApp

from statehouse import AsyncStatehouse
from statehouse.console.app import application
from statehouse.console.nodes import Nodes
from statehouse.console.request_context import Console


class OpenConsole(NamedTuple):
    """The application, the token for its URL, and a function that ends its event streams."""

    app: ASGIApp
    token: str
    end_streams: Callable[[], None]


async def open_console(
    client: AsyncStatehouse,
    warn: Callable[[str], None],
    *,
    url: str | None,
    is_embedded: bool,
    port: int,
    public_url: str,
    actor: str,
    read_only: bool,
    trace_url: str,
) -> OpenConsole:
    """Build the console, and call `warn` if no node is reachable."""
    console = Console(
        client=client,
        nodes=Nodes(client, is_embedded=is_embedded),
        feeds={},
        now=lambda: datetime.fromtimestamp(time.time_ns() / 1e9, UTC),
        actor=actor,
        read_only=read_only,
        trace_url=trace_url,
    )
    await console.nodes.poll()
    await console.nodes.poll()  # The first call only discovered the members.
    if not console.nodes.up and is_embedded:
        warn(f"{console.nodes.members[0].problem}. The console keeps trying to open it.")
    elif not console.nodes.up:
        location = f"{url} " if url else ""
        warn(
            f"The cluster {location}is unreachable: {console.nodes.members[0].problem}. Check"
            " that statehoused is running and that STATEHOUSE_URL is correct. The console keeps"
            " running, and its pages load once a node responds."
        )

    def end_streams() -> None:
        for feed in console.feeds.values():
            feed.end()

    token = secrets.token_urlsafe(24)
    return OpenConsole(application(console, token, port, public_url), token, end_streams)
