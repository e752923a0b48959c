"""Compares the state after a commit with the state after the writes of a function that was rerun.

A change to something other than a key is shown as a key that begins with `.statehouse/`.
"""

import json
from collections.abc import Iterable
from itertools import groupby
from typing import Any, Final, NamedTuple

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls.past_reads import Names, PastReads, label_of, names_of
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._client.wire import attributes, decode
from statehouse.errors import ConflictError, NotAnIntegerError
from statehouse.limits import ATTRIBUTES_MAX
from statehouse.models.diff import Diff, KeyChange, same

_SYSTEM: Final = ".statehouse/"
ATTRIBUTES_KEY: Final = f"{_SYSTEM}attributes"
_APPEND_SUFFIX_CHARS: Final = len("0000000000000000-0000")


class _Write(NamedTuple):
    """A key after a commit."""

    record: state.Record
    ttl_us: int | None = 0
    """None if the key keeps the expiry that it had."""
    is_increment: bool = False


class Comparison:
    """The writes of one commit, and those of one run."""

    def __init__(self, past: PastReads, session: Session) -> None:
        self._past = past
        self._session = session
        self._commit_ts = past.event.commit_ts
        self._recorded: dict[Names, _Write] = {}
        self._new: dict[Names, _Write] = {}
        self._appended: dict[Names, list[str]] = {}
        """The keys that the commit appended, by prefix. New appends take them in order."""
        self._system_keys: set[Names] = set()

    async def diffs(self, tx: BaseTransaction) -> tuple[Diff, ...]:
        """Return the differences, or raise the error with which the commit would have failed."""
        is_open = tx._is_unfinished()
        if is_open and len(tx._preconditions) > len(tx._read):
            await self._check_conditions(_request_of(tx._preconditions).preconditions)
        for written in self._past.event.operations:
            self._add_recorded(written)
        for operation in _request_of(tx._operations if is_open else ()).operations:
            await self._add_new(operation)
        changes = []
        for names in sorted(self._recorded.keys() | self._new.keys()):
            recorded = self._recorded.get(names) or await self._stored(names)
            new = self._new.get(names) or await self._stored(names)
            if change := await self._change(names, recorded, new):
                changes.append((names[:2], change))
        at = self._commit_ts
        return tuple(
            Diff(namespace, agent_id, agent_id, at, at, tuple(change for _, change in group))
            for (namespace, agent_id), group in groupby(changes, lambda item: item[0])
        )

    async def _change(self, names: Names, recorded: _Write, new: _Write) -> KeyChange | None:
        key, is_identical = names[2], recorded.record.value == new.record.value
        if is_identical and await self._has_same_expiry(names, recorded, new):
            return None
        before, after = (
            decode.result_of(record, self._commit_ts, key) if record.exists else None
            for record in (recorded.record, new.record)
        )
        if is_identical or before is None or after is None or not same(before.value, after.value):
            return KeyChange(key, before, after)
        is_same = before.attachment == after.attachment
        if is_same and await self._has_same_expiry(names, recorded, new):
            return None
        return KeyChange(key, before, after)

    async def _has_same_expiry(self, names: Names, recorded: _Write, new: _Write) -> bool:
        if recorded.ttl_us == new.ttl_us or not new.record.exists:
            return True
        if recorded.is_increment and new.ttl_us is None:
            # An increment's event has the TTL that it kept, as if it had set it.
            return not recorded.ttl_us or recorded.ttl_us == await self._stored_ttl_us(names)
        # Writing a value again without a TTL ends the expiry, if there was one.
        return {recorded.ttl_us, new.ttl_us} == {0, None} and not await self._stored_ttl_us(names)

    async def _stored_ttl_us(self, names: Names) -> int:
        """Return the TTL that a key had just before the commit, or 0."""
        if not (await self._stored(names)).record.exists:
            return 0
        namespace, agent_id, key = names
        request = state.GetManyRequest(
            namespace=namespace, agent_id=agent_id, keys=[key], with_ttl=True
        )
        request.at.commit_ts = self._past.at
        with self._past.real_calls():
            response = await self._session.unary("GetMany", request)
        return int(response.records[0].ttl_us)

    async def _stored(self, names: Names) -> _Write:
        """Return a key as it was just before the commit."""
        past = self._past
        if names not in self._system_keys:
            return _Write(await past.stored(self._session, names, past.at), ttl_us=None)
        if names[2] != ATTRIBUTES_KEY:
            return _Write(state.Record())
        request = state.GetAttributesRequest(namespace=names[0], agent_id=names[1])
        request.at.commit_ts = past.at
        with past.real_calls():
            response = await self._session.unary("GetAttributes", request)
        return _json_write(_sorted_values(attributes.values_by_name(response.attributes)))

    async def _current(self, names: Names) -> state.Record:
        """Return a key as the run's next operation finds it."""
        if names in self._new:
            return self._new[names].record
        if names in self._past.shared.replaced:
            return await self._past.key(self._session, names, self._past.at)
        return (await self._stored(names)).record

    async def _check_conditions(self, conditions: Iterable[state.Precondition]) -> None:
        for condition in conditions:
            kind, names = condition.WhichOneof("expected"), names_of(condition)
            if kind == "lease" or not condition.key or condition.key.startswith(_SYSTEM):
                continue
            record = await self._current(names)
            holds = {
                "version": record.version == condition.version,
                "absent": not record.exists,
                "unchanged_since": record.commit_ts <= condition.unchanged_since,
            }
            if not holds[str(kind)]:
                raise ConflictError(f"the condition on {label_of(names)} would have failed")

    def _add_recorded(self, written: state.EventOperation) -> None:
        if written.HasField("system_change"):
            self._add_system_change(self._recorded, written)
            return
        write = _write_of(written, written.version)
        is_increment = written.action == state.ACTION_ADD
        self._recorded[names_of(written)] = write._replace(is_increment=is_increment)
        if written.action == state.ACTION_APPEND:
            prefix = written.namespace, written.agent_id, written.key[:-_APPEND_SUFFIX_CHARS]
            self._appended.setdefault(prefix, []).append(written.key)

    async def _add_new(self, operation: state.Operation) -> None:
        names = names_of(operation)
        self._past.check_namespace(names)
        if operation.HasField("system_change"):
            if operation.system_change.HasField("update_attributes"):
                await self._update_attributes(names, operation.system_change.update_attributes)
            else:
                self._add_system_change(self._new, operation)
            return
        if operation.action == state.ACTION_APPEND:
            recorded_keys = self._appended.get(names)
            new_key = f"{operation.key}{self._commit_ts:016}-new{len(self._new):04}"
            names = *names[:2], recorded_keys.pop(0) if recorded_keys else new_key
        elif operation.action == state.ACTION_CREATE and (await self._current(names)).exists:
            return
        elif operation.action == state.ACTION_ADD:
            current = await self._current(names)
            count = decode.value_of(current.value) if current.exists else 0
            if type(count) is not int:
                raise NotAnIntegerError(f"{label_of(names)} is not an integer")
            operation.value.json = b"%d" % (count + int(operation.value.json))
        recorded = self._recorded.get(names)
        write = _write_of(operation, recorded.record.version if recorded else 0)
        if operation.action == state.ACTION_ADD and not operation.ttl_us:
            write = write._replace(ttl_us=self._new[names].ttl_us if names in self._new else None)
        self._new[names] = write

    def _add_system_change(self, writes: dict[Names, _Write], operation: Any) -> None:
        change = operation.system_change
        match kind := change.WhichOneof("kind"):
            case "attributes":
                key = ATTRIBUTES_KEY
                value: Any = _sorted_values(attributes.values_by_name(change.attributes.attributes))
            case "label":
                key = f"{_SYSTEM}label/{change.label.name}"
                value = min(change.label.commit_ts, self._commit_ts)
            case "removal" | "erasure":
                key, value = f"{_SYSTEM}{kind}", True
            case _:
                return
        names = operation.namespace, operation.agent_id, key
        self._system_keys.add(names)
        writes[names] = _json_write(value)

    async def _update_attributes(self, agent: Names, update: state.AttributesUpdate) -> None:
        names = *agent[:2], ATTRIBUTES_KEY
        self._system_keys.add(names)
        old: Any = decode.value_of((await self._current(names)).value) or {}
        given = attributes.values_by_name(update.set)
        kept = {name: old[name] for name in old.keys() - set(update.remove) if not update.replace}
        values = kept | given
        for pair in update.add:
            values[pair.name] = [*values.get(pair.name, ()), pair.value]
        values = _sorted_values(values)
        # Only the node has the rules for which of a thread's attributes stay.
        replaces_thread = update.replace and "framework" in old and "framework" not in update.remove
        if replaces_thread or sum(map(len, values.values())) > ATTRIBUTES_MAX:
            raise self._past.refuse(f"only a commit decides which attributes {agent[1]} keeps")
        self._new[names] = _json_write(values)


def _request_of(fields: Iterable[bytes]) -> state.CommitRequest:
    return state.CommitRequest.FromString(b"".join(fields))


def _write_of(operation: state.Operation | state.EventOperation, version: int) -> _Write:
    if not operation.HasField("value"):
        return _Write(state.Record())
    record = state.Record(value=operation.value, version=version, exists=True)
    return _Write(record, operation.ttl_us)


def _json_write(value: Any) -> _Write:
    """An empty value, such as no attributes, is none."""
    record = state.Record(exists=bool(value))
    if value:
        record.value.json = json.dumps(value).encode()
    return _Write(record)


def _sorted_values(values: dict[str, list[str]]) -> dict[str, list[str]]:
    return {name: sorted(set(values[name])) for name in sorted(values)}
