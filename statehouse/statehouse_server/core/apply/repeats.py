"""Answers an op id that was committed before: the first answer again, if the request is the same.

A value is compared by its hash, which needs the salt in its record. Where that is gone, the rest of
the request decides.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core.codec import is_erased, record_salt, record_value, value_digest
from statehouse_server.core.keys import agent_key, terminated
from statehouse_server.core.model import Action, ActionRow, Committed, Kind, OperationResult
from statehouse_server.core.system_records import with_own_commit

if TYPE_CHECKING:
    from statehouse_server.core.apply.records import Records
    from statehouse_server.core.model import EventBody, EventOperationRow, Operation, Transaction

_PLACE_CHARACTERS = len("0000000000000000-0000")
_NO_ACTION = ActionRow(0, Action.WRITE.value)


def repeated_answer(
    event: EventBody, transaction: Transaction, user: str, records: Records
) -> Committed | None:
    """Returns the answer that the event's transaction got; None: this is another transaction."""
    if (
        event.txn_id != transaction.txn_id
        or event.user != user
        or event.metadata != transaction.metadata
        or event.preconditions != transaction.preconditions
        or event.ranges != transaction.ranges
    ):
        return None
    actions = {action.place: action for action in event.actions}
    skipped = sum(action.skipped is not None for action in event.actions)
    if len(event.operations) + skipped != len(transaction.operations):
        return None
    transaction = with_own_commit(transaction, event.commit_ts)
    rows = iter(event.operations)
    versions, results = [], []
    for place, operation in enumerate(transaction.operations):
        action = actions.get(place, _NO_ACTION)
        row = action.skipped or next(rows)
        if (operation.action, operation.ttl_us) != (action.action, action.ttl_us):
            return None
        record = b"" if action.skipped else _record(row, event.commit_ts, records)
        if not _is_of(row, operation, action, record):
            return None
        versions.append(row.version)
        if action.skipped:
            results.append(OperationResult(place, skipped=True))
        elif action.action == Action.APPEND:
            results.append(OperationResult(place, key=row.key))
        elif action.action == Action.ADD:
            number = None if is_erased(record) else int(record_value(record))
            results.append(OperationResult(place, number=number))
    return Committed(event.commit_ts, event.committed_at_us, tuple(versions), tuple(results))


def _record(row: EventOperationRow, commit_ts: int, records: Records) -> bytes:
    key = agent_key(row.namespace, row.agent_id) + terminated(row.key)
    return records.row(key, commit_ts, row.version)


def _is_of(row: EventOperationRow, operation: Operation, action: ActionRow, record: bytes) -> bool:
    """Whether this operation made the row."""
    key = row.key[:-_PLACE_CHARACTERS] if action.action == Action.APPEND else row.key
    names = row.namespace, row.agent_id, key
    if names != (operation.namespace, operation.agent_id, operation.key):
        return False
    if action.skipped:
        return True
    digest = action.digest if action.action == Action.ADD else row.digest
    if row.kind != operation.kind or row.kind == Kind.TOMBSTONE or is_erased(record):
        return row.kind == operation.kind
    return digest == value_digest(record_salt(record) + operation.value)
