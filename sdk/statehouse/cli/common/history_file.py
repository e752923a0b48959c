"""The file format of `dump --history`: events with their proofs, as JSON Lines.

The first line is a header with the agent and the chain head. Each event has one line. The last line
holds the event count, so that truncation is detected. A value's stored bytes are included only if
they differ from this client's encoding of the value.
"""

import base64
import binascii
import json
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import IO, Any, NamedTuple

from statehouse._client.algorithms.verify import omits_operations
from statehouse.limits import DUMP_RECORD_CHARS_MAX
from statehouse.models.diff import same
from statehouse.models.events import (
    CHANGE_TYPES,
    ForkChange,
    Metadata,
    Operation,
    Proof,
    ReplayEvent,
)
from statehouse.models.history import Head
from statehouse.models.state import bytes_of

KIND = "statehouse history"
FORMAT = 4
_READABLE_FORMATS = (3, FORMAT)
"""Format 3 has no notes apart from the body."""
_HEADER_CHARS_MAX = 64 * 1024

_EVENT_FIELDS = frozenset(
    [
        "body",
        "commit_ts",
        "committed_at",
        "hash",
        "metadata",
        "note_erasure",
        "note_salt",
        "operations",
        "previous_hash",
        "txn_id",
        "user",
    ]
)
_ERASURE_FIELDS = frozenset(["body", "previous_hash", "record", "salt"])
_OPERATION_FIELDS = frozenset(
    ["action", "agent_id", "erased", "namespace", "salt", "trimmed", "version"]
)
_WRITE_FIELDS = frozenset(["attachment", "deleted", "key", "stored", "value", "value_base64"])


class HistoryFileError(ValueError):
    """The file is not valid `dump --history` output."""


class Header(NamedTuple):
    """The agent of the events, and the last commit when the file was written."""

    namespace: str
    agent_id: str
    commit_ts: int
    chain_hash: str


def write(
    file: IO[str], namespace: str, agent_id: str, head: Head, events: Iterable[ReplayEvent]
) -> int:
    """Write events that were replayed with proofs up to `head`. Return their number."""
    scope = {"namespace": namespace, "agent_id": agent_id}
    _write_line(file, {"kind": KIND, "format": FORMAT, **scope, "head": head.to_dict()})
    count = 0
    for event in events:
        _write_line(file, _event_to_dict(event))
        count += 1
    _write_line(file, {"end": count})
    return count


def read(file: IO[str]) -> tuple[Header, Iterator[ReplayEvent]]:
    """Return the header and an iterator of events. Either step may raise HistoryFileError."""
    try:
        header = _parse(1, _line(file, 1, _HEADER_CHARS_MAX))
    except HistoryFileError as error:
        raise HistoryFileError(
            f"{error}; expected output of `statehousectl dump --history`"
        ) from None
    if header.get("kind") != KIND:
        raise HistoryFileError("not a history file; create one with `statehousectl dump --history`")
    if header.get("format") not in _READABLE_FORMATS:
        raise HistoryFileError(
            f"unsupported format {header.get('format')!r}, expected {FORMAT}; use "
            "the release that wrote it"
        )
    try:
        head = header["head"]
        position = (_field(head, "commit_ts", int), bytes.fromhex(head["chain_hash"]).hex())
        namespace, agent_id = (_field(header, name, str) for name in ("namespace", "agent_id"))
        return Header(namespace, agent_id, *position), _events(file, header)
    except (KeyError, TypeError, ValueError) as error:
        raise HistoryFileError(f"line 1 is not a valid header: {error!r}") from None


def _events(file: IO[str], header: dict[str, Any]) -> Iterator[ReplayEvent]:
    count = 0
    agent_ids: set[str] = set()
    parents: dict[str, str] = {}
    while line := _line(file, number := count + 2, DUMP_RECORD_CHARS_MAX):
        row = _parse(number, line)
        if "end" in row:
            if row["end"] != count:
                raise HistoryFileError(f"expected {row['end']} events, found {count}")
            if file.read(1):
                raise HistoryFileError(f"unexpected data after the end marker on line {number}")
            agent_id = header["agent_id"]
            for other in _unrelated_agents(agent_id, agent_ids, parents):
                raise HistoryFileError(f"the history of agent {agent_id!r} has events of {other!r}")
            return
        try:
            event = _event_from_dict(row, header)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise HistoryFileError(f"line {number} is not a valid event: {error!r}") from None
        _check_against_header(number, event, header)
        for operation in event.operations:
            agent_ids.add(operation.agent_id)
            if isinstance(operation.system_change, ForkChange):
                parents[operation.agent_id] = str(operation.system_change.parent_id)
        if omits_operations(event):
            raise HistoryFileError(f"line {number} omits part of commit {event.commit_ts}")
        yield event
        count += 1
    raise HistoryFileError(f"the file is truncated after {count} events")


def _check_against_header(number: int, event: ReplayEvent, header: dict[str, Any]) -> None:
    head = header["head"]
    if any(operation.namespace != header["namespace"] for operation in event.operations):
        raise HistoryFileError(f"line {number} is not of the namespace that line 1 names")
    if event.commit_ts > head["commit_ts"]:
        raise HistoryFileError(f"line {number} is later than the head in line 1")
    if event.commit_ts == head["commit_ts"]:
        own = Head(event.commit_ts, event.hash, event.committed_at).to_dict()
        if any(head.get(name) != own[name] for name in ("chain_hash", "committed_at")):
            raise HistoryFileError(f"line {number} does not match the head in line 1")


def _unrelated_agents(agent_id: str, agent_ids: set[str], parents: dict[str, str]) -> list[str]:
    """Return the agents in `agent_ids` that are neither `agent_id` nor its ancestors."""
    lineage = {agent_id}
    while (agent_id := parents.get(agent_id, agent_id)) not in lineage:
        lineage.add(agent_id)
    return sorted(agent_ids - lineage)


def _write_line(file: IO[str], row: dict[str, Any]) -> None:
    file.write(json.dumps(row, separators=(",", ":")) + "\n")


def _line(file: IO[str], number: int, chars_max: int) -> str:
    line = file.readline(chars_max + 1)
    if len(line) > chars_max:
        raise HistoryFileError(f"line {number} is longer than {chars_max:,} characters")
    return line


def _parse(number: int, line: str) -> dict[str, Any]:
    try:
        row = json.loads(line, object_pairs_hook=_without_duplicates)
    except (ValueError, RecursionError) as error:
        raise HistoryFileError(f"line {number} is not JSON: {error}") from None
    if not isinstance(row, dict):
        raise HistoryFileError(f"line {number} is not a JSON object")
    return row


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Reject a repeated name: a person would read its first value, and the check its last."""
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("an object has the same name twice")
    return fields


# -- Event encoding and decoding


def _event_to_dict(event: ReplayEvent) -> dict[str, Any]:
    if event.proof is None:
        raise ValueError(f"event {event.commit_ts} was replayed without its proof")
    proof = event.proof
    operations = zip(event.operations, proof.stored, proof.salts, strict=True)
    fields = event.to_dict()
    # Each operation carries its own scope, because a fork's early events belong to its ancestors.
    del fields["namespace"], fields["agent_id"]
    if proof.note_salt:
        fields["note_salt"] = proof.note_salt.hex()
    if proof.note_erasure is not None:
        fields["note_erasure"] = _erasure_to_dict(proof.note_erasure)
    return {
        **fields,
        "operations": [_operation_to_dict(*operation) for operation in operations],
        "previous_hash": proof.previous_hash.hex(),
        "body": _base64(proof.body),
    }


def _erasure_to_dict(proof: Proof) -> dict[str, Any]:
    return {
        "previous_hash": proof.previous_hash.hex(),
        "body": _base64(proof.body),
        "record": (proof.stored[0] or b"").decode(),
        "salt": proof.salts[0].hex(),
    }


def _erasure_from_dict(row: dict[str, Any]) -> Proof:
    _reject_unknown_fields(row, _ERASURE_FIELDS)
    record, salt = row["record"].encode(), bytes.fromhex(row["salt"])
    return Proof(bytes.fromhex(row["previous_hash"]), _bytes(row["body"]), (record,), (salt,))


def _operation_to_dict(operation: Operation, stored: bytes | None, salt: bytes) -> dict[str, Any]:
    fields = operation.to_dict(scope=True)
    if (
        operation.system_change is None
        and not operation.deleted
        and not (operation.erased or operation.trimmed)
        and stored != bytes_of(operation.value)
    ):
        fields["stored"] = _base64(stored or b"")
    if operation.attachment:
        fields["attachment"] = _base64(operation.attachment)
    if salt:
        fields["salt"] = salt.hex()
    return fields


def _event_from_dict(row: dict[str, Any], header: dict[str, Any]) -> ReplayEvent:
    _reject_unknown_fields(row, _EVENT_FIELDS)
    metadata = dict(row["metadata"])
    metadata["caused_by"] = tuple(metadata.get("caused_by", ()))
    operations = [_operation_from_dict(operation) for operation in row["operations"]]
    committed_at = row["committed_at"]
    return ReplayEvent(
        txn_id=row["txn_id"],
        commit_ts=_field(row, "commit_ts", int),
        operations=[operation for operation, _ in operations],
        namespace=header["namespace"],
        agent_id=header["agent_id"],
        committed_at=datetime.fromisoformat(committed_at) if committed_at else None,
        metadata=Metadata(**metadata),
        hash=bytes.fromhex(row["hash"]),
        user=row.get("user", ""),
        proof=Proof(
            bytes.fromhex(row["previous_hash"]),
            _bytes(row["body"]),
            tuple(stored for _, stored in operations),
            tuple(bytes.fromhex(operation.get("salt", "")) for operation in row["operations"]),
            note_salt=bytes.fromhex(row.get("note_salt", "")),
            note_erasure=_erasure_from_dict(row["note_erasure"]) if "note_erasure" in row else None,
        ),
    )


def _operation_from_dict(row: dict[str, Any]) -> tuple[Operation, bytes | None]:
    """Decode an operation, and return it with the stored bytes of its value."""
    scope = {name: _field(row, name, str) for name in ("namespace", "agent_id")}
    version = _field(row, "version", int)
    scope |= {name: bool(row.get(name)) for name in ("erased", "trimmed")}
    scope["action"] = row.get("action", "")
    if "system_change" in row:
        _reject_unknown_fields(row, _OPERATION_FIELDS | {"system_change"})
        fields = dict(row["system_change"])
        if fields.get("attributes") == []:
            fields["attributes"] = ()
        system_change = CHANGE_TYPES[fields.pop("kind")](**fields)
        return Operation("", None, version, system_change=system_change, **scope), None
    _reject_unknown_fields(row, _OPERATION_FIELDS | _WRITE_FIELDS)
    key, raw = _field(row, "key", str), row.get("value_base64")
    is_absent = bool(_field(row, "deleted", bool) or scope["erased"] or scope["trimmed"])
    if sum([row["value"] is not None, raw is not None, is_absent]) > 1:
        raise ValueError(f"{key!r} has a value but is also binary, deleted or erased")
    value = row["value"] if raw is None else _bytes(raw)
    operation = Operation(key, value, version, row["deleted"], **scope)
    if is_absent:
        return operation, None
    operation.attachment = _bytes(row.get("attachment", ""))
    stored = _bytes(row["stored"]) if "stored" in row else bytes_of(value)
    if "stored" in row and not same(json.loads(stored), value):
        raise ValueError(f"the value of {operation.key!r} does not match its stored bytes")
    return operation, stored


def _reject_unknown_fields(row: dict[str, Any], known: frozenset[str]) -> None:
    if unknown := row.keys() - known:
        raise ValueError(f"no hash covers the field {min(unknown)!r:.40}")


def _field(row: dict[str, Any], name: str, kind: type) -> Any:
    if type(row[name]) is not kind:
        raise TypeError(f"invalid {name}: {row[name]!r:.40}")
    return row[name]


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")


def _bytes(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error as error:
        raise ValueError(f"{text!r:.40} is not base64: {error}") from None
