"""Starts the console, on one client or with logins. `statehouse.gateway.server` serves it."""

import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

from starlette.types import ASGIApp

from statehouse import AsyncStatehouse
from statehouse.console.app import application, pages, protected
from statehouse.console.auth import Address
from statehouse.console.investigations import NewJudge
from statehouse.console.logins import LendClient, LoginMiddleware
from statehouse.console.nodes import Nodes
from statehouse.console.request_context import Console


class OpenConsole(NamedTuple):
    """The application, and a function that ends its event streams."""

    app: ASGIApp
    end_streams: Callable[[], None]


def open_with_logins(
    lend_client: LendClient,
    address: Address,
    limited: Callable[[ASGIApp], ASGIApp],
    *,
    endpoints: Sequence[str],
    read_only: bool,
    trace_url: str,
    new_judge: NewJudge | None,
) -> OpenConsole:
    """Build a console that has no credentials of its own. `limited` adds each user's limits."""
    new_console = partial(
        _console, endpoints=endpoints, read_only=read_only, trace_url=trace_url, new_judge=new_judge
    )
    logins = LoginMiddleware(
        limited(pages(lambda request: request.state.console)),
        lend_client,
        new_console,
        is_https=address.is_https,
    )
    return OpenConsole(protected(logins, address), logins.end_streams)


async def open_console(
    client: AsyncStatehouse,
    warn: Callable[[str], None],
    *,
    url: str | None,
    endpoints: Sequence[str],
    is_embedded: bool,
    token: str,
    address: Address,
    actor: str,
    read_only: bool,
    trace_url: str,
    new_judge: NewJudge | None,
) -> OpenConsole:
    """Build a console that acts as the client's user, and call `warn` if no node is reachable."""
    console = _console(
        client,
        endpoints=endpoints,
        is_embedded=is_embedded,
        actor=actor,
        read_only=read_only,
        trace_url=trace_url,
        new_judge=new_judge,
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
    return OpenConsole(application(console, token, address), console.end_streams)


def _now() -> datetime:
    return datetime.fromtimestamp(time.time_ns() / 1e9, UTC)


def _console(
    client: AsyncStatehouse,
    *,
    endpoints: Sequence[str],
    is_embedded: bool = False,
    actor: str = "",
    read_only: bool,
    trace_url: str,
    new_judge: NewJudge | None,
) -> Console:
    return Console(
        client=client,
        nodes=Nodes(client, _now, endpoints=endpoints, is_embedded=is_embedded),
        feeds={},
        now=_now,
        actor=actor,
        read_only=read_only,
        trace_url=trace_url,
        new_judge=new_judge,
    )
