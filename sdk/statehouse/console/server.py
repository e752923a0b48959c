"""Runs the console: one process that serves pages and is a client of the cluster."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import secrets
import socket
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import uvicorn

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse.console.app import application
from statehouse.console.auth import LOOPBACK
from statehouse.console.nodes import Nodes
from statehouse.console.request_context import Console

if TYPE_CHECKING:
    from collections.abc import Callable


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """How to run it; the cluster's part is as for every client."""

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
    """Serves until it is interrupted.

    `ready` is given the address to open; `warn`, before that, why pages will be empty at first.
    """
    public = urlsplit(settings.public_url)
    is_site = public.scheme in ("http", "https") and public.netloc and not public.path.strip("/")
    if settings.public_url and not is_site:
        raise InvalidRequestError(
            f"--public-url is {settings.public_url!r}; give https:// and a name, without a path"
        )
    if settings.host not in LOOPBACK and not settings.public_url:
        raise InvalidRequestError(
            f"{settings.host} can be reached by others, who would see the token and all values; put"
            " a proxy with TLS before the console, and give its address with --public-url"
        )
    # Browsers that are still connected are no error.
    logging.getLogger("uvicorn.error").addFilter(
        lambda record: "graceful shutdown" not in record.getMessage()
    )
    # uvicorn ends well, and then raises the signal anew.
    with _listen(settings.host, settings.port) as listening, contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_serve(settings, listening, ready, warn))


def _listen(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise InvalidRequestError(
                f"port {port} is in use, maybe by another console; choose one with --listen, such"
                f" as {host}:{port + 1}, or {host}:0 for any that is free"
            ) from None
        raise


async def _serve(
    settings: Settings,
    listening: socket.socket,
    ready: Callable[[str], None],
    warn: Callable[[str], None],
) -> None:
    port = listening.getsockname()[1]
    host = f"[{settings.host}]" if ":" in settings.host else settings.host
    token = secrets.token_urlsafe(24)
    about = settings.url, settings.namespace, settings.timeout_s
    async with AsyncStatehouse(*about, credentials=settings.credentials, tracing=False) as client:
        console = Console(
            client=client,
            nodes=Nodes(client),
            lives={},
            now=lambda: datetime.fromtimestamp(time.time_ns() / 1e9, UTC),
            actor=settings.actor,
            read_only=settings.read_only,
            trace_url=settings.trace_url,
        )
        await console.nodes.ask()
        await console.nodes.ask()  # now of all members
        if not console.nodes.up:
            where = f"{settings.url} " if settings.url else ""
            warn(
                f"The cluster {where}cannot be asked now: {console.nodes.found[0].problem}. Is"
                " statehoused running there, and STATEHOUSE_URL right? The console goes on, and its"
                " pages show themselves once a node answers."
            )
        app = application(console, token, port, settings.public_url)
        config = uvicorn.Config(
            app, log_level="warning", access_log=False, timeout_graceful_shutdown=1
        )
        address = settings.public_url.rstrip("/") or f"http://{host}:{port}"
        ready(f"{address}/?token={token}")
        server = uvicorn.Server(config)
        ending = asyncio.create_task(_end_streams(server, console))
        await server.serve(sockets=[listening])
        await ending


async def _end_streams(server: uvicorn.Server, console: Console) -> None:
    while not server.should_exit:
        await asyncio.sleep(0.1)
    for live in console.lives.values():
        live.end()
