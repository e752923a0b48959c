"""Shows the same decision over time: what each commit had read, and what came of it.

What an input was is told once, then only what changed. A change that comes with nearly every row,
as that of a tally, tells nothing; a rare one may be the cause, and is marked.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from statehouse import NotFoundError, json_diff
from statehouse.console.queries import folder_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from starlette.responses import Response

    from statehouse import FieldChange, Operation, ReplayEvent
    from statehouse.console.queries import Input
    from statehouse.console.request_context import Visit

ROWS: Final = 14
EVENTS_SEARCHED: Final = 100
COLUMNS_MAX: Final = 8
MARKS_PASSED: Final = 10
"""Labels and forks are commits, too, but decide nothing."""


async def show(visit: Visit) -> Response:
    """The commits like the one at `at`, up to it."""
    agent_id, source = visit.text("id"), await visit.source()
    at = min(visit.number("at") or source.head, source.head)
    latest = await source.events(agent_id, end_ts=at, last=MARKS_PASSED)
    latest = [event for event in latest if _written(event)]
    if not latest:
        raise NotFoundError(
            f"no commit around there wrote a key of {agent_id}; choose one that did"
        )
    first = _written(latest[-1])[0]
    name = visit.text("key") or folder_of(first.key) or first.key
    events = await source.events(
        agent_id, end_ts=at, last=EVENTS_SEARCHED, prefix=name, with_reads=True
    )
    alike = [
        (event, outcomes[0])
        for event in events
        if event.metadata.actor == latest[-1].metadata.actor
        and (outcomes := [one for one in _written(event) if _is_in(one.key, name)])
    ][-ROWS:]
    inputs = await asyncio.gather(*(source.inputs(event) for event, _ in alike))
    table = rows([(*pair, found) for pair, found in zip(alike, inputs, strict=True)])
    return visit.page(
        "alike.html",
        agent_id=agent_id,
        at=at,
        columns=columns(table)[:COLUMNS_MAX],
        name=name,
        older=alike[0][0].commit_ts - 1 if len(alike) == ROWS else None,
        rows=table[::-1],
    )


def _written(event: ReplayEvent) -> list[Operation]:
    return [one for one in event.operations if one.mark is None]


def _is_in(key: str, name: str) -> bool:
    return key.startswith(name) if name.endswith("/") else key == name


@dataclass(slots=True)
class Cell:
    """One input of one commit, or None: it had not read such a key."""

    input: Input | None = None
    more: int = 0
    """Keys of the same folder that it had read, too."""
    changes: tuple[FieldChange, ...] | None = None
    """Since the row before; None: there it was another key, or none."""
    is_marked: bool = False

    @property
    def value(self) -> Any:
        """What was read."""
        return self.input.value if self.input else None


@dataclass(frozen=True, slots=True)
class Row:
    """One commit: what came of it, and its inputs by column."""

    event: ReplayEvent
    outcome: Operation
    cells: dict[str, Cell]


def rows(found: Sequence[tuple[ReplayEvent, Operation, Sequence[Input]]]) -> list[Row]:
    """The commits in the given order, the oldest first."""
    table: list[Row] = []
    latest: dict[str, Cell] = {}
    for event, outcome, inputs in found:
        cells: dict[str, Cell] = {}
        for one in inputs:
            name = folder_of(one.read.key) or one.read.key
            if name in cells:
                cells[name].more += 1
            else:
                cells[name] = Cell(one, changes=_changes(latest.get(name), one))
        latest |= cells
        table.append(Row(event, outcome, cells))
    for name in columns(table):
        changed = [
            row.cells[name] for row in table if name in row.cells and row.cells[name].changes
        ]
        for cell in changed:
            cell.is_marked = len(changed) * 3 <= len(table)
    return table


def _changes(before: Cell | None, now: Input) -> tuple[FieldChange, ...] | None:
    if before is None or before.input is None or before.input.read.key != now.read.key:
        return None
    if before.input.read.version == now.read.version:
        return ()
    if not (before.input.is_kept and now.is_kept):
        return None
    return json_diff(before.value, now.value)


def columns(table: Sequence[Row]) -> list[str]:
    """The names of all inputs; those that most commits had come first."""
    names = [name for row in table for name in row.cells]
    return sorted(dict.fromkeys(names), key=lambda name: -names.count(name))
