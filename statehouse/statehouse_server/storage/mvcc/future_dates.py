"""Recognizes the times that name no state, because the last commits are dated in the future.

Timestamps never decrease, so all commits after one with a wrong date have that date. A search for
the present time would therefore miss them.
"""

from datetime import timedelta

from statehouse_server.core.apply.timers import CLOCK_DIFFERENCE_US_MAX
from statehouse_server.core.keys import Table, number_of, u64
from statehouse_server.storage.table_rows import Rows


def undated_time_problem(rows: Rows, time_us: int, last_commit_us: int, now_us: int) -> str:
    """Describes why a time between the clock and the last commit is unusable, or returns ""."""
    is_ahead = last_commit_us - now_us > CLOCK_DIFFERENCE_US_MAX
    # The caller's "now" has passed by the time it is looked up.
    if not (is_ahead and now_us - CLOCK_DIFFERENCE_US_MAX <= time_us < last_commit_us):
        return ""
    last_dated = rows.last(Table.TIMES, u64(now_us))
    if last_dated is not None and time_us <= number_of(last_dated[0]):
        return ""
    ahead = timedelta(seconds=(last_commit_us - now_us) // 1_000_000)
    return (
        f"the last commit is dated {ahead} later than the clock, because a clock is or was wrong, "
        "so it is unknown which commits came before this time; give a commit_ts instead"
    )
