"""Lays an agent's life out on a line of columns, with long silences folded. Pure."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import datetime

    from statehouse import Activity
    from statehouse.console.pages.runs import Call

COLUMNS: Final = 240
SILENCE_COLUMNS: Final = 20
"""So many columns without a commit are folded to a few, if they last for a while."""
SILENCE_S: Final = 60.0
FOLD_COLUMNS: Final = 6
STRETCHES_MAX: Final = 12
STRETCH_COLUMNS_MIN: Final = 8
HOUR_COLUMNS: Final = 16
"""The room that the text of a time takes."""
CHARACTER_COLUMNS: Final = 1.4
"""The room that a letter takes on a screen of usual width."""
HEIGHT: Final = 44
"""Of the highest bar, in pixels."""


class Stretch(NamedTuple):
    """A part of the line without a long silence: its commits, and the columns it is drawn in."""

    first: int
    last: int
    left: int
    right: int


@dataclass(frozen=True, slots=True)
class Bar:
    """One column with commits; `at` is the last of them, or a later one of other agents."""

    column: int
    count: int
    at: int


@dataclass(frozen=True, slots=True)
class Flag:
    """What stands above a bar: the labels there, or the forks."""

    kind: str
    names: list[str]
    at: int
    text: str
    """"": there is no room."""


@dataclass(frozen=True, slots=True)
class Timeline:
    """The whole line; `columns` is its width."""

    hours: tuple[tuple[int, datetime], ...]
    """The column and the time at which each stretch begins, where there is room to say so."""
    end: datetime | None
    folds: tuple[tuple[int, int, float], ...]
    """Left, right and length in seconds of each silence that is folded."""
    bars: tuple[Bar, ...]
    columns: int

    @property
    def is_short(self) -> bool:
        """Whether its times need their seconds."""
        return bool(self.end and self.end - self.hours[0][1] < timedelta(minutes=10))

    def flags(self, marks: Sequence[tuple[str, str, int]]) -> list[Flag]:
        """Flags for (kind, name, commit_ts) in order; where two would overlap, one has no text."""
        groups: dict[tuple[str, int], Flag] = {}
        for kind, name, at in marks:
            column = self.column(at)
            groups.setdefault((kind, column), Flag(kind, [], at, "")).names.append(name)
        found, free = [], {kind: 0.0 for kind, _ in groups}
        for (kind, column), flag in groups.items():
            more = len(flag.names) - 1
            text = f"{flag.names[0]} and {more} more" if more else flag.names[0]
            has_room = column >= free[kind]
            if has_room:
                free[kind] = column + len(text) * CHARACTER_COLUMNS
            found.append(Flag(kind, flag.names, flag.at, text if has_room else ""))
        return found

    def columns_of(self, calls: Iterable[Call]) -> dict[int, list[Call]]:
        """Recorded calls by the column of their commit, from left to right."""
        found: dict[int, list[Call]] = {}
        for call in sorted(calls, key=lambda one: one.commit_ts):
            found.setdefault(self.column(call.commit_ts), []).append(call)
        return found

    def percent(self, column: float) -> str:
        """Where a column stands, in percent of the width."""
        return f"{100 * column / max(1, self.columns):.2f}%"

    def column(self, commit_ts: int) -> int:
        """The column of a commit: that of the first bar that reaches as far."""
        if not self.bars:
            return 0
        found = bisect_left(self.bars, commit_ts, key=lambda bar: bar.at)
        return self.bars[min(found, len(self.bars) - 1)].column

    def place(self, commit_ts: int) -> str:
        """Where a commit stands: in the middle of its bar."""
        return self.percent(self.column(commit_ts) + 0.4) if self.bars else "0%"

    @property
    def path(self) -> str:
        """The bars as one shape; a bar's height grows by the square root of its commits."""
        return bars_path([(bar.column, bar.count) for bar in self.bars], HEIGHT)


def bars_path(bars: Sequence[tuple[int, int]], height: int) -> str:
    """Draws (column, count) as an SVG path upon a line at `height`."""
    most = max((count for _, count in bars), default=1)
    heights = ((column, 2 + (height - 2) * (count / most) ** 0.5) for column, count in bars)
    return "".join(f"M{column} {height}v-{tall:.1f}h.8V{height}z" for column, tall in heights)


def stretches(whole: Activity) -> list[Stretch]:
    """Divides the line where nothing happened for long; busy parts share the width."""
    length = whole.end - whole.start if whole.start and whole.end else timedelta()
    column_s = length.total_seconds() / max(1, len(whole.counts))
    least = max(SILENCE_COLUMNS, SILENCE_S / column_s if column_s else COLUMNS)
    busy = _busy(whole.counts, least)
    room = COLUMNS - FOLD_COLUMNS * (len(busy) - 1) - STRETCH_COLUMNS_MIN * len(busy)
    total = sum(end - start for start, end in busy)
    found, left = [], 0
    for start, end in busy:
        right = left + STRETCH_COLUMNS_MIN + room * (end - start) // total
        found.append(Stretch(whole.points[start] + 1, whole.points[end], left, right))
        left = right + FOLD_COLUMNS
    return found


def _busy(counts: Sequence[int], least: float) -> list[tuple[int, int]]:
    """From and up to which columns something happened, with no silence of `least` columns."""
    busy: list[tuple[int, int]] = []
    for column, count in enumerate(counts):
        if not count:
            continue
        if busy and column - busy[-1][1] < least:
            busy[-1] = (busy[-1][0], column + 1)
        else:
            busy.append((column, column + 1))
    while len(busy) > STRETCHES_MAX:
        # The shortest silence is the first that is not worth a fold.
        place = min(range(1, len(busy)), key=lambda one: busy[one][0] - busy[one - 1][1])
        busy[place - 1 : place + 1] = [(busy[place - 1][0], busy[place][1])]
    return busy


def timeline(parts: Sequence[Stretch], activities: Sequence[Activity]) -> Timeline:
    """The line, given the activity of each stretch in as many columns as it is wide."""
    bars: list[Bar] = []
    hours: list[tuple[int, datetime]] = []
    folds: list[tuple[int, int, float]] = []
    before: tuple[int, datetime] | None = None
    for part, activity in zip(parts, activities, strict=True):
        if activity.start is None or activity.end is None:
            continue
        bars += [
            Bar(part.left + column, count, activity.points[column + 1])
            for column, count in enumerate(activity.counts)
            if count
        ]
        if not hours or part.left - hours[-1][0] >= HOUR_COLUMNS:
            hours.append((part.left, activity.start))
        if before is not None:
            folds.append((before[0], part.left, (activity.start - before[1]).total_seconds()))
        before = part.right, activity.end
    columns = parts[-1].right if parts else 0
    hours = [hour for hour in hours if not hour[0] or columns - hour[0] >= 2 * HOUR_COLUMNS]
    end = before[1] if before else None
    return Timeline(tuple(hours), end, tuple(folds), tuple(bars), columns)
