"""The similar decisions page: a table of comparable commits with their inputs and outcomes.

An input is shown in full once, and then only as changes. An input that changes in most rows, like
a counter, is uninformative; one that changes rarely may explain an outcome, and is highlighted.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from starlette.responses import Response

from statehouse import FieldChange, NotFoundError, Operation, ReplayEvent, json_diff
from statehouse.console.queries import Input, key_group_of
from statehouse.console.request_context import RequestContext

ROWS_PER_PAGE: Final = 14
EVENTS_SEARCHED_MAX: Final = 100
COLUMNS_MAX: Final = 8
SKIPPED_COMMITS_MAX: Final = 10
"""How many label and fork commits to skip while looking for a commit that wrote a key."""


async def show(context: RequestContext) -> Response:
    """Render the commits up to `at` that resemble the commit at `at`."""
    agent_id, view = context.text("id"), await context.view()
    at = min(context.number("at") or view.head, view.head)
    latest = await view.events(agent_id, end_ts=at, last=SKIPPED_COMMITS_MAX)
    latest = [event for event in latest if _key_operations(event)]
    if not latest:
        raise NotFoundError(
            f"no commit near this one wrote a key of {agent_id}; choose one that did"
        )
    first = _key_operations(latest[-1])[0]
    name = context.text("key") or key_group_of(first.key) or first.key
    events = await view.events(
        agent_id, end_ts=at, last=EVENTS_SEARCHED_MAX, prefix=name, with_reads=True
    )
    similar = [
        (event, outcomes[0])
        for event in events
        if event.metadata.actor == latest[-1].metadata.actor
        and (
            outcomes := [
                operation
                for operation in _key_operations(event)
                if _matches_key_or_prefix(operation.key, name)
            ]
        )
    ][-ROWS_PER_PAGE:]
    inputs = await asyncio.gather(*(view.inputs(event) for event, _ in similar))
    table = rows([(*pair, reads) for pair, reads in zip(similar, inputs, strict=True)])
    return context.page(
        "similar.html",
        agent_id=agent_id,
        at=at,
        columns=columns(table)[:COLUMNS_MAX],
        name=name,
        older=similar[0][0].commit_ts - 1 if len(similar) == ROWS_PER_PAGE else None,
        rows=table[::-1],
    )


def _key_operations(event: ReplayEvent) -> list[Operation]:
    return [operation for operation in event.operations if operation.system_change is None]


def _matches_key_or_prefix(key: str, name: str) -> bool:
    return key.startswith(name) if name.endswith("/") else key == name


@dataclass(slots=True)
class Cell:
    """One input of one commit. `input` is None if the commit read no such key."""

    input: Input | None = None
    more: int = 0
    """How many other keys with the same prefix the commit read."""
    changes: tuple[FieldChange, ...] | None = None
    """Changes since the previous row, or None if that row did not read this key."""
    is_highlighted: bool = False

    @property
    def value(self) -> Any:
        """The value that was read."""
        return self.input.value if self.input else None


@dataclass(frozen=True, slots=True)
class Row:
    """One commit, with its outcome and its inputs by column."""

    event: ReplayEvent
    outcome: Operation
    cells: dict[str, Cell]


def rows(commits: Sequence[tuple[ReplayEvent, Operation, Sequence[Input]]]) -> list[Row]:
    """Build the table from commits given oldest first."""
    table: list[Row] = []
    latest: dict[str, Cell] = {}
    for event, outcome, inputs in commits:
        cells: dict[str, Cell] = {}
        for read_input in inputs:
            name = key_group_of(read_input.read.key) or read_input.read.key
            if name in cells:
                cells[name].more += 1
            else:
                cells[name] = Cell(read_input, changes=_changes(latest.get(name), read_input))
        latest |= cells
        table.append(Row(event, outcome, cells))
    for name in columns(table):
        changed = [
            row.cells[name] for row in table if name in row.cells and row.cells[name].changes
        ]
        for cell in changed:
            cell.is_highlighted = len(changed) * 3 <= len(table)
    return table


def _changes(before: Cell | None, now: Input) -> tuple[FieldChange, ...] | None:
    if before is None or before.input is None or before.input.read.key != now.read.key:
        return None
    if before.input.read.version == now.read.version:
        return ()
    if not (before.input.is_retained and now.is_retained):
        return None
    return json_diff(before.value, now.value)


def columns(table: Sequence[Row]) -> list[str]:
    """Return the names of all inputs, most frequent first."""
    names = [name for row in table for name in row.cells]
    return sorted(dict.fromkeys(names), key=lambda name: -names.count(name))
