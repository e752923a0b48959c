"""A raw HTTP/2 client that sends the start of a gRPC message and never finishes it."""

import socket
import struct

_SETTINGS, _PING, _WINDOW_UPDATE, _DATA, _HEADERS = 4, 6, 8, 0, 1
_ACK, _END_HEADERS = 1, 4
_INITIAL_WINDOW = 4
_FRAME_BYTES_MAX = 16384


class PartialCall:
    """One call on its own connection. It obeys flow control, so only the message is invalid."""

    def __init__(self, address: str, path: str) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=5)
        self._windows = {0: 65535, 1: 65535}
        self._initial_window_bytes = 65535
        self._buffer = b""
        self.sent_bytes = 0
        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":path": path,
            ":authority": address,
            "content-type": "application/grpc",
            "te": "trailers",
        }
        block = b"".join(
            bytes((0, len(name))) + name.encode() + bytes((len(value),)) + value.encode()
            for name, value in headers.items()
        )
        self._socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(_SETTINGS, 0, 0, b""))
        self._socket.sendall(_frame(_HEADERS, _END_HEADERS, 1, block))

    def send(self, size_bytes: int, announced_bytes: int) -> bool:
        """Send `size_bytes` of a longer announced message; return False if the node disconnects."""
        remaining = struct.pack(">BI", 0, announced_bytes) + bytes(size_bytes)
        try:
            while remaining:
                window = min(*self._windows.values(), _FRAME_BYTES_MAX)
                if window <= 0:
                    self._read()
                    continue
                part, remaining = remaining[:window], remaining[window:]
                self._socket.sendall(_frame(_DATA, 0, 1, part))
                self.sent_bytes += len(part)
                self._windows = {
                    stream: remaining - len(part) for stream, remaining in self._windows.items()
                }
        except (OSError, EOFError):
            return False
        return True

    def is_closed(self) -> bool:
        """Read until the node closes the connection (True) or is silent for 5 s (False)."""
        try:
            while True:
                self._read()
        except TimeoutError:
            return False
        except (OSError, EOFError):
            return True

    def close(self) -> None:
        self._socket.close()

    def _read(self) -> None:
        header = self._read_exactly(9)
        size, kind, flags, stream = int.from_bytes(header[:3]), *struct.unpack(">BBI", header[3:])
        payload = self._read_exactly(size)
        if kind == _SETTINGS and not flags & _ACK:
            for name, value in struct.iter_unpack(">HI", payload):
                if name == _INITIAL_WINDOW:
                    self._windows[1] += value - self._initial_window_bytes
                    self._initial_window_bytes = value
            self._socket.sendall(_frame(_SETTINGS, _ACK, 0, b""))
        elif kind == _PING and not flags & _ACK:
            self._socket.sendall(_frame(_PING, _ACK, 0, payload))
        elif kind == _WINDOW_UPDATE:
            self._windows[stream] += int.from_bytes(payload)

    def _read_exactly(self, size: int) -> bytes:
        while len(self._buffer) < size:
            data = self._socket.recv(65536)
            if not data:
                raise EOFError
            self._buffer += data
        chunk, self._buffer = self._buffer[:size], self._buffer[size:]
        return chunk


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload
