"""Unix sockets, which Python lacks on Windows."""

import errno
import socket


def create() -> socket.socket:
    """Return a new stream socket. Raises OSError on Windows."""
    if hasattr(socket, "AF_UNIX"):
        return socket.socket(socket.AF_UNIX)
    raise OSError(errno.EAFNOSUPPORT, "Unix sockets are not available on Windows; use WSL")
