"""Notices that another program, such as git or a file synchronizer, has changed a directory.

Every node compares its journal with its state, but only after opening both, which rewrites files. A
synchronizer would spread those changes, so embedded mode first compares them without writing.
"""

import hashlib
import os
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from statehouse_cluster import recovery
from statehouse_cluster.disk.files import DryRunFiles
from statehouse_cluster.disk.identity import IDENTITY_FILE, LOCK_FILE, DataDirectory, Identity
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.disk.segment import parse_segment_name
from statehouse_cluster.interfaces import Position
from statehouse_proto import local_socket

from statehouse_server.core.codec import State
from statehouse_server.storage.files import loader
from statehouse_server.storage.files.directory import TemporaryDirectory
from statehouse_server.storage.table_rows import StoreOpenError

_CLOSED_FILE: Final = f"{local_socket.SUBDIRECTORY}/closed"
"""The fingerprint of the files when they were last closed. It only saves time."""


def check_not_mixed(directory: DataDirectory, identity: Identity) -> None:
    """Raise DivergedError, JournalCorruptError or StoreOpenError unless the files fit together."""
    path, files = directory.path, DryRunFiles()
    with suppress(FileNotFoundError):
        if (path / _CLOSED_FILE).read_bytes() == _fingerprint(path):
            return
    has_segments = any(map(parse_segment_name, files.list_directory(directory.journal)))
    if not (identity.has_journal and has_segments) or (path / recovery.MARKER_FILE).exists():
        return  # Starting the node completes or rejects these.
    with closing(Journal(directory.journal, files, report=lambda _line: None)) as journal:
        states = [_examine(directory, with_wal=True)]
        # The table files and the write-ahead log may come from different copies, too.
        with suppress(StoreOpenError):  # Nothing has been flushed yet.
            flushed = _examine(directory, with_wal=False)
            if flushed.index >= journal.first_index:
                states.append(flushed)
        for state in states:
            if state.index:
                recovery.check_applied(journal, Position(state.index, state.term), state.digest)


def record_clean_close(path: Path) -> None:
    """Let the next open skip `check_not_mixed`, unless a file is touched in the meantime."""
    with suppress(OSError):
        (path / _CLOSED_FILE).write_bytes(_fingerprint(path))


def replacement_check(directory: DataDirectory) -> Callable[[], bool]:
    """Return a function that tells whether a running node's directory was removed or overwritten.

    The identity changes at every start, so any other copy has a different one. Later, the node
    writes it only to save itself after files were deleted, and that must not be interrupted.
    """

    def status(name: str) -> tuple[int, ...]:
        try:
            file = os.stat(directory.path / name)
        except (FileNotFoundError, NotADirectoryError):
            return ()
        return file.st_dev, file.st_ino, file.st_mtime_ns if name == IDENTITY_FILE else 0

    lock, identity, store_count = status(LOCK_FILE), status(IDENTITY_FILE), directory.store_count

    def is_replaced() -> bool:
        if not lock or status(LOCK_FILE) != lock:
            return True
        is_other_identity = status(IDENTITY_FILE) not in ((), identity)
        return is_other_identity and directory.store_count == store_count

    return is_replaced


def _examine(directory: DataDirectory, *, with_wal: bool) -> State:
    scratch = TemporaryDirectory()
    try:
        (scratch.path / "state").mkdir()
        return loader.examine(directory.state, scratch.path / "state", with_wal=with_wal)[0]
    finally:
        scratch.remove()


def _fingerprint(path: Path) -> bytes:
    digest = hashlib.sha256()
    for file in sorted([*(path / "journal").iterdir(), *(path / "state").rglob("*")]):
        status = file.stat()
        digest.update(repr((file.name, status.st_ino, status.st_size, status.st_ctime_ns)).encode())
    return digest.digest()
