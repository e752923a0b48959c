"""Lay out an agent's history as a timeline of columns, with idle periods collapsed. No I/O."""

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from statehouse.models import Activity

COLUMNS: Final = 240
IDLE_COLUMNS: Final = 20
"""An idle period is collapsed if it spans this many columns and at least `IDLE_S` seconds."""
IDLE_S: Final = 60.0
GAP_COLUMNS: Final = 6
"""The width at which a collapsed idle period is drawn."""
BUCKETS_MAX: Final = 12
BUCKET_COLUMNS_MIN: Final = 8
LABEL_WIDTH_COLUMNS: Final = 16
"""The width of a time label."""
CHARACTER_WIDTH_COLUMNS: Final = 1.4
"""The width of one character on a typical screen."""
BAR_HEIGHT_PX: Final = 44
"""The height of the tallest bar, in pixels."""


class TimeBucket(NamedTuple):
    """An active period: its range of commits, and the columns it is drawn in."""

    first: int
    last: int
    left: int
    right: int


@dataclass(frozen=True, slots=True)
class Bar:
    """A column with commits. `at` is its last commit, or a later commit of another agent."""

    column: int
    count: int
    at: int


@dataclass(frozen=True, slots=True)
class Flag:
    """The labels or the forks marked above one bar."""

    kind: str
    names: list[str]
    at: int
    text: str
    """Empty if there is no space for it."""


@dataclass(frozen=True, slots=True)
class Timeline:
    """A complete timeline that is `columns` wide."""

    time_labels: tuple[tuple[int, datetime], ...]
    """The column and start time of each bucket that has space for a label."""
    end: datetime | None
    gaps: tuple[tuple[int, int, float], ...]
    """The left column, right column and duration in seconds of each collapsed idle period."""
    bars: tuple[Bar, ...]
    columns: int

    @property
    def is_short(self) -> bool:
        """Whether the time labels need to show seconds."""
        return bool(self.end and self.end - self.time_labels[0][1] < timedelta(minutes=10))

    def flags(
        self, markers: Sequence[tuple[str, str, int]], limit: int | None = None
    ) -> list[Flag]:
        """Group sorted (kind, name, commit_ts) markers into flags, dropping overlapping text.

        With a limit, only that many flags of each kind are returned: the latest.
        """
        groups: dict[tuple[str, int], Flag] = {}
        for kind, name, at in markers:
            column = self.column(at)
            groups.setdefault((kind, column), Flag(kind, [], at, "")).names.append(name)
        flags, next_free_column = [], {kind: -math.inf for kind, _ in groups}
        remaining = Counter(kind for kind, _ in groups)
        for (kind, column), flag in groups.items():
            remaining[kind] -= 1
            if limit is not None and remaining[kind] >= limit:
                continue
            other_count = len(flag.names) - 1
            text = f"{flag.names[0]} and {other_count} more" if other_count else flag.names[0]
            width = len(text) * CHARACTER_WIDTH_COLUMNS
            left = column - width if self.is_near_end(flag.at) else column
            fits = left >= next_free_column[kind]
            if fits:
                next_free_column[kind] = left + width
            flags.append(Flag(kind, flag.names, flag.at, text if fits else ""))
        return flags

    def is_near_end(self, commit_ts: int) -> bool:
        """Return whether the text of a flag at this commit is drawn to the left of it."""
        return self.column(commit_ts) > self.columns * 0.8

    def percent(self, column: float) -> str:
        """Convert a column to a percentage of the width."""
        return f"{100 * column / max(1, self.columns):.2f}%"

    def column(self, commit_ts: int) -> int:
        """Return the column of the first bar that reaches this commit."""
        if not self.bars:
            return 0
        index = bisect_left(self.bars, commit_ts, key=lambda bar: bar.at)
        return self.bars[min(index, len(self.bars) - 1)].column

    def position(self, commit_ts: int) -> str:
        """Return the horizontal position of a commit: the middle of its bar."""
        return self.percent(self.column(commit_ts) + 0.4) if self.bars else "0%"

    @property
    def path(self) -> str:
        """The bars as one SVG path. Height grows with the square root of the commit count."""
        return bars_path([(bar.column, bar.count) for bar in self.bars], BAR_HEIGHT_PX)


def bars_path(bars: Sequence[tuple[int, int]], height: int) -> str:
    """Draw (column, count) pairs as an SVG path with its baseline at `height`."""
    peak = max((count for _, count in bars), default=1)
    heights = ((column, 2 + (height - 2) * (count / peak) ** 0.5) for column, count in bars)
    return "".join(
        f"M{column} {height}v-{bar_height:.1f}h.8V{height}z" for column, bar_height in heights
    )


def time_buckets(overview: Activity) -> list[TimeBucket]:
    """Split the timeline at long idle periods, and divide the width among the active ones."""
    length = overview.end - overview.start if overview.start and overview.end else timedelta()
    column_s = length.total_seconds() / max(1, len(overview.counts))
    min_gap = max(IDLE_COLUMNS, IDLE_S / column_s if column_s else COLUMNS)
    ranges = _active_ranges(overview.counts, min_gap)
    spare_columns = COLUMNS - GAP_COLUMNS * (len(ranges) - 1) - BUCKET_COLUMNS_MIN * len(ranges)
    active_columns = sum(end - start for start, end in ranges)
    buckets, left = [], 0
    for start, end in ranges:
        right = left + BUCKET_COLUMNS_MIN + spare_columns * (end - start) // active_columns
        buckets.append(TimeBucket(overview.points[start] + 1, overview.points[end], left, right))
        left = right + GAP_COLUMNS
    return buckets


def _active_ranges(counts: Sequence[int], min_gap: float) -> list[tuple[int, int]]:
    """Return the column ranges with activity, separated by at least `min_gap` idle columns."""
    ranges: list[tuple[int, int]] = []
    for column, count in enumerate(counts):
        if not count:
            continue
        if ranges and column - ranges[-1][1] < min_gap:
            ranges[-1] = (ranges[-1][0], column + 1)
        else:
            ranges.append((column, column + 1))
    while len(ranges) > BUCKETS_MAX:
        # Too many buckets: merge the two with the shortest gap.
        index = min(range(1, len(ranges)), key=lambda gap: ranges[gap][0] - ranges[gap - 1][1])
        ranges[index - 1 : index + 1] = [(ranges[index - 1][0], ranges[index][1])]
    return ranges


def timeline(buckets: Sequence[TimeBucket], activities: Sequence[Activity]) -> Timeline:
    """Build the timeline from each bucket's histogram, which has one count per column."""
    bars: list[Bar] = []
    time_labels: list[tuple[int, datetime]] = []
    gaps: list[tuple[int, int, float]] = []
    previous: tuple[int, datetime] | None = None
    for bucket, activity in zip(buckets, activities, strict=True):
        if activity.start is None or activity.end is None:
            continue
        bars += [
            Bar(bucket.left + column, count, activity.points[column + 1])
            for column, count in enumerate(activity.counts)
            if count
        ]
        if not time_labels or bucket.left - time_labels[-1][0] >= LABEL_WIDTH_COLUMNS:
            time_labels.append((bucket.left, activity.start))
        if previous is not None:
            gaps.append((previous[0], bucket.left, (activity.start - previous[1]).total_seconds()))
        previous = bucket.right, activity.end
    columns = buckets[-1].right if buckets else 0
    time_labels = [
        label
        for label in time_labels
        if not label[0] or columns - label[0] >= 2 * LABEL_WIDTH_COLUMNS
    ]
    end = previous[1] if previous else None
    return Timeline(tuple(time_labels), end, tuple(gaps), tuple(bars), columns)
