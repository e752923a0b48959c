"""Opens a node's files, and decides when disks are too full for writes."""

import contextlib
import os
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.interfaces import Status
from statehouse_cluster.settings import ClusterSettings

from statehouse_server.core import codec, limits, system_records
from statehouse_server.core.access import Access
from statehouse_server.core.access_reductions import gives_no_access
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import (
    Action,
    BeginUpload,
    Kind,
    Operation,
    Submission,
    UploadPart,
)
from statehouse_server.node import old_data
from statehouse_server.node.monitoring.counters import Histogram
from statehouse_server.storage.files.directory import TemporaryDirectory
from statehouse_server.storage.state_store import StateStore

_ERASURE_KEYS: Final = (system_records.ERASED, system_records.REMOVED)
_TOMBSTONE: Final = Kind.TOMBSTONE.value
_RENEWALS: Final = (Action.RENEW.value, Action.TOUCH.value)

REVOCATION_BUDGET_BYTES: Final = 4 * 1024 * 1024
"""How much a leader lets revocations write until the disks have space again."""
REVOCATION_BYTES_MIN: Final = 4096
"""What even a small one counts as, for its log entry, its event and its rows."""
_FREE_BYTES_MIN: Final = 1024 * 1024
"""With less, even a small write may not fit, which would stop the node and its reads too."""


class _TimedFiles(RealFiles):
    """File operations that record the fsync latency of the log."""

    def __init__(self) -> None:
        self.sync_durations = Histogram()

    def sync_data(self, handle: int) -> None:
        started_s = time.monotonic()
        super().sync_data(handle)
        self.sync_durations.observe(time.monotonic() - started_s)


class NodeFiles:
    """The open files of one node: its locked directory and its state store.

    Args:
        directory: The data directory, possibly locked already. None uses a temporary one, which
            `close` removes.
        now_us: Returns UTC microseconds, for commit timestamps.
        reserve_bytes: Disk space to keep free. 0 selects the default for this disk.

    Raises:
        IdentityError, StoreOpenError, OSError: The directory cannot be opened.
    """

    def __init__(
        self,
        directory: Path | DataDirectory | None,
        name: str,
        *,
        now_us: Callable[[], int],
        reserve_bytes: int = 0,
    ) -> None:
        self._temporary: TemporaryDirectory | None = None
        if directory is None:
            self._temporary = TemporaryDirectory()
            directory = self._temporary.path / "node"
        files = _TimedFiles()
        self.journal_syncs = files.sync_durations
        if isinstance(directory, Path):
            directory = DataDirectory.open(directory, files)
        self.directory = directory
        directory.is_temporary = self._temporary is not None
        _restrict_permissions(directory.path)
        try:
            self.directory.identify(name)
            old_data.check_directory(self.directory)
            self.reserve_bytes = reserve_bytes or reserve_bytes_of(directory.path)
            self.store = StateStore(
                self.directory.state, now_us=now_us, reserve_bytes=self.reserve_bytes
            )
        except BaseException:
            self._release()
            raise

    def close(self) -> None:
        """Sync and close everything; open views become invalid."""
        self.store.close()
        self._release()

    def _release(self) -> None:
        self.directory.close()
        if self._temporary is not None:
            self._temporary.remove()


def _restrict_permissions(directory: Path) -> None:
    """Remove access for other users, which a directory made by an operator may allow."""
    mode = directory.stat().st_mode
    if mode & 0o007:
        # A volume may belong to another user; the files this version creates are private anyway.
        with contextlib.suppress(PermissionError):
            directory.chmod(mode & ~0o007)


def reserve_bytes_of(directory: Path) -> int:
    """The default reserve: 2 % of the disk of `directory`, at least 512 MiB and at most 4 GiB.

    A node needs space long after its last commit, for RocksDB's flushes and compactions.
    """
    disk = os.statvfs(directory)
    reserve_bytes = disk.f_blocks * disk.f_frsize // 50
    return min(max(reserve_bytes, limits.DISK_RESERVE_BYTES_MIN), limits.DISK_RESERVE_BYTES_MAX)


class DiskPressure(NamedTuple):
    """Why this leader must currently reject writes."""

    names: tuple[str, ...]
    """The voters whose free disk space is below their reserve."""
    successor: str
    """A member that could accept writes as leader, or an empty string."""

    @property
    def cause(self) -> str:
        """Names the members that lack space."""
        return f"low disk space on {', '.join(self.names)}"

    def error(self) -> RequestError:
        """The error to reject a write with."""
        problem = self.cause
        if self.successor:
            return RequestError(
                Reason.NO_LEADER,
                f"{problem}; transferring leadership to {self.successor}: try again",
            )
        return RequestError(
            Reason.STORAGE_FULL,
            f"writes are rejected, reads continue: {problem}; free up space (see disk_reserve_mib)",
        )


def disk_pressure(status: Status) -> DiskPressure | None:
    """Return None while the leader and a quorum have enough disk space."""
    names = tuple([each.name for each in status.members if not each.has_disk_space and each.voter])
    if not names:
        return None
    voters = [member for member in status.members if member.voter]
    voters_with_space = [member for member in voters if member.has_disk_space]
    has_quorum = len(voters_with_space) > len(voters) // 2
    if has_quorum and status.name not in names:
        return None
    candidates = [member for member in voters_with_space if member.connected and has_quorum]
    successor = max(candidates, key=lambda member: member.match_index, default=None)
    return DiskPressure(names, "" if successor is None else successor.member.name)


class UrgentCommits:
    """Admits the commits that are allowed under disk pressure.

    Those free space, renew a TTL or revoke access. Revocations take space, and there is no end to
    the serial numbers that can be revoked, so they have a budget. Even a transaction that frees
    space is first written to the log, so a completely full disk admits none.

    Args:
        access: Returns the current users and roles.
    """

    def __init__(self, settings: ClusterSettings, access: Callable[[], Access]) -> None:
        self._settings = settings
        self._access = access
        self._budget_bytes = REVOCATION_BUDGET_BYTES

    def reset(self) -> None:
        """Refill the budget, because the disks have space."""
        self._budget_bytes = REVOCATION_BUDGET_BYTES

    def admit(self, submissions: Sequence[Submission]) -> bool:
        """Return whether all of these may be proposed, and if so, charge them to the budget."""
        cost_bytes = 0
        for submission in submissions:
            if _is_upkeep(submission, self._settings):
                continue
            if not self._is_revocation(submission):
                return False
            cost_bytes += max(len(submission.transaction), REVOCATION_BYTES_MIN)
        has_transaction = any(submission.transaction for submission in submissions)
        if has_transaction and not self._has_room_for(cost_bytes):
            return False
        self._budget_bytes -= cost_bytes
        return True

    def _is_revocation(self, submission: Submission) -> bool:
        if not submission.transaction:
            return False
        current = self._access()
        operations = codec.decode_transaction(submission.transaction).operations
        return all(gives_no_access(operation, current) for operation in operations)

    def _has_room_for(self, cost_bytes: int) -> bool:
        if cost_bytes > self._budget_bytes:
            return False
        free_bytes = shutil.disk_usage(self._settings.directory.path).free
        return free_bytes >= cost_bytes + _FREE_BYTES_MIN


def _is_upkeep(submission: Submission, settings: ClusterSettings) -> bool:
    """Whether a commit frees space, or renews a TTL."""
    if not submission.transaction:
        return not isinstance(submission.upload, BeginUpload | UploadPart)
    operations = codec.decode_transaction(submission.transaction).operations
    if any(operation.action in _RENEWALS for operation in operations):
        # A renewal replaces a small row, so it cannot exhaust the reserve. Other processes can,
        # though, and a node that fills its disk completely stops.
        free_bytes = shutil.disk_usage(settings.directory.path).free
        return free_bytes >= settings.bounds.disk_reserve_bytes // 2
    return all(map(_frees_space, operations))


def _frees_space(operation: Operation) -> bool:
    """True for retention rules, erasures, agent removals, and deleting a label or a cursor."""
    if operation.agent_id == system_records.RULES or operation.key in _ERASURE_KEYS:
        return True
    pins_history = operation.agent_id == system_records.CURSORS or operation.key.startswith(
        system_records.LABEL
    )
    return pins_history and operation.kind == _TOMBSTONE
