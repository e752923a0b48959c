"""Makes a cluster of one from a backup."""

from __future__ import annotations

import uuid
from typing import TYPE_CHECKING

from statehouse._backup_format import STALE, BackupError, Reader
from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.interfaces import Member, SnapshotRejectedError

from statehouse_server.core.codec import STORE_FORMAT
from statehouse_server.core.feature_levels import TOO_OLD
from statehouse_server.core.model import Rejected
from statehouse_server.recovery.force_new_cluster import (
    RecoveryError,
    commit_system_record,
    found,
    take_over,
)
from statehouse_server.recovery.repeat_erasures import erase_again
from statehouse_server.storage.files.opening import read_state
from statehouse_server.storage.files.point_in_time import rewind
from statehouse_server.storage.state_store import StateStore

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import datetime
    from pathlib import Path

    from statehouse_cluster.disk.identity import DataDirectory

    from statehouse_server.core.codec import Head
    from statehouse_server.recovery.force_new_cluster import NewCluster
    from statehouse_server.recovery.repeat_erasures import PastErasure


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
    """Makes `target` the data directory of a new cluster's only member, with what a backup holds.

    at: the last commit to restore, or the time up to which; None: all of them.
    erasures: done again where the restored history does not have them.
    after_epoch: see `take_over`. warn: is called if the backup is labelled as stale.
    Raises BackupError, RecoveryError, StoreOpenError or OSError; `target` is removed then.
    """
    member = Member(name, uuid.uuid4().hex, peer_address, client_address)

    def fill(directory: DataDirectory) -> tuple[Head, int]:
        folder = _unpacked(reader, directory.incoming / "backup")
        rules = [] if at is None else rewind(folder, at)
        journal = Journal.open(directory.journal, RealFiles(), report=lambda _line: None)
        store = StateStore(directory.state, now_us=now_us)
        try:
            store.install(folder)
            journal.reset(*store.position())
            take_over(journal, store, member, reader.manifest.cluster_id, after_epoch)
            for namespace, rule in rules:
                # `verify` takes nothing for trimmed that no rule was for.
                answer = commit_system_record(
                    store, namespace, "", rule, "it had trimmed what was restored"
                )
                if isinstance(answer, Rejected):
                    raise RecoveryError(f"a retention rule cannot be recorded: {answer.message}")
            erase_again(store, erasures)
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
        return found(target, member, size_bytes, fill)


def _unpacked(reader: Reader, folder: Path) -> Path:
    """Makes `folder` the database that a backup holds."""
    manifest = reader.manifest
    folder.mkdir()
    for file in manifest.files:
        with (folder / file.name).open("xb") as out:
            for data in reader.read(file):
                out.write(data)
    head = read_state(folder)[0].head
    if (head.commit_ts, head.chain_hash.hex()) != (manifest.commit_ts, manifest.chain_head):
        raise BackupError(f"{reader.path} does not hold what it says; use another backup")
    return folder
