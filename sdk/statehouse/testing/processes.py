"""Starts processes that may outlive this one, finds them again, and reserves ports for them."""

from __future__ import annotations

import contextlib
import os
import random
import socket
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from statehouse.errors import StatehouseError

HOST: Final = "127.0.0.1"
# -P: a file of the caller's, such as click.py, is not taken for a module of the node. The reserve:
# machines that run tests often have small disks, and little is written here.
DAEMON: Final = (sys.executable, "-P", "-m", "statehouse_server.daemon", "--disk-reserve-mib", "64")
PEER_PORT_OFFSET: Final = 1000
PORTS_PER_SHARE: Final = 10
# Below the range from which the kernel takes the ports of outgoing connections, and so that ports
# for peers end before 28,771: the node in tests/data/level-5 listens there.
FREE_PORTS = range(20_000, 27_700, PORTS_PER_SHARE)


class ClusterError(StatehouseError):
    """The local cluster could not do this; the text says what to do next."""


@dataclass(frozen=True, slots=True)
class Process:
    """A process, told from a later one with the same pid by when it started."""

    pid: int
    started_ticks: int | None
    """Clock ticks since boot; None: it ended at once."""

    @classmethod
    def start(cls, command: list[str], log: Path) -> Self:
        """Starts the command with its output appended to `log`, and no setting of ours."""
        with log.open("ab") as output:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=clean_environment(),
                # Its own session: a Ctrl-C meant for the caller does not reach it.
                start_new_session=True,
            )
        # It may outlive this process: nobody shall be warned that it still runs.
        process.returncode = 0
        return cls(process.pid, _started_ticks(process.pid))

    def runs(self, argument: str) -> bool:
        """Whether it still runs and has this argument."""
        started_ticks = _started_ticks(self.pid)
        if started_ticks is None:
            # Nobody may ask again, and a child stays until it is waited for.
            with contextlib.suppress(ChildProcessError):
                os.waitpid(self.pid, os.WNOHANG)
        if started_ticks is None or started_ticks != self.started_ticks:
            return False
        # None yet while the program is being loaded; none any more while the process ends, which
        # still holds its sockets.
        command_line = _command_line(self.pid)
        return not command_line or argument.encode() in command_line


def clean_environment() -> dict[str, str]:
    """The environment of this process without the settings of Statehouse."""
    return {k: v for k, v in os.environ.items() if not k.startswith("STATEHOUSE_")}


def _started_ticks(pid: int) -> int | None:
    """When the process started; None if it is gone."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return None
    # The second field, the program's name, may hold anything: read on after its closing bracket.
    fields = stat.rpartition(")")[2].split()
    # A zombie is gone once its last thread is: the first may end before the others.
    ended = fields[0] in "ZX" and int(fields[17]) <= 1
    return None if ended else int(fields[19])


def _command_line(pid: int) -> bytes:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return b""


def free_base_port(nodes: int) -> int:
    """The first of `nodes` free client ports in a row, whose peer ports are free too.

    They are reserved until this process ends, for a node that starts later has no port yet.
    """
    for base in random.Random().sample(FREE_PORTS, len(FREE_PORTS)):
        ports = [base + k + offset for k in range(nodes) for offset in (0, PEER_PORT_OFFSET)]
        shares = sorted({port - port % PORTS_PER_SHARE for port in ports})
        # Probing a port takes it for a moment, so nobody probes what may be a node's.
        if all(map(_reserve, shares)) and all(map(is_free, ports)):
            return base
    raise ClusterError(f"found no free ports in a row for {nodes} nodes: choose a base port")


def _reserve(share: int) -> bool:
    # A name in Linux's abstract namespace: one process has it, and no file is left of it.
    with socket.socket(socket.AF_UNIX) as name:
        try:
            name.bind(f"\0statehouse ports from {share}")
        except OSError:
            return False
        # Left open: it ends with this process.
        name.detach()
        return True


def is_free(port: int) -> bool:
    """Whether nobody listens on this port of the loopback."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
        return True


def listens(address: str) -> bool:
    """Whether somebody listens at host:port; much cheaper to find out than by a call."""
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host, int(port)), 1.0).close()
    except OSError:
        return False
    return True
