"""Client-side verification of events against the hash chain."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import astuple
from hashlib import sha256
from typing import Any, Final, NamedTuple

import msgspec

from statehouse._shared.replicated import notes
from statehouse._values import manifests
from statehouse.models.events import (
    ACTIONS,
    AttributesChange,
    ErasureChange,
    Metadata,
    Operation,
    Proof,
    ReplayEvent,
)
from statehouse.models.history import VerificationResult
from statehouse.models.state import bytes_of, us_of_datetime

_FORMAT_BYTE: Final = b"\x02"
_LARGE: Final = 3
"""The kind of a large value, whose digest is that of its manifest."""


class BodyError(ValueError):
    """The bytes are not a valid event body."""


class BodyOperation(NamedTuple):
    """One operation, with its value's SHA-256. `kind` is 0 for a delete, 1 JSON, 2 raw bytes."""

    namespace: str
    agent_id: str
    key: str
    version: int
    kind: int
    digest: bytes


class BodyAction(NamedTuple):
    """An operation other than a plain write or delete, as it was requested."""

    position: int
    """Its index in the transaction."""
    action: int
    ttl_us: int
    digest: bytes
    skipped: BodyOperation | None
    """The existing record, if the operation was skipped and so is not listed in the event."""


class Body(msgspec.Struct, frozen=True, array_like=True):
    """The part of an event that is hashed. Fields added by later releases are ignored."""

    commit_ts: int
    committed_at_us: int
    txn_id: str
    client_id: bytes
    sequence: int
    metadata: tuple[str, str, str, str, list[int], list[list[str]]]
    """actor, reason, run_id, tool_call_id, causes, and pairs of free-form strings."""
    preconditions: msgspec.Raw
    operations: tuple[BodyOperation, ...]
    level: int = 1
    user: str = ""
    ranges: msgspec.Raw = msgspec.Raw()
    actions: tuple[BodyAction, ...] = ()
    provenance: msgspec.Raw = msgspec.Raw()
    note_digest: bytes = b""
    """The SHA-256 of the salt and the note, if `metadata` has only what an erasure leaves."""
    erasable: notes.ErasableAgents = None
    """For an erasure: the agents that its user could erase."""

    def agents(self) -> set[tuple[str, str]]:
        """Return the namespace and id of each agent that the body names."""
        rows: list[Any] = [*self.operations]
        rows += [action.skipped for action in self.actions if action.skipped]
        rows += _list_in(self.preconditions) + _list_in(self.ranges)
        for observations_or_links in _list_in(self.provenance):
            rows += observations_or_links
        rows += [(self.operations[0].namespace, name) for name, _ in self.erasable or ()]
        return {(row[0], row[1]) for row in rows}

    def action_names(self) -> list[str]:
        """Return the `Operation.action` of each operation."""
        action_names = {action.position: ACTIONS.get(action.action, "") for action in self.actions}
        skipped = {action.position for action in self.actions if action.skipped}
        indexes = range(len(self.operations) + len(skipped))
        return [action_names.get(index, "") for index in indexes if index not in skipped]


def _list_in(field: msgspec.Raw) -> list[Any]:
    return list(msgspec.msgpack.decode(field) or ()) if field else []


_BODY_DECODER: Final = msgspec.msgpack.Decoder(Body)
_MIN_ARRAY_HEADER: Final = b"\x98"
"""The MessagePack header of an 8-element array. Every body has at least 8 fields."""


def body_of(data: bytes) -> Body:
    """Decode an event's canonical bytes, or raise BodyError."""
    if data[:1] != _FORMAT_BYTE:
        raise BodyError(f"unknown event format {data[:1].hex() or 'none'}")
    try:
        return _BODY_DECODER.decode(data[1:])
    except (ValueError, RecursionError) as error:
        raise BodyError(f"malformed event body: {error}") from None


def has_commit_ts(data: bytes, commit_ts: int) -> bool:
    """Return whether the body belongs to this commit_ts, without decoding it."""
    # The commit_ts follows the format byte and the one-byte array header.
    number = msgspec.msgpack.encode(commit_ts)
    return (
        data[:1] == _FORMAT_BYTE and data[1:2] >= _MIN_ARRAY_HEADER and data.startswith(number, 2)
    )


def _hash(previous_hash: bytes, body: bytes) -> bytes:
    """Return the hash of an event."""
    return sha256(previous_hash + sha256(body).digest()).digest()


GENESIS: Final = bytes(32)
"""The hash before the first event."""


class Link(NamedTuple):
    """One commit of the hash chain, or a range of trimmed commits with the hash of its last."""

    first: int
    last: int
    hash: bytes
    is_trimmed: bool
    body: bytes = b""
    """The bytes that the commit's hash covers; empty for a trimmed range."""


class Chain:
    """Checks the hashes of consecutive events, starting from a trusted one."""

    def __init__(self, commit_ts: int = 0, chain_hash: bytes = GENESIS) -> None:
        self.commit_ts = commit_ts
        self.chain_hash = chain_hash
        self.trimmed = 0
        """The number of trimmed events that were skipped."""

    def skip_trimmed(
        self, first: int, last: int, previous_hash: bytes, event_hash: bytes
    ) -> str | None:
        """Like `advance`, but skip a range of trimmed events, which cannot be verified."""
        if last <= self.commit_ts or len(event_hash) != len(GENESIS):
            return f"the range of trimmed events from {first} to {last} is malformed"
        # The range may have grown over the current commit since that was read.
        has_begun = first <= self.commit_ts
        if not has_begun and (first, previous_hash) != (self.commit_ts + 1, self.chain_hash):
            return f"trimmed events from {first} on do not follow {self.chain_hash.hex()}"
        self.trimmed += last - self.commit_ts
        self.commit_ts, self.chain_hash = last, event_hash
        return None

    def advance(self, previous_hash: bytes, body: bytes, event_hash: bytes) -> str | None:
        """Verify the next event and move to it. Returns a description of the mismatch, or None."""
        commit_ts = self.commit_ts + 1
        if previous_hash != self.chain_hash:
            expected = f"the hash of commit {self.commit_ts} is {self.chain_hash.hex()}"
            return f"its previous hash is {previous_hash.hex()}, but {expected}"
        if _hash(previous_hash, body) != event_hash:
            return f"its hash {event_hash.hex()} does not match its body"
        if not has_commit_ts(body, commit_ts):
            return f"its body does not belong to commit {commit_ts}"
        self.commit_ts, self.chain_hash = commit_ts, event_hash
        return None


def check_events(events: Iterable[ReplayEvent], *, complete: bool = False) -> VerificationResult:
    """Verify events against their proofs, without contacting a cluster.

    A value may be missing only if it was trimmed, or if a later one of the events erases it. A
    note may be missing only if its proof has an erasure that covers it. With `complete`, that must
    be one of the events.

    Args:
        events: Events in commit order, from a replay with `with_proof=True`.
        complete: Require all events of the cluster, as `replay(everything=True)` yields them, with
            no gaps except trimmed ones. Otherwise each event is checked on its own, and against its
            predecessor if that is present.

    Returns:
        The result. If `ok` is false, it names the first event that failed.
    """
    count, last_commit_ts, chain_hash, trimmed = 0, 0, GENESIS, 0
    missing_values: list[tuple[int, Operation]] = []
    missing_notes = _MissingNotes()
    for event in events:
        fault = _check_order(event, last_commit_ts, chain_hash, first=count == 0, complete=complete)
        fault = fault or check_event(event, complete=complete) or missing_notes.add(event)
        if fault:
            return VerificationResult(
                count, last_commit_ts, chain_hash, event.commit_ts, fault, trimmed
            )
        trimmed += event.commit_ts - last_commit_ts - 1 if complete and count else 0
        count, last_commit_ts, chain_hash = count + 1, event.commit_ts, event.hash
        missing_values = [entry for entry in missing_values if not _erases(event, *entry)]
        missing_values += [(event.commit_ts, write) for write in event.operations if write.erased]
    if missing_values:
        commit_ts, operation = missing_values[0]
        fault = (
            f"the value of key {operation.key!r} is missing, and no later event of agent "
            f"{operation.agent_id!r} erases it"
        )
        return VerificationResult(count, last_commit_ts, chain_hash, commit_ts, fault, trimmed)
    if commit_ts := missing_notes.first_unexplained(complete=complete):
        fault = "its note is missing, and no later event erases it"
        return VerificationResult(count, last_commit_ts, chain_hash, commit_ts, fault, trimmed)
    return VerificationResult(count, last_commit_ts, chain_hash, trimmed=trimmed)


class _MissingNotes:
    """The erased notes of a replay whose erasure has not been among its events yet."""

    def __init__(self) -> None:
        self._by_erasure: dict[int, tuple[bytes, int]] = {}
        """By an erasure's commit_ts: its hash, and the first commit that names it."""
        self._masked: list[tuple[int, list[Operation]]] = []
        """The commits whose notes only a fork has erased, with their operations."""

    def add(self, event: ReplayEvent) -> str | None:
        """Take the next event, which `check_event` has accepted. Returns a mismatch, or None."""
        expected_hash, commit_ts = self._by_erasure.pop(event.commit_ts, (event.hash, 0))
        if expected_hash != event.hash:
            return f"it is not the erasure that commit {commit_ts} names for its note"
        if any(isinstance(row.system_change, ErasureChange) for row in event.operations):
            self._masked = [entry for entry in self._masked if not _masks(event, *entry)]
        if erasure := erasure_of_note(event):
            known = self._by_erasure.setdefault(erasure.last, (erasure.hash, event.commit_ts))
            if known[0] != erasure.hash:
                return f"its note and that of commit {known[1]} name different erasures as one"
        elif event.metadata.erased:
            self._masked.append((event.commit_ts, event.operations))
        return None

    def first_unexplained(self, *, complete: bool) -> int:
        """Return the first commit whose erasure had to be among the events, and was not; or 0."""
        commits = [commit_ts for commit_ts, _ in self._masked]
        if complete:
            commits += [commit_ts for _, commit_ts in self._by_erasure.values()]
        return min(commits, default=0)


def erasure_of_note(event: ReplayEvent) -> Link | None:
    """Return the commit that erased an event's note, by its proof. Raises BodyError."""
    proof = event.proof and event.proof.note_erasure
    if proof is None:
        return None
    commit_ts = body_of(proof.body).commit_ts
    return Link(commit_ts, commit_ts, _hash(proof.previous_hash, proof.body), False, proof.body)


def _masks(event: ReplayEvent, commit_ts: int, operations: list[Operation]) -> bool:
    """Return whether the event is a fork's erasure of something that it inherited."""
    forks = {operation.agent_id for operation in event.operations}
    return any(
        write.agent_id not in forks and _erases(event, commit_ts, write) for write in operations
    )


def _erases(event: ReplayEvent, commit_ts: int, erased: Operation) -> bool:
    """Return whether the event erases a value that `commit_ts` wrote."""
    for operation in event.operations:
        system_change = operation.system_change
        if (
            isinstance(system_change, ErasureChange)
            and operation.namespace == erased.namespace
            # In the replay of one agent, the erasure of a fork also covers what it inherited.
            and (operation.agent_id == erased.agent_id or event.agent_id)
            and system_change.covers(erased.key, commit_ts)
        ):
            return True
    return False


def check_event(event: ReplayEvent, *, complete: bool = False) -> str | None:
    """Return a description of the mismatch between an event and its proof, or None.

    With `complete`, the event must include its operations on all agents.
    """
    proof = event.proof
    if proof is None:
        return "it has no proof; replay with_proof=True"
    if _hash(proof.previous_hash, proof.body) != event.hash:
        return f"its hash {event.hash.hex()} does not match its body"
    try:
        body = body_of(proof.body)
    except BodyError as error:
        return str(error)
    reported_at_us = us_of_datetime(event.committed_at) if event.committed_at else 0
    if (body.commit_ts, body.committed_at_us) != (event.commit_ts, reported_at_us):
        return f"its body belongs to commit {body.commit_ts} at {body.committed_at_us} us"
    if body.txn_id != event.txn_id or not _has_metadata(body, event.metadata, proof):
        return "its transaction id or metadata is not what was committed"
    if proof.note_erasure is not None and not _erases_note(proof.note_erasure, body):
        return "its note is missing, and the erasure in its proof does not cover it"
    if body.user != event.user:
        return f"it was committed by the login {body.user!r}, not {event.user!r}"
    if complete and len(event.operations) != len(body.operations):
        return (
            f"it reports {len(event.operations)} operations, but its body has"
            f" {len(body.operations)}"
        )
    return _check_operations(event, proof, body)


def omits_operations(event: ReplayEvent) -> bool:
    """Return whether the event omits some operations on the agents that it covers.

    A replay with a prefix may do so. False if the proof is invalid, which `check_event` reports.
    """
    try:
        body = body_of(event.proof.body if event.proof else b"")
    except BodyError:
        return False
    changes = [operation.system_change for operation in event.operations]
    if len(changes) == 1 and isinstance(changes[0], ErasureChange) and changes[0].through:
        return False  # A fork's replay omits the removal of its ancestor in the same commit.
    reported_counts = Counter(
        _body_operation(operation, None, b"")[:2] for operation in event.operations
    )
    committed_counts = Counter(operation[:2] for operation in body.operations)
    return bool(committed_counts and not reported_counts) or any(
        count != committed_counts[scope] for scope, count in reported_counts.items()
    )


def _check_order(
    event: ReplayEvent, last_commit_ts: int, chain_hash: bytes, *, first: bool, complete: bool
) -> str | None:
    if event.commit_ts <= last_commit_ts:
        return f"it is out of order, after commit {last_commit_ts}"
    is_consecutive = event.commit_ts == last_commit_ts + 1
    if event.proof is not None and event.proof.trimmed_from:
        # More may have been trimmed since the previous event was read.
        trimmed_after = event.proof.trimmed_from - 1
        is_consecutive = trimmed_after <= last_commit_ts
        if trimmed_after == last_commit_ts and event.proof.hash_before_trimmed != chain_hash:
            return f"the trimmed events before it do not follow {chain_hash.hex()}"
        if is_consecutive:
            return None
    if complete and not is_consecutive and not first:
        return f"the events between commit {last_commit_ts} and it are missing"
    has_previous_hash = is_consecutive and (not first or event.commit_ts == 1)
    if has_previous_hash and event.proof is not None and event.proof.previous_hash != chain_hash:
        actual = event.proof.previous_hash.hex()
        return f"its previous hash is {actual}, but the previous event has {chain_hash.hex()}"
    return None


def _check_operations(event: ReplayEvent, proof: Proof, body: Body) -> str | None:
    # Each search continues after the last match, so no operation can be repeated or moved.
    remaining = zip(body.operations, body.action_names(), strict=False)
    if not len(proof.stored) == len(event.operations) == len(proof.salts or event.operations):
        return "its proof belongs to other operations"
    salts = proof.salts or (b"",) * len(event.operations)
    for operation, stored, salt in zip(event.operations, proof.stored, salts, strict=True):
        reported = _body_operation(operation, stored, salt)
        recorded, action = next(
            (pair for pair in remaining if pair[0][:4] == reported[:4]), (None, "")
        )
        if recorded is not None and recorded.kind == _LARGE and stored:
            is_json = not isinstance(operation.value, bytes)
            reported = _large_operation(operation, stored, salt, is_json=is_json)
            if reported != recorded and not manifests.is_valid_json(stored):
                # Its writer called it JSON, and it was read as bytes.
                reported = _large_operation(operation, stored, salt, is_json=True)
        is_same = recorded == reported or (recorded is not None and _is_withheld(operation))
        # A history file does not say whether a lease expired or was released.
        omits_action = operation.system_change is not None and not operation.action
        if not is_same or not (action == operation.action or omits_action):
            subject = (
                operation.system_change or f"version {operation.version} of key {operation.key!r}"
            )
            return f"{subject} is not what was committed"
    return None


def _is_withheld(operation: Operation) -> bool:
    """Return whether an operation is erased or trimmed, and so makes no claim about its value."""
    is_empty = operation.value is None and operation.system_change in (None, AttributesChange())
    return (operation.erased or operation.trimmed) and is_empty and not operation.deleted


def _has_metadata(body: Body, metadata: Metadata, proof: Proof) -> bool:
    """Return whether a body has this metadata. An erased note makes no claim about its text."""
    fields: notes.Fields = metadata.actor, metadata.reason, tuple(sorted(metadata.extra.items()))
    if metadata.erased:
        if not body.note_digest or proof.note_salt:
            return False
    elif proof.note_erasure is not None:
        return False
    elif body.note_digest:
        fields, note = notes.split(*fields)
        if _digest(proof.note_salt, notes.encode(note), b"") != body.note_digest:
            return False
    elif proof.note_salt:
        return False
    actor, reason, extra = fields
    ids = metadata.run_id, metadata.tool_call_id, list(metadata.caused_by)
    return body.metadata == (actor, reason, *ids, [list(pair) for pair in extra])


def _erases_note(proof: Proof, body: Body) -> bool:
    """Return whether this is the proof of an erasure that removes the note of a commit."""
    try:
        erasure_body = body_of(proof.body)
        target, record = erasure_body.operations[0], proof.stored[0] or b""
        digest = _digest(proof.salts[0], record, b"")
        key, prefix, before = msgspec.json.decode(record, type=tuple[str, str, int])
    except (ValueError, IndexError):
        return False
    if (target.key, target.digest) != ("\0erased", digest):
        return False
    erasure = ErasureChange(key, prefix, before or erasure_body.commit_ts)
    # An erasure of all keys covers every system record; `covers` knows the attributes as "".
    keys = [
        "" if row.key == "\0attributes" else row.key
        for row in body.operations
        if row.agent_id == target.agent_id
    ]
    is_covered = any(erasure.covers(key, body.commit_ts) for key in keys)
    return is_covered and notes.may_erase(target.namespace, erasure_body.erasable, body.operations)


def _body_operation(operation: Operation, stored: bytes | None, salt: bytes) -> BodyOperation:
    """Return the operation as it appears in the event's body."""
    agent_id, key, kind, value = operation.agent_id, operation.key, 0, b""
    if operation.system_change is not None:
        agent_id, key, value = _system_record(operation)
        kind = 1 if value else 0
    elif not operation.deleted:
        value = stored or b""
        kind = 2 if isinstance(operation.value, bytes) else 1
    # Users and roles belong to no namespace that a client can name.
    namespace = operation.namespace or _ACCESS_NAMESPACE
    digest = _digest(salt, value, operation.attachment)
    return BodyOperation(namespace, agent_id, key, operation.version, kind, digest)


def _large_operation(
    operation: Operation, stored: bytes, salt: bytes, *, is_json: bool
) -> BodyOperation:
    return _body_operation(operation, manifests.encode(stored, is_json), salt)._replace(kind=_LARGE)


def _digest(salt: bytes, value: bytes, attachment: bytes) -> bytes:
    """Hash a record's content. Empty for a salt that could hide a part of the other two."""
    if (value or salt or attachment) and (len(salt) != _SALT_BYTES or salt[0] == _ATTACHED[0]):
        return b""
    if attachment:
        salt = _ATTACHED + salt + len(attachment).to_bytes(4, "big") + attachment
    return sha256(salt + value).digest()


_SALT_BYTES: Final = 16
_ATTACHED: Final = b"\xff"
_ACCESS_NAMESPACE: Final = "\0access"


def _system_record(operation: Operation) -> tuple[str, str, bytes]:
    """Return the reserved agent and key, and the value, that store a system record."""
    system_change: Any = operation.system_change
    agent_id, is_absent = operation.agent_id, getattr(system_change, "deleted", False)
    value: Any = None
    match system_change.kind:
        case "label":
            key, value, is_absent = (
                f"\0label\0{system_change.name}",
                system_change.commit_ts,
                not system_change.commit_ts,
            )
        case "attributes":
            key, is_absent = "\0attributes", not system_change.attributes
            value = [system_change.attributes, system_change.sort_key]
        case "fork":
            key, value = "\0fork", [system_change.parent_id, system_change.commit_ts]
        case "removal":
            key = "\0removed"
        case "erasure":
            key, value = "\0erased", [system_change.key, system_change.prefix, system_change.before]
        case "lease":
            key, is_absent = f"\0lease\0{system_change.name}", not system_change.ttl_us
            value = [system_change.holder, system_change.ttl_us]
        case "ownership":
            name, *value = astuple(system_change)
            key = f"\0owner\0{name}"
        case "cursor":
            agent_id, key = "\0cursors", system_change.name
            value = [system_change.position, system_change.agent_id, system_change.prefix]
        case "rule":
            agent_id, key = (
                "\0rules",
                bytes_of([system_change.agent_prefix, system_change.key_prefix]).decode(),
            )
            value = [system_change.versions, system_change.duration_us]
            value += [True] if system_change.whole_names else []
        case "user":
            tokens = [
                [token.token_id, token.digest, token.expires_at_us]
                for token in system_change.tokens
            ]
            agent_id, key, value = (
                _ACCESS_NAMESPACE,
                f"user/{system_change.name}",
                [list(system_change.roles), tokens],
            )
        case "role":
            agent_id, key = _ACCESS_NAMESPACE, f"role/{system_change.name}"
            value = [
                [list(grant.verbs), grant.namespace, grant.agents, grant.exact]
                for grant in system_change.grants
            ]
            limits = system_change.quota.to_dict()
            if quota := {name: limit for name, limit in limits.items() if limit}:
                value = {"grants": value, "quota": quota}
        case _:
            agent_id, key = (
                _ACCESS_NAMESPACE,
                f"revocation/{system_change.owner or system_change.serial}",
            )
            value = system_change.issued_before_s if system_change.owner else None
    return agent_id, key, b"" if is_absent else bytes_of(value)
