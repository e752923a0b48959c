"""Listens on a port, and serves the API, the console and MCP until it is interrupted."""

import asyncio
import contextlib
import errno
import logging
import os
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode, urlsplit

import uvicorn
from starlette.types import ASGIApp, Receive, Scope, Send
from statehouse_platform.process import sockets_max

from statehouse import InvalidRequestError, config
from statehouse._shared.extras import requires_extra
from statehouse.console.auth import LOOPBACK, Address
from statehouse.gateway.connections import CONNECTIONS_MAX, check_uvicorn, limited_protocol
from statehouse.gateway.console_shares import ConsoleShares
from statehouse.gateway.database import Database, reaches_a_node
from statehouse.gateway.fairness import Shares
from statehouse.gateway.health import HealthCheck
from statehouse.gateway.monitoring import open_monitor
from statehouse.gateway.tls import ServingCertificate


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """What to serve and where, followed by the usual client settings."""

    api: bool
    console: bool
    mcp: bool = False
    host: str
    port: int
    public_url: str = ""
    tls_cert: Path | None = None
    tls_key: Path | None = None
    metrics_listen: tuple[str, int] | None = None
    access_log: bool = False
    exit_with_parent: bool = False
    read_only: bool = False
    search_cache_bytes: int | None = None
    trace_url: str = ""
    new_judge: Callable[..., Any] | None = None
    """Makes a `ModelJudge`, if the console has `--model`."""
    actor: str = ""
    url: str | None
    credentials: str | None = None
    namespace: str = config.DEFAULT_NAMESPACE
    timeout_s: float = config.DEFAULT_TIMEOUT_S


class Ready(NamedTuple):
    """Where the server listens. `token` is empty unless the gateway made its own."""

    url: str
    token: str = ""
    console_url: str = ""


def run(
    settings: Settings,
    environment: Mapping[str, str],
    ready: Callable[[Ready], None],
    warn: Callable[[str], None],
) -> None:
    """Serve until interrupted. Before `ready`, `warn` is called if the database is unreachable."""
    database = Database(
        settings.url,
        settings.credentials,
        settings.timeout_s,
        environment,
        settings.search_cache_bytes,
    )
    _check_exposure(settings, database)
    # Clients that are still connected at shutdown are not an error.
    logging.getLogger("uvicorn.error").addFilter(
        lambda record: "graceful shutdown" not in record.getMessage()
    )
    # uvicorn shuts down cleanly and then re-raises the signal.
    with (
        _listen(settings.host, settings.port) as listener,
        contextlib.suppress(KeyboardInterrupt),
        asyncio.Runner(loop_factory=_new_loop) as runner,
    ):
        runner.run(_serve(settings, database, listener, ready, warn))


def _new_loop() -> asyncio.AbstractEventLoop:
    if find_spec("uvloop") is None:
        return asyncio.new_event_loop()
    import uvloop

    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop


def _check_exposure(settings: Settings, database: Database) -> None:
    """Reject settings that would send tokens or values over a network unprotected."""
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
    if public_url.hostname in LOOPBACK:
        return  # A container's port, published on its host's loopback. Only that name is served.
    is_loopback = settings.host in LOOPBACK
    if settings.api and (settings.public_url or not is_loopback):
        if not database.has_users:
            raise InvalidRequestError(
                "serving beyond loopback requires a cluster with users: start its nodes with"
                " --certs-dir, and set STATEHOUSE_CA to its CA certificate"
            )
        if not (public_url.scheme == "https" if settings.public_url else settings.tls_cert):
            raise InvalidRequestError(
                "serving beyond loopback requires TLS: pass --tls-cert and --tls-key, or put a TLS"
                " proxy in front and pass its https:// address with --public-url"
            )
    is_plain = public_url.scheme != "https" if settings.public_url else not settings.tls_cert
    if settings.console and database.has_users and settings.public_url and is_plain:
        raise InvalidRequestError(
            "users' tokens need TLS; pass an https:// address as --public-url"
        )
    if settings.console and not is_loopback and not settings.public_url and is_plain:
        raise InvalidRequestError(
            f"listening on {settings.host} would expose the token and all values to the network; "
            "pass --tls-cert and --tls-key, or put a TLS proxy in front of the console and pass "
            "its address with --public-url"
        )


def _listen(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise InvalidRequestError(
                f"port {port} is in use, possibly by another console or gateway; choose one with"
                f" --listen, such as {host}:{port + 1}, or {host}:0 for any free port"
            ) from None
        raise
    # Connections inherit it. asyncio sets it only on sockets that were created with IPPROTO_TCP.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


class _Site:
    """The applications that share the port. They share no client and no credentials."""

    def __init__(self) -> None:
        self.api: ASGIApp | None = None
        self.console: ASGIApp | None = None
        self.certificate: ServingCertificate | None = None
        self.end_streams: list[Callable[[], None]] = []
        self.shares = Shares(_connections_max())

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_api = scope["type"] == "http" and scope["path"].startswith(("/v1/", "/mcp"))
        app = (self.api if is_api else None) or self.console or self.api
        if app is not None:
            await app(scope, receive, send)


async def _serve(
    settings: Settings,
    database: Database,
    listener: socket.socket,
    ready: Callable[[Ready], None],
    warn: Callable[[str], None],
) -> None:
    port = listener.getsockname()[1]
    host = f"[{settings.host}]" if ":" in settings.host else settings.host
    scheme = "https" if settings.tls_cert else "http"
    address = Ready(settings.public_url.rstrip("/") or f"{scheme}://{host}:{port}")
    await check_uvicorn()
    site = _Site()
    if settings.tls_cert and settings.tls_key:
        site.certificate = ServingCertificate(settings.tls_cert, settings.tls_key, warn)
    server = _server(settings, site)
    if settings.exit_with_parent:
        threading.Thread(target=_stop_at_end_of_input, args=(server,), daemon=True).start()
    async with contextlib.AsyncExitStack() as stack:
        if settings.api:
            await _add_api(site, settings, database, stack, warn)
            address = address._replace(token=database.new_token)
        if settings.console:
            token = await _add_console(site, settings, database, port, stack, warn)
            query = f"?{urlencode({'token': token})}" if token else ""
            address = address._replace(console_url=f"{address.url}/{query}")
        if settings.metrics_listen or settings.access_log:
            _add_monitor(site, settings, stack)
        ready(address)
        end_streams_task = asyncio.create_task(_end_streams(server, site))
        stack.callback(end_streams_task.cancel)
        await server.serve(sockets=[listener])


def _server(settings: Settings, site: _Site) -> uvicorn.Server:
    options = uvicorn.Config(
        site,
        http=limited_protocol(_connections_max()),
        interface="asgi3",
        lifespan="on" if settings.console else "off",
        ws="none",
        log_level="warning",
        access_log=False,  # It would log queries, which hold search texts, users' ids and tokens.
        proxy_headers=settings.console,
        server_header=False,
        # Longer than clients and load balancers keep an idle connection, so that they close it.
        timeout_keep_alive=75,
        timeout_graceful_shutdown=5 if settings.api else 1,
    )
    options.load()
    options.ssl = site.certificate.context if site.certificate else None
    return uvicorn.Server(options)


def _connections_max() -> int:
    """Leave a third of the file descriptors to the database's clients and to TLS handshakes."""
    return min(CONNECTIONS_MAX, sockets_max(2 * CONNECTIONS_MAX) * 2 // 3)


async def _add_api(
    site: _Site,
    settings: Settings,
    database: Database,
    stack: contextlib.AsyncExitStack,
    warn: Callable[[str], None],
) -> None:
    with requires_extra("serve"):
        from statehouse.gateway.api import Api

    is_our_host = Address(settings.port, settings.public_url, bool(settings.tls_cert)).serves
    callers = await stack.enter_async_context(database.callers(warn))
    mcp = None
    if settings.mcp:
        with requires_extra("mcp"):
            from statehouse.gateway.mcp import mcp_handler

        handler = mcp_handler(settings.namespace, read_only=settings.read_only)
        mcp = await stack.enter_async_context(handler)
    health = HealthCheck(database.is_ready, site.certificate)
    site.api = api = Api(
        callers, health, is_our_host, site.shares, read_only=settings.read_only, mcp=mcp
    )
    site.end_streams.append(api.watches.end)


async def _add_console(
    site: _Site,
    settings: Settings,
    database: Database,
    port: int,
    stack: contextlib.AsyncExitStack,
    warn: Callable[[str], None],
) -> str:
    """Return the console's token, or "" if people log in with their own."""
    with requires_extra("console"):
        from statehouse.console.startup import open_console, open_with_logins

    address = Address(port, settings.public_url, bool(settings.tls_cert))
    is_shared = address.public_url or address.has_tls
    probe: Callable[[], Awaitable[bool]]
    if database.has_users and (is_shared or not database.has_credentials):
        token, probe = "", database.responds
        logins = await stack.enter_async_context(database.console_logins(settings.namespace, warn))
        limited = partial(ConsoleShares, site.shares)
        console = open_with_logins(
            logins,
            address,
            limited,
            endpoints=database.endpoints,
            read_only=settings.read_only,
            trace_url=settings.trace_url,
            new_judge=settings.new_judge,
        )
    else:
        client = await stack.enter_async_context(database.console_client(settings.namespace))
        token, probe = database.console_token(), partial(reaches_a_node, client)
        console = await open_console(
            client,
            warn,
            url=settings.url,
            endpoints=database.endpoints,
            is_embedded=database.is_embedded,
            token=token,
            address=address,
            actor=settings.actor,
            read_only=settings.read_only,
            trace_url=settings.trace_url,
            new_judge=settings.new_judge,
        )
    site.console = HealthCheck(probe, site.certificate).in_front_of(console.app)
    site.end_streams.append(console.end_streams)
    return token


def _add_monitor(site: _Site, settings: Settings, stack: contextlib.AsyncExitStack) -> None:
    log = sys.stderr.fileno() if settings.access_log else None
    monitor = stack.enter_context(open_monitor(settings.metrics_listen, log))
    site.api = site.api and monitor.observed("gateway", site.api)
    site.console = site.console and monitor.observed("console", site.console)


def _stop_at_end_of_input(server: uvicorn.Server) -> None:
    with contextlib.suppress(OSError):
        while os.read(0, 4096):
            pass
    server.should_exit = True


async def _end_streams(server: uvicorn.Server, site: _Site) -> None:
    while True:
        await asyncio.sleep(0.1)
        for end in site.end_streams if server.should_exit else ():
            end()
