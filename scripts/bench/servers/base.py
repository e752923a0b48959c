"""What the servers of all systems have in common. They listen only on loopback."""

import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, Self

from statehouse.testing.processes import PEER_PORT_OFFSET, free_base_port

from scripts.bench import checkout
from scripts.bench.errors import BenchmarkError
from scripts.bench.run import ROOT
from scripts.bench.servers import network
from scripts.bench.servers.network import DISTANT_HOST, HOST

NODES: Final = 3
START_TIMEOUT_S: Final = 60.0
STOP_TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.1


class Server(ABC):
    """The processes of one system. As a context manager, it starts and stops them.

    Args:
        directory: A new directory for data and logs.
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
        self._host = DISTANT_HOST if distant else HOST
        """The host at which others reach the nodes."""
        self._exposed_ports: list[int] = []
        self._proxies = ExitStack()
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        self.directory.mkdir()
        with ExitStack() as on_failure:
            on_failure.push(self)
            if self.is_distant:
                self._proxies.enter_context(network.proxy(self._exposed_ports))
            self._start()
            on_failure.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with self._proxies:
            self._stop()

    def restart(self) -> None:
        """Stop all nodes as in a crash, and wait until they accept writes again."""
        self._stop()
        self._start()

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
    def _start(self) -> None:
        """Start the nodes, and wait until they accept writes."""

    def _stop(self) -> None:
        for process in self._processes.values():
            process.send_signal(self.stop_signal)
        for process in self._processes.values():
            process.wait(STOP_TIMEOUT_S)

    def _spawn(self, number: int, command: list[Any], source: Path = ROOT, **options: Any) -> None:
        with self._log(number).open("ab") as log:
            self._processes[number] = subprocess.Popen(
                [str(argument) for argument in command],
                env=self._environment(source),
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                **options,
            )

    def _environment(self, source: Path = ROOT) -> dict[str, str]:
        # libpq looks for certificates in the home directory, which another user cannot read.
        return checkout.environment(source) | {"HOME": str(self.directory)}

    def _wait_for(self, is_ready: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while not is_ready():
            for number, process in self._processes.items():
                if process.poll() is not None or time.monotonic() > deadline_s:
                    tail = "\n".join(self._log(number).read_text().splitlines()[-8:])
                    raise BenchmarkError(f"{process.args} is not serving. Its log ends:\n{tail}")
            time.sleep(POLL_INTERVAL_S)

    def _log(self, number: int) -> Path:
        return self.directory / f"n{number}.log"


def free_ports() -> tuple[list[int], list[int]]:
    """Return a client port and a peer port for each node, outside the ephemeral range."""
    first = free_base_port(NODES)
    ports = list(range(first, first + NODES))
    return ports, [port + PEER_PORT_OFFSET for port in ports]
