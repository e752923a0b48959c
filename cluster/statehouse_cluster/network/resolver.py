"""Resolves peer addresses.

The system resolver blocks, so `resolve` calls it on another thread and delivers the result on the
polling thread.
"""

import socket
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from statehouse_cluster.addresses import Address
from statehouse_cluster.network.poller import BackgroundJobs


class Endpoint(NamedTuple):
    """A resolved address in the form that `socket` expects."""

    family: int
    sockaddr: tuple[str, int] | tuple[str, int, int, int] | tuple[int, bytes]


Resolved = Callable[[list[Endpoint], str], None]
"""Receives the endpoints, or an empty list and an error message."""


def lookup(address: Address) -> list[Endpoint]:
    """Resolve an address, blocking unless it is numeric. Raises OSError on failure."""
    try:
        results = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise OSError(f"{address.host!r} is not a valid host name: {error}") from error
    return [Endpoint(family, sockaddr) for family, _, _, _, sockaddr in results]


def resolve(jobs: BackgroundJobs, address: Address, done: Resolved) -> None:
    """Call `done` from a later poll, or immediately for an IP address."""
    if address.is_numeric():
        done(*_resolve(address))
        return
    try:
        jobs.run("peer-resolver", partial(_resolve, address), lambda results: done(*results))
    except RuntimeError as error:  # There are too many threads.
        jobs.deliver(partial(done, [], str(error)))


def _resolve(address: Address) -> tuple[list[Endpoint], str]:
    try:
        return lookup(address), ""
    except OSError as error:
        return [], str(error)
