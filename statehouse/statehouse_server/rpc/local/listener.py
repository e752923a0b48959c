"""Creates and removes the Unix socket of a data directory. See `statehouse_proto.local_socket`."""

import os
import socket
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from statehouse_proto import local_socket

_DIRECTORY_PREFIX: Final = "statehouse-"
_SOCKET_NAME: Final = "socket"
_PATH_BYTES_MAX: Final = 103
"""macOS allows 104 bytes including the terminator; Linux allows 108."""


def bind(directory: Path) -> socket.socket:
    """Listen on a socket that only this user can open. The caller must hold the directory's lock.

    Raises:
        OSError: No socket can be created, or the address cannot be written.
    """
    (directory / local_socket.SUBDIRECTORY).mkdir(0o700, exist_ok=True)
    address_file = directory / local_socket.ADDRESS_FILE
    _remove_if_stale(address_file)
    listener = _bind_in_temporary_directory(directory)
    try:
        address_file.write_bytes(os.fsencode(listener.getsockname()))
    except OSError:
        remove(listener.getsockname())
        listener.close()
        raise
    return listener


def remove(path: str) -> None:
    """Remove a socket and its temporary directory."""
    with suppress(OSError):
        os.unlink(path)
    with suppress(OSError):
        os.rmdir(os.path.dirname(path))


def _bind_in_temporary_directory(directory: Path) -> socket.socket:
    reasons = []
    for parent in (None, "/tmp", directory / local_socket.SUBDIRECTORY):
        path = ""
        listener = socket.socket(socket.AF_UNIX)
        try:
            path = os.path.join(
                tempfile.mkdtemp(prefix=_DIRECTORY_PREFIX, dir=parent), _SOCKET_NAME
            )
            if len(os.fsencode(path)) > _PATH_BYTES_MAX:
                raise OSError(f"{path} is too long")
            listener.bind(path)
            listener.listen(socket.SOMAXCONN)
        except OSError as error:
            listener.close()
            remove(path)
            reasons.append(str(error))
        else:
            return listener
    raise OSError(f"cannot create a socket ({reasons[0]}); set TMPDIR to a writable directory")


def _remove_if_stale(address_file: Path) -> None:
    """Remove the socket of a killed node. In a copied directory, it may be the original's."""
    with suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as probe:
        path = Path(os.fsdecode(address_file.read_bytes()))
        if (
            path.name == _SOCKET_NAME
            and path.parent.name.startswith(_DIRECTORY_PREFIX)
            and path.is_socket()
        ):
            probe.setblocking(False)
            try:
                probe.connect(str(path))
            except ConnectionRefusedError:
                remove(str(path))
