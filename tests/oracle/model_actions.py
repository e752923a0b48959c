"""The reference model's appends, increments and creates."""

import json

from msgspec import structs
from statehouse_server.core import system_records
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Action, Kind, OperationResult

from tests.oracle import model_attributes


def outcomes(model, txn, time_us):
    """Returns (written operation or None if skipped, result or None) pairs, or a Reason."""
    applied = []
    for position, operation in enumerate(txn.operations):
        name = (operation.namespace, operation.agent_id, operation.key)
        earlier = [written for written, _ in applied if written is not None]
        outcome = operation, None
        if operation.action == Action.APPEND:
            suffixes = range(position, 99)
            keys = [f"{name[2]}{model.commit_ts + 1:016}-{number:04}" for number in suffixes]
            key = next(
                key for key in keys if not _current_record(model, (*name[:2], key), earlier)[0]
            )
            outcome = structs.replace(operation, key=key), OperationResult(position, key=key)
        if (
            name[2].startswith(system_records.LABEL)
            and operation.value == b"%d" % system_records.OWN_COMMIT
        ):
            outcome = structs.replace(operation, value=b"%d" % (model.commit_ts + 1)), None
        kind, value = _current_record(model, name, earlier)
        is_redeclared = name[2].startswith(system_records.OWNER) and value != operation.value
        if operation.action == Action.CREATE and kind != Kind.TOMBSTONE and not is_redeclared:
            outcome = None, OperationResult(position, skipped=True)
        if operation.action == Action.ATTACH and (kind, value) != (operation.kind, operation.value):
            return Reason.CONFLICT
        if operation.action == Action.UPDATE_ATTRIBUTES:
            outcome = model_attributes.updated(operation, value, time_us), None
            if outcome[0] is None:
                return Reason.TOO_LARGE
        if operation.action == Action.ADD:
            before = 0 if kind == Kind.TOMBSTONE else _number(kind, value)
            total = None if before is None else before + int(operation.value)
            if total is None or abs(total * 2 + 1) > 2**64:
                return Reason.NOT_A_NUMBER
            written = structs.replace(operation, kind=Kind.JSON.value, value=b"%d" % total)
            outcome = written, OperationResult(position, number=total)
        applied.append(outcome)
    return applied


def same_request(txn, retry, results):
    """Whether a retry matches the original; skipped creates are compared by name only."""
    skipped = {result.index for result in results if result.skipped}

    def comparable(transaction):
        operations = [
            structs.replace(operation, kind=0, value=b"") if position in skipped else operation
            for position, operation in enumerate(transaction.operations)
        ]
        return structs.replace(transaction, operations=tuple(operations))

    return comparable(txn) == comparable(retry)


def _current_record(model, name, earlier):
    last = model.get(name, model.commit_ts)
    kind, value = (Kind.TOMBSTONE, b"") if last is None else (last.kind, last.value)
    for operation in earlier:
        if (operation.namespace, operation.agent_id, operation.key) == name:
            kind, value = operation.kind, operation.value
    return kind, value


def _number(kind, value):
    number = json.loads(value) if kind == Kind.JSON else None
    return number if type(number) is int and abs(number * 2 + 1) < 2**64 else None
