"""Describes events: what a transaction did, who made it, and the proof of it."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, ClassVar, Final, TypedDict, get_args

from statehouse.formatting import (
    format_ts,
    format_value_summary,
    one_line,
)
from statehouse.models.auth import (
    RevocationChange,
    RoleChange,
    UserChange,
)
from statehouse.models.state import (
    Model,
    Snapshot,
    StateResult,
    as_json,
    value_to_dict,
)
from statehouse.values import StateValue


@dataclass(frozen=True, slots=True)
class Metadata(Model):
    """Who made a transaction, why, and which earlier commits caused it."""

    actor: str = ""
    reason: str = ""
    run_id: str = ""
    tool_call_id: str = ""
    caused_by: tuple[int, ...] = ()
    extra: Mapping[str, str] = field(default_factory=dict)

    def to_dict(self) -> dict[str, Any]:
        """Only what was given."""
        return {name: fact for name, fact in Model.to_dict(self).items() if fact}


class MetadataFields(TypedDict, total=False):
    """`Metadata` as it is given to what commits: who, why, in which run, caused by what."""

    actor: str
    reason: str
    run_id: str
    tool_call_id: str
    caused_by: int | Sequence[int]
    """One commit_ts, or several."""
    extra: Mapping[str, str] | None


class TransactionFields(MetadataFields, total=False):
    """What else a transaction is given, as `begin_transaction` tells."""

    timeout_ms: int | None
    verified: bool


@dataclass(frozen=True, slots=True)
class LabelChange(Model):
    """A label was set, or (commit_ts 0) deleted."""

    kind: ClassVar = "label"
    name: str
    commit_ts: int

    def __str__(self) -> str:
        return f"label {self.name} " + (f"-> {self.commit_ts}" if self.commit_ts else "deleted")


@dataclass(frozen=True, slots=True)
class ForkChange(Model):
    """The agent began here, as its parent was at a commit_ts."""

    kind: ClassVar = "fork"
    parent_id: str
    commit_ts: int

    def __str__(self) -> str:
        return f"fork of {self.parent_id} at {self.commit_ts}"


@dataclass(frozen=True, slots=True)
class CursorChange(Model):
    """A subscription's cursor was moved to a position, or deleted."""

    kind: ClassVar = "cursor"
    name: str
    position: int
    agent_id: str = ""
    prefix: str = ""
    deleted: bool = False

    def __str__(self) -> str:
        return f"cursor {self.name} " + ("deleted" if self.deleted else f"-> {self.position}")


@dataclass(frozen=True, slots=True)
class RemovalChange(Model):
    """The agent was removed."""

    kind: ClassVar = "removal"

    def __str__(self) -> str:
        return "removed"


@dataclass(frozen=True, slots=True)
class ErasureChange(Model):
    """Values were erased: of one key or all with a prefix; before: what earlier commits wrote."""

    kind: ClassVar = "erasure"
    key: str = ""
    prefix: str = ""
    before: int = 0
    through: int = 0
    """If an ancestor erased after the replayed fork began: the last commit_ts inherited from it."""

    def covers(self, key: str, commit_ts: int) -> bool:
        """Whether this erases a version that the same replay delivered earlier.

        Args:
            key: The key of that version.
            commit_ts: The commit that wrote it.
        """
        is_selected = key == self.key if self.key else key.startswith(self.prefix)
        return is_selected and not (0 < self.before <= commit_ts or 0 < self.through < commit_ts)

    def __str__(self) -> str:
        which = f"key {self.key}" if self.key else f"keys {self.prefix}*"
        return f"erased {which}" + (f" before {self.before}" if self.before else "")


@dataclass(frozen=True, slots=True)
class LeaseChange(Model):
    """Somebody took a lease, or (ttl_us 0) it ended; without a name: a claim of the agent."""

    kind: ClassVar = "lease"
    name: str
    holder: str
    ttl_us: int

    def __str__(self) -> str:
        what = f"lease {self.name}" if self.name else "claim"
        return f"{what} " + (f"taken by {self.holder}" if self.ttl_us else "ended")


@dataclass(frozen=True, slots=True)
class RuleChange(Model):
    """A rule of retention was set or deleted; versions and duration_us 0: everything is kept."""

    kind: ClassVar = "rule"
    agent_prefix: str
    key_prefix: str
    versions: int = 0
    duration_us: int = 0
    deleted: bool = False

    def __str__(self) -> str:
        kept = "deleted" if self.deleted else f"{self.versions} versions, {self.duration_us} us"
        return f"rule for {self.agent_prefix}*/{self.key_prefix}*: {kept}"


SystemChange = (
    LabelChange
    | ForkChange
    | CursorChange
    | RemovalChange
    | ErasureChange
    | LeaseChange
    | RuleChange
    | UserChange
    | RoleChange
    | RevocationChange
)
"""Recorded in the same history as keys."""

CHANGE_TYPES: Final[dict[str, type[SystemChange]]] = {
    one.kind: one for one in get_args(SystemChange)
}

ACTIONS: Final = {1: "append", 2: "add", 3: "create", 5: "expire"}
"""What transactions ask for besides plain writes and deletes, by its number in events."""


# Not frozen, as a replay makes very many: that would make each ten times as expensive.
@dataclass(slots=True, unsafe_hash=True)
class Operation:
    """One write or delete of a replayed event. A delete has value None; so may a write.

    The record of a label, a fork or a cursor has a ``mark``, and neither key nor value.
    """

    key: str
    value: Any
    """JSON or bytes, as it was written; a `Preview` where the read asked for one."""
    version: int
    deleted: bool = False
    namespace: str = "default"
    agent_id: str = ""
    mark: SystemChange | None = None
    before: StateResult | None = None
    """What the key held, in a replay ``with_before``."""
    erased: bool = False
    """There was a value, and it was erased."""
    trimmed: bool = False
    """There was a value, and by a rule of retention it is no longer kept."""
    action: str = ""
    """How the value came to be, if not by a plain write or delete: see `ACTIONS`."""

    def to_dict(self, *, scope: bool = False) -> dict[str, Any]:
        """key, value, version, deleted, any action; for a mark: mark, version; `scope`: whose."""
        facts: dict[str, Any] = {}
        if scope:
            facts = {"namespace": self.namespace, "agent_id": self.agent_id}
        if self.mark is not None:
            mark = {"kind": self.mark.kind, **self.mark.to_dict()}
            return facts | {"mark": mark, "version": self.version}
        facts |= {"key": self.key, **value_to_dict(self.value)}
        if self.before is not None:
            facts["before"] = self.before.to_dict()
        facts |= {"version": self.version, "deleted": self.deleted}
        rare = {"erased": self.erased, "trimmed": self.trimmed, "action": self.action}
        return facts | {name: fact for name, fact in rare.items() if fact}


@dataclass(frozen=True, slots=True)
class Read(Model):
    """A key that a transaction had read, and the commit that made the version it read.

    version and commit_ts are 0 if the key did not exist; commit_ts alone, if it was trimmed.
    """

    namespace: str
    agent_id: str
    key: str
    version: int
    commit_ts: int


@dataclass(frozen=True, slots=True)
class ReadRange(Model):
    """A list or scan that a transaction had read, as of a commit_ts.

    It held the keys with the prefix behind `after`, up to `last`; "" stands for either end.
    """

    namespace: str
    agent_id: str
    prefix: str
    after: str
    last: str
    reverse: bool
    commit_ts: int

    def __str__(self) -> str:
        bounds = ""
        if self.reverse:
            bounds += " from the end"
        if self.after:
            bounds += f" after {self.after}"
        if self.last:
            bounds += f" up to {self.last}"
        return f"{self.agent_id}/{self.prefix}*{bounds}"


@dataclass(frozen=True, slots=True)
class Proof:
    """The input of an event's hash, and the stored bytes of its values.

    The hash is the SHA-256 of previous_hash and the SHA-256 of body; the body holds the SHA-256 of
    each value behind its salt. Events that release 0.1.0 wrote have no salts, and their hash is the
    SHA-256 of previous_hash and body.
    """

    previous_hash: bytes
    body: bytes
    stored: tuple[bytes | None, ...] = ()
    """One for each operation; None for a delete or a mark."""
    salts: tuple[bytes, ...] = ()
    """One for each operation."""
    trimmed_from: int = 0
    """The events from here on to the one before are no longer kept; 0: that one is."""
    hash_before_trimmed: bytes = b""


@dataclass(frozen=True, slots=True)
class Progress:
    """All events in scope up to this commit_ts have been delivered."""

    commit_ts: int


@dataclass(slots=True, repr=False)
class ReplayEvent:
    """One committed transaction, with the operations of the replayed scope only.

    namespace and agent_id are those of the replay. In a replay wider than one agent they are empty:
    see those of each operation. Printing an event gives its readable lines.
    """

    txn_id: str
    commit_ts: int
    operations: list[Operation]
    namespace: str = "default"
    agent_id: str = ""
    committed_at: datetime | None = None
    metadata: Metadata = Metadata()
    hash: bytes = b""
    """The SHA-256 over all events up to this one."""
    proof: Proof | None = None
    """Only in a replay ``with_proof``."""
    reads: tuple[Read, ...] | None = None
    """What the transaction had read, in a replay ``with_reads``."""
    ranges: tuple[ReadRange, ...] | None = None
    """The lists among that; `reads` has the first 100 keys of each."""
    user: str = ""
    """Who the client had proven to be; empty: its node did not ask. `actor` is its own word."""

    def to_dict(self) -> dict[str, Any]:
        """Return the event as a JSON-compatible dict. `user` is included only if it is set."""
        context = {"reads": self.reads, "ranges": self.ranges}
        return {
            **({"user": self.user} if self.user else {}),
            "txn_id": self.txn_id,
            "commit_ts": self.commit_ts,
            "committed_at": self.committed_at.isoformat() if self.committed_at else None,
            "namespace": self.namespace,
            "agent_id": self.agent_id,
            "metadata": self.metadata.to_dict(),
            "hash": self.hash.hex(),
            "operations": [one.to_dict(scope=not self.agent_id) for one in self.operations],
            **{name: as_json(found) for name, found in context.items() if found is not None},
        }

    def __repr__(self) -> str:
        return "\n".join(format_event_pretty(self)) or f"<event {self.txn_id}: no operations>"


def replay_state(events: Iterable[ReplayEvent]) -> Snapshot:
    """The state of an agent after its events, from its first one on, in commit order.

    A fork's events begin with its ancestors'. A removal deletes every key, and a key whose value
    was erased holds nothing. The snapshot has the last event's commit_ts.
    """
    records: dict[str, StateResult] = {}
    namespace, agent_id, commit_ts = "", "", 0
    for event in events:
        namespace, agent_id, commit_ts = event.namespace, event.agent_id, event.commit_ts
        for operation in event.operations:
            if operation.mark is not None:
                records = _records_after(operation.mark, records)
                continue
            # A trimmed value was replaced later.
            if operation.trimmed:
                continue
            if operation.deleted or operation.erased:
                records.pop(operation.key, None)
                continue
            records[operation.key] = StateResult(
                value=operation.value,
                version=operation.version,
                commit_ts=commit_ts,
                exists=True,
                key=operation.key,
                committed_at=event.committed_at,
                served_at=commit_ts,
            )
    return Snapshot(namespace, agent_id, commit_ts, dict(sorted(records.items())))


def _records_after(mark: SystemChange, records: dict[str, StateResult]) -> dict[str, StateResult]:
    """Returns the records that a mark leaves in place."""
    if isinstance(mark, RemovalChange):
        return {}
    if not isinstance(mark, ErasureChange):
        return records
    return {
        key: record for key, record in records.items() if not mark.covers(key, record.commit_ts)
    }


_WORDS: Final = (
    ("tool/", "TOOL"),
    ("note/", "NOTE"),
    ("annotation/", "NOTE"),
    ("final/", "FINAL"),
    ("answer/", "FINAL"),
)


def format_event_pretty(event: ReplayEvent) -> Iterator[str]:
    """One line for each operation: time, agent, change, actor and reason. Names are never cut."""
    cause = format_metadata(event.metadata)
    if event.reads:
        read = [one_line(f"{one.agent_id}/{one.key}") for one in event.reads]
        cause.append(f"read {', '.join(read)}")
    for operation in event.operations:
        fields = _head(event, operation)
        if operation.mark is not None:
            fields += ["MARK ", one_line(str(operation.mark))]
        else:
            key = one_line(operation.key)
            fields += [f"{_word(operation):<5}", f"key={key:<20}", f"v={operation.version}"]
            fields += [] if operation.deleted else [_value_text(operation)]
            if operation.before is not None and operation.before.exists:
                fields.append(f"was {format_value_summary(operation.before.value)}")
            fields += [f"by={operation.action}"] if operation.action else []
        yield "  ".join([*fields, *cause])


def format_event_verbose(event: ReplayEvent) -> Iterator[str]:
    """One text for each operation: its line, then the whole value, indented."""
    cause = format_metadata(event.metadata)
    for index, operation in enumerate(event.operations):
        fields = _head(event, operation)
        if operation.mark is not None:
            fields += ["MARK", one_line(str(operation.mark))]
        else:
            word = "DELETE" if operation.deleted else "WRITE"
            fields += [word, f"key={one_line(operation.key)}"]
        fields += [f"by={operation.action}"] if operation.action else []
        fields += [f"v={operation.version}", f"txn={event.txn_id}", f"event={index}", *cause]
        line = "  ".join(fields)
        is_gone = operation.deleted or operation.erased or operation.trimmed
        has_value = operation.mark is None and not is_gone
        yield f"{line}\n{_payload(operation.value)}" if has_value else line


def format_metadata(metadata: Metadata) -> list[str]:
    """``who: why``, and the run and tool call, each only if it is there."""
    who = ": ".join(part for part in (metadata.actor, metadata.reason) if part)
    fields = [one_line(who)] if who else []
    fields += [f"run={one_line(metadata.run_id)}"] if metadata.run_id else []
    fields += [f"tool={one_line(metadata.tool_call_id)}"] if metadata.tool_call_id else []
    return fields


def _head(event: ReplayEvent, operation: Operation) -> list[str]:
    namespace = event.namespace or operation.namespace
    agent_id = event.agent_id or operation.agent_id
    scope = [] if namespace == "default" else [f"ns={namespace}"]
    when = [format_ts(event.committed_at), f"ts={event.commit_ts}"]
    return [*when, *scope, f"agent={one_line(agent_id)}"]


def _value_text(operation: Operation) -> str:
    if operation.erased or operation.trimmed:
        return "(erased)" if operation.erased else "(trimmed)"
    return format_value_summary(operation.value)


def _word(operation: Operation) -> str:
    for prefix, word in _WORDS:
        if operation.key.startswith(prefix):
            return word
    return "DEL" if operation.deleted else "WRITE"


def _payload(value: StateValue) -> str:
    if isinstance(value, bytes):
        return f"  payload: {format_value_summary(value)}"
    text = json.dumps(value, ensure_ascii=False, indent=2)
    return "  payload: " + text.replace("\n", "\n  ")
