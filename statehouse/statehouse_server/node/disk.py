"""Opens a node's files, and says when disks are too full for writes."""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from typing import TYPE_CHECKING, Final, NamedTuple

from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.identity import DataDirectory

from statehouse_server.core import codec, limits, system_records
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Action, Kind
from statehouse_server.node.monitoring.counters import Histogram
from statehouse_server.storage.files.directory import TemporaryDirectory
from statehouse_server.storage.state_store import StateStore

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from statehouse_cluster.interfaces import Status
    from statehouse_cluster.settings import ClusterSettings

    from statehouse_server.core.model import Operation, Submission

_FORGETTING: Final = (system_records.ERASED, system_records.REMOVED)
_TOMBSTONE: Final = Kind.TOMBSTONE.value
_RENEW: Final = Action.RENEW.value


class _TimedFiles(RealFiles):
    """The disk, which counts how long syncs of the log take."""

    def __init__(self) -> None:
        self.sync_durations = Histogram()

    def sync_data(self, handle: int) -> None:
        started_s = time.monotonic()
        super().sync_data(handle)
        self.sync_durations.observe(time.monotonic() - started_s)


class NodeFiles:
    """The open files of one node: its locked directory and its state store.

    directory: the data directory; None: a temporary one, removed by `close`.
    now_us: UTC microseconds, used to stamp commits while this node leads.
    reserve_bytes: the disk space to keep free; 0: the default for this disk.
    Raises IdentityError, StoreOpenError or OSError.
    """

    def __init__(
        self,
        directory: Path | None,
        name: str,
        *,
        now_us: Callable[[], int],
        reserve_bytes: int = 0,
    ) -> None:
        self._home: TemporaryDirectory | None = None
        if directory is None:
            self._home = TemporaryDirectory()
            directory = self._home.path / "node"
        files = _TimedFiles()
        self.journal_syncs = files.sync_durations
        self.directory = DataDirectory.open(directory, files)
        _close_to_others(directory)
        try:
            self.directory.identify(name)
            self.reserve_bytes = reserve_bytes or reserve_bytes_of(directory)
            self.store = StateStore(
                self.directory.state, now_us=now_us, reserve_bytes=self.reserve_bytes
            )
        except BaseException:
            self._release()
            raise

    def close(self) -> None:
        """Syncs and closes everything; open views become invalid."""
        self.store.close()
        self._release()

    def _release(self) -> None:
        self.directory.close()
        if self._home is not None:
            self._home.remove()


def _close_to_others(directory: Path) -> None:
    """Protects files that an earlier version created readable for every user."""
    mode = directory.stat().st_mode
    if mode & 0o007:
        # A volume may belong to another user; the files this version creates are private anyway.
        with contextlib.suppress(PermissionError):
            directory.chmod(mode & ~0o007)


def reserve_bytes_of(directory: Path) -> int:
    """The default reserve: 2 % of the disk of `directory`, at least 512 MiB and at most 4 GiB.

    A node needs room long after its last commit: RocksDB writes out its log and compacts.
    """
    disk = os.statvfs(directory)
    share = disk.f_blocks * disk.f_frsize // 50
    return min(max(share, limits.DISK_RESERVE_BYTES_MIN), limits.DISK_RESERVE_BYTES_MAX)


class DiskPressure(NamedTuple):
    """Why this leader must not take writes now."""

    names: tuple[str, ...]
    """The voters with less free on their disks than their reserve."""
    successor: str
    """A member with room, if writes can go on when it leads; else empty."""

    def refusal(self) -> RequestError:
        """The answer to a write."""
        where = f"too little is free on the data disks of {', '.join(self.names)}"
        if self.successor:
            return RequestError(
                Reason.NO_LEADER, f"{where}; {self.successor} is asked to lead instead: try again"
            )
        return RequestError(
            Reason.STORAGE_FULL,
            f"writes are refused, reads go on: {where}; free space there (disk_reserve_mib tells "
            "how much)",
        )


def shortage_of(status: Status) -> DiskPressure | None:
    """Returns None while the leader and a majority have room."""
    voters = [member for member in status.members if member.voter]
    roomy = [member for member in voters if member.has_room]
    if len(roomy) == len(voters):
        return None
    names = tuple([member.member.name for member in voters if not member.has_room])
    has_majority = len(roomy) > len(voters) // 2
    if has_majority and status.name not in names:
        return None
    able = [member for member in roomy if member.connected and has_majority]
    successor = max(able, key=lambda member: member.match_index, default=None)
    return DiskPressure(names, "" if successor is None else successor.member.name)


def is_urgent(submission: Submission, settings: ClusterSettings) -> bool:
    """Whether a commit must pass when there is little space: it frees some, or renews a lease."""
    if not submission.transaction:
        return True
    operations = codec.decode_transaction(submission.transaction).operations
    if any(one.action == _RENEW for one in operations):
        # It replaces a small row, so renewals alone never use up a reserve. Others may, and a node
        # that writes to the last byte ends.
        free_bytes = shutil.disk_usage(settings.directory.path).free
        return free_bytes >= settings.bounds.disk_reserve_bytes // 2
    return all(map(_frees_space, operations))


def _frees_space(operation: Operation) -> bool:
    """Rules, erasures and removals; and deleting a label or a cursor, which holds up retention."""
    if operation.agent_id == system_records.RULES or operation.key in _FORGETTING:
        return True
    pins_history = operation.agent_id == system_records.CURSORS or operation.key.startswith(
        system_records.LABEL
    )
    return pins_history and operation.kind == _TOMBSTONE
