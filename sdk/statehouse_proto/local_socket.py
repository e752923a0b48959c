"""How processes on one machine find the node that has a data directory open.

The node listens in a private temporary directory and writes the socket's path to `local/address`.
A socket inside the data directory would limit its path to about 100 bytes, would break
`shutil.copytree` after a crash, and is unsupported on some volumes that containers share.
"""

import os
import socket
from pathlib import Path
from typing import Final

from statehouse_platform import unix_socket

from statehouse_proto import frames

SUBDIRECTORY: Final = "local"
ADDRESS_FILE: Final = f"{SUBDIRECTORY}/address"
LOG_FILE: Final = f"{SUBDIRECTORY}/node.log"

READY: Final = b"statehouse-ready"
FAILED: Final = b"statehouse-failed "
WAITING: Final = b"statehouse-waiting "
"""A starting node prints the line READY, or FAILED and the reason. WAITING lines may come first."""


def connect(directory: Path, timeout_s: float) -> tuple[socket.socket, frames.Hello]:
    """Connect to the directory's node, which counts the connection as a client.

    Raises:
        TimeoutError: A node is listening, but does not respond.
        OSError: No node is serving this directory to this user.
    """
    path = os.fsdecode((directory / ADDRESS_FILE).read_bytes())
    # After a reboot, another user may have recreated the temporary directory. This user's own is
    # safe too, and differs from the directory's on a mount that shows one owner for all files.
    trusted_users = {directory_owner(directory)}
    if hasattr(os, "geteuid"):  # Windows has none.
        trusted_users.add(os.geteuid())
    if "\0" in path or os.lstat(os.path.dirname(path)).st_uid not in trusted_users:
        raise ConnectionRefusedError(f"{path} belongs to another user")
    connection = unix_socket.create()
    try:
        connection.settimeout(timeout_s)
        connection.connect(path)
        hello = _read_hello(connection)
        if not os.path.samefile(hello.directory, directory):
            raise ConnectionRefusedError(f"{directory} is a copy of {hello.directory}")
    except BaseException:
        connection.close()
        raise
    return connection, hello


def directory_owner(directory: Path) -> int:
    """Return the id of the user whose node last served the directory. Raises OSError."""
    return (directory / ADDRESS_FILE).stat().st_uid


def _read_hello(connection: socket.socket) -> frames.Hello:
    parser = frames.Parser()
    while data := connection.recv(frames.READ_BYTES):
        for frame in parser.feed(data):
            return frames.Hello.decode(frame)
    raise ConnectionResetError("the node is stopping")
