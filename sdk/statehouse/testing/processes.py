"""Start and track processes that may outlive this one, and reserve ports for them."""

import contextlib
import os
import random
import socket
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final, Self

from statehouse.errors import StatehouseError

HOST: Final = "127.0.0.1"
# -P keeps the caller's files, such as click.py, from shadowing the node's modules. The disk reserve
# is low because test machines often have small disks.
DAEMON: Final = (sys.executable, "-P", "-m", "statehouse_server.daemon", "--disk-reserve-mib", "64")
PEER_PORT_OFFSET: Final = 1000
PORTS_PER_BLOCK: Final = 10
# Below the kernel's ephemeral port range. Peer ports stay below 28,771, which test data uses.
FREE_PORTS = range(20_000, 27_700, PORTS_PER_BLOCK)

create_process: Callable[..., subprocess.Popen[bytes]] = subprocess.Popen
"""Starts every node. Statehouse's own tests replace it with a function that forks."""


class ClusterError(StatehouseError):
    """An operation on a test node or cluster failed. The message says what to do next."""


@dataclass(frozen=True, slots=True)
class Process:
    """A process, identified by its PID and start time because PIDs are reused."""

    pid: int
    started_ticks: int | None
    """Start time in hundredths of a second, or None if it exited immediately."""

    @classmethod
    def start(cls, command: list[str], log: Path) -> Self:
        """Start a detached command, appending its output to `log`."""
        with log.open("ab") as output:
            process = start_detached(command, output)
        # It may outlive this process, so suppress Popen's ResourceWarning.
        process.returncode = 0
        return cls(process.pid, _started_ticks(process.pid))

    def is_running(self, argument: str) -> bool:
        """Return whether the process is still running with `argument` in its command line."""
        started_ticks = _started_ticks(self.pid)
        if started_ticks is None:
            # Reap the zombie now: this may be the last call.
            with contextlib.suppress(ChildProcessError):
                os.waitpid(self.pid, os.WNOHANG)
        if started_ticks is None or started_ticks != self.started_ticks:
            return False
        # The command line is empty during exec, and during exit while sockets are still open.
        command_line = _command_line(self.pid)
        return not command_line or argument in command_line


def start_detached(command: list[str], output: IO[bytes]) -> subprocess.Popen[bytes]:
    """Start a command without `STATEHOUSE_*` variables, in a session of its own."""
    return create_process(
        command,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        env=clean_environment(),
        # Keep the caller's Ctrl-C from reaching it: a test's teardown may still need it.
        start_new_session=True,
    )


def clean_environment() -> dict[str, str]:
    """Return this process's environment without the `STATEHOUSE_*` variables."""
    return {k: v for k, v in os.environ.items() if not k.startswith("STATEHOUSE_")}


def _started_ticks(pid: int) -> int | None:
    """Return the start time of a process, or None if it has exited."""
    import psutil  # installed with the server, which a client-only installation lacks

    try:
        process = psutil.Process(pid)
        # The main thread can become a zombie while other threads still run.
        if (
            process.status() in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
            and process.num_threads() <= 1
        ):
            return None
        # On Linux, setting the clock shifts the boot time and the start time equally, so use their
        # difference. On other systems, the start time does not shift.
        origin_s = psutil.boot_time() if psutil.LINUX else 0
        return round((process.create_time() - origin_s) * 100)
    except (psutil.NoSuchProcess, psutil.AccessDenied):  # Another user may have the PID by now.
        return None


def _command_line(pid: int) -> str:
    import psutil

    try:
        return " ".join(psutil.Process(pid).cmdline())
    except (psutil.NoSuchProcess, psutil.AccessDenied):  # macOS denies it during exec and exit.
        return ""


def free_base_port(nodes: int) -> int:
    """Return the first of `nodes` consecutive free client ports whose peer ports are also free.

    The ports stay reserved until this process exits, because nodes may bind them much later.
    """
    for base in random.Random().sample(FREE_PORTS, len(FREE_PORTS)):
        ports = [base + k + offset for k in range(nodes) for offset in (0, PEER_PORT_OFFSET)]
        blocks = sorted({port - port % PORTS_PER_BLOCK for port in ports})
        # Reserve before probing: a probe binds the port, which could disturb another test's node.
        if all(map(_reserve, blocks)) and all(map(is_free, ports)):
            return base
    raise ClusterError(f"no free ports for {nodes} nodes in a row: choose a base port")


def _reserve(block: int) -> bool:
    # Only one process can bind the UDP port of the same number, and it leaves no file behind.
    with socket.socket(type=socket.SOCK_DGRAM) as reservation:
        try:
            reservation.bind((HOST, block))
        except OSError:
            return False
        # Leave the socket open until this process exits.
        reservation.detach()
        return True


def is_free(port: int) -> bool:
    """Return whether a loopback port can be bound."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
        return True


def is_listening(address: str) -> bool:
    """Return whether `host:port` accepts connections. Much cheaper than a failing RPC."""
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host, int(port)), 1.0).close()
    except OSError:
        return False
    return True
