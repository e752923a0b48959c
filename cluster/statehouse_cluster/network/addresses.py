"""Parses and resolves peer addresses of the form "host:port" or "[ipv6]:port".

The system resolver blocks, so `Resolver` calls it on another thread and delivers the result on the
polling thread.
"""

import ipaddress
import socket
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from statehouse_cluster.network.poller import BackgroundJobs

_PORT_MAX: Final = 65535


class AddressError(ValueError):
    """The text is not a valid address."""


class Address(NamedTuple):
    """A host and port. The host is a name or an IP address without brackets."""

    host: str
    port: int


class Endpoint(NamedTuple):
    """A resolved address in the form that `socket` expects."""

    family: int
    sockaddr: tuple[str, int] | tuple[str, int, int, int] | tuple[int, bytes]


Resolved = Callable[[list[Endpoint], str], None]
"""Receives the endpoints, or an empty list and an error message."""


def parse(text: str) -> Address:
    """Parse an address. Raises AddressError."""
    host, colon, port_text = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise AddressError(f"{text!r}: an IPv6 address must be in brackets, as in [::1]:50051")
    if not colon or not host or not (port_text.isascii() and port_text.isdigit()):
        raise AddressError(f"{text!r} is not a valid address; use host:port, as in 127.0.0.1:50051")
    port = int(port_text)
    if not 0 < port <= _PORT_MAX:
        raise AddressError(f"{text!r}: the port must be between 1 and {_PORT_MAX}")
    return Address(host, port)


def is_numeric(address: Address) -> bool:
    """Return whether the host is an IP address, which needs no DNS lookup."""
    try:
        ipaddress.ip_address(address.host)
    except ValueError:
        return False
    return True


def look_up(address: Address) -> list[Endpoint]:
    """Resolve an address, blocking unless it is numeric. Raises OSError on failure."""
    try:
        results = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise OSError(f"{address.host!r} is not a valid host name: {error}") from error
    return [Endpoint(family, sockaddr) for family, _, _, _, sockaddr in results]


class Resolver:
    """Resolves host names without blocking the polling thread."""

    def __init__(self, jobs: BackgroundJobs) -> None:
        self._jobs = jobs

    def resolve(self, address: Address, done: Resolved) -> None:
        """Call `done` from a later poll, or immediately for an IP address."""
        if is_numeric(address):
            done(*_resolve(address))
            return
        try:
            self._jobs.run(
                "peer-resolver", partial(_resolve, address), lambda results: done(*results)
            )
        except RuntimeError as error:  # There are too many threads.
            self._jobs.deliver(partial(done, [], str(error)))


def _resolve(address: Address) -> tuple[list[Endpoint], str]:
    try:
        return look_up(address), ""
    except OSError as error:
        return [], str(error)
