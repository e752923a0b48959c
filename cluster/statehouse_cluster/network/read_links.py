"""Read links: a second connection to each peer, whose messages bypass the Raft thread.

They carry only the rounds that confirm reads (raft/leader_reads.py). The Raft thread dials, admits
and closes them like its own links, and none outlives the Raft link of the same peer and direction.
Any thread may send on a dialed read link, and each accepted one has a thread that receives.
"""

import logging
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from operator import itemgetter
from typing import Final

from statehouse_cluster.network.handshake import HelloReply
from statehouse_cluster.network.outgoing import LinkContext, OutgoingLink
from statehouse_cluster.network.tls import Stream
from statehouse_cluster.network.wire import FrameReader, WireError, decode

_log = logging.getLogger("statehouse.cluster.network")

_MESSAGE_TYPES: Final = frozenset({"x_confirm", "x_confirm_ok"})
_PAYLOAD_BYTES_MAX: Final = 64
_RECEIVE_BYTES: Final = 4096


class IncomingReadLink:
    """Owns an admitted stream, and calls `on_message` from a new thread.

    Raises:
        RuntimeError: The thread could not be started. The caller still owns the stream.
    """

    def __init__(self, stream: Stream, on_message: Callable[[dict[str, object]], None]) -> None:
        self.is_open = True
        self._stream = stream
        self._on_message = on_message
        self._lock = threading.Lock()
        """Keeps `close` from using a descriptor that the thread has closed."""
        threading.Thread(target=self._run, name="read-link", daemon=True).start()

    def close(self) -> None:
        """End the connection and its thread, without waiting for that."""
        with self._lock, suppress(OSError):
            self.is_open = False
            self._stream.shutdown(socket.SHUT_RDWR)

    def _run(self) -> None:
        reader = FrameReader(_PAYLOAD_BYTES_MAX)
        try:
            while (data := self._stream.recv(_RECEIVE_BYTES)) and self.is_open:
                for message in _latest_messages(reader.feed(data)):
                    self._on_message(message)
        except (OSError, WireError) as error:
            _log.debug("an accepted read link failed: %s", error)
        finally:
            with self._lock:
                self.is_open = False
                self._stream.close()


def _latest_messages(payloads: list[bytes]) -> list[dict[str, object]]:
    """Return the latest message of each type, because a round also confirms all earlier ones.

    A node that was frozen may find thousands of questions waiting.
    """
    messages = [decode(payload) for payload in payloads]
    for message in messages:
        if message["type"] not in _MESSAGE_TYPES:
            raise WireError(f"{message['type']} is not allowed on a read link")
    messages.sort(key=itemgetter("x_term", "x_round"))
    return list({message["type"]: message for message in messages}.values())


class OutgoingReadLinks:
    """The dialed read links of a node. Only `send` may be called off the Raft thread."""

    def __init__(self, context: LinkContext) -> None:
        self._context = context
        self._links: dict[str, OutgoingLink] = {}

    def send(self, name: str, message: Mapping[str, object]) -> bool:
        """Send a message. Return False if the peer has no read link, or is not reading it."""
        link = self._links.get(name)
        return link is not None and link.send_now(message)

    def tick(self, raft_link: OutgoingLink, now: float) -> None:
        """Maintain a read link while this Raft link is connected."""
        name = raft_link.name
        if not raft_link.is_connected:
            self.drop(name)
            return
        link = self._links.get(name)
        if link is None or link.address != raft_link.address:
            self.drop(name)
            # The Raft link already reports what is wrong with a peer.
            context = replace(self._context, report=lambda text, key="": None)
            link = self._links[name] = OutgoingLink(
                name, [raft_link.address], raft_link.uuid, context, _NoCallbacks(), "reads"
            )
        link.tick(now)

    def drop(self, name: str) -> None:
        """Close the read link to a peer, if there is one."""
        if link := self._links.pop(name, None):
            link.close()


class _NoCallbacks:
    """Raft does not depend on the state of a read link."""

    def on_connected(self, name: str) -> None:
        pass

    def on_disconnected(self, name: str) -> None:
        pass

    def on_rejected(self, name: str, reply: HelloReply) -> None:
        pass
