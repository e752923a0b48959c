"""Restores a backup into a new single-node cluster, and reapplies the erasures made after it."""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Struct
from statehouse._backup_format import STALE, BackupError, Manifest, Reader, check_supported
from statehouse._backup_stream import Location, Pipe, StreamReader
from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.interfaces import Member, SnapshotRejectedError

from statehouse_server.core.codec import STORE_FORMAT, Head
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.feature_levels import TOO_OLD
from statehouse_server.core.model import Rejected
from statehouse_server.core.system_records import Erasure, Removal, SystemRecord
from statehouse_server.recovery.force_new_cluster import (
    NewCluster,
    RecoveryError,
    append,
    check_free_space,
    commit_system_record,
    create_data_directory,
    take_over,
)
from statehouse_server.storage.files.loader import read_state
from statehouse_server.storage.files.point_in_time import rewind
from statehouse_server.storage.state_store import StateStore

Progress = Callable[[str, int | None], AbstractContextManager[Callable[[int], None]]]
"""Takes a label and the total bytes, if known, and yields a function that adds completed bytes."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class PastParts(Struct, frozen=True):
    """The parts of large values that were erased with their keys."""

    prefix: Annotated[str, msgspec.Meta(min_length=1)]
    before: int = 0


class PastErasure(Struct, frozen=True):
    """An erasure, as output by `ErasureStatus.to_dict()` and `statehousectl -o json erase`."""

    namespace: str
    agent: str
    commit_ts: int
    key: str = ""
    prefix: str = ""
    before: int = 0
    reason: str = ""
    removed: bool = False
    dry_run: bool = False
    forks: tuple[PastErasure, ...] = ()
    parts: tuple[PastParts, ...] = ()


def read_list(path: Path) -> list[PastErasure]:
    """Read JSON documents, each an erasure or an array. Raises RecoveryError or OSError."""
    text = path.read_text("utf-8", errors="replace").strip()
    decode = json.JSONDecoder().raw_decode
    erasures: list[PastErasure] = []
    while text:
        try:
            document, end = decode(text)
            entries = document if isinstance(document, list) else [document]
            erasures.extend(
                _reject_dry_run(msgspec.convert(entry, PastErasure)) for entry in entries
            )
        except (ValueError, msgspec.ValidationError) as error:
            raise RecoveryError(
                f"{path} is not a valid list of erasures: entry {len(erasures) + 1} is invalid: "
                f"{error}; expected the output of `statehousectl -o json erase`, or the "
                "JSON of `erase(...).to_dict()`"
            ) from None
        text = text[end:].lstrip()
    return [past_erasure for erasure in erasures for past_erasure in (*erasure.forks, erasure)]


def _reject_dry_run(erasure: PastErasure) -> PastErasure:
    if erasure.dry_run:
        raise ValueError("it is a dry run, which erased nothing")
    return erasure


def reapply_erasures(store: StateStore, erasures: Sequence[PastErasure]) -> None:
    """Repeat the erasures that are missing from the restored history.

    Agents created after the backup are skipped, because there is nothing to erase.

    Raises:
        RecoveryError: An erasure is not in the restored history although its commit_ts is.
    """
    last_ts = store.origin.commit_ts
    with store.view() as view:
        for erasure in erasures:
            commit = erasure.namespace, erasure.agent, erasure.commit_ts
            if erasure.commit_ts <= last_ts and not (
                erasure.commit_ts > 0 and view.has_erasure(*commit)
            ):
                raise _erasure_error(
                    erasure,
                    f"in the backup that commit is not an erasure of {erasure.agent!r}, so it "
                    "comes from a history that an earlier restore replaced. Nothing was restored. "
                    "Remove the entry if it was repeated at that restore. Otherwise set its "
                    f"commit_ts to {last_ts + 1}, which erases all matching values in the backup",
                )
    missing = (entry for entry in erasures if entry.commit_ts > last_ts)
    for erasure in sorted(missing, key=lambda entry: entry.commit_ts):
        selections = [("", parts.prefix, parts.before) for parts in erasure.parts]
        for key, prefix, before in [*selections, (erasure.key, erasure.prefix, erasure.before)]:
            _commit(store, erasure, Erasure(key, prefix, before if before <= last_ts else 0))
            while store.head.erasures:
                append(store)
        if erasure.removed:
            _commit(store, erasure, Removal())


def _commit(store: StateStore, erasure: PastErasure, record: SystemRecord) -> None:
    try:
        result = commit_system_record(
            store, erasure.namespace, erasure.agent, record, erasure.reason
        )
    except RequestError as error:
        raise _erasure_error(erasure, str(error)) from None
    if isinstance(result, Rejected) and result.reason != Reason.AGENT_NOT_FOUND:
        raise _erasure_error(erasure, result.message)


def _erasure_error(erasure: PastErasure, reason: str) -> RecoveryError:
    return RecoveryError(f"the erasure at commit_ts {erasure.commit_ts}: {reason}")


def restore(
    backup: Location,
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
    progress: Progress = lambda _text, _total_bytes: nullcontext(lambda _size_bytes: None),
) -> NewCluster:
    """Restore a backup into `target`, as the data directory of a single-node cluster.

    Args:
        at: The last commit or the time to restore up to. None restores everything.
        erasures: Repeated if the restored history lacks them.
        after_epoch: See `take_over`.
        warn: Called if the backup is marked as stale.
        progress: Reports the extraction of the backup.

    Raises:
        BackupError, RecoveryError, StoreOpenError, OSError: Nothing is left in `target`.
    """
    member = Member(name, uuid.uuid4().hex, peer_address, client_address)

    def accept(manifest: Manifest) -> None:
        check_supported(str(backup), manifest)
        if manifest.store_format < STORE_FORMAT:
            raise BackupError(f"{backup} cannot be restored: {TOO_OLD}")
        if isinstance(at, datetime):
            _check_time(backup, manifest, at)
        if manifest.stale:
            warn(f"{backup} is {STALE}")

    def fill(directory: DataDirectory) -> tuple[Head, int]:
        database = directory.incoming / "backup"
        database.mkdir()
        with progress(f"reading {backup}", size_bytes) as advance:
            manifest = extract(database, advance)
        head = read_state(database)[0].head
        if (head.commit_ts, head.chain_hash.hex()) != (manifest.commit_ts, manifest.chain_head):
            raise BackupError(f"{backup} does not match its manifest; use another backup")
        rules = [] if at is None else rewind(database, at)
        journal = Journal(directory.journal, RealFiles(), report=lambda _line: None)
        store = StateStore(directory.state, now_us=now_us)
        try:
            store.install(database)
            journal.reset(*store.position(), store.digest())
            take_over(journal, store, member, manifest.cluster_id, after_epoch)
            for namespace, rule in rules:
                # `verify` accepts trimmed history only if a retention rule covers it.
                result = commit_system_record(
                    store, namespace, "", rule, "this rule had trimmed the restored history"
                )
                if isinstance(result, Rejected):
                    raise RecoveryError(f"a retention rule cannot be recorded: {result.message}")
            reapply_erasures(store, erasures)
            journal.reset(*store.position(), store.digest())
            return store.head, store.origin.epoch
        except SnapshotRejectedError as error:
            raise BackupError(f"{backup} cannot be used: {error}") from None
        finally:
            store.close()
            journal.close()

    with ExitStack() as stack:
        if isinstance(backup, Pipe):
            extract, size_bytes = partial(_extract_pipe, backup, accept), None
        else:
            reader = stack.enter_context(Reader(backup))
            accept(reader.manifest)
            reader.find_all()
            extract = partial(_extract, reader)
            size_bytes = sum(file.size_bytes for file in reader.manifest.files)
        return create_data_directory(target, member, size_bytes or 0, fill)


def _check_time(backup: Location, manifest: Manifest, at: datetime) -> None:
    end = _EPOCH + timedelta(microseconds=manifest.complete_until_us)
    if at > end:
        raise BackupError(
            f"{backup} ends at {end.isoformat()}, before {at.isoformat()}, so it may lack commits. "
            "Nothing was restored. Use a later backup, or omit --at to restore all of this one"
        )


def _extract(reader: Reader, directory: Path, advance: Callable[[int], None]) -> Manifest:
    for file in reader.manifest.files:
        with (directory / file.name).open("xb") as out:
            for data in reader.read(file):
                out.write(data)
                advance(len(data))
    return reader.manifest


def _extract_pipe(
    pipe: Pipe, accept: Callable[[Manifest], None], directory: Path, advance: Callable[[int], None]
) -> Manifest:
    """The manifest comes last, so free space is checked for one file at a time."""
    with pipe.open() as stream:
        reserve = partial(check_free_space, directory)
        reader = StreamReader(stream, str(pipe), advance, directory, reserve)
        manifest = reader.read_first()
        accept(manifest)
        reader.read_bases(manifest)
    return manifest
