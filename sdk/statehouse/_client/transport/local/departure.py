"""Gives a directory's node time to finish its erasures before this process stops using it."""

import atexit
import logging
import math
import os
import socket
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final

from statehouse_proto import frames, local_socket

_log = logging.getLogger("statehouse")

_NO_SIGPIPE: Final[int] = getattr(socket, "MSG_NOSIGNAL", 0)
_TIMEOUT_S_MAX: Final = 86_400

_unclosed: Final[Counter[tuple[int, Path, float]]] = Counter()
"""The clients that have connected and were not closed, by process, directory and timeout."""


def register(directory: Path, timeout_s: float) -> None:
    """Wait for the node at exit, unless `unregister` is called. A container kills it then."""
    _unclosed[os.getpid(), directory, timeout_s] += 1


def unregister(directory: Path, timeout_s: float) -> None:
    key = os.getpid(), directory, timeout_s
    _unclosed[key] -= 1
    if _unclosed[key] <= 0:
        del _unclosed[key]


def leave(directory: Path, timeout_s: float) -> None:
    """If no other client is left, wait until the node has finished its work and exited."""
    _wait(frames.LEAVE, directory, timeout_s)


@atexit.register
def _finish_unclosed() -> None:
    # The clients stay open: daemon threads and other exit handlers may still use them.
    for pid, directory, timeout_s in list(_unclosed):
        if pid == os.getpid():
            _wait(frames.FINISH, directory, timeout_s)


def _wait(kind: int, directory: Path, timeout_s: float) -> None:
    work_s = math.ceil(min(timeout_s, _TIMEOUT_S_MAX))
    parser, is_erasing = frames.Parser(), False
    with suppress(OSError), local_socket.connect(directory, timeout_s)[0] as connection:
        connection.sendall(frames.encode(0, kind, work_s.to_bytes(4, "big")), _NO_SIGPIPE)
        # Shutting down takes time, too.
        connection.settimeout(2 * work_s)
        while data := connection.recv(frames.READ_BYTES):
            for _, received, _ in parser.feed(data):
                if received != frames.HEAD:
                    is_erasing = received == frames.MESSAGE
    if is_erasing:
        _log.warning(
            "Erased values are still in the files of %s, although they cannot be read: the erasure"
            " did not finish within the client's timeout of %g s. It continues when the directory"
            " is next opened; use a longer timeout, and see %s",
            directory,
            timeout_s,
            directory / local_socket.LOG_FILE,
        )
