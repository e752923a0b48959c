"""Restores a backup into a new single-node cluster."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path

from statehouse._backup_format import STALE, BackupError, Reader
from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.interfaces import Member, SnapshotRejectedError

from statehouse_server.core.codec import STORE_FORMAT, Head
from statehouse_server.core.feature_levels import TOO_OLD
from statehouse_server.core.model import Rejected
from statehouse_server.recovery.force_new_cluster import (
    NewCluster,
    RecoveryError,
    commit_system_record,
    create_data_directory,
    take_over,
)
from statehouse_server.recovery.repeat_erasures import PastErasure, reapply_erasures
from statehouse_server.storage.files.loader import read_state
from statehouse_server.storage.files.point_in_time import rewind
from statehouse_server.storage.state_store import StateStore


def restore(
    backup: Path,
    target: Path,
    *,
    name: str,
    peer_address: str,
    client_address: str,
    now_us: Callable[[], int],
    at: int | datetime | None = None,
    erasures: Sequence[PastErasure] = (),
    after_epoch: int = 0,
    warn: Callable[[str], None] = lambda _line: None,
) -> NewCluster:
    """Restore a backup into `target`, as the data directory of a single-node cluster.

    Args:
        at: The last commit or the time to restore up to. None restores everything.
        erasures: Repeated if the restored history lacks them.
        after_epoch: See `take_over`.
        warn: Called if the backup is marked as stale.

    Raises:
        BackupError, RecoveryError, StoreOpenError, OSError: Nothing is left in `target`.
    """
    member = Member(name, uuid.uuid4().hex, peer_address, client_address)

    def fill(directory: DataDirectory) -> tuple[Head, int]:
        database = _extract(reader, directory.incoming / "backup")
        rules = [] if at is None else rewind(database, at)
        journal = Journal(directory.journal, RealFiles(), report=lambda _line: None)
        store = StateStore(directory.state, now_us=now_us)
        try:
            store.install(database)
            journal.reset(*store.position())
            take_over(journal, store, member, reader.manifest.cluster_id, after_epoch)
            for namespace, rule in rules:
                # `verify` accepts trimmed history only if a retention rule covers it.
                result = commit_system_record(
                    store, namespace, "", rule, "this rule had trimmed the restored history"
                )
                if isinstance(result, Rejected):
                    raise RecoveryError(f"a retention rule cannot be recorded: {result.message}")
            reapply_erasures(store, erasures)
            journal.reset(*store.position())
            return store.head, store.origin.epoch
        except SnapshotRejectedError as error:
            raise BackupError(f"{backup} cannot be used: {error}") from None
        finally:
            store.close()
            journal.close()

    with Reader(backup) as reader:
        reader.check_supported()
        if reader.manifest.store_format < STORE_FORMAT:
            raise BackupError(f"{backup} cannot be restored: {TOO_OLD}")
        reader.find_all()
        if reader.manifest.stale:
            warn(f"{backup} is {STALE}")
        size_bytes = sum(file.size_bytes for file in reader.manifest.files)
        return create_data_directory(target, member, size_bytes, fill)


def _extract(reader: Reader, directory: Path) -> Path:
    """Extract the backup's database into `directory`."""
    manifest = reader.manifest
    directory.mkdir()
    for file in manifest.files:
        with (directory / file.name).open("xb") as out:
            for data in reader.read(file):
                out.write(data)
    head = read_state(directory)[0].head
    if (head.commit_ts, head.chain_hash.hex()) != (manifest.commit_ts, manifest.chain_head):
        raise BackupError(f"{reader.path} does not match its manifest; use another backup")
    return directory
