"""Asks a node at an address who it is, and opens the stream of a snapshot.

`probe` and `open_stream` block and are for other threads than the one that polls; `Inquiries` asks
beside it. It must not know what is done with the answer or the stream.
"""

from __future__ import annotations

import socket
import time
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from statehouse_cluster.disk.incarnation import Boots
from statehouse_cluster.network.addresses import AddressError, look_up, parse
from statehouse_cluster.network.connection import set_options
from statehouse_cluster.network.handshake import (
    HELLO_BYTES_MAX,
    HelloReply,
    decode_reply,
    encode_hello,
)
from statehouse_cluster.network.tls import TlsStream, shake_hands
from statehouse_cluster.network.wire import FrameReader, WireError, frame

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Final

    from statehouse_cluster.interfaces import Certificates
    from statehouse_cluster.network.handshake import Hello
    from statehouse_cluster.network.poller import BackgroundJobs
    from statehouse_cluster.network.tls import Stream

    Done = Callable[[HelloReply | str], None]


_RECEIVE_BYTES_MAX: Final = 64 * 1024


INQUIRY_TIMEOUT_S: Final = 1.0

INQUIRIES_MAX: Final = 32
"""Inquiries under way; one more fails at once."""


class ProbeError(OSError):
    """No reply to a hello: nobody there, too slow, or it speaks something else. The text says."""

    is_there = False
    """Whether somebody took the connection: perhaps a node that wants certificates, or is busy."""


def probe(
    address: str, identity: Hello, timeout_s: float, certificates: Certificates | None = None
) -> HelloReply:
    """Asks the node at an address who it is; ProbeError without an answer in time."""
    # A stranger may listen there, and the boot ids are for members only.
    hello = msgspec.structs.replace(identity, purpose="probe", boots=Boots())
    connection, reply = open_stream(address, hello, timeout_s, certificates)
    connection.close()
    return reply


def open_stream(
    address: str, hello: Hello, timeout_s: float, certificates: Certificates | None = None
) -> tuple[Stream, HelloReply]:
    """A blocking stream without timeout whose hello was answered, with the answer, yes or no.

    ProbeError without an answer in time. The looking up of a host name is not bounded by
    `timeout_s` but by the system's resolver.
    """
    try:
        endpoint = look_up(parse(address))[0]
        deadline = time.monotonic() + timeout_s
        connection = socket.socket(endpoint.family, socket.SOCK_STREAM)
    except (AddressError, OSError) as error:
        raise ProbeError(f"{address}: {error}") from error
    is_there = False
    try:
        set_options(connection)
        connection.settimeout(timeout_s)
        connection.connect(endpoint.sockaddr)
        is_there = True
        stream: Stream = connection
        if certificates is not None:
            tls = shake_hands(connection, certificates, timeout_s, accepts=False)
            stream = TlsStream(connection, tls)
        stream.sendall(frame(encode_hello(hello)))
        reply = _receive_reply(stream, deadline)
        if certificates is not None and reply.name != tls.node:
            raise WireError(f"it says that it is {reply.name}, and its certificate {tls.node}")
        stream.settimeout(None)
    except (OSError, WireError) as error:
        connection.close()
        failure = ProbeError(f"{address}: {error}")
        failure.is_there = is_there
        raise failure from error
    return stream, reply


def _receive_reply(connection: Stream, deadline: float) -> HelloReply:
    reader = FrameReader(HELLO_BYTES_MAX)
    while True:
        left_s = deadline - time.monotonic()
        if left_s <= 0:
            raise TimeoutError("timed out")
        connection.settimeout(left_s)
        data = connection.recv(_RECEIVE_BYTES_MAX)
        if not data:
            raise WireError("the connection was closed before a reply to the hello")
        payloads = reader.feed(data)
        if payloads:
            if len(payloads) > 1 or reader.buffered_bytes:
                raise WireError("more than a reply to the hello was sent")
            return decode_reply(payloads[0])


class Inquiries:
    """Probes on threads of their own, for the thread that polls."""

    def __init__(self, jobs: BackgroundJobs, certificates: Certificates | None) -> None:
        self._certificates = certificates
        self._jobs = jobs
        self._under_way = 0

    def ask(self, address: str, hello: Hello, done: Done) -> None:
        """Calls `done` in a later poll, with the reply or with why there is none."""
        if self._under_way == INQUIRIES_MAX:
            self._jobs.deliver(partial(done, "too many inquiries are under way"))
            return
        self._under_way += 1

        def answer(reply: HelloReply | str) -> None:
            self._under_way -= 1
            done(reply)

        try:
            self._jobs.run("peer-inquiry", partial(self._ask, address, hello), answer)
        except RuntimeError as error:  # There are too many threads.
            self._jobs.deliver(partial(answer, str(error)))

    def _ask(self, address: str, hello: Hello) -> HelloReply | str:
        try:
            return probe(address, hello, INQUIRY_TIMEOUT_S, self._certificates)
        except ProbeError as error:
            return str(error)
