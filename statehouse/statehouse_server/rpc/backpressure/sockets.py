"""Finds client connections among this process's file descriptors.

gRPC can neither report how much a connection has received, nor close one.
"""

import os
import resource
import socket
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from statehouse_platform import tcp
from statehouse_platform.process import open_descriptors

_RESERVED_DESCRIPTORS_MIN: Final = 64
_IP_FAMILIES: Final = (socket.AF_INET, socket.AF_INET6)
_NEAR_LIMIT: Final = 0.9
"""Clients come and go, so a node that keeps refusing them is often just below its limit."""


class Crowding(NamedTuple):
    """The connections of a node that is at or near its limit."""

    connections: int
    limit: int
    top_host: str
    """The host that holds the most."""
    top_host_connections: int


def received_bytes(port: int) -> dict[str, int]:
    """The bytes received from each client of `port`.

    A thousandth of the bytes sent is deducted, to allow for the client's acknowledgements.
    """
    received = {}
    for client, connection in _connections(port, open_descriptors()):
        with suppress(OSError):
            if counts := tcp.transferred_bytes(connection):
                sent, received_total = counts
                received[client] = received_total - sent // 1000
    return received


def crowding(port: int, connections_max: int) -> Crowding | None:
    """Describe the clients of `port` if they are near the limit. Only then does it take long.

    The limit is `connections_max`, or less if `disconnect_surplus` would act before that.
    """
    descriptors = open_descriptors()
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    usable = sys.maxsize if files_max == resource.RLIM_INFINITY else _first_reserved(files_max)
    if len(descriptors) < _NEAR_LIMIT * min(connections_max, usable):
        return None
    hosts = Counter(host_of(client) for client, _ in _connections(port, descriptors))
    connections = hosts.total()
    other_files = len(descriptors) - connections
    limit = min(connections_max, usable - other_files)
    if not hosts or connections < _NEAR_LIMIT * limit:
        return None
    return Crowding(connections, limit, *hosts.most_common(1)[0])


def disconnect(port: int, client: str) -> None:
    """Close the connection of a client of `port`, which cancels all of its calls."""
    for name, connection in _connections(port, open_descriptors()):
        if name == client:
            _shut_down(connection)


def disconnect_surplus(port: int) -> int:
    """Disconnect the clients of `port` that hold the highest descriptors. Returns how many.

    Those are reserved for the database, which cannot run without them. The connection limit usually
    keeps them free, but it accounts neither for other open files nor for a lowered limit.
    """
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    first_reserved = _first_reserved(files_max)
    if files_max == resource.RLIM_INFINITY or _next_descriptor(files_max) < first_reserved:
        return 0
    count = 0
    for _, connection in _connections(port, range(first_reserved, files_max)):
        _shut_down(connection)
        count += 1
    return count


def name_of(host: str, port: int, _flow: int = 0, scope: int = 0) -> str:
    """Convert the result of `getpeername` to a gRPC peer name."""
    if "." in host:
        # An IPv6 socket prefixes an IPv4 address with "::ffff:".
        return f"ipv4:{host.removeprefix('::ffff:')}:{port}"
    zone = f"%{scope}" if scope else ""
    return f"ipv6:{quote(f'[{host}{zone}]', safe=':')}:{port}"


def host_of(client: str) -> str:
    """The host in a peer name such as `ipv4:10.0.0.7:4711`. For `local:3`, it is `local`."""
    address = client.rpartition(":")[0].removeprefix("fast:")
    return unquote(address.removeprefix("ipv4:").removeprefix("ipv6:")).strip("[]")


def _first_reserved(files_max: int) -> int:
    return files_max - max(_RESERVED_DESCRIPTORS_MIN, files_max // 8)


def _connections(port: int, descriptors: Iterable[int]) -> Iterator[tuple[str, socket.socket]]:
    """Yield the peer name and socket of each descriptor that is a client of `port`."""
    for descriptor in descriptors:
        try:
            connection = socket.socket(fileno=descriptor)
        except OSError:  # Not a socket, or not open.
            continue
        try:
            if connection.family in _IP_FAMILIES and connection.getsockname()[1] == port:
                yield name_of(*connection.getpeername()), connection
        except OSError:  # The listening socket.
            continue
        finally:
            connection.detach()


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):  # It may already be closed.
        connection.shutdown(socket.SHUT_RDWR)


def _next_descriptor(files_max: int) -> int:
    """The lowest free file descriptor, which is the one that the OS allocates next."""
    try:
        descriptor = os.dup(sys.stderr.fileno())
    except OSError:
        return files_max
    os.close(descriptor)
    return descriptor
