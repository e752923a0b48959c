"""`replay --step`: walks through the events of an agent, one at a time, forward and back.

It keeps only the event it stands on. Each step asks the cluster for the next, and for the state as
it was there: what is shown is exact however long the history is, and even while it grows.
"""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from statehouse.cli import output
from statehouse.cli.settings import Point, Settings, point
from statehouse.errors import InvalidRequestError, NotFoundError
from statehouse.formatting import format_ts
from statehouse.formatting import format_value_summary as summary
from statehouse.models.diff import ABSENT, json_diff

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse._sync.client import Statehouse
    from statehouse.models.events import Operation, ReplayEvent

HELP = """\
n, Enter  the next event          p        the one before
g POINT   the first event at or after a commit_ts, a time or a label
s         the state here          s KEY    one key of it, in full
q         the end                 h        this help"""


@dataclass(frozen=True, slots=True)
class Walk:
    """The events to walk through."""

    client: Statehouse
    agent: str
    start: Point | None
    end: Point | None
    run_id: str

    def first(self, start: Point | None) -> ReplayEvent | None:
        """The first event at or after that point; None: there is none."""
        return self._one(start, self.end, limit=1)

    def before(self, commit_ts: int) -> ReplayEvent | None:
        """The last event before that one; None: there is none."""
        return self._one(self.start, commit_ts - 1, last=1)

    def _one(self, start: Point | None, end: Point | None, **count: Any) -> ReplayEvent | None:
        return next(self.client.replay(self.agent, start, end, run_id=self.run_id, **count), None)


def step_through(settings: Settings, walk: Walk) -> None:
    """Reads commands until q or the end of input; shows the first event at once."""
    here = walk.first(walk.start)
    if here is None:
        output.line(f"Agent {walk.agent!r} has no events there.")
        return
    first_ts = here.commit_ts
    _show(settings, walk, here)
    if _is_for_people(settings):
        output.note(HELP)
    for word, argument in _commands(settings):
        there: ReplayEvent | None = None
        match word:
            case "" | "n":
                there = walk.first(here.commit_ts + 1)
            case "p":
                there = walk.before(here.commit_ts)
            case "g":
                there = _go(walk, argument)
                if there is not None and there.commit_ts < first_ts:
                    there = walk.first(first_ts)
            case "s":
                _show_state(settings, walk, here, argument)
            case "h":
                output.note(HELP)
            case _:
                output.note(f"{word!r} is no command here: n, p, g POINT, s, s KEY, q, h")
        if there is not None:
            here = there
            _show(settings, walk, here)
        elif word in ("", "n", "p"):
            output.note("this is the first event" if word == "p" else "this is the last event")


def _commands(settings: Settings) -> Iterator[tuple[str, str]]:
    # A slip of the keyboard that is no UTF-8 must not end the walk.
    stdin = click.open_file("-", encoding="utf-8", errors="replace")
    while True:
        if _is_for_people(settings):
            click.echo("> ", err=True, nl=False)
        line = stdin.readline()
        word, _, argument = line.strip().partition(" ")
        if not line or word == "q":
            return
        yield word, argument.strip()


def _is_for_people(settings: Settings) -> bool:
    return sys.stdin.isatty() and not settings.json


def _go(walk: Walk, argument: str) -> ReplayEvent | None:
    try:
        there = walk.first(point(argument))
    except (click.BadParameter, InvalidRequestError, NotFoundError) as error:
        # A point that does not exist ends no walk.
        output.note(str(error))
        return None
    if there is None:
        output.note(f"there is no event from {argument} on")
    return there


def _show(settings: Settings, walk: Walk, event: ReplayEvent) -> None:
    if settings.json:
        output.each([event])
        return
    output.line(f"commit_ts {event.commit_ts}  {format_ts(event.committed_at)}")
    for name, fact in event.metadata.to_dict().items():
        output.line(f"  {name}: {summary(fact)}")
    keys = list(dict.fromkeys(op.key for op in event.operations if op.mark is None))
    # As it was just before, in one read: each operation is shown with what it changed.
    before = walk.client.get_many(walk.agent, keys, at=event.commit_ts - 1)
    values = {key: record.value if record.exists else ABSENT for key, record in before.items()}
    for operation in event.operations:
        if operation.mark is not None:
            output.line(f"  * {operation.mark}")
            continue
        for text in _changed(operation, values[operation.key]):
            output.line(f"  {text}")
        values[operation.key] = ABSENT if operation.deleted else operation.value


def _changed(operation: Operation, before: Any) -> Iterator[str]:
    """One operation as lines: the key, and the fields it changed."""
    name = f"{operation.key} v{operation.version}"
    if operation.deleted:
        yield f"- {name}"
        return
    yield f"{'+' if before is ABSENT else '~'} {name}  {summary(operation.value)}"
    for change in json_diff(before, operation.value) if before is not ABSENT else ():
        yield f"    {change}" if change.path else f"    was {summary(change.before)}"


def _show_state(settings: Settings, walk: Walk, event: ReplayEvent, key: str) -> None:
    if key:
        _show_key(settings, walk, event, key)
        return
    snapshot = walk.client.snapshot(walk.agent, at=event.commit_ts)
    lines = [f"state at commit_ts {event.commit_ts}: {len(snapshot.records)} keys"]
    records = snapshot.records.values()
    lines += [f"  {one.key} v{one.version}  {summary(one.value)}" for one in records]
    output.each([snapshot if settings.json else "\n".join(lines)])


def _show_key(settings: Settings, walk: Walk, event: ReplayEvent, key: str) -> None:
    record = walk.client.get_state(walk.agent, key, at=event.commit_ts)
    if settings.json:
        output.each([record])
    elif not record.exists:
        output.note(f"there is no {key!r} here")
    elif isinstance(record.value, bytes):
        output.line(f"{key} v{record.version}  {len(record.value)} bytes")
    else:
        value = json.dumps(record.value, ensure_ascii=False, indent=2)
        output.line(f"{key} v{record.version}\n{value}")
