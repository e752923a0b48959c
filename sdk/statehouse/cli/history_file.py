"""Writes and reads the files of `dump --history`: events with their proofs.

Lines of JSON: a header that says what it is and where history stood, one event a line, and an end
that says how many there are, so that a file cut short is noticed. A value's stored bytes stand
beside it only where they are not how this client would write the value.
"""

from __future__ import annotations

import base64
import binascii
import json
from datetime import datetime
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from statehouse._verify import leaves_out
from statehouse.models.diff import same
from statehouse.models.events import (
    CHANGE_TYPES,
    ForkChange,
    Metadata,
    Operation,
    Proof,
    ReplayEvent,
)
from statehouse.models.state import bytes_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from statehouse.models.history import Head

KIND = "statehouse history"
FORMAT = 2
_FORMATS = (1, FORMAT)
"""Release 0.1.0 wrote format 1, which has no salts."""


class FileError(ValueError):
    """The file is not what `dump --history` writes; the text says where and why."""


class Header(NamedTuple):
    """The agent of the events, and the last commit when the file was written."""

    namespace: str
    agent_id: str
    commit_ts: int
    chain_hash: str


def write(
    file: IO[str], namespace: str, agent_id: str, head: Head, events: Iterable[ReplayEvent]
) -> int:
    """Writes the events, replayed with_proof up to the head; returns how many there are."""
    scope = {"namespace": namespace, "agent_id": agent_id}
    _write_line(file, {"kind": KIND, "format": FORMAT, **scope, "head": head.to_dict()})
    count = 0
    for event in events:
        _write_line(file, _event_to_dict(event))
        count += 1
    _write_line(file, {"end": count})
    return count


def read(file: IO[str]) -> tuple[Header, Iterator[ReplayEvent]]:
    """The header, and the events one by one; FileError for what is no such file."""
    try:
        header = _parse(1, next(iter(file), ""))
    except FileError as error:
        raise FileError(f"{error}; it is not what `statehousectl dump --history` writes") from None
    if header.get("kind") != KIND:
        raise FileError("it is not a history: write one with `statehousectl dump --history`")
    if header.get("format") not in _FORMATS:
        raise FileError(
            f"it has format {header.get('format')!r}, and this program reads 1 and {FORMAT}: use "
            "the release that wrote it"
        )
    try:
        head = header["head"]
        place = (head["commit_ts"], head["chain_hash"])
        namespace, agent_id = (_fact(header, name, str) for name in ("namespace", "agent_id"))
        return Header(namespace, agent_id, *place), _events(file, header)
    except (KeyError, TypeError) as error:
        raise FileError(f"line 1 is no header: {error!r}") from None


def _events(file: IO[str], header: dict[str, Any]) -> Iterator[ReplayEvent]:
    count = 0
    named: set[str] = set()
    parents: dict[str, str] = {}
    for number, line in enumerate(file, 2):
        row = _parse(number, line)
        if "end" in row:
            if row["end"] != count:
                raise FileError(f"it should hold {row['end']} events, and holds {count}")
            if next(iter(file), ""):
                raise FileError(f"line {number} is the end, and more lines follow")
            agent_id = header["agent_id"]
            for stranger in _strangers(agent_id, named, parents):
                raise FileError(f"it is not of agent {agent_id!r}: it tells of {stranger!r}")
            return
        try:
            event = _event_of(row, header)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise FileError(f"line {number} is no event: {error!r}") from None
        for operation in event.operations:
            named.add(operation.agent_id)
            if isinstance(operation.mark, ForkChange):
                parents[operation.agent_id] = str(operation.mark.parent_id)
        if leaves_out(event):
            raise FileError(f"line {number} leaves out a part of commit {event.commit_ts}")
        yield event
        count += 1
    raise FileError(f"it is cut short after {count} events")


def _strangers(agent_id: str, named: set[str], parents: dict[str, str]) -> list[str]:
    """The agents that are neither that one nor its ancestors."""
    line = {agent_id}
    while (agent_id := parents.get(agent_id, agent_id)) not in line:
        line.add(agent_id)
    return sorted(named - line)


def _write_line(file: IO[str], row: dict[str, Any]) -> None:
    file.write(json.dumps(row, separators=(",", ":")) + "\n")


def _parse(number: int, line: str) -> dict[str, Any]:
    try:
        row = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise FileError(f"line {number} is not JSON: {error}") from None
    if not isinstance(row, dict):
        raise FileError(f"line {number} is no object")
    return row


# -- One event, there and back


def _event_to_dict(event: ReplayEvent) -> dict[str, Any]:
    if event.proof is None:
        raise ValueError(f"event {event.commit_ts} was replayed without its proof")
    proof = event.proof
    operations = zip(event.operations, proof.stored, proof.salts, strict=True)
    facts = event.to_dict()
    # Each operation has its own: the early ones of a fork are of its ancestors.
    del facts["namespace"], facts["agent_id"]
    return {
        **facts,
        "operations": [_operation_to_dict(*operation) for operation in operations],
        "previous_hash": proof.previous_hash.hex(),
        "body": _base64(proof.body),
    }


def _operation_to_dict(operation: Operation, stored: bytes | None, salt: bytes) -> dict[str, Any]:
    facts = operation.to_dict(scope=True)
    if (
        operation.mark is None
        and not operation.deleted
        and not operation.erased
        and stored != bytes_of(operation.value)
    ):
        facts["stored"] = _base64(stored or b"")
    if salt:
        facts["salt"] = salt.hex()
    return facts


def _event_of(row: dict[str, Any], header: dict[str, Any]) -> ReplayEvent:
    metadata = dict(row["metadata"])
    metadata["caused_by"] = tuple(metadata.get("caused_by", ()))
    operations = [_operation_of(operation) for operation in row["operations"]]
    moment = row["committed_at"]
    return ReplayEvent(
        txn_id=row["txn_id"],
        commit_ts=_fact(row, "commit_ts", int),
        operations=[operation for operation, _ in operations],
        namespace=header["namespace"],
        agent_id=header["agent_id"],
        committed_at=datetime.fromisoformat(moment) if moment else None,
        metadata=Metadata(**metadata),
        hash=bytes.fromhex(row["hash"]),
        proof=Proof(
            bytes.fromhex(row["previous_hash"]),
            _bytes(row["body"]),
            tuple(stored for _, stored in operations),
            tuple(bytes.fromhex(operation.get("salt", "")) for operation in row["operations"]),
        ),
    )


def _operation_of(row: dict[str, Any]) -> tuple[Operation, bytes | None]:
    """The operation, and its value's stored bytes."""
    scope = {name: _fact(row, name, str) for name in ("namespace", "agent_id")}
    version = _fact(row, "version", int)
    if "mark" in row:
        facts = dict(row["mark"])
        mark = CHANGE_TYPES[facts.pop("kind")](**facts)
        return Operation("", None, version, mark=mark, **scope), None
    key, raw, erased = _fact(row, "key", str), row.get("value_base64"), bool(row.get("erased"))
    if row["value"] is not None and (raw is not None or row["deleted"] or erased):
        raise ValueError(f"the value of {key!r} is given twice, or deleted, or erased")
    if erased:
        return Operation(key, None, version, erased=True, **scope), None
    value = row["value"] if raw is None else _bytes(raw)
    scope["action"] = row.get("action", "")
    operation = Operation(key, value, version, row["deleted"], **scope)
    if operation.deleted:
        return operation, None
    stored = _bytes(row["stored"]) if "stored" in row else bytes_of(value)
    if "stored" in row and not same(json.loads(stored), value):
        raise ValueError(f"the value of {operation.key!r} is not what is stored")
    return operation, stored


def _fact(row: dict[str, Any], name: str, kind: type) -> Any:
    if type(row[name]) is not kind:
        raise TypeError(f"its {name} is {row[name]!r:.40}")
    return row[name]


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")


def _bytes(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error as error:
        raise ValueError(f"{text!r:.40} is not base64: {error}") from None
