"""Copies the applied state of a running node, file by file.

The copy is a checkpoint: mostly links to tables of the database, which never change. Nobody waits
for it, and it costs no room but that of tables which the database drops meanwhile. So it also
works on a full node, where reclaiming.py aborts it before those tables use up the reserve.
An erasure waits for the copies that may hold its values, and aborts only those that have stalled.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.logs import Log
from statehouse_server.node.waiting import call_in_thread
from statehouse_server.status import StateCopy, StateFile
from statehouse_server.storage.compaction import NotEnoughSpaceError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Collection, Iterator
    from pathlib import Path

    from statehouse_cluster.settings import ClusterSettings

    from statehouse_server.core.codec import Head
    from statehouse_server.status import CopyPart
    from statehouse_server.storage.state_store import StateStore

_log = Log("backup")

_PREFIX: Final = "copy-"
_QUIET_S: Final = 0.5
_STALLED_S: Final = 60.0
_FINGERPRINTED_BYTES: Final = 16 * 1024
"""The end of a table holds its properties, among them who made it and its number there."""
_TABLE: Final = ".sst"
_READ_BY_ROCKSDB: Final = (_TABLE, ".log", "CURRENT", "MANIFEST", "OPTIONS")

_active_at_s: dict[Path, float] = {}
"""When each running copy last made progress, by its directory."""


async def copy_state(
    store: StateStore, settings: ClusterSettings, known: Collection[bytes]
) -> AsyncGenerator[CopyPart, None]:
    """Yields None while the copy is made, then what it is, then the bytes of its files in order.

    known: the fingerprints of files to leave out.
    """
    directory = settings.directory.outgoing / f"{_PREFIX}{secrets.token_hex(8)}"
    _active_at_s[directory] = time.monotonic()
    making = asyncio.ensure_future(call_in_thread(lambda: _make(store, directory), "copy"))
    try:
        while not (await asyncio.wait((making,), timeout=_QUIET_S))[0]:
            _active_at_s[directory] = time.monotonic()
            yield None
        try:
            copy = making.result()
        except NotEnoughSpaceError as error:
            text = f"{settings.name} cannot make a copy: {error}, or ask another node"
            raise RequestError(Reason.STORAGE_FULL, text) from None
        yield copy
        for file in copy.files:
            if file.fingerprint in known:
                continue
            pieces = _pieces(directory / file.name, file.size_bytes)
            while piece := await asyncio.to_thread(next, pieces, b""):
                _active_at_s[directory] = time.monotonic()
                yield piece
    finally:
        del _active_at_s[directory]
        # A thread that still makes the copy cannot be stopped.
        making.add_done_callback(lambda _: _remove(directory))


def list_copies(settings: ClusterSettings) -> set[Path]:
    """The copies of the database for backups and Raft snapshots, under their final names."""
    parents = settings.directory.outgoing, settings.directory.incoming
    return {
        parent / path.name.partition(".")[0]
        for parent in parents
        if parent.exists()
        for path in parent.iterdir()
    }


def remove_copies(settings: ClusterSettings, copies: Collection[Path]) -> None:
    """Aborts the backups among these copies, except those that are still being made."""
    for directory in settings.directory.outgoing.glob(f"{_PREFIX}*"):
        if directory in copies:
            _remove_tree(directory)


def remove_stalled_copies(settings: ClusterSettings, copies: Collection[Path]) -> None:
    """Aborts the backups among these copies that nobody has read for a while."""
    since_s = time.monotonic() - _STALLED_S
    remove_copies(settings, [copy for copy in copies if _active_at_s.get(copy, since_s) <= since_s])


def remove_copies_that_use_space(settings: ClusterSettings) -> None:
    """Aborts the backups that keep tables which the database has dropped."""
    for directory in list_copies(settings):
        with suppress(FileNotFoundError):  # It has ended meanwhile.
            if any(table.stat().st_nlink == 1 for table in directory.glob(f"*{_TABLE}")):
                remove_copies(settings, [directory])


def _make(store: StateStore, directory: Path) -> StateCopy:
    # Under another name, so that nothing removes it while RocksDB writes there.
    unfinished = directory.with_suffix(".new")
    try:
        copy = _describe(unfinished, store.copy(unfinished))
        unfinished.rename(directory)
    except BaseException:
        _remove_tree(unfinished)
        raise
    return copy


def _describe(directory: Path, head: Head) -> StateCopy:
    files = [
        StateFile(path.name, path.stat().st_size, _fingerprint(path))
        # The tables first: a caller whose copy is broken off keeps those that it has whole.
        for path in sorted(directory.iterdir(), key=lambda path: (path.suffix != _TABLE, path))
        if path.name.startswith(_READ_BY_ROCKSDB) or path.name.endswith(_READ_BY_ROCKSDB)
    ]
    return StateCopy(
        head.commit_ts, head.committed_at_us, head.chain_hash, tuple(files), head.level
    )


def _fingerprint(path: Path) -> bytes:
    if path.suffix != _TABLE:
        return b""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - _FINGERPRINTED_BYTES))
        return sha256(file.read()).digest()


def _pieces(path: Path, size_bytes: int) -> Iterator[bytes]:
    for offset in range(0, size_bytes, limits.CHUNK_BYTES_MAX):
        piece_bytes = min(size_bytes - offset, limits.CHUNK_BYTES_MAX)
        try:
            # Not kept open: a stalled client would keep a removed file on the disk.
            with path.open("rb") as file:
                file.seek(offset)
                piece = file.read(piece_bytes)
        except FileNotFoundError:
            raise RequestError(
                Reason.NOT_READY,
                "the copy was aborted, because it had stalled while an erasure waited for it, or "
                "the node's disk was about to fill up; copy the state again",
            ) from None
        if len(piece) < piece_bytes:
            raise OSError(f"{path} ends before byte {size_bytes}")
        yield piece


def _remove(directory: Path) -> None:
    # Freed blocks of gigabytes take the disk a while.
    asyncio.get_running_loop().run_in_executor(None, _remove_tree, directory)


def _remove_tree(directory: Path) -> None:
    try:
        # Another thread may remove it, too.
        for path in directory.iterdir():
            path.unlink(missing_ok=True)
        directory.rmdir()
    except FileNotFoundError:
        pass
    except OSError as error:
        _log.warning("A copy for a backup was not removed", directory=str(directory), error=error)
