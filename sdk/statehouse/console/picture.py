"""Lays out the picture of a long thread: a bar for each model call, and marks below the bars.

The horizontal axis is the order of the steps, not time, so that a night's wait for an approval
takes no room. A column has one model call and the few steps after it, which run its tools.

The main agent has the top lane. A subagent takes the first lane below its caller's that is free, so
subagents in sequence share a lane, and parallel ones begin in the same column. Once all lanes are
taken, further ones queue behind them:

    main        ##          ##     ##
    subagents     #####  ##   #####
                  ##########
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final, NamedTuple

from statehouse.console.formatting import figures
from statehouse.console.transcript import last_text
from statehouse.conversations._threads.outline import Outline, OutlineStep, totals_of

LANES_MAX: Final = 7
BARS_PER_LANE_MAX: Final = 600
"""With more columns, neighbors share a bar, which shows the largest of their calls."""
_COLUMNS_MIN: Final = 24
_STEPS_PER_COLUMN_MAX: Final = 8
_NAMES_SHOWN: Final = 3
_LABEL_SHARE: Final = 0.14
"""The part of the width that stays free after the last subagent, for its label."""

# Heights in pixels.
_HIGHEST_BAR: Final = 88
_ALL_BARS_HEIGHT: Final = 120
_BARS_HEIGHT_MIN: Final = 12
_MARKS_HEIGHT: Final = 19
_LANE_GAP: Final = 6
_STUB_HEIGHT: Final = 3


class Place(NamedTuple):
    """Where a step is drawn."""

    lane: int
    column: int


class Lane(NamedTuple):
    """The vertical extent of a lane's bars, in pixels. Its marks are below that."""

    top: int
    height: int


class Band(NamedTuple):
    """A subagent's background, and the `room` for its label on its right, in percent."""

    lane: Lane
    x: float
    width: float
    room: float
    task: str
    used: str
    """Its time and its tokens."""


class Shape(NamedTuple):
    """A bar or a mark, which links to a step. `x` is its left edge, in percent of the width."""

    kind: str
    lane: Lane
    x: float
    height: int
    number: int
    label: str


@dataclass(slots=True)
class _Call:
    place: Place
    step: OutlineStep
    tokens: int
    subagent_used: str = ""


class Picture:
    """The layout of an outline's current branch.

    Attributes:
        places: Where each step is, by its number.
        columns: The width of the picture, in columns.
        lanes: The lanes, each as high as its highest bar.
        tokens_max: The input tokens of the highest bar. All lanes have the same scale.
        height: The height of the picture, in pixels.
        bar_width: The width of a bar with the gap after it, in percent.
    """

    def __init__(self, outline: Outline) -> None:
        self.places: dict[int, Place] = {}
        self._subagents: list[tuple[Place, int, str, str]] = []
        """The start, the end column, the task, and the time and tokens of each."""
        self._outline = outline
        self._calls: list[_Call] = []
        self._free_from = [0] * LANES_MAX
        end = self._lay_out(outline.outermost, Place(0, 0))
        with_last_label = math.ceil(max(self._free_from) / (1 - _LABEL_SHARE))
        self.columns = max(end, with_last_label, _COLUMNS_MIN)
        self.tokens_max = max((call.tokens for call in self._calls), default=0)
        self.lanes: list[Lane] = []
        self.height = 0
        self._pixels_per_token = 0.0
        self._stack_lanes()
        self._slots = min(self.columns, BARS_PER_LANE_MAX)
        self.bar_width = 100 / self._slots

    def x_of(self, column: int) -> float:
        """Return the left edge of a column's bar, in percent."""
        return round(column * self._slots // self.columns * self.bar_width, 2)

    def bars(self) -> list[Shape]:
        """Return the bars. A column without a model call has a stub."""
        largest: dict[tuple[int, float], _Call] = {}
        for call in self._calls:
            slot = call.place.lane, self.x_of(call.place.column)
            if slot not in largest or call.tokens > largest[slot].tokens:
                largest[slot] = call
        bars = []
        for (lane, x), call in largest.items():
            lowest = _STUB_HEIGHT if self.tokens_max else _BARS_HEIGHT_MIN
            height = max(round(call.tokens * self._pixels_per_token), lowest)
            kind = "call" if call.tokens else "stub"
            label = _call_label(call)
            if call.subagent_used:  # A crowded lane has no room to say it.
                label += f". This run of the subagent: {call.subagent_used}"
            bars.append(Shape(kind, self.lanes[lane], x, height, call.step.number, label))
        return bars

    def marks(self) -> list[Shape]:
        """Return the marks, the most important last so that they are on top."""
        steps, marks = self._outline.steps, dict[tuple[str, int, float], Shape]()
        labelled = [
            *(("file", item, _files_label(item)) for item in steps if item.changed_files),
            *(("approval", item, "asked for approval") for item in steps if item.asks),
            *(("error", item, _failure_label(item)) for item in self._outline.failures),
        ]
        for kind, item, label in labelled:
            lane, column = self.places[item.number]
            x = self.x_of(column)
            marks.setdefault(
                (kind, lane, x), Shape(kind, self.lanes[lane], x, 0, item.number, label)
            )
        return list(marks.values())

    def bands(self) -> list[Band]:
        """Return the backgrounds of the subagents."""
        bands, next_x = [], [100.0] * LANES_MAX
        for (lane, start), end, task, used in sorted(self._subagents, reverse=True):
            left, right = self.x_of(start), self.x_of(end)
            bands.append(
                Band(self.lanes[lane], left, right - left, next_x[lane] - right, task, used)
            )
            next_x[lane] = left
        return bands

    def _stack_lanes(self) -> None:
        peaks: dict[int, int] = {}
        for call in self._calls:
            peaks[call.place.lane] = max(call.tokens, peaks.get(call.place.lane, 0))
        if self.tokens_max:
            self._pixels_per_token = min(
                _HIGHEST_BAR / self.tokens_max, _ALL_BARS_HEIGHT / sum(peaks.values())
            )
        marked = [item for item in self._outline.steps if item.changed_files or item.asks]
        marked_lanes = {self.places[item.number].lane for item in marked + self._outline.failures}
        for lane in range(max(peaks, default=0) + 1):
            height = max(round(peaks.get(lane, 0) * self._pixels_per_token), _BARS_HEIGHT_MIN)
            self.lanes.append(Lane(self.height, height))
            self.height += height + (_MARKS_HEIGHT if lane in marked_lanes else _LANE_GAP)

    def _lay_out(self, steps: Sequence[OutlineStep], start: Place, used: str = "") -> int:
        """Place one agent's steps and their subagents. Return the first column after them."""
        lane, end = start
        has_calls = any(item.responses for item in steps)
        room = 0  # How many more steps fit in the lane's last column.
        # Parallel steps have the same start time.
        for _, group in groupby(steps, lambda item: item.step.started_at or item.number):
            parallel = list(group)
            for item in parallel:
                sizes = [message.usage.input_tokens for message in item.responses if message.usage]
                fits = not sizes and (room > 0 or (item.subagents and item is not parallel[0]))
                if fits:
                    self.places[item.number] = Place(lane, end - 1)
                    room -= 1
                    continue
                is_lead_in = bool(sizes) and room > 0 and not self._calls[-1].tokens
                if is_lead_in:  # An input shares the column of the first call.
                    self._calls.pop()
                    end -= 1
                self.places[item.number] = Place(lane, end)
                for tokens in sizes or [0]:
                    self._calls.append(_Call(Place(lane, end), item, tokens, used))
                    end += 1
                room = _STEPS_PER_COLUMN_MAX - 1 if has_calls else 0
            if subagents := [subagent for item in parallel for subagent in item.subagents]:
                end = max(self._lay_out_subagent(inner, Place(lane, end)) for inner in subagents)
                room = 0
        return end

    def _lay_out_subagent(self, steps: Sequence[OutlineStep], caller: Place) -> int:
        lanes = range(min(caller.lane + 1, LANES_MAX - 1), LANES_MAX)
        start, lane = min((max(self._free_from[lane], caller.column), lane) for lane in lanes)
        totals = figures(totals_of(steps))
        used = ", ".join(
            filter(None, [totals.duration, totals.tokens and f"{totals.tokens} tokens"])
        )
        end = self._free_from[lane] = self._lay_out(steps, Place(lane, start), used)
        task = last_text([item.step for item in steps[:1]], "user")
        self._subagents.append((Place(lane, start), end, task, used))
        return end


def _call_label(call: _Call) -> str:
    if not call.tokens:
        return _listed([call.step.step.name or "step"])
    tools = [tool.name for message in call.step.responses[:1] for tool in message.tool_calls]
    has_one_call = len(call.step.messages) == 1
    return f"{call.tokens:,} tokens in" + (
        f", calls {_listed(tools)}" if tools and has_one_call else ""
    )


def _files_label(item: OutlineStep) -> str:
    return f"changed {_listed(item.changed_files)}"


def _failure_label(item: OutlineStep) -> str:
    tools = [message.name or "a tool" for message in item.messages if message.is_error]
    return f"{_listed(tools or [item.step.name or 'step'])} failed"


def _listed(names: Sequence[str]) -> str:
    distinct = list(dict.fromkeys(names))
    shown = ", ".join(name[-60:] for name in distinct[:_NAMES_SHOWN])
    others = len(distinct) - _NAMES_SHOWN
    return f"{shown} and {others} more" if others > 0 else shown
