"""Rebuilds the result of a committed request from its event, if a retry matches that event.

Values are compared by digest, which needs the salt in the record. If the record was erased, the
rest of the request is compared without it.
"""

from statehouse_server.core.apply.records import Records
from statehouse_server.core.codec import is_erased, record_salt, record_value, value_digest
from statehouse_server.core.keys import agent_key, terminated
from statehouse_server.core.model import (
    Action,
    ActionRow,
    Committed,
    EventBody,
    EventOperationRow,
    Kind,
    Operation,
    OperationResult,
    Transaction,
)
from statehouse_server.core.system_records import with_own_commit

_APPEND_SUFFIX_LENGTH = len("0000000000000000-0000")
_NO_ACTION = ActionRow(0, Action.WRITE.value)


def original_result(
    event: EventBody, transaction: Transaction, user: str, records: Records
) -> Committed | None:
    """Returns the original result, or None if `transaction` differs from the event's."""
    if (
        event.txn_id != transaction.txn_id
        or event.user != user
        or event.metadata != transaction.metadata
        or event.preconditions != transaction.preconditions
        or event.ranges != transaction.ranges
    ):
        return None
    actions = {action.index: action for action in event.actions}
    skipped = sum(action.skipped is not None for action in event.actions)
    if len(event.operations) + skipped != len(transaction.operations):
        return None
    transaction = with_own_commit(transaction, event.commit_ts)
    rows = iter(event.operations)
    versions, results = [], []
    for index, operation in enumerate(transaction.operations):
        action = actions.get(index, _NO_ACTION)
        row = action.skipped or next(rows)
        if (operation.action, operation.ttl_us) != (action.action, action.ttl_us):
            return None
        record = b"" if action.skipped else _record(row, event.commit_ts, records)
        if not _matches(row, operation, action, record):
            return None
        versions.append(row.version)
        if action.skipped:
            results.append(OperationResult(index, skipped=True))
        elif action.action == Action.APPEND:
            results.append(OperationResult(index, key=row.key))
        elif action.action == Action.ADD:
            number = None if is_erased(record) else int(record_value(record))
            results.append(OperationResult(index, number=number))
    return Committed(event.commit_ts, event.committed_at_us, tuple(versions), tuple(results))


def _record(row: EventOperationRow, commit_ts: int, records: Records) -> bytes:
    key = agent_key(row.namespace, row.agent_id) + terminated(row.key)
    return records.row(key, commit_ts, row.version)


def _matches(
    row: EventOperationRow, operation: Operation, action: ActionRow, record: bytes
) -> bool:
    """Whether `row` is the result of this operation."""
    key = row.key[:-_APPEND_SUFFIX_LENGTH] if action.action == Action.APPEND else row.key
    names = row.namespace, row.agent_id, key
    if names != (operation.namespace, operation.agent_id, operation.key):
        return False
    if action.skipped:
        return True
    digest = action.digest if action.action == Action.ADD else row.digest
    if row.kind != operation.kind or row.kind == Kind.TOMBSTONE or is_erased(record):
        return row.kind == operation.kind
    return digest == value_digest(record_salt(record) + operation.value)
