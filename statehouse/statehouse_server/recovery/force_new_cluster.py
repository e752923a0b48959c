"""Makes a cluster of one from the disk of a member whose cluster is lost for good.

The member's directory is only read: all is done in a copy, and the copy can be started only when it
is whole, for its identity is written last.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
import uuid
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from statehouse_cluster import recovery
from statehouse_cluster.disk.files import TEMP_SUFFIX, RealFiles
from statehouse_cluster.disk.identity import (
    IDENTITY_FILE,
    LAYOUT,
    LOCK_FILE,
    DataDirectory,
    DirectoryInUseError,
    Identity,
)
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.interfaces import Entry, Member, Position
from statehouse_cluster.membership.bootstrap_rules import cluster_id_of
from statehouse_cluster.network.handshake import Hello
from statehouse_cluster.network.probe import ProbeError, probe
from statehouse_cluster.raft.configuration import majority

from statehouse_server.core import codec, feature_levels, limits, system_records
from statehouse_server.core.model import Expiration, Metadata, Origin, Submission, Transaction
from statehouse_server.core.validation import check_transaction
from statehouse_server.node.disk import reserve_bytes_of
from statehouse_server.storage import state_store
from statehouse_server.storage.files import opening
from statehouse_server.storage.files.directory import sync_tree

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from statehouse_cluster.interfaces import Certificates

    from statehouse_server.core.codec import Head
    from statehouse_server.core.model import Answer
    from statehouse_server.core.system_records import SystemRecord

_PROBE_S: Final = 1.0
_PARTS: Final = ("journal", "state")
OWN_AUTHORITY: Final = "secure"
"""Where a node that secures itself keeps its authority, in its data directory."""
_UNFINISHED: Final = "unfinished"
"""Lies in the journal's folder while the directory is filled: no node starts on it then."""
_OWN: Final = (
    LOCK_FILE,
    *LAYOUT,
    OWN_AUTHORITY,
    IDENTITY_FILE + TEMP_SUFFIX,
    recovery.MARKER_FILE,
    recovery.MARKER_FILE + TEMP_SUFFIX,
)
"""All that a process can leave that was killed while it filled a directory."""


class RecoveryError(Exception):
    """Nothing was made; the text says why, and what to do."""


@dataclass(frozen=True, slots=True)
class Survivor:
    """What the directory of a stopped member holds."""

    identity: Identity
    members: tuple[Member, ...]
    """As this disk knows them."""
    head: Head
    """Its last applied commit; the log may hold later ones."""
    log_index: int
    log_term: int


@dataclass(frozen=True, slots=True)
class NewCluster:
    """The result of a restore or a recovery."""

    cluster_id: str
    head: Head
    """Its last commit."""
    epoch: int
    """The first number of its fencing tokens."""


def examine(source: Path, *, without_log: bool = False) -> Survivor:
    """What a stopped member's directory holds; nothing in it is changed.

    without_log: as if the log ended with the state.
    Raises RecoveryError, IdentityError, StoreOpenError, JournalCorruptError or OSError.
    """
    with _locked(source) as identity, tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder)
        (scratch / "state").mkdir()
        state, stored = opening.examine(source / "state", scratch / "state")
        applied = Position(state.index, state.term)
        # Opening a journal repairs what a crash left, so a copy is opened.
        with closing(_copy_log(source, scratch / "journal", applied, without_log)) as journal:
            configuration = recovery.configuration_on_disk(journal, state.index, stored)
            end = journal.last_index, journal.term_at(journal.last_index)
    if configuration.level > feature_levels.FEATURE_LEVEL:
        raise RecoveryError(feature_levels.outdated(configuration.level))
    if all(member.uuid != identity.uuid for member in configuration.members):
        raise RecoveryError(
            f"{identity.name} was removed from cluster {identity.cluster_id}, or never became a "
            "member: what it holds ends there; recover from a member's directory"
        )
    return Survivor(identity, configuration.members, state.head, *end)


def check_lost(survivor: Survivor, certificates: Certificates | None) -> str:
    """Raises RecoveryError unless a majority of the members is gone.

    Returns what to know of another cluster that has their addresses now, or "".
    Somebody who takes a connection and says nothing that can be read may be a member, too.
    """
    me = survivor.identity
    hello = Hello("probe", "recovery", "", "", "", "")
    alive, unclear, others = [], [], []
    for member in survivor.members:
        try:
            reply = probe(member.peer_address, hello, _PROBE_S, certificates)
        except ProbeError as failure:
            if failure.connected:
                unclear.append(f"{member.name} at {failure}")
            continue
        if reply.uuid == member.uuid and reply.state == "member":
            alive.append(member.name)
        elif reply.state == "member" and reply.cluster_id != me.cluster_id:
            others.append(f"{member.name} runs in cluster {reply.cluster_id}")
    if len(alive) >= majority(len(survivor.members)):
        raise RecoveryError(
            f"cluster {me.cluster_id} is not lost: {', '.join(alive)} answer, a majority of "
            f"{len(survivor.members)}; start {me.name} again, or replace it"
        )
    if len(alive) + len(unclear) >= majority(len(survivor.members)):
        raise RecoveryError(
            f"cluster {me.cluster_id} may be alive: somebody listens for {'; '.join(unclear)}. If "
            "its nodes have certificates, give --certs-dir such a folder; else end what listens"
        )
    if not others:
        return ""
    return (
        f"{', '.join(others)} already. If that was made of {me.cluster_id}, make no second one, "
        "for clients would write to both: start this node with --join and an empty data directory, "
        "and add it there."
    )


def make_cluster(
    source: Path,
    target: Path,
    *,
    name: str,
    peer_address: str,
    client_address: str,
    now_us: Callable[[], int],
    without_log: bool = False,
    after_epoch: int = 0,
) -> NewCluster:
    """Makes `target` the data directory of a new cluster's only member; `source` stays as it is.

    after_epoch: see `take_over`. Raises as `examine` does; `target` is empty again then.
    """
    _check_target(source, target)
    member = Member(name, uuid.uuid4().hex, peer_address, client_address)
    with _locked(source) as identity:
        files = [file for part in _PARTS for file in (source / part).rglob("*") if file.is_file()]
        size_bytes = sum(file.stat().st_size for file in files)
        return found(
            target,
            member,
            size_bytes,
            lambda data: _copy(source, data, member, identity, now_us, without_log, after_epoch),
        )


def found(
    target: Path, member: Member, size_bytes: int, fill: Callable[[DataDirectory], tuple[Head, int]]
) -> NewCluster:
    """Makes `target` the data directory of a cluster that has only this member.

    fill: writes the state and a journal of `size_bytes` there, and returns the last commit and the
    epoch. If it fails, `target` is as it was: empty, or not there. What a killed process left is
    made anew.
    """
    was_there = target.exists()
    if was_there:
        _check_free(target)
    with closing(DataDirectory.open(target)) as directory:
        # A process that had the lock until now may have filled it.
        _check_free(target)
        unfinished = directory.journal / _UNFINISHED
        try:
            unfinished.touch()
            for path in [path for part in LAYOUT for path in (target / part).iterdir()]:
                if path != unfinished:
                    _remove(path)
            check_room(target, size_bytes)
            sync_tree(target)
            head, epoch = fill(directory)
            sync_tree(target)
            cluster_id = cluster_id_of((member,))
            directory.store(
                Identity(
                    name=member.name,
                    uuid=member.uuid,
                    cluster_id=cluster_id,
                    bound_members=(member,),
                    begun=True,
                )
            )
            unfinished.unlink()
        except BaseException:
            # The journal goes late: what a kill leaves now can be made anew while it has the mark.
            for name in (IDENTITY_FILE, *reversed(_OWN)):
                _remove(target / name)
            if not was_there:
                # Somebody may have put something there meanwhile.
                with suppress(OSError):
                    target.rmdir()
            raise
    return NewCluster(cluster_id, head, epoch)


def take_over(
    journal: Journal,
    store: state_store.StateStore,
    member: Member,
    cluster_id: str,
    after_epoch: int,
) -> None:
    """Lets a new cluster of this member go on where the one of this id ended; ends all leases.

    Commit numbers are used again from here on, so fencing tokens need a higher epoch. The data
    cannot know of other clusters that were made from it. The clock orders those, and `after_epoch`,
    the highest epoch known to the operator, does so without a clock (docs/decisions/0033).
    """
    recovery.make_sole_member(journal, store, member)
    epoch = max(store.origin.epoch + 1, after_epoch + 1, store.now_us() // 1000)
    origin = Origin(epoch, cluster_id, store.head.commit_ts)
    with store.view() as view:
        leases = [Expiration(key, lease.renewed_at) for key, lease in view.timers.leases()]
    for start in range(0, len(leases), limits.EXPIRATIONS_MAX):
        endings = tuple(leases[start : start + limits.EXPIRATIONS_MAX])
        append(store, codec.encode_submission(Submission(0, 0, b"", expirations=endings)))
    store.set_origin(origin)
    journal.reset(*store.position())


def append(store: state_store.StateStore, *commands: bytes) -> Sequence[Answer]:
    """Applies commands as the next entry of a log that nobody else has; returns their answers."""
    applied = store.position()
    place = Position(applied.index + 1, applied.term)
    [answers] = store.apply([Entry(*place, store.group(commands))], place, None)
    return answers


def commit_system_record(
    store: state_store.StateStore, namespace: str, agent_id: str, mark: SystemRecord, reason: str
) -> Answer:
    """Commits a mark as a restore does, which no client has asked for.

    Raises RequestError for what nobody could have set.
    """
    operation = system_records.operation_of(namespace, agent_id, mark)
    metadata = Metadata("statehoused restore", reason)
    transaction = Transaction(uuid.uuid4().bytes, 1, "", (operation,), metadata=metadata)
    encoded = check_transaction(transaction, frozenset([0]))
    [answer] = append(store, codec.encode_submission(Submission(store.head.commit_ts, 0, encoded)))
    return answer


def _copy(
    source: Path,
    directory: DataDirectory,
    member: Member,
    identity: Identity,
    now_us: Callable[[], int],
    without_log: bool,
    after_epoch: int,
) -> tuple[Head, int]:
    shutil.copytree(source / "state", directory.state, dirs_exist_ok=True)
    if (source / OWN_AUTHORITY).exists():
        shutil.copytree(source / OWN_AUTHORITY, directory.path / OWN_AUTHORITY, dirs_exist_ok=True)
    installing = recovery.InstallMarker(directory.path, RealFiles())
    note = recovery.InstallMarker(source, RealFiles()).read()
    if note is not None:
        installing.write(note)
    with (
        closing(state_store.StateStore(directory.state, now_us=now_us)) as store,
        closing(_copy_log(source, directory.journal, store.position(), without_log)) as journal,
    ):
        recovery.reconcile(journal, store.position(), installing, _ignore)
        take_over(journal, store, member, identity.cluster_id, after_epoch)
        return store.head, store.origin.epoch


def _copy_log(source: Path, folder: Path, applied: Position, without_log: bool) -> Journal:
    """The log of a member in another folder; without it, an empty one after what is applied."""
    if not without_log:
        shutil.copytree(source / "journal", folder, dirs_exist_ok=True)
    journal = Journal.open(folder, RealFiles(), report=_ignore)
    if without_log:
        journal.reset(*applied)
    return journal


@contextmanager
def _locked(source: Path) -> Iterator[Identity]:
    """The identity in a data directory, whose lock is held meanwhile; nothing is written."""
    try:
        lock = os.open(source / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        lock = os.open(source, os.O_RDONLY | os.O_CLOEXEC)  # a backup may lack the file
    directory = DataDirectory(source, lock, RealFiles())
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        identity = directory.load()
        if identity is None or not identity.begun:
            raise RecoveryError(f"{source} holds no state: its node never was a member")
        yield identity
    except BlockingIOError:
        raise DirectoryInUseError(source, (source / LOCK_FILE).read_text().strip()) from None
    except FileNotFoundError as error:
        raise RecoveryError(f"{source} is no data directory: {error.filename} is missing") from None
    finally:
        directory.close()


def _check_target(source: Path, target: Path) -> None:
    here, there = source.resolve(), target.resolve()
    if here == there or here in there.parents or there in here.parents:
        raise RecoveryError(f"{target} and {source} are one, or within each other; choose another")


def _check_free(target: Path) -> None:
    """Raises RecoveryError if `target` holds more than what a killed process left there."""
    if (target / IDENTITY_FILE).exists():
        raise RecoveryError(
            f"{target} is not empty; if this command made what is there, that is whole: start the "
            "node. Else give the new cluster a directory of its own"
        )
    was_killed = (target / "journal" / _UNFINISHED).exists()
    for path in target.iterdir():
        if path.name not in _OWN or (path.is_dir() and any(path.iterdir()) and not was_killed):
            raise RecoveryError(
                f"{target} is not empty, it has {path.name}; give the new cluster a directory of "
                "its own"
            )


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def check_room(target: Path, size_bytes: int) -> None:
    """Raises RecoveryError if the disk of `target` has no room for this and a reserve."""
    place = target.resolve()
    parent = next(folder for folder in (place, *place.parents) if folder.exists())
    needed = size_bytes + reserve_bytes_of(parent)
    free = shutil.disk_usage(parent).free
    if free < needed:
        raise RecoveryError(
            f"the copy needs {needed} bytes, and the disk of {target} has {free} free; free some, "
            "or choose another disk"
        )


def _ignore(_line: str) -> None:
    """The copy is repaired as every start repairs; the source shows it again."""
