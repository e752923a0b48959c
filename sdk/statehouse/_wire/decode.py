"""Converts responses to the types that users get."""

from __future__ import annotations

from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from google.protobuf.message import Message

from statehouse import values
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
from statehouse.models.events import ACTIONS, CHANGE_TYPES, Metadata, Operation, Proof, ReplayEvent
from statehouse.models.state import Model, StateResult, datetime_of_us

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse_proto.v2 import cluster_pb2, common_pb2, history_pb2, state_pb2

    from statehouse.models.events import SystemChange


WIRE_NAMES: Final = {
    "certificate_expires_at": "certificate_ends_at",
    "expires_at_us": "ends_at_us",
    "issued_before_s": "began_before_s",
    "revoked_owners": "banned_earlier",
    "revoked_serials": "banned",
    "watchers": "followers",
}
"""The protocol's name for each model field that is named differently."""

_NO_METADATA = Metadata()
_PLAIN: Final = frozenset((bool, bytes, float, int, str))

ModelT = TypeVar("ModelT", bound=Model)


def value_of(message: common_pb2.Value) -> values.StateValue:
    """A value as it is read; an empty message is a delete's None."""
    # Reading a field costs less than asking which one is set, and few values are empty.
    text = message.json
    if text:
        return values.decode(text, True)
    # No JSON text is empty: an explanation leaves out values in this way.
    return message.raw or _rare_value_of(message)


def _rare_value_of(message: common_pb2.Value) -> values.StateValue:
    kind = message.WhichOneof("kind")
    if kind != "preview":
        return b"" if kind == "raw" else None
    cut = message.preview
    return values.Preview(cut.start.decode() if cut.json else cut.start, cut.size_bytes)


def result_of(record: state_pb2.Record, served_at: int, key: str = "") -> StateResult:
    """A record as a result; `key` is used if the record does not name it."""
    return StateResult(
        value=value_of(record.value) if record.exists else None,
        version=record.version,
        commit_ts=record.commit_ts,
        exists=record.exists,
        key=record.key or key,
        committed_at=datetime_of_us(record.committed_at_us) if record.version else None,
        served_at=served_at,
        erased=record.erased,
        trimmed=record.trimmed,
    )


def metadata_of(message: state_pb2.Metadata) -> Metadata:
    """Metadata as it is read."""
    # Most are empty, and testing for that costs much less than copying.
    causes, extra = message.caused_by, message.extra
    return Metadata(
        message.actor,
        message.reason,
        message.run_id,
        message.tool_call_id,
        tuple(causes) if causes else (),
        dict(extra) if extra else {},
    )


def event_of(
    event: state_pb2.Event, namespace: str, agent_id: str, with_proof: bool = False
) -> ReplayEvent:
    """An event of a replay of this scope."""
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
    )


def add_context(
    shown: ReplayEvent, event: state_pb2.Event, *, with_reads: bool, with_before: bool
) -> None:
    """Adds what a replay was asked to tell besides."""
    if with_reads:
        shown.reads, shown.ranges = as_read(event.reads), as_read(event.ranges)
    if with_before:
        for operation, message in zip(shown.operations, event.operations, strict=True):
            if operation.mark is None:
                operation.before = result_of(message.before, event.commit_ts)


def _proof_of(event: state_pb2.Event) -> Proof:
    values = [operation.value for operation in event.operations]
    stored = (getattr(value, value.WhichOneof("kind") or "", None) for value in values)
    salts = (operation.salt for operation in event.operations)
    gap = event.follows_trimmed_from, event.hash_before_trimmed
    return Proof(event.previous_hash, event.body, tuple(stored), tuple(salts), *gap)


def operation_of(operation: state_pb2.EventOperation) -> Operation:
    """An operation of an event."""
    value, deleted, mark, erased, trimmed = None, False, None, False, False
    key, agent_id, version = operation.key, operation.agent_id, operation.version
    if operation.HasField("value"):
        value = value_of(operation.value)
    elif operation.HasField("mark"):
        key, mark = "", mark_of(operation.mark)
    else:
        erased, trimmed = operation.erased, operation.trimmed
        deleted = not (erased or trimmed)
    scope, action = (operation.namespace, agent_id), ACTIONS.get(operation.action, "")
    return Operation(key, value, version, deleted, *scope, mark, None, erased, trimmed, action)


def facts_of(kind: type[ModelT], *messages: Any, **facts: Any) -> ModelT:
    """A model of these facts and, for its other fields, of the first message that has each."""
    for name, index, field in _fields_of(kind.__slots__, *map(type, messages)):
        if name not in facts:
            fact = getattr(messages[index], field)
            if field == WIRE_NAMES.get(name, name):
                facts[name] = as_read(fact)
            else:
                facts[name] = datetime_of_us(fact) if fact else None
    return kind(**facts)


@cache
def _fields_of(names: tuple[str, ...], *messages: type[Message]) -> list[tuple[str, int, str]]:
    """Each name with the place of the message that has it, and its name there; times end in _us."""
    found: list[tuple[str, int, str]] = []
    for name in names:
        wire_name = WIRE_NAMES.get(name, name)
        places = [
            (name, index, field)
            for index, message in enumerate(messages)
            for field in (wire_name, f"{wire_name}_us")
            if field in message.DESCRIPTOR.fields_by_name
        ]
        found += places[:1]
    return found


def as_read(fact: Any) -> Any:
    """What a field of a message holds, as users get it: messages as models, lists as tuples."""
    if type(fact) in _PLAIN:
        return fact
    if isinstance(fact, Message):
        return _MODELS[type(fact).__name__](fact)
    return tuple(map(as_read, fact))


def mark_of(message: state_pb2.Mark) -> SystemChange:
    """A mark as it is read."""
    kind: Any = message.WhichOneof("mark") or "label"
    renamed = {"position": message.cursor.through} if kind == "cursor" else {}
    return facts_of(CHANGE_TYPES[kind], getattr(message, kind), **renamed)


def status_of(status: cluster_pb2.StatusResponse, address: str) -> cluster.NodeStatus:
    """The status of the node at this address."""
    return facts_of(cluster.NodeStatus, status, address=address, role=_enum_word(status, "role"))


def progress_of(progress: cluster_pb2.AddMemberResponse) -> cluster.AddProgress:
    """One step of adding a member."""
    phase = _enum_word(progress, "phase")
    member = as_read(progress.member) if progress.HasField("member") else None
    return facts_of(cluster.AddProgress, progress, phase=phase, member=member)


def _enum_word(message: Message, field: str) -> str:
    """``ROLE_LEADER`` -> ``leader``; a number of a newer server stays a number."""
    number, kind = getattr(message, field), message.DESCRIPTOR.fields_by_name[field].enum_type
    if kind is None or number not in kind.values_by_number:
        return str(number)
    return kind.values_by_number[number].name.removeprefix(f"{field.upper()}_").lower()


def _blame_of(message: history_pb2.KeyBlame) -> history.KeyBlame:
    last = as_read(message.last)
    return history.KeyBlame(last.key, last, {one.field: as_read(one) for one in message.fields})


def _explained_of(message: history_pb2.ExplainedCommit) -> explanation.ExplainedCommit:
    event = message.event
    is_trimmed = event.trimmed_from > 0
    return facts_of(explanation.ExplainedCommit, message, event, trimmed=is_trimmed)


def _label_of(message: history_pb2.Label) -> history.Label:
    return facts_of(history.Label, message, set_at_time=datetime_of_us(message.set_at_us))


_MODELS: Final[dict[str, Callable[[Any], Any]]] = {
    **{
        kind.__name__: partial(facts_of, kind)
        for kind in (
            auth.AccessToken,
            auth.Grant,
            auth.Quota,
            cluster.Member,
            cluster.StateCopy,
            cluster.StateFile,
            events.Read,
            history.FieldBlame,
            history.ForkPoint,
            activity.RecentAgent,
            activity.RecentRun,
        )
    },
    "Agent": lambda one: one.agent_id,
    "AccessRole": lambda one: facts_of(auth.Role, one, one.role),
    "AccessUser": lambda one: facts_of(auth.User, one, one.user),
    "BanMark": partial(facts_of, RevocationChange),
    "Cursor": lambda one: facts_of(history.Cursor, one, position=one.through),
    "Event": lambda event: event_of(event, "", ""),
    "EventOperation": operation_of,
    "ExplainedCommit": _explained_of,
    "KeyBlame": _blame_of,
    "KeyRange": partial(facts_of, events.ReadRange),
    "Label": _label_of,
    "Lease": lambda one: facts_of(leases.LeaseHolder, one, ttl=one.ttl_us / 1e6),
    "Metadata": metadata_of,
    "RuleMark": lambda one: retention.RetentionRule(
        one.agent_prefix, one.key_prefix, one.versions, one.duration_us / 1e6
    ),
    "Value": value_of,
    "VersionedRecord": lambda one: facts_of(history.KeyVersion, one, one.record),
}
"""How messages are read, by their names."""


def explanation_of(
    request: history_pb2.ExplainRequest, responses: list[history_pb2.ExplainResponse]
) -> explanation.Explanation:
    """An explanation from its messages, in which the nearest commits come first."""
    commits = [as_read(commit) for response in responses for commit in response.commits]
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
    """A diff from its messages; keys whose fields only stand in another order are left out."""
    changes = [
        KeyChange(key.key, _side(key.a, response.a), _side(key.b, response.b))
        for response in responses
        for key in response.keys
    ]
    return Diff(
        namespace=request.namespace,
        agent_id=request.agent_id,
        other=request.other_agent_id or request.agent_id,
        a=responses[0].a if responses else 0,
        b=responses[0].b if responses else 0,
        keys=tuple([change for change in changes if _differs(change)]),
    )


def _differs(change: KeyChange) -> bool:
    before, after = change.before, change.after
    return before is None or after is None or not same(before.value, after.value)


def _side(record: state_pb2.Record, at: int) -> StateResult | None:
    return result_of(record, at) if record.exists else None
