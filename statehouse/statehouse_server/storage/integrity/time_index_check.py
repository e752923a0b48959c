"""Verifies `TIMES`, by which a read at a time finds its commit.

Commit times never decrease, so the table is scanned in step with the events. Each time has a row
with its last commit. Where commits were trimmed, a row may be missing or point to any of them:
reads then look at the events (`last_commit_at`).
"""

from collections.abc import Iterator
from typing import Final

from statehouse_server.core.apply.retention.watermarks import compacted_range_at
from statehouse_server.core.codec import Head
from statehouse_server.core.keys import Table, number_of, u64
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.integrity.stored_head import is_past_head
from statehouse_server.storage.integrity.verified_agents import Fault
from statehouse_server.storage.table_rows import Rows, YieldPoint, long_scan

_END: Final = (b"\xff" * 9, b"")
_WRONG: Final = "the index of times is wrong for this commit"


class TimeIndexCheck:
    """One check of the index, while commits after the view's `head` continue.

    Create it before the scan of the events begins. Trimming between the two starts then only leaves
    rows of trimmed commits, which are accepted.
    """

    def __init__(self, rows: Rows, head: Head) -> None:
        self._rows = rows
        self._head = head
        self._scan = long_scan(rows, Table.TIMES, b"", b"")
        self._next_row = next(self._scan, _END)
        self._fault: Fault | None = None
        # Of the previous event.
        self._commit_ts = 0
        self._time = u64(0)

    def add(self, commit_ts: int, time_us: int) -> None:
        """Checks the rows that are earlier than the next event."""
        if self._fault is not None:
            return
        time = u64(max(time_us, 0))
        if time < self._time:
            self._fault = Fault(
                commit_ts, f"its time is before that of commit_ts {self._commit_ts}"
            )
        elif not self._pass_rows_before(commit_ts, time):
            self._fault = Fault(self._commit_ts or commit_ts, _WRONG)
        self._commit_ts, self._time = commit_ts, time

    def _pass_rows_before(self, commit_ts: int, time: bytes) -> bool:
        previous_ts = self._commit_ts
        if commit_ts > previous_ts + 1:
            while self._next_row[0] < time:
                if not previous_ts <= number_of(self._next_row[1]) < commit_ts:
                    return False
                self._next_row = next(self._scan, _END)
        elif previous_ts and time > self._time:
            if self._next_row != (self._time, u64(previous_ts)):
                return False
            self._next_row = next(self._scan, _END)
        return self._next_row[0] >= time

    def faults(self) -> Iterator[Fault | Pause]:
        """After the last event, yields what is wrong, and None periodically."""
        if self._fault is not None:
            yield self._fault
        last_ts, last = self._commit_ts, self._head.commit_ts
        if last_ts == last and self._time != u64(self._head.committed_at_us):
            yield Fault(last, "the head has another time than this commit")
        lacks_row = last_ts and self._next_row[0] != self._time
        if lacks_row and compacted_range_at(self._rows, last_ts + 1) is None:
            yield Fault(last_ts, _WRONG)
        due = YieldPoint().due
        while self._next_row is not _END:
            time, commit_ts = self._next_row[0], number_of(self._next_row[1])
            # A commit after the view may have the same time as the last one in it.
            earliest_ts = last_ts if time == self._time else last_ts + 1
            if commit_ts < earliest_ts or is_past_head(self._rows, commit_ts, last):
                yield Fault(last, _WRONG)
            elif due():
                yield None
            self._next_row = next(self._scan, _END)
