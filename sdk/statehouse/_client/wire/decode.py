"""Converts protobuf responses to the public models."""

from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final, TypeVar

from google.protobuf.message import Message
from statehouse_proto.v2 import cluster_pb2, common_pb2, history_pb2, state_pb2

from statehouse._client.wire import attributes
from statehouse._values import codec
from statehouse.models import (
    activity,
    auth,
    cluster,
    events,
    explanation,
    history,
    leases,
    retention,
)
from statehouse.models.auth import RevocationChange
from statehouse.models.diff import Diff, KeyChange, same
from statehouse.models.events import (
    ACTIONS,
    CHANGE_TYPES,
    Metadata,
    Operation,
    Proof,
    Read,
    ReplayEvent,
    SystemChange,
)
from statehouse.models.memories import MemoryVersion
from statehouse.models.state import Model, StateResult, datetime_of_us

_NO_METADATA = Metadata()
_SCALAR_TYPES: Final = frozenset((bool, bytes, float, int, str))

ModelT = TypeVar("ModelT", bound=Model)


def value_of(message: common_pb2.Value) -> codec.StateValue:
    """Decode a value. An empty message, as in a delete, is None."""
    # Reading a field is cheaper than WhichOneof, and few values are empty.
    text = message.json
    if text:
        return codec.decode(text, True)
    # Valid JSON is never empty, so Explain responses use empty JSON to mark an omitted value.
    return message.raw or _uncommon_value_of(message)


def _uncommon_value_of(message: common_pb2.Value) -> codec.StateValue:
    kind = message.WhichOneof("kind")
    if kind != "preview":
        return b"" if kind == "raw" else None
    preview = message.preview
    return codec.Preview(
        preview.start.decode() if preview.json else preview.start, preview.size_bytes
    )


def result_of(record: state_pb2.Record, served_at: int, key: str = "") -> StateResult:
    """Decode a record. `key` is used if the record does not include its key."""
    value, attachment = None, b""
    if record.exists:
        message = record.value
        value, attachment = value_of(message), message.attachment
    return StateResult(
        value=value,
        version=record.version,
        commit_ts=record.commit_ts,
        exists=record.exists,
        key=record.key or key,
        committed_at=datetime_of_us(record.committed_at_us) if record.version else None,
        served_at=served_at,
        erased=record.erased,
        trimmed=record.trimmed,
        attachment=attachment,
    )


def encoded_result_of(
    make_result: Callable[[str, codec.Encoded, int, int], Any],
    record: state_pb2.Record,
    served_at: int,
) -> Any:
    """Call `make_result` with a record's key, value, commit_ts and commit time in microseconds.

    A record whose value is missing or empty gives a `StateResult` instead.
    """
    message = record.value
    text = message.json
    if not (data := text or message.raw):
        return result_of(record, served_at)
    value = codec.Encoded(data, bool(text))
    return make_result(record.key, value, record.commit_ts, record.committed_at_us)


def metadata_of(message: state_pb2.Metadata) -> Metadata:
    """Decode a transaction's metadata."""
    # Most are empty, and testing for that costs much less than copying.
    causes, extra = message.caused_by, message.extra
    return Metadata(
        message.actor,
        message.reason,
        message.run_id,
        message.tool_call_id,
        tuple(causes) if causes else (),
        # Twice as fast as `dict(extra)`.
        {name: extra[name] for name in extra} if extra else {},
        message.erased,
    )


def event_of(
    event: state_pb2.Event, namespace: str, agent_id: str, with_proof: bool = False
) -> ReplayEvent:
    """Decode an event of a replay with this scope."""
    return ReplayEvent(
        event.txn_id,
        event.commit_ts,
        [operation_of(operation) for operation in event.operations],
        namespace,
        agent_id,
        datetime_of_us(event.committed_at_us),
        metadata_of(event.metadata) if event.HasField("metadata") else _NO_METADATA,
        event.hash,
        _proof_of(event) if with_proof else None,
        user=event.user,
        omitted_count=event.omitted_count,
    )


def add_context(
    decoded: ReplayEvent, event: state_pb2.Event, *, with_reads: bool, with_before: bool
) -> None:
    """Add the read set or the previous values, if the replay requested them."""
    if with_reads:
        decoded.reads, decoded.ranges = from_wire(event.reads), from_wire(event.ranges)
    if with_before:
        for operation, message in zip(decoded.operations, event.operations, strict=True):
            if operation.system_change is None:
                operation.before = result_of(message.before, event.commit_ts)


def _read_of(read: state_pb2.Read) -> Read:
    """Decode a read, faster than `to_model` would: a backtest has several for each commit."""
    names = read.namespace, read.agent_id, read.key
    return Read(*names, read.version, read.commit_ts, read.observed, read.rank, read.read_at)


def _proof_of(event: state_pb2.Event) -> Proof:
    values = [operation.value for operation in event.operations]
    stored = (getattr(value, value.WhichOneof("kind") or "", None) for value in values)
    salts = (operation.salt for operation in event.operations)
    gap = event.follows_trimmed_from, event.hash_before_trimmed
    note = event.note_salt, _erasure_proof_of(event)
    return Proof(event.previous_hash, event.body, tuple(stored), tuple(salts), *gap, *note)


def _erasure_proof_of(event: state_pb2.Event) -> Proof | None:
    if not event.HasField("note_erasure"):
        return None
    erasure = event.note_erasure
    return Proof(erasure.previous_hash, erasure.body, (erasure.record,), (erasure.salt,))


def operation_of(operation: state_pb2.EventOperation) -> Operation:
    """Decode one operation of an event."""
    value, deleted, system_change, erased, trimmed = None, False, None, False, False
    key, agent_id, version = operation.key, operation.agent_id, operation.version
    attachment = b""
    if operation.HasField("value"):
        message = operation.value
        value, attachment = value_of(message), message.attachment
    elif operation.HasField("system_change"):
        key, system_change = "", system_change_of(operation.system_change)
        erased, trimmed = operation.erased, operation.trimmed
    else:
        erased, trimmed = operation.erased, operation.trimmed
        deleted = not (erased or trimmed)
    return Operation(
        key,
        value,
        version,
        deleted,
        operation.namespace,
        agent_id,
        system_change,
        None,
        erased,
        trimmed,
        ACTIONS.get(operation.action, ""),
        attachment,
    )


def to_model(kind: type[ModelT], *messages: Any, **fields: Any) -> ModelT:
    """Build a model from `fields`, taking each other field from the first message that has it."""
    for name, index, field in _fields_of(kind.__slots__, *map(type, messages)):
        if name not in fields:
            value = getattr(messages[index], field)
            if field == name:
                fields[name] = from_wire(value)
            else:
                fields[name] = datetime_of_us(value) if value else None
    return kind(**fields)


@cache
def _fields_of(names: tuple[str, ...], *messages: type[Message]) -> list[tuple[str, int, str]]:
    """Map model fields to a message index and a wire name. Timestamp fields end in `_us`."""
    sources: list[tuple[str, int, str]] = []
    for name in names:
        candidates = [
            (name, index, field)
            for index, message in enumerate(messages)
            for field in (name, f"{name}_us")
            if field in message.DESCRIPTOR.fields_by_name
        ]
        sources += candidates[:1]
    return sources


def from_wire(value: Any) -> Any:
    """Decode a field's value: messages become models, and lists become tuples."""
    if type(value) in _SCALAR_TYPES:
        return value
    if isinstance(value, Message):
        return _MODELS[type(value).__name__](value)
    return tuple(map(from_wire, value))


def system_change_of(message: state_pb2.SystemChange) -> SystemChange:
    """Decode a system record."""
    kind: Any = message.WhichOneof("kind") or "label"
    return to_model(CHANGE_TYPES[kind], getattr(message, kind))


_OPTIONAL_STATUS_FIELDS: Final = (
    "failed_verification",
    "disk_free_bytes",
    "disk_reserve_bytes",
    "write_rejection",
    "stalled_s",
    "history_confirmed_age_s",
    "retention_pass_age_s",
    "purge_overdue_s",
    "blocking_cursors",
)


def status_of(status: cluster_pb2.StatusResponse, address: str) -> cluster.NodeStatus:
    """Decode the status of the node at this address."""
    # The defaults of protobuf would make what a node does not report look like good news.
    unreported = {name: None for name in _OPTIONAL_STATUS_FIELDS if not status.HasField(name)}
    role = _enum_name(status, "role")
    settings = dict(sorted(status.shared_settings.items()))
    return to_model(
        cluster.NodeStatus,
        status,
        address=address,
        role=role,
        shared_settings=settings,
        **unreported,
    )


def progress_of(progress: cluster_pb2.AddMemberResponse) -> cluster.AddProgress:
    """Decode one progress report of adding a member."""
    phase = _enum_name(progress, "phase")
    member = from_wire(progress.member) if progress.HasField("member") else None
    return to_model(cluster.AddProgress, progress, phase=phase, member=member)


def _enum_name(message: Message, field: str) -> str:
    """Convert `ROLE_LEADER` to `leader`. An unknown number from a newer server stays a number."""
    number, kind = getattr(message, field), message.DESCRIPTOR.fields_by_name[field].enum_type
    if kind is None or number not in kind.values_by_number:
        return str(number)
    return kind.values_by_number[number].name.removeprefix(f"{field.upper()}_").lower()


def _blame_of(message: history_pb2.KeyBlame) -> history.KeyBlame:
    last = from_wire(message.last)
    return history.KeyBlame(
        last.key, last, {blame.field: from_wire(blame) for blame in message.fields}
    )


def _explained_of(message: history_pb2.ExplainedCommit) -> explanation.ExplainedCommit:
    event = message.event
    is_trimmed = event.trimmed_from > 0
    return to_model(
        explanation.ExplainedCommit, message, event, trimmed=is_trimmed, login=event.user
    )


def _cursor_of(message: history_pb2.Cursor) -> history.Cursor:
    return to_model(history.Cursor, message, set_at_time=datetime_of_us(message.set_at_us))


def _label_of(message: history_pb2.Label) -> history.Label:
    return to_model(history.Label, message, set_at_time=datetime_of_us(message.set_at_us))


_MODELS: Final[dict[str, Callable[[Any], Any]]] = {
    "Read": _read_of,
    **{
        kind.__name__: partial(to_model, kind)
        for kind in (
            auth.AccessToken,
            auth.Grant,
            auth.Quota,
            cluster.Member,
            cluster.StateCopy,
            cluster.StateFile,
            history.FieldBlame,
            history.ForkPoint,
            activity.RecentAgent,
            activity.RecentRun,
        )
    },
    "Agent": lambda message: message.agent_id,
    "Attribute": lambda message: (message.name, message.value),
    "AttributeHistory": attributes.history,
    "MemoryVersion": partial(to_model, MemoryVersion),
    "FoundAgent": attributes.found_agent,
    "AccessRole": lambda message: to_model(auth.Role, message, message.role),
    "AccessUser": lambda message: to_model(auth.User, message, message.user),
    "RevocationChange": partial(to_model, RevocationChange),
    "Cursor": _cursor_of,
    "Event": lambda event: event_of(event, "", ""),
    "EventOperation": operation_of,
    "ExplainedCommit": _explained_of,
    "KeyBlame": _blame_of,
    "KeyRange": partial(to_model, events.ReadRange),
    "Label": _label_of,
    "Lease": lambda message: to_model(leases.LeaseHolder, message, ttl=message.ttl_us / 1e6),
    "Metadata": metadata_of,
    "RuleChange": retention.rule_of,
    "Value": value_of,
    "VersionedRecord": lambda message: to_model(history.KeyVersion, message, message.record),
}
"""The decoder for each message type, by name."""


def explanation_of(
    request: history_pb2.ExplainRequest, responses: list[history_pb2.ExplainResponse]
) -> explanation.Explanation:
    """Assemble an explanation from its messages, which list the nearest commits first."""
    commits = [from_wire(commit) for response in responses for commit in response.commits]
    return explanation.Explanation(
        namespace=request.namespace,
        agent_id=request.agent_id,
        key=request.key,
        root=commits[0] if commits else None,
        commits={commit.commit_ts: commit for commit in commits},
        truncated=any(response.truncated for response in responses),
        served_at=responses[-1].served_at if responses else 0,
    )


def diff_of(request: history_pb2.DiffRequest, responses: list[history_pb2.DiffResponse]) -> Diff:
    """Assemble a diff from its messages, omitting keys that differ only in field order."""
    changes = [key_change_of(key, response) for response in responses for key in response.keys]
    return Diff(
        namespace=request.namespace,
        agent_id=request.agent_id,
        other=request.other_agent_id or request.agent_id,
        a=responses[0].a if responses else 0,
        b=responses[0].b if responses else 0,
        keys=tuple([change for change in changes if _differs(change, request.with_attachments)]),
    )


def key_change_of(key: history_pb2.KeyDiff, response: history_pb2.DiffResponse) -> KeyChange:
    """Decode one key of a diff."""
    before, after = _result_if_exists(key.a, response.a), _result_if_exists(key.b, response.b)
    return KeyChange(key.key, before, after)


def _differs(change: KeyChange, with_attachments: bool) -> bool:
    before, after = change.before, change.after
    if before is None or after is None or not same(before.value, after.value):
        return True
    return with_attachments and before.attachment != after.attachment


def _result_if_exists(record: state_pb2.Record, at: int) -> StateResult | None:
    return result_of(record, at) if record.exists else None
