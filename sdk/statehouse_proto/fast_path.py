"""The fast path: one `Exchange` stream on a TCP connection of its own, without gRPC.

A node offers it in its status. It uses TLS if gRPC does, and the frames of `frames`:

1. The node sends HELLO with the `process_id` of its offer. The client leaves if that is another.
2. The client sends CALL with its `authorization` header, which may be empty.
3. The node sends ACKNOWLEDGE once it has authenticated the client.
4. Each MESSAGE is an ExchangeRequest or an ExchangeResponse.
5. The client sends an empty END after its last request. The node sends END with the stream's
   status, which may also replace ACKNOWLEDGE.

TCP provides the flow control. Clients and nodes of different releases meet here, so an incompatible
change needs a new field in the status.
"""

import os
import ssl
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from statehouse_proto import frames

OPEN_TIMEOUT_S: Final = 5.0
"""The time from connecting to ACKNOWLEDGE, after which either side gives up."""

_RECORD_BYTES: Final = 16 * 1024
"""The most plaintext in one TLS record."""


class Codec:
    """Converts between frames and the bytes of one connection. No I/O, and not thread-safe.

    It drives TLS itself, because asyncio's TLS transport allocates 256 KiB per connection.

    Args:
        context: None for plaintext.
        server_hostname: The host that the node's certificate must name. None on the node.
    """

    def __init__(self, context: ssl.SSLContext | None, server_hostname: str | None = None) -> None:
        self._parser = frames.Parser()
        self._received, self._unsent = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls: ssl.SSLObject | None = None
        if context is not None:
            is_node = server_hostname is None
            self.tls = context.wrap_bio(self._received, self._unsent, is_node, server_hostname)
        self.is_established = context is None
        """Whether the TLS handshake is complete."""

    def handshake(self, data: bytes) -> bytes:
        """Continue the handshake, and return the bytes to send. Raises OSError.

        Afterwards, `decode(b"")` returns any frames that followed the handshake in `data`.
        """
        if self.tls is not None:
            self._received.write(data)
            try:
                self.tls.do_handshake()
                self.is_established = True
            except ssl.SSLWantReadError:
                pass
        return self._unsent.read()

    def decode(self, data: bytes) -> list[frames.Frame]:
        """Return the frames that `data` completes. Raises OSError for invalid data."""
        if self.tls is None:
            return self._parser.feed(data)
        self._received.write(data)
        records = []
        try:
            while self._received.pending:
                if not (record := self.tls.read(_RECORD_BYTES)):
                    raise ConnectionResetError("the peer has ended the TLS session")
                records.append(record)
        except ssl.SSLWantReadError:
            pass
        return self._parser.feed(b"".join(records))

    def encode(self, kind: int, body: bytes = b"") -> bytes:
        """Return the bytes to send for a frame. Raises OSError once TLS has failed."""
        frame = frames.encode(0, kind, body)
        if self.tls is None:
            return frame
        records = []
        # One record at a time, because the buffer never shrinks.
        for start in range(0, len(frame), _RECORD_BYTES):
            self.tls.write(frame[start : start + _RECORD_BYTES])
            records.append(self._unsent.read())
        return b"".join(records)


def tls_context(ca: bytes, certificate: bytes, key: bytes, *, server_side: bool) -> ssl.SSLContext:
    """Return a TLS 1.3 context that verifies the peer's certificate.

    The arguments are in PEM. A client may have no certificate and key.

    Raises:
        OSError, ValueError: They are invalid, or this system cannot load a key from memory.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=ca.decode("ascii", "ignore"))
    if server_side:
        # A resumed session would skip the verification of the client's certificate.
        context.num_tickets = 0
    if certificate:
        with _as_file(certificate) as certificate_file, _as_file(key) as key_file:
            # Without a password, OpenSSL would prompt for that of an encrypted key.
            context.load_cert_chain(certificate_file, key_file, password=b"")
    return context


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield the path of a pipe: `ssl` loads keys only from files, and none may reach the disk."""
    if sys.platform == "win32":
        raise OSError("this system has no paths for pipes")
    reading, writing = os.pipe()
    try:
        try:
            os.set_blocking(writing, False)
            if os.write(writing, content) < len(content):
                raise OSError("the certificate chain is too long")
        finally:
            os.close(writing)
        yield f"/dev/fd/{reading}"
    finally:
        os.close(reading)
