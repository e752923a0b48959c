"""Handles programs that open a directory for each request, as they did with SQLite.

Starting a node takes most of a second. If such a program drops its integrations without closing
them, one connection stays open, so that the next request finds the node running. If it closes them,
the node must stop, because `close()` promises that the directory can then be copied. The program
gets a warning instead.
"""

import _thread
import logging
import threading
import time
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Final, NamedTuple, Protocol

from statehouse_proto import frames

from statehouse._client.transport import after_fork

_log = logging.getLogger("statehouse")

_KEEP_S: Final = 600.0
_STARTS_BEFORE_WARNING: Final = 4
"""A script may well open a directory two or three times: to fill, to copy and to check it."""

_started_nodes: Final[dict[tuple[Path, str], set[int]]] = {}
"""Process ids, by directory and cluster id. A directory that was recreated has a new cluster id."""


def count_start(directory: Path, node: frames.Hello) -> None:
    """Note that a new client had to start this node, and warn once if that keeps happening."""
    pids = _started_nodes.setdefault((directory, node.cluster_id), set())
    # Clients that raced to start a node all report the one that won.
    if node.pid in pids or len(pids) >= _STARTS_BEFORE_WARNING:
        return
    pids.add(node.pid)
    if len(pids) == _STARTS_BEFORE_WARNING:
        _log.warning(
            "This process has started the node of %s %d times, because the node stops whenever its"
            " last client is closed. Each start takes most of a second. To keep it running, add"
            " this line at the top level of your program: from statehouse import Statehouse;"
            " keep_open = Statehouse(%r); keep_open.health()",
            directory,
            _STARTS_BEFORE_WARNING,
            str(directory),
        )


class _Connection(Protocol):
    def shut_down(self) -> None: ...


class _Kept(NamedTuple):
    directory: Path
    connection: _Connection
    until_s: float


class KeptConnection:
    """The connection of the integration that was dropped last, which keeps its node running.

    The garbage collector calls `keep`, in any thread and between any two statements. So the lock is
    reentrant, and nothing here waits for another thread or for the node.
    """

    def __init__(self) -> None:
        self.after_fork()
        after_fork.register(self)

    def after_fork(self) -> None:
        """Start with nothing: the connection and the timer's thread belong to the parent."""
        self._lock = threading.RLock()
        self._kept: _Kept | None = None
        self._closed_at_s: dict[Path, float] = {}
        self._has_timer = False
        self._timer_wakeups: SimpleQueue[None] = SimpleQueue()

    def keep(self, directory: Path, connection: _Connection, used_at_s: float) -> None:
        """Keep a connection until ten minutes after its last use, in place of the previous one."""
        kept = _Kept(directory, connection, used_at_s + _KEEP_S)
        with self._lock:
            # An integration in a reference cycle may be collected long after the last `close()`.
            if directory in self._closed_at_s and self._closed_at_s[directory] > used_at_s:
                connection.shut_down()
                return
            previous, self._kept = self._kept, kept
            needs_timer, self._has_timer = not self._has_timer, True
        if previous is not None:
            previous.connection.shut_down()
        if needs_timer:
            try:
                # `Thread.start` would wait for the new thread.
                _thread.start_new_thread(self._run_timer, ())
            except RuntimeError:  # The interpreter is exiting, or has too many threads.
                self._has_timer = False
                self._release(directory)

    def is_for(self, directory: Path) -> bool:
        kept = self._kept
        return kept is not None and kept.directory == directory

    def on_close(self, directory: Path) -> bool:
        """Stop keeping the node of a client that is closing. Return whether it was kept."""
        self._closed_at_s[directory] = time.monotonic()
        return self._release(directory)

    def _release(self, directory: Path) -> bool:
        with self._lock:
            kept = self._kept
            if kept is None or kept.directory != directory:
                return False
            self._kept = None
            kept.connection.shut_down()
        self._timer_wakeups.put(None)
        return True

    def _run_timer(self) -> None:
        while (remaining_s := self._release_if_due()) is not None:
            with suppress(Empty):
                self._timer_wakeups.get(timeout=remaining_s)

    def _release_if_due(self) -> float | None:
        """Return the seconds until the connection is due, or None if the timer must end."""
        with self._lock:
            now_s = time.monotonic()
            if self._kept is not None and self._kept.until_s <= now_s:
                self._release(self._kept.directory)
            if self._kept is None:
                self._has_timer = False
                return None
            return max(self._kept.until_s - now_s, 0.0)


kept_connection: Final = KeptConnection()
