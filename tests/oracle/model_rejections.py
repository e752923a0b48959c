"""The reference model's rejections."""

import json

from statehouse_server.core import limits, system_records
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Conflict, Expectation, Kind, Precondition

_AGENT_WIDE_RECORDS = system_records.FORK, system_records.REMOVED, system_records.ERASED


def name_of(operation):
    return operation.namespace, operation.agent_id, operation.key


def rejection(model, txn):
    """Returns the conflicts or a Reason; a falsy value if the transaction may commit."""
    return _conflicts(model, txn) or _check_range(model, txn) or _check_system_record(model, txn)


def _conflicts(model, txn):
    conflicts = []
    for precondition in txn.preconditions:
        last = model.get(
            (precondition.namespace, precondition.agent_id, precondition.key), model.commit_ts
        )
        version = last.version if last else 0
        commit_ts = last.commit_ts if last else 0
        exists = last is not None and last.kind != Kind.TOMBSTONE
        if precondition.expectation == Expectation.UNCHANGED_SINCE:
            # A removal changes every key, whatever a fork of that name inherits later.
            removal = model.generation_at(
                precondition.namespace, precondition.agent_id, model.commit_ts
            ).after
            commit_ts = max(commit_ts, removal)
        is_satisfied = {
            Expectation.VERSION: version == precondition.number,
            Expectation.ABSENT: not exists,
            Expectation.UNCHANGED_SINCE: commit_ts <= precondition.number,
        }
        if not is_satisfied[precondition.expectation]:
            conflicts.append(Conflict(precondition, version, commit_ts, exists))
    return tuple(conflicts)


def _check_range(model, txn):
    """A range is valid if rereading it gives the same versions; any write is a change.

    A fork, a removal or an erasure changes all keys of the agent.
    """
    for read_range in txn.ranges:
        if read_range.commit_ts > model.commit_ts:
            return Reason.FUTURE_POINT
        agent = (read_range.namespace, read_range.agent_id)
        ancestor_ids = [fork.parent_id for fork in model.lineage(*agent, model.commit_ts)]
        if any(
            model.erased.get((agent[0], ancestor), 0) > read_range.commit_ts
            for ancestor in ancestor_ids
        ):
            return Reason.CONFLICT
        later_versions = [
            version
            for version in model.versions
            if version.name[:2] == agent
            and version.commit_ts > read_range.commit_ts
            and (version.name[2] in _AGENT_WIDE_RECORDS or is_read(read_range, version.name[2]))
        ]
        affects_all_keys = any(version.name[2] in _AGENT_WIDE_RECORDS for version in later_versions)
        current, before = (
            _reread(model, read_range, model.commit_ts),
            _reread(model, read_range, read_range.commit_ts),
        )
        assert bool(later_versions) == (affects_all_keys or current != before)
        if later_versions:
            # Report the current state of the smallest changed key; system records sort first.
            key = min(version.name[2] for version in later_versions)
            latest = [version for version in later_versions if version.name[2] == key][-1]
            unchanged = Expectation.UNCHANGED_SINCE.value
            precondition = Precondition(*latest.name, unchanged, read_range.commit_ts)
            exists = latest.kind != Kind.TOMBSTONE
            return (Conflict(precondition, latest.version, latest.commit_ts, exists),)
    return None


def _reread(model, read_range, at):
    versions = model.agent(read_range.namespace, read_range.agent_id, at)
    return {
        version.name[2]: version.version
        for version in versions
        if is_read(read_range, version.name[2])
    }


def is_read(read_range, key):
    if not key.startswith(read_range.prefix) or key[:1] == "\x00":
        return False
    if read_range.reverse:
        return key >= read_range.last and (not read_range.after or key < read_range.after)
    return key > read_range.after and (not read_range.last or key <= read_range.last)


def _check_system_record(model, txn):
    if max(txn.metadata.caused_by, default=0) > model.commit_ts:
        return Reason.FUTURE_POINT
    label_exists = {}
    for operation in txn.operations:
        name = name_of(operation)
        if not system_records.is_system_record(*name[1:]):
            continue
        deletes = operation.kind == Kind.TOMBSTONE
        value = None if deletes else json.loads(operation.value)
        if operation.key == system_records.FORK:
            return _check_fork(model, operation, *value)
        if operation.key == system_records.REMOVED:
            return None if model.agent_exists(*name[:2]) else Reason.AGENT_NOT_FOUND
        if operation.key == system_records.ERASED:
            if name[:2] not in model.generations_by_agent:
                return Reason.AGENT_NOT_FOUND
            # The bound is exclusive, so it may be the erasure's own commit.
            if value[2] > model.commit_ts + 1:
                return Reason.FUTURE_POINT
        if operation.key.startswith(system_records.LABEL):
            last = model.get(name, model.commit_ts)
            exists = last is not None and last.kind != Kind.TOMBSTONE
            if deletes and not label_exists.get(name, exists):
                return Reason.LABEL_NOT_FOUND
            if not deletes and model.commit_ts < value < system_records.OWN_COMMIT:
                return Reason.FUTURE_POINT
            written = {name[:2] for name in map(name_of, txn.operations) if name[2][:1] != "\x00"}
            if not deletes and name[:2] not in written and not model.agent_exists(*name[:2]):
                return Reason.AGENT_NOT_FOUND
            label_exists[name] = not deletes
        if (
            operation.agent_id == system_records.CURSORS
            and not deletes
            and value[0] > model.commit_ts
        ):
            return Reason.FUTURE_POINT
    return None


def _check_fork(model, operation, parent, point):
    if model.agent_exists(operation.namespace, operation.agent_id):
        return Reason.AGENT_EXISTS
    if point > model.commit_ts:
        return Reason.FUTURE_POINT
    if not model.agent(operation.namespace, parent, point, model.commit_ts):
        return Reason.AGENT_NOT_FOUND
    forks = model.lineage(operation.namespace, parent, model.commit_ts, point)
    for fork in forks:
        if model.generation_at(operation.namespace, fork.parent_id, fork.commit_ts).after > point:
            return Reason.AGENT_NOT_FOUND
    if len(forks) >= limits.FORK_DEPTH_MAX:
        return Reason.TOO_LARGE
    return None
