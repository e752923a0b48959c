"""One-off peer connections: probes, which ask a node for its identity, and snapshot streams.

`probe` and `open_stream` block, so the polling thread uses `BackgroundProber` instead.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from statehouse_cluster.addresses import AddressError, parse
from statehouse_cluster.disk.incarnation import BootHistory
from statehouse_cluster.interfaces import Certificates
from statehouse_cluster.network.connection import set_options
from statehouse_cluster.network.handshake import (
    HELLO_BYTES_MAX,
    Hello,
    HelloReply,
    decode_reply,
    encode_hello,
)
from statehouse_cluster.network.poller import BackgroundJobs
from statehouse_cluster.network.resolver import lookup
from statehouse_cluster.network.tls import Stream, TlsStream, perform_handshake
from statehouse_cluster.network.wire import FrameReader, WireError, frame

_log = logging.getLogger("statehouse.cluster.network")

Done = Callable[[HelloReply | str], None]

_RECEIVE_BYTES_MAX: Final = 64 * 1024

BACKGROUND_TIMEOUT_S: Final = 1.0

PROBES_IN_FLIGHT_MAX: Final = 32
"""Maximum number of background probes in flight. Further ones fail immediately."""


class ProbeError(OSError):
    """No valid reply to a hello: the node is unreachable, too slow, or uses another protocol."""

    connected = False
    """Whether the TCP connection succeeded. If so, a node may be there, busy or requiring TLS."""


def probe(
    address: str, identity: Hello, timeout_s: float, certificates: Certificates | None = None
) -> HelloReply:
    """Ask the node at an address for its identity. Raises ProbeError without a timely reply."""
    # The probed node may not be a member, and only members may see boot IDs.
    hello = msgspec.structs.replace(identity, purpose="probe", boots=BootHistory())
    connection, reply = open_stream(address, hello, timeout_s, certificates)
    connection.close()
    return reply


def open_stream(
    address: str, hello: Hello, timeout_s: float, certificates: Certificates | None = None
) -> tuple[Stream, HelloReply]:
    """Connect and perform the handshake. Return a blocking stream and the reply, even a rejection.

    The stream has no timeout. DNS resolution is limited by the system resolver, not by `timeout_s`.

    Raises:
        ProbeError: No valid reply arrived in time.
    """
    try:
        endpoint = lookup(parse(address))[0]
        deadline = time.monotonic() + timeout_s
        connection = socket.socket(endpoint.family, socket.SOCK_STREAM)
    except (AddressError, OSError) as error:
        raise ProbeError(f"{address}: {error}") from error
    connected = False
    try:
        set_options(connection)
        connection.settimeout(timeout_s)
        connection.connect(endpoint.sockaddr)
        connected = True
        stream: Stream = connection
        if certificates is not None:
            tls = perform_handshake(connection, certificates, timeout_s, server_side=False)
            stream = TlsStream(connection, tls)
        stream.sendall(frame(encode_hello(hello)))
        reply = _receive_reply(stream, deadline)
        if certificates is not None and reply.name != tls.node:
            raise WireError(
                f"the peer claims to be {reply.name}, but has the certificate of {tls.node}"
            )
        stream.settimeout(None)
    except (OSError, WireError) as error:
        _log.debug("%s connection to %s failed: %s", hello.purpose, address, error)
        connection.close()
        failure = ProbeError(f"{address}: {error}")
        failure.connected = connected
        raise failure from error
    _log.debug(
        "%s hello to %s at %s: %s", hello.purpose, reply.name, address, reply.code or "accepted"
    )
    return stream, reply


def _receive_reply(connection: Stream, deadline: float) -> HelloReply:
    reader = FrameReader(HELLO_BYTES_MAX)
    while True:
        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0:
            raise TimeoutError("timed out")
        connection.settimeout(remaining_s)
        data = connection.recv(_RECEIVE_BYTES_MAX)
        if not data:
            raise WireError("the connection was closed before a reply to the hello")
        payloads = reader.feed(data)
        if payloads:
            if len(payloads) > 1 or reader.buffered_bytes:
                raise WireError("unexpected data after the reply to the hello")
            return decode_reply(payloads[0])


class BackgroundProber:
    """Runs probes on background threads on behalf of the polling thread."""

    def __init__(self, jobs: BackgroundJobs, certificates: Certificates | None) -> None:
        self._certificates = certificates
        self._jobs = jobs
        self._in_flight = 0

    def submit(self, address: str, hello: Hello, done: Done) -> None:
        """Start a probe. A later poll calls `done` with the reply or an error message."""
        if self._in_flight == PROBES_IN_FLIGHT_MAX:
            self._jobs.deliver(partial(done, "too many probes are in flight"))
            return
        self._in_flight += 1

        def finish(reply: HelloReply | str) -> None:
            self._in_flight -= 1
            done(reply)

        try:
            self._jobs.run("peer-probe", partial(self._probe, address, hello), finish)
        except RuntimeError as error:  # There are too many threads.
            self._jobs.deliver(partial(finish, str(error)))

    def _probe(self, address: str, hello: Hello) -> HelloReply | str:
        try:
            return probe(address, hello, BACKGROUND_TIMEOUT_S, self._certificates)
        except ProbeError as error:
            return str(error)
