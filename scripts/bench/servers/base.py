"""What the servers of all systems have in common. They listen only on loopback."""

import json
import os
import signal
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, Self

from statehouse.testing.processes import PEER_PORT_OFFSET, free_base_port

from scripts.bench import checkout
from scripts.bench.errors import BenchmarkError
from scripts.bench.servers import network
from scripts.bench.servers.network import DISTANT_HOST, HOST

NODES: Final = 3
START_TIMEOUT_S: Final = 60.0
STOP_TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.1
PORTS_FILE: Final = "ports.json"


class Server(ABC):
    """The processes of one system. As a context manager, it starts and stops them.

    Args:
        directory: A new directory for data and logs, or a copy of one that `save` wrote.
        certificates: For TLS, the directory of a CA with certificates for n0, n1 and n2.
        distant: Whether clients and replicas reach each node through a network with latency.
    """

    stop_signal = signal.SIGKILL
    """The data is discarded, so there is no need for a clean shutdown."""

    def __init__(
        self, directory: Path, certificates: Path | None, *, distant: bool = False
    ) -> None:
        self.directory = directory
        self.certificates = certificates
        self.is_distant = distant
        self.variables: Mapping[str, str] = {}
        """More environment variables for the nodes. Set them before the start."""
        self._host = DISTANT_HOST if distant else HOST
        """The host at which others reach the nodes."""
        self._exposed_ports: list[int] = []
        self._proxies = ExitStack()
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        saved = directory / PORTS_FILE
        self._saved_ports = json.loads(saved.read_text()) if saved.exists() else []
        self._port_ranges: list[tuple[list[int], list[int]]] = []

    def __enter__(self) -> Self:
        self.directory.mkdir(exist_ok=True)
        with ExitStack() as on_failure:
            on_failure.push(self)
            if self.is_distant:
                self._proxies.enter_context(network.proxy(self._exposed_ports))
            self.start()
            on_failure.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with self._proxies:
            self.stop()

    def restart(self) -> None:
        """Stop all nodes as in a crash, and wait until they accept writes again."""
        self.stop()
        self.start()

    def save(self, target: Path) -> None:
        """Stop all nodes, and copy their data to a new directory, without their logs."""
        self.stop()
        (self.directory / PORTS_FILE).write_text(json.dumps(self._port_ranges))
        for number in self._processes:
            self._log(number).unlink()
        target.parent.mkdir(parents=True, exist_ok=True)
        # An interrupted copy must not look complete.
        with tempfile.TemporaryDirectory(dir=target.parent) as temporary:
            copy_directory(self.directory, Path(temporary, "copy"))
            Path(temporary, "copy").rename(target)

    def wait_for_log(self, text: str, count: int, timeout_s: float) -> list[str]:
        """Wait until each node has logged a text this often, and return those lines."""
        logs = [self._log(number) for number in self._processes]
        self._wait_for(lambda: all(log.read_text().count(text) >= count for log in logs), timeout_s)
        return [line for log in logs for line in log.read_text().splitlines() if text in line]

    def count_in_logs(self, text: str) -> int:
        """Return how often the nodes have logged a text, also before a restart."""
        return sum(self._log(number).read_text().count(text) for number in self._processes)

    @property
    def pids(self) -> list[int]:
        """The main process of each node."""
        return [process.pid for process in self._processes.values()]

    @abstractmethod
    def leader_pid(self) -> int:
        """Return the main process of the node that accepts writes."""

    @abstractmethod
    def endpoint(self) -> dict[str, Any]:
        """Return what a client needs to connect. `system` names its module in clients/."""

    @abstractmethod
    def start(self) -> None:
        """Start the nodes, and wait until they accept writes."""

    def stop(self) -> None:
        """Stop all nodes as in a crash."""
        for process in self._processes.values():
            process.send_signal(self.stop_signal)
        for process in self._processes.values():
            process.wait(STOP_TIMEOUT_S)

    def _take_ports(self) -> tuple[list[int], list[int]]:
        """Like `free_ports`. A copy gets its earlier ones, because its data has the addresses."""
        ports = self._saved_ports.pop(0) if self._saved_ports else free_ports()
        self._port_ranges.append(ports)
        return ports

    def _spawn(self, number: int, command: list[Any], **options: Any) -> None:
        with self._log(number).open("ab") as log:
            self._processes[number] = subprocess.Popen(
                [str(argument) for argument in command],
                env=self._environment(),
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                **options,
            )

    def _environment(self) -> dict[str, str]:
        # libpq looks for certificates in the home directory, which another user cannot read.
        return checkout.environment() | {"HOME": str(self.directory), **self.variables}

    def _wait_for(self, is_ready: Callable[[], bool], timeout_s: float = START_TIMEOUT_S) -> None:
        deadline_s = time.monotonic() + timeout_s
        while not is_ready():
            for number, process in self._processes.items():
                if process.poll() is not None or time.monotonic() > deadline_s:
                    tail = "\n".join(self._log(number).read_text().splitlines()[-8:])
                    raise BenchmarkError(f"{process.args} is not serving. Its log ends:\n{tail}")
            time.sleep(POLL_INTERVAL_S)

    def _log(self, number: int) -> Path:
        return self.directory / f"n{number}.log"


def copy_directory(source: Path, target: Path) -> None:
    """Copy with the files' owners, and sync, so that no later sync has to write the copy."""
    subprocess.run(["cp", "-a", source, target], check=True)
    os.sync()


def free_ports() -> tuple[list[int], list[int]]:
    """Return a client port and a peer port for each node, outside the ephemeral range."""
    first = free_base_port(NODES)
    ports = list(range(first, first + NODES))
    return ports, [port + PEER_PORT_OFFSET for port in ports]
