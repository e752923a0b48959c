"""Runs the process `statehoused`: settings, node, server, signals, exit codes.

Exit codes: 0 stopped on request; 1 cannot start; 2 wrong usage; 70 stopped after a fault, because
its data is no longer certain; 75 cannot start now, but a later try may succeed: the port, the data
directory or the disk's last bytes are taken, the machine does not have the address yet, or its
certificate does not count now. For 1 and 75 standard error says why in one sentence.
"""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import socket
import sys
import time
from functools import cache
from importlib import metadata
from pathlib import Path
from ssl import SSLCertVerificationError
from typing import TYPE_CHECKING

import click
from statehouse_cluster.consensus import Consensus
from statehouse_cluster.disk.identity import DirectoryInUseError, IdentityError
from statehouse_cluster.disk.record import JournalCorruptError
from statehouse_cluster.membership.bootstrap_rules import BootstrapError
from statehouse_cluster.network.certificates import VALIDITY_ERROR_CODES, CertificateError
from statehouse_cluster.recovery import DivergedError
from statehouse_cluster.settings import Bounds, ClusterSettings
from statehouse_cluster.startup import StartupError

from statehouse_server import addresses, cli, config, logs, process
from statehouse_server.core import limits
from statehouse_server.core.feature_levels import FEATURE_LEVEL, PEER_LEVEL_MIN
from statehouse_server.node.disk import NodeFiles
from statehouse_server.node.monitoring.http import HttpServer
from statehouse_server.node.monitoring.monitor import Monitor
from statehouse_server.node.node import Node
from statehouse_server.rpc.server import BindError, RpcServer
from statehouse_server.storage.table_rows import StoreFailedError, StoreOpenError

if TYPE_CHECKING:
    from typing import NoReturn

    from statehouse_cluster.interfaces import Certificates
    from statehouse_cluster.network.certificates import NodeCertificates

    from statehouse_server.config import NodeConfig
    from statehouse_server.node.monitoring.http import Admits


DISTRIBUTION = "statehouse-server"


@cache
def version() -> str:
    """The installed version, or "0+checkout" when run from a checkout that is not installed."""
    try:
        return metadata.version(DISTRIBUTION)
    except metadata.PackageNotFoundError:
        return "0+checkout"


@cache
def git_sha() -> str:
    """The commit of this build: GIT_SHA as set by the build, else "unknown"."""
    return os.environ.get("GIT_SHA", "").strip() or "unknown"


EXIT_REFUSED = 1
EXIT_FAULT = 70
EXIT_TRY_LATER = 75

_HAND_OVER_S = 5.0
_CALLS_GRACE_S = 2.0
_BIND_S = 30.0
"""How long to wait for a port: an outgoing connection of another program may hold it."""
_BIND_PAUSE_S = 0.5
_PARENT_CHECK_S = 0.5
_BANNER_WIDTH = 62

_TYPED = click.core.ParameterSource.COMMANDLINE

_log = logs.Log("daemon")

_REFUSALS = (
    BindError,
    CertificateError,
    DivergedError,
    BootstrapError,
    IdentityError,
    JournalCorruptError,
    StartupError,
    StoreOpenError,
)
"""Reasons why a node cannot start that are not bugs; each text explains itself."""

_TEMPORARY = frozenset(
    {
        errno.EADDRINUSE,
        errno.EADDRNOTAVAIL,
        errno.ENOSPC,
        errno.EDQUOT,
        errno.EMFILE,
        errno.ENFILE,
    }
)
_NO_SPACE = os.strerror(errno.ENOSPC)


@click.group(
    invoke_without_command=True,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@cli.settings
@click.option("--print-config", is_flag=True, help="Print the effective settings and stop.")
@click.option("--end-with", type=int, help="Stop when the parent process, of this id, ends.")
@click.version_option(version(), prog_name="statehoused", message="%(prog)s %(version)s")
def main(file: Path | None, print_config: bool, end_with: int | None, **flags: object) -> None:
    """Runs one node of Statehouse until Ctrl-C or SIGTERM.

    A setting comes from its flag, else its environment variable, else the file, else its default.
    """
    given = {name: value for name, value in flags.items() if value is not None}
    context = click.get_current_context()
    command = context.invoked_subcommand
    if command is not None:
        if any(context.get_parameter_source(name) is _TYPED for name in context.params):
            raise click.UsageError(f"the options of {command} stand after it")
        return
    try:
        effective = config.load(given, os.environ, file)
    except config.ConfigError as error:
        _refuse(str(error))
    if print_config:
        click.echo(cli.shown(effective))
        return
    logs.configure(effective.config.log_level, effective.config.log_format)
    process.prepare()
    try:
        asyncio.run(_serve(effective.config, end_with))
    except (*_REFUSALS, StoreFailedError, OSError) as error:
        _refuse(_explained(error, effective.config), exit_code_of(error))


async def _serve(settings: NodeConfig, parent: int | None) -> None:
    """Runs one node; returns when it has stopped on request, or after its parent ended."""
    stop = _stop_signal(parent)
    settings = cli.secured(settings)
    certificates = cli.certificates(settings)
    server = RpcServer(
        None if certificates is None else certificates.pem,
        clients=settings.clients,
        owner_of=certificates.owner_of if certificates is not None and settings.names else None,
    )
    address = addresses.parse(settings.listen, port_zero=True)
    port = await _bind(server, address, stop)
    if port is None:
        return
    listens = addresses.Address(address.host, port)
    http = await _bind_http(settings.http_listen, certificates, server.knows)
    if settings.log_format == "text":
        click.echo(banner(settings, str(listens), version(), git_sha()), nl=False)
    clock = process.Clock()
    files = NodeFiles(
        None if settings.use_memory else settings.data_dir,
        settings.name,
        now_us=clock,
        reserve_bytes=settings.disk_reserve_mib * 1024 * 1024,
    )
    cluster = _cluster_settings(settings, files, str(listens), certificates)
    node = Node(
        cluster,
        files.store,
        consensus=Consensus,
        on_fatal=_fault,
    )
    await server.start(
        node,
        version(),
        git_sha(),
        now_us=clock,
        compare_interval_s=settings.compare_interval_s,
        secure=Path(settings.secure) if settings.secure else None,
        stale_without_leader_s=settings.stale_without_leader_s,
        **({} if certificates is None else {"ban": certificates.set_revocations}),
    )
    node.start()
    monitor = None
    if http is not None:
        reserve_bytes = cluster.bounds.disk_reserve_bytes
        build = version(), git_sha()
        monitor = Monitor(
            http, node, files, disk_reserve_bytes=reserve_bytes, build=build, now_us=clock
        )
        await monitor.start()
    _log.info("Node started", node=settings.name, listen=str(listens), version=version())
    reason = await stop
    _log.info("Stopping", signal=reason)
    await _stop(node, server)
    if monitor is not None:
        monitor.stop()
    try:
        files.close()
    except StoreFailedError as error:
        # Nothing acknowledged is lost, as the journal has it; but this is not a clean stop.
        _fault(error)
    _log.info("Stopped")


def banner(config: NodeConfig, listens: str, version: str, git_sha: str) -> str:
    """A box with the node's name and addresses; ends with a newline."""
    kept = "in memory, until the process ends" if config.use_memory else str(config.data_dir)
    lines = [
        f"Statehouse {version} ({git_sha[:12]})",
        "What your agents knew, when they knew it, and why.",
        "",
        f"node     {config.name}, {_place(config)}",
        f"clients  {listens}{_reach(config)}",
        f"peers    {config.peer_address or 'none'}",
        f"data     {kept}",
    ]
    rule = "+" + "-" * _BANNER_WIDTH + "+"
    return "\n".join([rule, *(_boxed(line) for line in lines), rule]) + "\n"


def _place(config: NodeConfig) -> str:
    if config.join:
        return "waits to be added to a cluster"
    if len(config.peers) > 1:
        return f"one of {len(config.peers)} founding members"
    return "a cluster of one"


def _reach(config: NodeConfig) -> str:
    if config.secure:
        return ", who prove who they are"
    return ", anybody" if config.insecure else ", every user of this machine"


def _boxed(line: str) -> str:
    room = _BANNER_WIDTH - 2
    shown = line if len(line) <= room else line[: room - 3] + "..."
    return f"| {shown:<{room}} |"


async def _bind(
    server: RpcServer, address: addresses.Address, stop: asyncio.Future[str]
) -> int | None:
    """Binds the client port and returns it; waits up to 30 s while it is in use. None: stopped."""
    deadline = time.monotonic() + _BIND_S
    is_logged = False
    while True:
        try:
            return server.bind(address.host, address.port)
        except BindError as error:
            if error.errno != errno.EADDRINUSE or time.monotonic() >= deadline:
                raise
            if not is_logged:
                _log.warning("The port is in use; waiting for it", listen=str(address))
                is_logged = True
        await asyncio.wait([stop], timeout=_BIND_PAUSE_S)
        if stop.done():
            return None


async def _bind_http(
    listen: str, certificates: NodeCertificates | None = None, admits: Admits | None = None
) -> HttpServer | None:
    """Binds the port of probes and metrics; None if the settings name none.

    What other machines reach is encrypted, and shows metrics to known clients only.
    """
    if not listen:
        return None
    address = addresses.parse(listen, port_zero=True)
    if certificates is None or addresses.is_local(listen):
        http = HttpServer()
    else:
        http = HttpServer(certificates.web_context, admits)
    try:
        port = await http.bind(address.host, address.port)
    except OSError as error:
        raise BindError(f"http_listen: {error.strerror or error}", error) from error
    _log.info(
        "Bound the port of probes and metrics", http=str(addresses.Address(address.host, port))
    )
    return http


async def _stop(node: Node, server: RpcServer) -> None:
    await node.drain()
    await server.refresh_health()
    await node.hand_over(_HAND_OVER_S)
    await server.stop(_CALLS_GRACE_S)


def _stop_signal(parent: int | None) -> asyncio.Future[str]:
    """Completes with the name of the first SIGTERM or SIGINT, or when `parent` has ended."""
    loop = asyncio.get_running_loop()
    stop: asyncio.Future[str] = loop.create_future()

    def handle(name: str) -> None:
        if not stop.done():
            stop.set_result(name)

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, handle, number.name)

    def look() -> None:
        # The system's own signal for this comes when the thread that started the node ends.
        if os.getppid() == parent:
            loop.call_later(_PARENT_CHECK_S, look)
        else:
            handle("none, the parent process ended")

    if parent is not None:
        look()
    return stop


def _cluster_settings(
    settings: NodeConfig,
    files: NodeFiles,
    listens: str,
    certificates: Certificates | None,
) -> ClusterSettings:
    return ClusterSettings(
        name=settings.name,
        directory=files.directory,
        peer_listen=settings.peer_address,
        client_address=settings.advertise or listens,
        peers=settings.peers,
        join=settings.join,
        level=FEATURE_LEVEL,
        peer_level_min=PEER_LEVEL_MIN,
        certificates=certificates,
        bounds=Bounds(
            disk_reserve_bytes=files.reserve_bytes,
            group_commands_max=limits.GROUP_TRANSACTIONS_MAX,
            group_bytes_max=limits.GROUP_BYTES_MAX,
            queue_commands_max=limits.QUEUE_TRANSACTIONS_MAX,
        ),
    )


def _fault(error: BaseException) -> NoReturn:
    """Ends the process at once: it must not answer from data that is not certain."""
    if isinstance(error, _REFUSALS):
        _say(str(error))
        os._exit(exit_code_of(error))
    _log.error("Fault: this node stops now", cause=error, fault=type(error).__name__)
    sys.stderr.flush()
    os._exit(EXIT_FAULT)


def exit_code_of(error: BaseException) -> int:
    """The exit code for a node that cannot start: whether it is worth trying again."""
    cause: BaseException | None = error
    while cause is not None:
        taken = isinstance(cause, OSError) and cause.errno in _TEMPORARY
        # After a power cut the name server may start later.
        taken = taken or isinstance(cause, socket.gaierror)
        # The clock may be set after the start, and new certificates may come.
        early = (
            isinstance(cause, SSLCertVerificationError)
            and cause.verify_code in VALIDITY_ERROR_CODES
        )
        # RocksDB reports errors of the system as text.
        if taken or early or isinstance(cause, DirectoryInUseError) or _NO_SPACE in str(cause):
            return EXIT_TRY_LATER
        cause = cause.__cause__
    return EXIT_REFUSED


def _explained(error: Exception, settings: NodeConfig) -> str:
    text = str(error)
    if isinstance(error, OSError) and error.filename:
        text = f"{error.filename}: {error.strerror}"
    full = isinstance(error, OSError) and error.errno == errno.ENOSPC
    return f"{text}; free space on the disk of {settings.data_dir}" if full else text


def _refuse(sentence: str, code: int = EXIT_REFUSED) -> NoReturn:
    _say(sentence)
    sys.exit(code)


def _say(sentence: str) -> None:
    print(f"statehoused: {logs.printable(sentence)}", file=sys.stderr, flush=True)


main.add_command(cli.recover)
main.add_command(cli.restore)

if __name__ == "__main__":
    main()
