"""A network with latency: a proxy that forwards DISTANT_HOST's ports to HOST's, late.

It uses threads and `select`, because an event loop's timers have a resolution of a millisecond.
It needs Linux, on which all of 127.0.0.0/8 is loopback.
"""

import select
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from statistics import median
from threading import Thread
from typing import Final

HOST: Final = "127.0.0.1"
DISTANT_HOST: Final = "127.0.0.2"
ROUND_TRIP_MS: Final = 1
"""What the proxy waits. Forwarding takes a little more: see `round_trip_ms`."""
_PROBES: Final = 50
_READ_BYTES: Final = 256 * 1024


@contextmanager
def proxy(ports: Iterable[int]) -> Iterator[None]:
    """Run the proxy in a process of its own, which ends when its input closes."""
    command = [sys.executable, "-I", __file__, *map(str, ports)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        if not process.stdout.readline():
            raise OSError(f"the proxy could not listen on {DISTANT_HOST}; see its error above")
        yield


def round_trip_ms() -> float:
    """Measure the median time for a byte to go through a proxy and back."""
    with socket.create_server((HOST, 0)) as listener:
        port = listener.getsockname()[1]
        with (
            proxy([port]),
            socket.create_connection((DISTANT_HOST, port)) as client,
            listener.accept()[0] as server,
        ):
            durations_s = []
            for _ in range(_PROBES):
                started_s = time.perf_counter()
                client.sendall(b".")
                server.sendall(server.recv(1))
                client.recv(1)
                durations_s.append(time.perf_counter() - started_s)
    return median(durations_s) * 1000


def _forward(source: socket.socket, target: socket.socket) -> None:
    """Delay what arrives by half a round trip, while more arrives. Also delays the end."""
    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    pending: deque[tuple[float, bytes]] = deque()
    sources = [source]
    with suppress(OSError):
        while sources or pending:
            wait_s = pending[0][0] - time.monotonic() if pending else None
            if wait_s is not None and wait_s <= 0:
                target.sendall(pending.popleft()[1])
            elif select.select(sources, [], [], wait_s)[0]:
                due_s, data = time.monotonic() + ROUND_TRIP_MS / 2000, source.recv(_READ_BYTES)
                pending.append((due_s, data))
                sources = sources if data else []
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def _connect(client: socket.socket, port: int) -> None:
    with client, suppress(OSError), socket.create_connection((HOST, port)) as server:
        responses = Thread(target=_forward, args=(server, client), daemon=True)
        responses.start()
        _forward(client, server)
        responses.join()


def _accept(listener: socket.socket, port: int) -> None:
    while True:
        Thread(target=_connect, args=(listener.accept()[0], port), daemon=True).start()


def _main(ports: Iterable[int]) -> None:
    for port in ports:
        listener = socket.create_server((DISTANT_HOST, port))
        Thread(target=_accept, args=(listener, port), daemon=True).start()
    print("listening", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    _main(map(int, sys.argv[1:]))
