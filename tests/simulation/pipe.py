"""The sending end of a connection with limited bandwidth.

The send queue is the production `Connection`, so it has the real limits. Only its socket is a fake.
"""

from collections.abc import Callable

from statehouse_cluster.network.connection import Connection
from statehouse_cluster.network.poller import WRITE
from statehouse_cluster.network.wire import FrameReader


class _Socket:
    """A socket, and its poller, that takes only as many bytes as it was allowed."""

    def __init__(self) -> None:
        self._allowed_bytes = 0
        self._taken = bytearray()

    def take(self, size_bytes: int) -> bytearray:
        """Become writable for this many bytes, and return those that were written."""
        self._allowed_bytes, self._taken = size_bytes, bytearray()
        self._on_event(self.fileno(), WRITE)
        self._allowed_bytes = 0
        return self._taken

    def sendmsg(self, buffers: list[memoryview]) -> int:
        if not self._allowed_bytes:
            raise BlockingIOError
        data = buffers[0][: self._allowed_bytes]
        self._taken += data
        self._allowed_bytes -= len(data)
        return len(data)

    def fileno(self) -> int:
        return 0

    def subscribe(self, _descriptor: int, on_event: Callable[[int, int], None], _mask: int) -> None:
        self._on_event = on_event

    def modify(self, _descriptor: int, _mask: int) -> None: ...


class Pipe:
    """Payloads wait in `queue` until the network carries their bytes."""

    def __init__(self) -> None:
        self._socket = _Socket()
        self._reader = FrameReader()
        self.queue = Connection(self._socket, self._socket, _fail, _fail, payload_bytes_max=0)
        self.is_draining = False
        """Whether the network has scheduled its next call of `carry`."""

    def carry(self, size_bytes: int) -> tuple[list[bytes], bytes]:
        """Return the payloads that these bytes complete, and the prefix of one that they do not."""
        payloads = self._reader.feed(self._socket.take(size_bytes))
        return payloads, self._reader.prefix


def _fail(event: object) -> None:
    raise AssertionError(f"a pipe only sends, but got {event!r}")
