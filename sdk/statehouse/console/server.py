"""Run the console: an HTTP server that is also a client of the cluster."""

import asyncio
import contextlib
import errno
import logging
import os
import secrets
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from urllib.parse import urlsplit

import uvicorn

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse.config import resolve
from statehouse.console.app import application
from statehouse.console.auth import LOOPBACK
from statehouse.console.nodes import Nodes
from statehouse.console.request_context import Console


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The console's options, followed by the usual client settings."""

    host: str
    port: int
    public_url: str
    read_only: bool
    trace_url: str
    actor: str
    url: str | None
    credentials: str | None
    namespace: str
    timeout_s: float


def run(settings: Settings, ready: Callable[[str], None], warn: Callable[[str], None]) -> None:
    """Serve until interrupted.

    `ready` receives the URL to open. Before that, `warn` is called if no node is reachable.
    """
    public_url = urlsplit(settings.public_url)
    is_valid_origin = (
        public_url.scheme in ("http", "https")
        and public_url.netloc
        and not public_url.path.strip("/")
    )
    if settings.public_url and not is_valid_origin:
        raise InvalidRequestError(
            f"invalid --public-url {settings.public_url!r}; use https://HOST without a path"
        )
    if settings.host not in LOOPBACK and not settings.public_url:
        raise InvalidRequestError(
            f"listening on {settings.host} would expose the token and all values to the network; "
            "put a TLS proxy in front of the console, and pass its address with --public-url"
        )
    # Browsers that are still connected at shutdown are not an error.
    logging.getLogger("uvicorn.error").addFilter(
        lambda record: "graceful shutdown" not in record.getMessage()
    )
    # uvicorn shuts down cleanly and then re-raises the signal.
    with _listen(settings.host, settings.port) as listener, contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_serve(settings, listener, ready, warn))


def _listen(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise InvalidRequestError(
                f"port {port} is in use, possibly by another console; choose one with --listen,"
                f" such as {host}:{port + 1}, or {host}:0 for any free port"
            ) from None
        raise


async def _serve(
    settings: Settings,
    listener: socket.socket,
    ready: Callable[[str], None],
    warn: Callable[[str], None],
) -> None:
    port = listener.getsockname()[1]
    host = f"[{settings.host}]" if ":" in settings.host else settings.host
    token = secrets.token_urlsafe(24)
    options = settings.url, settings.namespace, settings.timeout_s
    is_embedded = bool(resolve(*options, os.environ, settings.credentials).directory)
    async with AsyncStatehouse(*options, credentials=settings.credentials, tracing=False) as client:
        console = Console(
            client=client,
            nodes=Nodes(client, is_embedded=is_embedded),
            feeds={},
            now=lambda: datetime.fromtimestamp(time.time_ns() / 1e9, UTC),
            actor=settings.actor,
            read_only=settings.read_only,
            trace_url=settings.trace_url,
        )
        await console.nodes.poll()
        await console.nodes.poll()  # The first call only discovered the members.
        if not console.nodes.up and is_embedded:
            warn(f"{console.nodes.members[0].problem}. The console keeps trying to open it.")
        elif not console.nodes.up:
            location = f"{settings.url} " if settings.url else ""
            warn(
                f"The cluster {location}is unreachable: {console.nodes.members[0].problem}. Check"
                " that statehoused is running and that STATEHOUSE_URL is correct. The console keeps"
                " running, and its pages load once a node responds."
            )
        app = application(console, token, port, settings.public_url)
        config = uvicorn.Config(
            app, log_level="warning", access_log=False, timeout_graceful_shutdown=1
        )
        address = settings.public_url.rstrip("/") or f"http://{host}:{port}"
        ready(f"{address}/?token={token}")
        server = uvicorn.Server(config)
        end_streams_task = asyncio.create_task(_end_streams(server, console))
        await server.serve(sockets=[listener])
        await end_streams_task


async def _end_streams(server: uvicorn.Server, console: Console) -> None:
    while not server.should_exit:
        await asyncio.sleep(0.1)
    for feed in console.feeds.values():
        feed.end()
