"""A real HAProxy that balances TCP connections over nodes."""

import shutil
import socket
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from statehouse.testing.processes import is_listening

from tests.helpers.waiting import eventually

_CONFIG = """\
global
    maxconn 400
    stats socket {socket} level admin
defaults
    mode tcp
    timeout connect 1s
    timeout client 1h
    timeout server 1h
    retries 2
    option redispatch 1
listen statehouse
    bind {address}
    balance roundrobin
    default-server check inter 1s fall 2 rise 1
"""


def missing() -> str:
    """Describe why HAProxy cannot run, or return "" if it can."""
    return "" if shutil.which("haproxy") else "the Debian package haproxy is not installed"


class HAProxy:
    """A context manager that runs the balancer. `servers` maps names to client addresses.

    Its health check only connects, so it also sends clients to nodes that cannot serve them.
    """

    def __init__(self, directory: Path, address: str, servers: Mapping[str, str]) -> None:
        self.address = address
        self._directory = directory
        self._servers = servers
        self._socket = f"statehouse-haproxy-{address}".replace(":", "-")

    def __enter__(self) -> Self:
        config = self._directory / "haproxy.cfg"
        config.write_text(
            _CONFIG.format(socket=f"abns@{self._socket}", address=self.address)
            + "".join(f"    server {name} {at}\n" for name, at in self._servers.items())
        )
        with (self._directory / "haproxy.log").open("ab") as log:
            command = ["haproxy", "-db", "-f", str(config)]
            self._process = subprocess.Popen(command, stdout=log, stderr=log)
        try:
            eventually(lambda: is_listening(self.address))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    def add(self, name: str, address: str) -> None:
        """Add a server without interrupting connections."""
        server = f"statehouse/{name}"
        response = self._command(
            f"add server {server} {address} check inter 1s fall 2 rise 1; "
            f"enable health {server}; enable server {server}"
        )
        if "New server registered" not in response:
            raise RuntimeError(f"HAProxy did not add {name}: {response}")

    def _command(self, text: str) -> str:
        with socket.socket(socket.AF_UNIX) as connection:
            # HAProxy pads the names of abstract sockets.
            connection.connect(f"\0{self._socket}".ljust(108, "\0"))
            connection.sendall(f"{text}\n".encode())
            with connection.makefile() as response:
                return response.read()
