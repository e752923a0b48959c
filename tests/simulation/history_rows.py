"""Converts what a simulated cluster holds and answers to the types of tests/checkers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core import model

from tests.checkers.history import Commit, Event, Row, Written

if TYPE_CHECKING:
    from collections.abc import Iterable

    from statehouse_server.core.model import Record
    from statehouse_server.storage.views import StateView

NAMESPACE = "simulated"
AGENT = "a"
_OTHERS = "others "
KEYS = tuple(f"k{number}" for number in range(6))
"""All keys there are, few enough that requests meet."""


def row_of(record: Record | None, key: str) -> Row:
    """One key as a read returned it."""
    if record is None:
        return Row(key, 0, None, 0)
    return Row(key, record.version, _text(record.kind, record.value), record.commit_ts)


def rows_of(records: Iterable[Record]) -> tuple[Row, ...]:
    return tuple(row_of(record, record.key) for record in records)


def events_of(view: StateView) -> list[Event]:
    """The whole log; of events of other agents, and of trimmed ones, only that they are there."""
    events: list[Event] = []
    for event in view.events():
        # `check_chain` finds those that are missing for another reason.
        events += [
            Event(commit_ts, f"{_OTHERS}{commit_ts}", (), event.committed_at_us, "")
            for commit_ts in range(len(events) + 1, event.commit_ts)
        ]
        events.append(_event(event))
    return events


def _event(event: model.Event) -> Event:
    return Event(
        event.commit_ts,
        _txn_id(event),
        tuple(
            Written(o.key, o.version, _text(o.kind, o.value))
            for o in event.operations
            if o.agent_id == AGENT
        ),
        event.committed_at_us,
        event.hash.hex(),
    )


def _txn_id(event: Event) -> str:
    """The id, made unique where leaders use one again and again."""
    agents = {operation.agent_id for operation in event.operations}
    return f"{_OTHERS}{event.commit_ts}" if agents and AGENT not in agents else event.txn_id


def commits_of_others(events: list[Event]) -> list[Commit]:
    """A history of what happened to other agents; somebody else judges that."""
    ids = [event.txn_id for event in events if event.txn_id.startswith(_OTHERS)]
    return [Commit(client=name, called_at_ns=0, txn_id=name, writes=()) for name in ids]


def _text(kind: int, value: bytes) -> str | None:
    return None if kind == model.Kind.TOMBSTONE else value.decode()
