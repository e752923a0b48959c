"""The reference model's rejections."""

from __future__ import annotations

import json

from statehouse_server.core import limits, system_records
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Conflict, Expectation, Kind, Precondition

_REMADE = system_records.FORK, system_records.REMOVED, system_records.ERASED


def name_of(operation):
    return operation.namespace, operation.agent_id, operation.key


def refusal(model, made):
    """Returns the conflicts or a Reason; a falsy value if the transaction may commit."""
    return _conflicts(model, made) or _range_refusal(model, made) or _mark_refusal(model, made)


def _conflicts(model, made):
    found = []
    for asked in made.preconditions:
        last = model.get((asked.namespace, asked.agent_id, asked.key), model.commit_ts)
        version = last.version if last else 0
        commit_ts = last.commit_ts if last else 0
        exists = last is not None and last.kind != Kind.TOMBSTONE
        if asked.expectation == Expectation.UNCHANGED_SINCE:
            # A removal changes every key, whatever a fork of that name inherits later.
            removal = model.life(asked.namespace, asked.agent_id, model.commit_ts).after
            commit_ts = max(commit_ts, removal)
        holds = {
            Expectation.VERSION: version == asked.number,
            Expectation.ABSENT: not exists,
            Expectation.UNCHANGED_SINCE: commit_ts <= asked.number,
        }
        if not holds[asked.expectation]:
            found.append(Conflict(asked, version, commit_ts, exists))
    return tuple(found)


def _range_refusal(model, made):
    """A range is valid if rereading it gives the same versions; any write is a change.

    A fork, a removal or an erasure changes all keys of the agent.
    """
    for one in made.ranges:
        if one.commit_ts > model.commit_ts:
            return Reason.FUTURE_POINT
        agent = (one.namespace, one.agent_id)
        inherited = [fork.parent_id for fork in model.lineage(*agent, model.commit_ts)]
        if any(model.erased.get((agent[0], it), 0) > one.commit_ts for it in inherited):
            return Reason.CONFLICT
        later = [
            version
            for version in model.versions
            if version.name[:2] == agent
            and version.commit_ts > one.commit_ts
            and (version.name[2] in _REMADE or is_read(one, version.name[2]))
        ]
        is_remade = any(version.name[2] in _REMADE for version in later)
        again, before = _reread(model, one, model.commit_ts), _reread(model, one, one.commit_ts)
        assert bool(later) == (is_remade or again != before)
        if later:
            # Reports an erasure, a fork, a removal or the first key by name, in its current state.
            key = min(version.name[2] for version in later)
            first = [version for version in later if version.name[2] == key][-1]
            unchanged = Expectation.UNCHANGED_SINCE.value
            asked = Precondition(*first.name, unchanged, one.commit_ts)
            exists = first.kind != Kind.TOMBSTONE
            return (Conflict(asked, first.version, first.commit_ts, exists),)
    return None


def _reread(model, one, at):
    versions = model.agent(one.namespace, one.agent_id, at)
    return {
        version.name[2]: version.version for version in versions if is_read(one, version.name[2])
    }


def is_read(one, key):
    if not key.startswith(one.prefix) or key[:1] == "\x00":
        return False
    if one.reverse:
        return key >= one.last and (not one.after or key < one.after)
    return key > one.after and (not one.last or key <= one.last)


def _mark_refusal(model, made):
    if max(made.metadata.caused_by, default=0) > model.commit_ts:
        return Reason.FUTURE_POINT
    labels_there = {}
    for operation in made.operations:
        name = name_of(operation)
        if not system_records.is_system_record(*name[1:]):
            continue
        deletes = operation.kind == Kind.TOMBSTONE
        told = None if deletes else json.loads(operation.value)
        if operation.key == system_records.FORK:
            return _fork_refusal(model, operation, *told)
        if operation.key == system_records.REMOVED:
            return None if model.lives_now(*name[:2]) else Reason.AGENT_NOT_FOUND
        if operation.key == system_records.ERASED:
            if name[:2] not in model.lives:
                return Reason.AGENT_NOT_FOUND
            if told[2] > model.commit_ts:
                return Reason.FUTURE_POINT
        if operation.key.startswith(system_records.LABEL):
            last = model.get(name, model.commit_ts)
            there = last is not None and last.kind != Kind.TOMBSTONE
            if deletes and not labels_there.get(name, there):
                return Reason.LABEL_NOT_FOUND
            if not deletes and model.commit_ts < told < system_records.OWN_COMMIT:
                return Reason.FUTURE_POINT
            written = {one[:2] for one in map(name_of, made.operations) if one[2][:1] != "\x00"}
            if not deletes and name[:2] not in written and not model.lives_now(*name[:2]):
                return Reason.AGENT_NOT_FOUND
            labels_there[name] = not deletes
        if (
            operation.agent_id == system_records.CURSORS
            and not deletes
            and told[0] > model.commit_ts
        ):
            return Reason.FUTURE_POINT
    return None


def _fork_refusal(model, operation, parent, point):
    if model.lives_now(operation.namespace, operation.agent_id):
        return Reason.AGENT_EXISTS
    if point > model.commit_ts:
        return Reason.FUTURE_POINT
    if not model.agent(operation.namespace, parent, point, model.commit_ts):
        return Reason.AGENT_NOT_FOUND
    forks = model.lineage(operation.namespace, parent, model.commit_ts, point)
    for fork in forks:
        if model.life(operation.namespace, fork.parent_id, fork.commit_ts).after > point:
            return Reason.AGENT_NOT_FOUND
    if len(forks) >= limits.FORK_DEPTH_MAX:
        return Reason.TOO_LARGE
    return None
