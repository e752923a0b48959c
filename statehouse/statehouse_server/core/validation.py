"""Checks names, values, numbers and sizes before a transaction enters the log.

Each check raises `RequestError`, naming the field and any exceeded limit. The engine relies
on these checks, and repeats only `shape_fault`, without which it could fail.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING

import msgspec

from statehouse_server.core import codec, limits, system_records
from statehouse_server.core.errors import LimitExceeded, Reason, RequestError
from statehouse_server.core.model import (
    Action,
    Expectation,
    KeyRange,
    Kind,
    Metadata,
    Operation,
    Precondition,
    Submission,
    Transaction,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

CLIENT_ID_BYTES = 16
_APPENDED = "0000000000000000-0000"
"""What a commit adds to the key of an append."""
_NO_METADATA = Metadata()
_U63_MAX = 2**63 - 1
_TOMBSTONE, _JSON, _BYTES = Kind.TOMBSTONE.value, Kind.JSON.value, Kind.BYTES.value
_KINDS = frozenset(kind.value for kind in Kind)
_ACTIONS = frozenset({Action.WRITE, Action.APPEND, Action.ADD, Action.CREATE})
_EXPECTATIONS = frozenset(expectation.value for expectation in Expectation)
_ordinary = re.compile(r"[ -~]{1,256}").fullmatch
# Three names, each ended by a newline, which no ordinary name holds: one match checks all.
_ordinary_key = re.compile(r"(?:[ -~]{1,256}\n){3}").fullmatch
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")
# Possessive, so that no text makes it backtrack.
_NESTING = re.compile(rb'"(?:[^"\\]|\\.)*+"?|([\[{])|([\]}])', re.DOTALL)


def check_namespace(namespace: str) -> None:
    """Checks the name of a namespace."""
    check_name(namespace, "namespace")


def check_names(namespace: str, agent_id: str, key: str) -> None:
    """Checks the three names of a key."""
    _check_key(namespace, agent_id, key, "")


def check_scope(namespace: str, agent_id: str, prefix: str) -> None:
    """Checks the names of a scan; the prefix may be empty."""
    check_name(namespace, "namespace")
    check_name(agent_id, "agent_id")
    if prefix:
        check_name(prefix, "prefix")


def check_page(prefix: str, after: str) -> None:
    """Where a page begins: a name with the prefix of its list, or ""."""
    if not after:
        return
    check_name(after, "page.after")
    if not after.startswith(prefix):
        raise _invalid(
            f"page.after is {after!r:.60}, which does not begin with the prefix {prefix!r:.60}; "
            "give the last name of the page before"
        )


def check_transaction(transaction: Transaction, marked: frozenset[int] = frozenset()) -> bytes:
    """Checks a transaction and returns its canonical bytes.

    Whoever made it must have counted its parts, which costs less before there are Python objects.
    marked: the indexes of operations that set marks; others must not have the names of marks.
    """
    _check_op_id(transaction)
    if transaction.txn_id:
        check_name(transaction.txn_id, "txn_id")
    count = len(transaction.operations)
    for number, operation in enumerate(transaction.operations):
        field = _place("operations", number)
        if operation.action or operation.ttl_us:
            _check_action(operation, field, count)
        if number in marked:
            _check_mark(operation, field)
        else:
            check_operation(operation, field)
    if transaction.ranges:
        _check_ranges(transaction.ranges)
    if transaction.preconditions:
        _check_preconditions(transaction, marked)
    fault = system_records.fault_of(transaction) if marked else None
    if fault is not None:
        raise _invalid(fault)
    check_metadata(transaction.metadata)
    encoded = codec.encode_transaction(transaction)
    if len(encoded) > limits.TRANSACTION_BYTES_MAX:
        raise _too_large("the transaction", "transaction_bytes_max", len(encoded))
    return encoded


def _check_preconditions(transaction: Transaction, marked: frozenset[int]) -> None:
    of_marks = {_names(transaction.operations[number]) for number in marked}
    for number, precondition in enumerate(transaction.preconditions):
        of_mark = bool(of_marks) and _names(precondition) in of_marks
        _check_precondition(precondition, _place("preconditions", number), of_mark)


def check_operation(operation: Operation, field: str = "") -> None:
    """Checks one write or delete; `field` starts the names of fields in errors."""
    _check_key(operation.namespace, operation.agent_id, operation.key, field)
    kind, value = operation.kind, operation.value
    # Raw bytes may be anything, so the field's name is rarely needed.
    if kind != _BYTES or len(value) > limits.VALUE_BYTES_MAX:
        check_value(kind, value, f"{field}value")


def check_value(kind: int, value: bytes, field: str = "value") -> None:
    """Checks the size of a value, and that JSON is valid."""
    if kind not in _KINDS:
        raise _invalid(f"{field} has kind {kind}; it must be one of {sorted(_KINDS)}")
    if len(value) > limits.VALUE_BYTES_MAX:
        raise _too_large(field, "value_bytes_max", len(value))
    if kind == _TOMBSTONE:
        if value:
            raise _invalid(f"{field} has {len(value)} bytes, but the operation deletes")
    elif kind == _JSON:
        _check_json(value, field)


def check_metadata(metadata: Metadata) -> None:
    """Checks the sizes of metadata, and the numbers of its causes."""
    if metadata == _NO_METADATA:
        return
    texts = [metadata.actor, metadata.reason, metadata.run_id, metadata.tool_call_id]
    for name, text in metadata.extra:
        texts += (name, text)
    total_bytes = sum([_text_bytes(text, "metadata") for text in texts])
    if total_bytes > limits.METADATA_BYTES_MAX:
        raise _too_large("metadata", "metadata_bytes_max", total_bytes)
    names = [name for name, _ in metadata.extra]
    if names != sorted(set(names)):
        raise _invalid("metadata.extra must be sorted by name, each name once")
    if len(metadata.caused_by) > limits.METADATA_CAUSES_MAX:
        raise _too_large(
            "the number of metadata.caused_by", "metadata_causes_max", len(metadata.caused_by)
        )
    for number, commit_ts in enumerate(metadata.caused_by):
        _check_number(commit_ts, 1, f"metadata.caused_by[{number}]")


def shape_fault(submission: Submission, transaction: Transaction, *, marked: bool) -> str | None:
    """Returns a fault, in words, that the engine could not handle; None: there is none.

    marked: whether the transaction may set marks.
    """
    if len(transaction.client_id) != CLIENT_ID_BYTES:
        return f"the client id has {len(transaction.client_id)} bytes, not {CLIENT_ID_BYTES}"
    if not 1 <= transaction.sequence <= _U63_MAX:
        return f"sequence {transaction.sequence} is not between 1 and {_U63_MAX}"
    if submission.acknowledged_through >= transaction.sequence:
        return (
            f"acknowledged_through {submission.acknowledged_through} covers the transaction's own "
            f"sequence {transaction.sequence}"
        )
    for operation in transaction.operations:
        if operation.kind not in _KINDS:
            return f"an operation on key {operation.key!r} has the unknown kind {operation.kind}"
        if operation.action or operation.ttl_us:
            fault = action_fault(operation, len(transaction.operations))
            if fault is not None:
                return f"the operation on key {operation.key!r} {fault}"
    if marked:
        fault = system_records.fault_of(transaction)
        if fault is not None:
            return fault
    causes = transaction.metadata.caused_by
    if causes and min(causes) < 1:
        return f"metadata.caused_by names {min(causes)}, which is no commit"
    for precondition in transaction.preconditions:
        if precondition.expectation not in _EXPECTATIONS:
            return f"a precondition has the unknown expectation {precondition.expectation}"
    return None


def action_fault(operation: Operation, operations: int) -> str | None:
    """Returns what is wrong with an operation that is more than a plain write; None: nothing.

    operations: how many its transaction has.
    """
    action, kind, ttl_us = operation.action, operation.kind, operation.ttl_us
    if action == Action.RENEW:
        is_lease = operation.key.startswith(system_records.LEASE)
        if not is_lease or operations > 1 or ttl_us or not operation.value.isdigit():
            return "renews no lease, or does more than that"
        return None
    if action not in _ACTIONS:
        return f"has the unknown action {action}"
    if system_records.is_system_record(operation.agent_id, operation.key):
        return "sets a mark, which can only be written"
    if kind == _TOMBSTONE:
        return "deletes, so it can have no ttl and be neither an append, a sum nor a creation"
    if ttl_us and not limits.TTL_US_MIN <= ttl_us <= limits.TTL_US_MAX:
        least, most = limits.TTL_US_MIN // 10**6, limits.TTL_US_MAX // 10**6
        return f"has a ttl of {ttl_us / 1e6:g} s; it must lie between {least} and {most} s"
    if action == Action.ADD and whole_number(kind, operation.value) is None:
        return "adds what is no whole number of 64 bits"
    return None


def whole_number(kind: int, value: bytes) -> int | None:
    """Returns a value that is a whole number of 64 bits; None: it is something else."""
    try:
        number = msgspec.json.decode(value, type=int) if kind == _JSON else None
    except (msgspec.MsgspecError, UnicodeError):
        return None
    return number if number is not None and -_U63_MAX - 1 <= number <= _U63_MAX else None


def _check_op_id(transaction: Transaction) -> None:
    if len(transaction.client_id) != CLIENT_ID_BYTES:
        raise _invalid(
            f"op_id.client_id has {len(transaction.client_id)} bytes; it must have "
            f"{CLIENT_ID_BYTES}, random"
        )
    _check_number(transaction.sequence, 1, "op_id.sequence")


def _check_mark(operation: Operation, field: str) -> None:
    """Checks the names in a mark; `marks.fault_of` checks the rest."""
    if operation.namespace == system_records.access.NAMESPACE:
        return
    check_name(operation.namespace, field, "namespace")
    if operation.action == Action.RENEW:
        return
    try:
        mark = system_records.decode_system_record(
            operation.agent_id, operation.key, operation.kind, operation.value
        )
    except ValueError as error:
        raise _invalid(f"{field}mark: {error}") from None
    if isinstance(mark, system_records.Rule):
        check_name((mark.agent_prefix + mark.key_prefix) or "all", field, "mark.rule")
        return
    if not isinstance(mark, system_records.Cursor):
        check_name(operation.agent_id, field, "agent_id")
    if isinstance(mark, system_records.Fork):
        check_name(mark.parent_id, field, "mark.fork.parent_id")
    elif isinstance(mark, system_records.Label):
        check_name(mark.name, field, "mark.label.name")
    elif isinstance(mark, system_records.Erasure):
        check_erasure(mark, f"{field}mark.")
    elif isinstance(mark, system_records.Lease):
        if mark.name:
            check_name(mark.name, field, "mark.lease.name")
        if mark.ttl_us:
            check_name(mark.holder, field, "mark.lease.holder")
    elif isinstance(mark, system_records.Cursor):
        check_name(mark.name, field, "mark.cursor.name")
        if mark.agent_id:
            check_name(mark.agent_id, field, "mark.cursor.agent_id")
        if mark.prefix:
            check_name(mark.prefix, field, "mark.cursor.prefix")


def check_erasure(erasure: system_records.Erasure, field: str) -> None:
    """Checks the names in an erasure; `field` precedes "erasure" in errors."""
    for name, what in ((erasure.key, "key"), (erasure.prefix, "prefix")):
        if name:
            check_name(name, field, f"erasure.{what}")
    if erasure.key and erasure.prefix:
        raise _invalid(f"{field}erasure has a key and a prefix; give one of them")


def _check_action(operation: Operation, field: str, operations: int) -> None:
    fault = action_fault(operation, operations)
    if fault is not None:
        raise _invalid(f"{field}key {operation.key!r} {fault}")
    if operation.action == Action.APPEND:
        check_name(operation.key + _APPENDED, field, "key")


def _check_ranges(ranges: Sequence[KeyRange]) -> None:
    for number, one in enumerate(ranges):
        field = _place("ranges", number)
        check_scope(one.namespace, one.agent_id, one.prefix)
        for name, what in ((one.after, "after"), (one.last, "last")):
            if name:
                check_name(name, field, what)
            if name and not name.startswith(one.prefix):
                raise _invalid(
                    f"{field}{what} is {name!r:.60}, which does not begin with the prefix "
                    f"{one.prefix!r:.60}"
                )
        _check_number(one.commit_ts, 0, f"{field}commit_ts")


def _names(one: Operation | Precondition) -> tuple[str, str, str]:
    return one.namespace, one.agent_id, one.key


def _check_precondition(precondition: Precondition, field: str, of_mark: bool) -> None:
    if precondition.expectation == Expectation.HELD:
        name = precondition.key.removeprefix(system_records.LEASE)
        _check_key(precondition.namespace, precondition.agent_id, name or "claim", field)
    elif not of_mark:
        _check_key(precondition.namespace, precondition.agent_id, precondition.key, field)
    if precondition.expectation not in _EXPECTATIONS:
        raise _invalid(f"{field}expectation {precondition.expectation} is unknown")
    _check_number(precondition.number, 0, f"{field}number")


@lru_cache(maxsize=256)
def _place(what: str, number: int) -> str:
    """Names an element of a list for errors."""
    return f"{what}[{number}]."


def _check_key(namespace: str, agent_id: str, key: str, where: str) -> None:
    if _ordinary_key(f"{namespace}\n{agent_id}\n{key}\n"):
        return
    check_name(namespace, where, "namespace")
    check_name(agent_id, where, "agent_id")
    check_name(key, where, "key")


def check_name(name: str, where: str, field: str = "") -> None:
    """Checks that a name is not empty, not too long and printable; errors say where it stood."""
    if _ordinary(name):
        return
    if not name:
        raise _invalid(f"{where}{field} is empty; give a name")
    size_bytes = _text_bytes(name, where + field)
    if size_bytes > limits.NAME_BYTES_MAX:
        raise _too_large(where + field, "name_bytes_max", size_bytes)
    found = _CONTROL.search(name)
    if found is not None:
        raise _invalid(
            f"{where}{field} holds the control character {found.group()!r}; leave it out"
        )


def _text_bytes(text: str, field: str) -> int:
    try:
        return len(text.encode())
    except UnicodeEncodeError:
        raise _invalid(f"{field} holds a lone surrogate, which is no character") from None


def _check_json(value: bytes, field: str) -> None:
    # Few texts have more brackets than the limit: only they can nest too deeply.
    if value.count(b"[") + value.count(b"{") > limits.JSON_DEPTH_MAX:
        depth = _json_depth(value)
        if depth > limits.JSON_DEPTH_MAX:
            raise _too_large(f"{field}'s nesting", "json_depth_max", depth)
    try:
        msgspec.json.decode(value)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise _invalid(f"{field} is not JSON: {error}") from None


def _json_depth(value: bytes) -> int:
    depth = deepest = 0
    for found in _NESTING.finditer(value):
        if found.group(1):
            depth += 1
            deepest = max(deepest, depth)
        elif found.group(2):
            depth -= 1
    return deepest


def _check_number(number: int, least: int, field: str) -> None:
    if not least <= number <= _U63_MAX:
        raise _invalid(f"{field} is {number}; it must lie between {least} and {_U63_MAX}")


def _invalid(message: str) -> RequestError:
    return RequestError(Reason.INVALID_ARGUMENT, message)


def _too_large(what: str, limit: str, actual: int) -> RequestError:
    maximum: int = getattr(limits, limit.upper())
    return RequestError(
        Reason.TOO_LARGE,
        f"{what} is {actual}, above {limit} = {maximum}; make it smaller or split it",
        limit=LimitExceeded(limit, maximum, actual),
    )
