"""Converts the simulated cluster's records and events to the types of tests/checkers."""

from collections.abc import Iterable

from statehouse_server.core import model
from statehouse_server.core.model import Record
from statehouse_server.storage.views import StateView

from tests.checkers.history import Commit, Event, Row, Written

NAMESPACE = "simulated"
AGENT = "a"
_PLACEHOLDER_TXN_PREFIX = "others "
KEYS = tuple(f"k{number}" for number in range(6))
"""The whole key space, small enough that requests conflict."""


def row_of(record: Record | None, key: str) -> Row:
    """Convert the result of reading one key."""
    if record is None:
        return Row(key, 0, None, 0)
    return Row(key, record.version, _text(record.kind, record.value), record.commit_ts)


def rows_of(records: Iterable[Record]) -> tuple[Row, ...]:
    return tuple(row_of(record, record.key) for record in records)


def events_of(view: StateView) -> list[Event]:
    """Return the event log, with placeholders for trimmed events and those of other agents."""
    events: list[Event] = []
    for event in view.events():
        # `check_chain` detects events that are missing for any other reason.
        events += [
            Event(commit_ts, f"{_PLACEHOLDER_TXN_PREFIX}{commit_ts}", (), event.committed_at_us, "")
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
    """Return the transaction id, or a unique placeholder if only other agents were written."""
    agents = {operation.agent_id for operation in event.operations}
    return (
        f"{_PLACEHOLDER_TXN_PREFIX}{event.commit_ts}"
        if agents and AGENT not in agents
        else event.txn_id
    )


def commits_of_others(events: list[Event]) -> list[Commit]:
    """Return placeholder commits for the other agents, which are checked separately."""
    ids = [event.txn_id for event in events if event.txn_id.startswith(_PLACEHOLDER_TXN_PREFIX)]
    return [Commit(client=name, called_at_ns=0, txn_id=name, writes=()) for name in ids]


def _text(kind: int, value: bytes) -> str | None:
    return None if kind == model.Kind.TOMBSTONE else value.decode()
