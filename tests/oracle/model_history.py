"""The reference model's history queries. `last` is the latest commit_ts that a query can see."""

import json

from statehouse_server.core import system_records
from statehouse_server.core.model import Expectation, Kind

from tests.oracle.model_rejections import is_read


def events(model, last, namespace=None, agent_id=None, start_ts=1, end_ts=None, **filters):
    """(commit_ts, time, txn id, [(name, version, kind, value)]) of each event in scope.

    `filters` may filter by prefix, run_id or caused_by.
    """
    matching = []
    prefix = filters.get("prefix", "")
    until = last if end_ts is None else min(end_ts, last)
    for commit_ts, time_us, txn in model.commits[:last]:
        if not start_ts <= commit_ts <= (last if end_ts is None else end_ts):
            continue
        if filters.get("run_id") and not _belongs_to_run(
            model, commit_ts, namespace, filters["run_id"]
        ):
            continue
        if filters.get("caused_by") and filters["caused_by"] not in txn.metadata.caused_by:
            continue
        operations = [
            (operation.name, operation.version, *operation.in_event)
            for operation in _in_scope(model, commit_ts, until, last, namespace, agent_id, prefix)
            if not prefix or _affects(operation, prefix)
        ]
        if operations or (namespace is None and not prefix):
            matching.append((commit_ts, time_us, txn.txn_id, operations))
    return matching


def _belongs_to_run(model, commit_ts, namespace, run_id):
    touched = {version.name[0] for version in model.versions if version.commit_ts == commit_ts}
    return model.commits[commit_ts - 1][2].metadata.run_id == run_id and namespace in touched


def _affects(version, prefix):
    """Whether an operation may change a key with this prefix."""
    _, agent_id, key = version.name
    if key == system_records.ERASED:
        erased_key, erased_prefix, _ = json.loads(version.value)
        if erased_key:
            return erased_key.startswith(prefix)
        return erased_prefix.startswith(prefix) or prefix.startswith(erased_prefix)
    return key in (system_records.FORK, system_records.REMOVED) or (
        key.startswith(prefix) and agent_id[:1] != "\x00"
    )


def later_erasures(model, versions, commit_ts, prefix):
    """The erasure at this commit, if an ancestor made it and it covers one of these versions."""
    return [
        erasure
        for erasure, generations, selection in model.erasures
        if erasure.commit_ts == commit_ts
        and all(version.commit_ts != commit_ts for version in versions)
        and any(
            version.is_selected(*selection)
            and version.name[2].startswith(prefix)
            and not generations.isdisjoint(version.read_through[:-1])
            for version in versions
        )
    ]


def _in_scope(model, commit_ts, until, last, namespace, agent_id, prefix):
    if agent_id is not None:
        versions = model.last_versions(namespace, agent_id, until, last)
        versions += later_erasures(model, versions, commit_ts, prefix)
    else:
        versions = [
            version
            for version in model.versions
            if namespace is None or (version.name[0] == namespace and version.name[1][:1] != "\x00")
        ]
    return [version for version in versions if version.commit_ts == commit_ts and version.in_event]


def versions(model, name, start_ts, end_ts, last):
    """(record, writer, txn id, metadata) of each version in the range, the oldest first."""
    rows = []
    for version in model.history(name, min(end_ts, last), last):
        if version.commit_ts >= start_ts:
            txn = model.commits[version.commit_ts - 1][2]
            rows.append((version.record(), version.name[1], txn.txn_id, txn.metadata))
    return rows


def blame(model, namespace, agent_id, prefix, at, last):
    """The last version of each live key and of each field, as (field, version, writer)."""
    rows = []
    for record in model.scan(namespace, agent_id, prefix, at, last):
        set_by, fields = {}, {}
        for version in model.of((namespace, agent_id, record.key), at, last):
            before, fields = fields, _fields(version)
            for field in fields:
                if field not in before or before[field] != fields[field]:
                    set_by[field] = (version.version, version.name[1])
        rows.append((record, [(field, *set_by[field]) for field in fields]))
    return rows


def _fields(version):
    value = json.loads(version.value) if version.kind == Kind.JSON else None
    if not isinstance(value, dict):
        return {}
    return {field: json.dumps(part, sort_keys=True) for field, part in value.items()}


def explain(model, name, at, last):
    """{commit_ts: (distance, reads)} of all causes of the key, found by brute force."""
    start = model.get(name, at, last)
    causes = {}
    frontier, distance = {start.commit_ts} if start else set(), 0
    while frontier:
        next_frontier = set()
        for commit_ts in frontier:
            reads = _reads(model, commit_ts)
            causes[commit_ts] = (distance, reads)
            next_frontier |= {read[4] for read in reads} | set(
                model.commits[commit_ts - 1][2].metadata.caused_by
            )
        frontier, distance = next_frontier - set(causes) - {0}, distance + 1
    return causes


def _reads(model, commit_ts):
    reads = []
    for precondition in model.commits[commit_ts - 1][2].preconditions:
        name = (precondition.namespace, precondition.agent_id, precondition.key)
        if precondition.expectation != Expectation.VERSION or "\x00" in (name[1][:1], name[2][:1]):
            continue
        previous = model.get(name, commit_ts - 1) if precondition.number else None
        reads.append((*name, precondition.number, previous.commit_ts if previous else 0))
    for read_range in model.commits[commit_ts - 1][2].ranges:
        agent = (read_range.namespace, read_range.agent_id)
        records = model.scan(*agent, read_range.prefix, read_range.commit_ts)
        reads += [
            (*agent, record.key, record.version, record.commit_ts)
            for record in (reversed(records) if read_range.reverse else records)
            if is_read(read_range, record.key)
        ]
    return reads


def diff(model, namespace, agent, a, other, b, prefix, last):
    """(key, record or None, record or None) of each key whose value differs."""
    left = {record.key: record for record in model.scan(namespace, agent, prefix, a, last)}
    right = {record.key: record for record in model.scan(namespace, other, prefix, b, last)}
    return [
        (key, left.get(key), right.get(key))
        for key in sorted(left.keys() | right.keys(), key=str.encode)
        if _content(left.get(key)) != _content(right.get(key))
    ]


def _content(record):
    return None if record is None else (record.kind, record.value)
