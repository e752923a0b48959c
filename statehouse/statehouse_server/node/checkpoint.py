"""Streams a RocksDB checkpoint of a running node, for backups.

A checkpoint is mostly hard links to immutable SST files. It blocks no writes, and uses disk space
only for files that the database deletes in the meantime. It therefore works when the disk is nearly
full too; reclaimer.py aborts it before those files use up the reserved disk space. An erasure waits
for checkpoints that may hold its values, and aborts only those that have stalled.
"""

import asyncio
import secrets
import time
from collections.abc import AsyncGenerator, Collection, Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from statehouse_cluster.disk.files import RealFiles, is_file_manager_file
from statehouse_cluster.interfaces import SnapshotRejectedError
from statehouse_cluster.settings import ClusterSettings

from statehouse_server.core.codec import Head
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.logs import Log
from statehouse_server.node.async_bridge import call_in_thread
from statehouse_server.status import CopyPart, StateCopy, StateFile
from statehouse_server.storage.compaction import NotEnoughSpaceError
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import REPLACE_MEMBER

_log = Log("backup")

_DIRECTORY_PREFIX: Final = "copy-"
_KEEPALIVE_S: Final = 0.5
_STALLED_S: Final = 60.0
_CHUNK_BYTES: Final = 1024 * 1024
"""Each chunk costs two thread switches and a message."""
_FINGERPRINTED_BYTES: Final = 16 * 1024
"""An SST file ends with its properties, which identify its database and file number."""
_SST_SUFFIX: Final = ".sst"
_ROCKSDB_FILE_AFFIXES: Final = (_SST_SUFFIX, ".log", "CURRENT", "MANIFEST", "OPTIONS")
"""The suffixes and prefixes of the files that RocksDB needs to open a database."""

_last_progress_s: dict[Path, float] = {}
"""When each running backup last made progress, by its directory."""


async def copy_state(
    store: StateStore, settings: ClusterSettings, known: Collection[bytes]
) -> AsyncGenerator[CopyPart, None]:
    """Yield None until the checkpoint is ready, then its manifest, then its files' bytes.

    Files whose fingerprint is in `known` are skipped.
    """
    directory = settings.directory.outgoing / f"{_DIRECTORY_PREFIX}{secrets.token_hex(8)}"
    _last_progress_s[directory] = time.monotonic()
    create_task = asyncio.ensure_future(call_in_thread(lambda: _create(store, directory), "copy"))
    try:
        while not (await asyncio.wait((create_task,), timeout=_KEEPALIVE_S))[0]:
            _last_progress_s[directory] = time.monotonic()
            yield None
        try:
            copy = create_task.result()
        except NotEnoughSpaceError as error:
            text = f"{settings.name} cannot create a checkpoint: {error}, or use another node"
            raise RequestError(Reason.STORAGE_FULL, text) from None
        except SnapshotRejectedError as error:
            text = f"{settings.name} cannot be copied, because {error}; {REPLACE_MEMBER}"
            raise RequestError(Reason.INTERNAL, text) from None
        yield copy
        for file in copy.files:
            if file.fingerprint in known:
                continue
            chunks = _chunks(directory / file.name, file.size_bytes)
            while chunk := await asyncio.to_thread(next, chunks, b""):
                _last_progress_s[directory] = time.monotonic()
                yield chunk
    finally:
        del _last_progress_s[directory]
        # The thread may still be creating the checkpoint, and cannot be interrupted.
        create_task.add_done_callback(lambda _: _remove(directory))


def list_checkpoints(settings: ClusterSettings) -> set[Path]:
    """List the checkpoints for backups and Raft snapshots, under their final names."""
    parents = settings.directory.outgoing, settings.directory.incoming
    return {
        parent / name.partition(".")[0]
        for parent in parents
        if parent.exists()
        for name in RealFiles().list_directory(parent)
    }


def remove_checkpoints(settings: ClusterSettings, checkpoints: Collection[Path]) -> None:
    """Abort the backups among these checkpoints, except those still being created."""
    for directory in settings.directory.outgoing.glob(f"{_DIRECTORY_PREFIX}*"):
        if directory in checkpoints:
            _remove_tree(directory)


def remove_stalled_checkpoints(settings: ClusterSettings, checkpoints: Collection[Path]) -> None:
    """Abort the backups among these checkpoints that have not been read recently."""
    cutoff_s = time.monotonic() - _STALLED_S
    remove_checkpoints(
        settings,
        [
            directory
            for directory in checkpoints
            if _last_progress_s.get(directory, cutoff_s) <= cutoff_s
        ],
    )


def remove_checkpoints_using_space(settings: ClusterSettings) -> None:
    """Abort the backups that pin SST files the database has deleted."""
    for directory in list_checkpoints(settings):
        with suppress(FileNotFoundError):  # The backup has finished in the meantime.
            if any(table.stat().st_nlink == 1 for table in directory.glob(f"*{_SST_SUFFIX}")):
                remove_checkpoints(settings, [directory])


def _create(store: StateStore, directory: Path) -> StateCopy:
    # Use a temporary name, so that it is not removed while RocksDB writes to it.
    temporary = directory.with_suffix(".new")
    try:
        copy = _describe(temporary, store.copy(temporary))
        temporary.rename(directory)
    except BaseException:
        _remove_tree(temporary)
        raise
    return copy


def _describe(directory: Path, head: Head) -> StateCopy:
    files = [
        StateFile(path.name, path.stat().st_size, _fingerprint(path))
        # SST files first: an interrupted client can keep those it received in full.
        for path in sorted(directory.iterdir(), key=lambda path: (path.suffix != _SST_SUFFIX, path))
        if path.name.startswith(_ROCKSDB_FILE_AFFIXES) or path.name.endswith(_ROCKSDB_FILE_AFFIXES)
        if not is_file_manager_file(path.name)
    ]
    return StateCopy(
        head.commit_ts, head.committed_at_us, head.chain_hash, tuple(files), head.level
    )


def _fingerprint(path: Path) -> bytes:
    if path.suffix != _SST_SUFFIX:
        return b""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - _FINGERPRINTED_BYTES))
        return sha256(file.read()).digest()


def _chunks(path: Path, size_bytes: int) -> Iterator[bytes]:
    for offset in range(0, size_bytes, _CHUNK_BYTES):
        chunk_bytes = min(size_bytes - offset, _CHUNK_BYTES)
        try:
            # Not kept open: a stalled client would keep a removed file on the disk.
            with path.open("rb") as file:
                file.seek(offset)
                chunk = file.read(chunk_bytes)
        except FileNotFoundError:
            raise RequestError(
                Reason.NOT_READY,
                "the backup was aborted, because it stalled while an erasure or a purge was "
                "waiting for it, or the node's disk was nearly full; start it again",
            ) from None
        if len(chunk) < chunk_bytes:
            raise OSError(f"{path} ends before byte {size_bytes}")
        yield chunk


def _remove(directory: Path) -> None:
    # Deleting gigabytes can be slow.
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
        _log.warning("Cannot remove a backup checkpoint", directory=str(directory), error=error)
