"""The cluster's time as this node knows it, and how far it can be trusted to delete by age.

The time is the node's own, unless it leads and a majority of the members agree on another. It
dates commits and decides when something is deleted. No guarantee depends on it.

See docs/design/state-machine.md#timestamps.
"""

import math
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from itertools import combinations
from typing import Final

from statehouse_cluster.consensus import Consensus
from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.interfaces import ClockOffset

from statehouse_server.core.apply.timers import CLOCK_DIFFERENCE_US_MAX
from statehouse_server.node.clock_jumps import STEP_US_MAX, ClockJumps, Jump
from statehouse_server.storage.state_store import StateStore

CLOCK_DIFFERENCE_S_MAX: Final = CLOCK_DIFFERENCE_US_MAX / 1e6
"""Clocks agree if they are within this skew of each other."""
_CLOCK_LEAD_S_MAX: Final = 3600.0
_HELD_STEP_US_MAX: Final = 10_000_000
"""The time pauses instead of going back this far, as it does when the leader is first outvoted."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def is_skewed(offset: ClockOffset) -> bool:
    """Whether a member's clock disagrees with the leader's, however slow its response was."""
    return offset.min_s > CLOCK_DIFFERENCE_S_MAX or offset.max_s < -CLOCK_DIFFERENCE_S_MAX


def correction_s(offsets: Collection[ClockOffset], voter_count: int) -> float:
    """Return what the leader adds to its clock, given the offsets of the other voters' clocks."""
    majority = voter_count // 2 + 1
    if 1 + sum(not is_skewed(offset) for offset in offsets) >= majority:
        return 0.0
    for group in combinations(offsets, majority):
        # One of them has certainly reached this time, so a commit is never dated after their "now".
        reached_s = max(offset.min_s for offset in group)
        if reached_s - min(offset.max_s for offset in group) <= CLOCK_DIFFERENCE_S_MAX:
            return reached_s
    # No majority agrees. Commit times never go backwards, so one commit dated next month affects
    # all commits for a month: a leader that is far ahead of the median uses that.
    clocks_s = sorted([0.0, *(offset.min_s for offset in offsets)])
    median_s = clocks_s[(len(clocks_s) - 1) // 2]
    return median_s if median_s < -_CLOCK_LEAD_S_MAX else 0.0


def skew_problem(name: str, voters: Sequence[str], offsets: Mapping[str, ClockOffset]) -> str:
    """Describe the clock skew that stops values from expiring, or return ""."""
    others = [voter for voter in voters if voter != name]
    skewed = [voter for voter in others if voter not in offsets or is_skewed(offsets[voter])]
    if 2 * (len(others) - len(skewed) + 1) > len(others) + 1:
        return ""
    clocks = [
        f"{voter} is {offsets[voter].min_s:+.1f} s away"
        if voter in offsets
        else f"{voter} does not respond"
        for voter in skewed
    ]
    return (
        f"values do not expire: the clock of the leader {name} is more than "
        f"{CLOCK_DIFFERENCE_S_MAX:g} s from those of a quorum ({', '.join(clocks)}); synchronize "
        "the clocks"
    )


def future_timestamp_problem(name: str, ahead_s: float) -> str:
    """Describe the problem if the last commit is dated after the leader's clock, or return ""."""
    if ahead_s <= CLOCK_DIFFERENCE_S_MAX:
        return ""
    return (
        f"the last commit is dated {timedelta(seconds=int(ahead_s))} later than the clock of "
        f"{name}, because a clock was wrong: until then, commits get that timestamp, and "
        "retention and `expire` stand still"
    )


def _format_time(time_us: int) -> str:
    return f"{_EPOCH + timedelta(microseconds=time_us):%Y-%m-%d %H:%M:%S} UTC"


class ClusterClock:
    """One node's view of the time. Thread-safe. Create it before the node commits anything."""

    def __init__(self, directory: DataDirectory, store: StateStore, consensus: Consensus) -> None:
        self._store = store
        self._consensus = consensus
        self._lock = threading.Lock()
        self._floor_us = 0
        """The last time that this node has told as the leader of other members."""
        self._monotonic_offset_us = math.inf
        """How far the time was ahead of the monotonic clock at the last reading, at most."""
        self._jumps = ClockJumps(directory)
        self._jumps.record_start(store.head.committed_at_us, store.now_us())
        self.now_us()

    def now_us(self) -> int:
        """Return the time in UTC microseconds."""
        with self._lock:
            return self._read()

    def distrusted_jump(self) -> Jump | None:
        """Return the jump before which ages are counted for now, if there is one."""
        with self._lock:
            return self._jumps.distrusted(self._read())

    def trusted_us(self) -> int:
        """Return the time up to which an age may be counted in order to delete something."""
        with self._lock:
            now_us = self._read()
            jump = self._jumps.distrusted(now_us)
        return now_us if jump is None else min(jump.before_us, now_us)

    def before_sleep_us(self) -> int | None:
        """Return the time up to which a host that keeps falling asleep may trim, or else None."""
        with self._lock:
            # Every commit asks, and reading the time compares the clocks of all members.
            return self._jumps.before_sleep_us(self._read()) if self._jumps.has_doubted else None

    def catch_up_us(self, last_commit_us: int) -> int | None:
        """Return the time as of which retention may run while a jump is distrusted.

        A step cannot be dated before the last commit, so this is None if that is too late.
        """
        before_sleep_us = self.before_sleep_us()
        if before_sleep_us is not None and last_commit_us <= before_sleep_us:
            return before_sleep_us
        return last_commit_us if last_commit_us <= self.trusted_us() else None

    def skew_problem(self) -> str:
        """Describe how this leader's own clock disagrees with a majority's, if it does."""
        status = self._consensus.status()
        voters = [member.name for member in status.members if member.voter]
        offsets = self._consensus.clock_offsets()
        return skew_problem(status.name, voters, offsets) if status.ready else ""

    def wrong_clock_problem(self) -> str:
        """Describe the evidence that a clock is or was wrong, if this leader has any."""
        status = self._consensus.status()
        if not status.ready:
            return ""
        ahead_s = (self._store.head.committed_at_us - self.now_us()) / 1e6
        return self.skew_problem() or future_timestamp_problem(status.name, ahead_s)

    def jump_problem(self, jump: Jump) -> str:
        """Describe a jump whose hour has not passed."""
        until = _format_time(jump.trusted_from_us)
        effect = f"Until {until}, retention and `expire` delete nothing because of the jump"
        if self.before_sleep_us() is not None:
            effect = (
                f"Until {until}, `expire` deletes nothing because of the jump. But this host keeps "
                "falling asleep, so retention believes jumps of up to a week in total: a rule of a "
                "week or less does not protect history from a wrong date"
            )
        return (
            f"the date has jumped ahead from {_format_time(jump.before_us)} to "
            f"{_format_time(jump.after_us)}, or the node was stopped or asleep: check the date on "
            f"every host. {effect}. If the date is right, nothing needs doing"
        )

    def fault(self) -> str:
        """Describe all that delays deletion by age on this leader, or return ""."""
        problems = [self.wrong_clock_problem()]
        if self._consensus.status().ready and (jump := self.distrusted_jump()):
            problems.append(self.jump_problem(jump))
        return "; ".join(filter(None, problems))

    def _read(self) -> int:
        # The monotonic clock is read on both sides, so that a pause here looks like no jump.
        started_us = time.monotonic_ns() // 1000
        now_us = self._agreed_us()
        expected_us = time.monotonic_ns() // 1000 + self._monotonic_offset_us
        self._monotonic_offset_us = now_us - started_us
        if now_us > expected_us + STEP_US_MAX:
            self._jumps.record_step(int(expected_us), now_us)
        else:
            self._jumps.record_corrections(now_us)
        return now_us

    def _agreed_us(self) -> int:
        now_us, offsets = self._store.now_us(), self._consensus.clock_offsets()
        if not offsets:
            self._floor_us = 0
            return now_us
        if any(map(is_skewed, offsets.values())):
            voters = [member.name for member in self._consensus.status().members if member.voter]
            of_voters = [offsets[voter] for voter in voters if voter in offsets]
            now_us += round(correction_s(of_voters, len(voters)) * 1e6)
        # The correction varies with the delay of each response. If the time went back with it, a
        # commit could be dated before a time at which a client has already read.
        if not now_us < self._floor_us <= now_us + _HELD_STEP_US_MAX:
            self._floor_us = now_us
        return self._floor_us
