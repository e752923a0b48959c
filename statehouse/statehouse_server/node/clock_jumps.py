"""Remembers when the date jumped ahead, so that nothing is deleted because of it for an hour.

A node cannot tell a wrong date from a long stop, so it treats both alike. The jumps are kept in a
file of each node, because a commit on the new date hides the jump from the next start.
"""

import contextlib
from collections.abc import Iterator
from itertools import pairwise
from typing import Final

import msgspec
from statehouse_cluster.disk.files import read_file, write_durably
from statehouse_cluster.disk.identity import DataDirectory

from statehouse_server.logs import Log

_log = Log("node")

FILE_NAME: Final = "clock-jumps.json"
STEP_US_MAX: Final = 5_000_000
"""A running node's clock has jumped if it gains more than this on the monotonic clock."""
_DOWNTIME_US_MAX: Final = 7 * 86_400 * 1_000_000
"""A start counts as a jump if it is this much later than the last date that the node has seen."""
_DISTRUST_US: Final = 3600 * 1_000_000
"""Deletion is irreversible, so give an operator this long to correct a clock that jumped."""


class Jump(msgspec.Struct, frozen=True):
    """The time before and after a jump, in UTC microseconds. The field names are stored on disk."""

    before_us: int
    after_us: int

    @property
    def trusted_from_us(self) -> int:
        return self.after_us + _DISTRUST_US

    @property
    def length_us(self) -> int:
        """How far the date has moved, including the later steps that `record_step` has added."""
        return self.after_us - self.before_us


class _Correction(msgspec.Struct, frozen=True):
    """The date of a jump that was undone, and the time that the clock was set back to."""

    wrong_us: int
    corrected_us: int


class _Record(msgspec.Struct):
    """The content of the file."""

    jumps: list[Jump]
    correction: _Correction | None


def _is_believed_after_sleep(length_us: int, total_us: int, age_with_sleeps_us: int) -> bool:
    """Whether retention may rely on a jump before the node has run for an hour since it.

    `total_us` is its length together with those of the earlier such jumps.
    """
    if total_us > _DOWNTIME_US_MAX:
        # A start believes a stop of up to a week, too. More could delete far too much. The sum
        # counts, because each wrong step looks like a sleep that vouches for the one before.
        return False
    if length_us < _DISTRUST_US:
        # If it is wrong, history goes less than an hour early. Waiting would stop retention on a
        # virtual machine that is suspended every few minutes, which always has such a jump.
        return True
    return age_with_sleeps_us >= _DISTRUST_US


class ClockJumps:
    """The jumps of the last hour, and the latest one however old it is. Not thread-safe."""

    def __init__(self, directory: DataDirectory) -> None:
        self._files = directory.files
        self._path = directory.path / FILE_NAME
        self._jumps: list[Jump] = []
        """Oldest first."""
        self._doubt_began_us: int | None = None
        """Since when this process has always distrusted some jump.

        Each later step is added to it, so its distance from the present is time spent running.
        """
        self._correction: _Correction | None = None
        """The latest one of more than a week."""
        try:
            with contextlib.suppress(FileNotFoundError):
                record = msgspec.json.decode(read_file(self._files, self._path), type=_Record)
                self._jumps, self._correction = record.jumps, record.correction
        except (OSError, msgspec.DecodeError) as error:
            _log.warning("Ignoring the record of clock jumps", file=self._path, error=error)

    def distrusted(self, now_us: int) -> Jump | None:
        """Return the earliest jump whose hour has not passed."""
        return next(self._recent(now_us), None)

    @property
    def has_doubted(self) -> bool:
        """If not, `before_sleep_us` is None, even right after a new jump."""
        return self._doubt_began_us is not None

    def before_sleep_us(self, now_us: int) -> int | None:
        """Return the time up to which a host that keeps falling asleep may trim, or else None.

        Such a host always distrusts its last wake, and has commits from the wake before. So once it
        has run like that for an hour in total, it believes its earlier jumps sooner, in order. The
        result is the time before the first one that it cannot believe, or before the last wake.
        """
        began_us = self._doubt_began_us
        if began_us is None or now_us - began_us < _DISTRUST_US:
            return None
        jumps = list(self._recent(now_us))
        for jump, following in pairwise(jumps):
            own_length_us = jump.length_us - following.length_us
            total_us = jumps[0].length_us - following.length_us
            age_with_sleeps_us = now_us - jump.after_us + following.length_us
            if not _is_believed_after_sleep(own_length_us, total_us, age_with_sleeps_us):
                return jump.before_us
        return jumps[-1].before_us if jumps else None

    def record_start(self, last_commit_us: int, now_us: int) -> None:
        """Record a jump if the node starts long after its last commit, which is 0 without one."""
        self.record_corrections(now_us)
        # A host with a wrong hardware clock starts on the same wrong date each time. A commit from
        # the last time must not make that date look right.
        correction = self._correction
        if correction and abs(last_commit_us - correction.wrong_us) < _DISTRUST_US:
            last_commit_us = correction.corrected_us
        # An earlier start counts too. Otherwise a store that is opened once a month, and never
        # written, would stay at the date of its last commit forever.
        last_seen_us = max([last_commit_us, *(jump.after_us for jump in self._jumps)])
        if last_commit_us and now_us - last_seen_us > _DOWNTIME_US_MAX:
            self._store([*self._recent(now_us), Jump(last_seen_us, now_us)])

    def record_step(self, before_us: int, now_us: int) -> None:
        """Record a jump of a running node's clock."""
        # The step must not use up the hour of an earlier jump.
        step_us = now_us - before_us
        earlier = [
            Jump(jump.before_us, jump.after_us + step_us) for jump in self._recent(before_us)
        ]
        if earlier and self._doubt_began_us is not None:
            self._doubt_began_us += step_us
        else:
            self._doubt_began_us = now_us
        self._store([*earlier, Jump(before_us, now_us)])

    def record_corrections(self, now_us: int) -> None:
        """Forget the jumps that were undone. One that was only shortened starts its hour again."""
        if not self._jumps or now_us >= self._jumps[-1].after_us - STEP_US_MAX:
            return
        self._doubt_began_us = None
        jumps = []
        for jump in self._jumps:
            remaining_us, undone_us = now_us - jump.before_us, jump.after_us - now_us
            # A correction lands a little after the time before the jump, because time has passed.
            # So it only shortens a jump if more than half of it, or more than a week, remains.
            is_only_shortened = remaining_us > min(undone_us, _DOWNTIME_US_MAX)
            if undone_us <= 0:
                jumps.append(jump)
            elif is_only_shortened:
                jumps.append(Jump(jump.before_us, now_us))
        if (wrong_us := self._jumps[-1].after_us) - now_us > _DOWNTIME_US_MAX:
            self._correction = _Correction(wrong_us, now_us)
        self._store(jumps)

    def _recent(self, now_us: int) -> Iterator[Jump]:
        # A jump can lie a few seconds ahead, if the clock has since stepped back a little.
        return (jump for jump in self._jumps if max(now_us, jump.after_us) < jump.trusted_from_us)

    def _store(self, jumps: list[Jump]) -> None:
        self._jumps = jumps
        content = msgspec.json.encode(_Record(jumps, self._correction))
        try:
            write_durably(self._files, self._path, content)
        except OSError as error:
            # A node with a full disk must still start and serve reads.
            _log.warning("A restart will forget that the date has jumped", error=error)
