"""The reference model's history queries."""

from __future__ import annotations

import json

from statehouse_server.core import system_records
from statehouse_server.core.model import Expectation, Kind

from tests.oracle.model_rejections import is_read


def events(model, last, namespace=None, agent_id=None, start_ts=1, end_ts=None, **filters):
    """(commit_ts, time, txn id, [(name, version, kind, value)]) of each event in scope.

    `filters` may filter by prefix, run_id or caused_by.
    """
    actual = []
    prefix = filters.get("prefix", "")
    until = last if end_ts is None else min(end_ts, last)
    for commit_ts, time_us, created in model.commits[:last]:
        if not start_ts <= commit_ts <= (last if end_ts is None else end_ts):
            continue
        if filters.get("run_id") and not _of_run(model, commit_ts, namespace, filters["run_id"]):
            continue
        if filters.get("caused_by") and filters["caused_by"] not in created.metadata.caused_by:
            continue
        operations = [
            (item.name, item.version, *item.in_event)
            for item in _in_scope(model, commit_ts, until, last, namespace, agent_id, prefix)
            if not prefix or _affects(item, prefix)
        ]
        if operations or (namespace is None and not prefix):
            actual.append((commit_ts, time_us, created.txn_id, operations))
    return actual


def _of_run(model, commit_ts, namespace, run_id):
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


def _later_erasures(model, versions, commit_ts, prefix):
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
        versions += _later_erasures(model, versions, commit_ts, prefix)
    else:
        versions = [
            version
            for version in model.versions
            if namespace is None or (version.name[0] == namespace and version.name[1][:1] != "\x00")
        ]
    return [version for version in versions if version.commit_ts == commit_ts and version.in_event]


def versions(model, name, start_ts, end_ts, last):
    """(record, writer, txn id, metadata) of each version in the range, the oldest first."""
    actual = []
    for item in model.history(name, min(end_ts, last), last):
        if item.commit_ts >= start_ts:
            created = model.commits[item.commit_ts - 1][2]
            actual.append((item.record(), item.name[1], created.txn_id, created.metadata))
    return actual


def blame(model, namespace, agent_id, prefix, at, last):
    """Of each live key: its last version and that of each field, as (field, version, writer)."""
    observed = []
    for record in model.scan(namespace, agent_id, prefix, at, last):
        set_by, fields = {}, {}
        for item in model.of((namespace, agent_id, record.key), at, last):
            before, fields = fields, _fields(item)
            for field in fields:
                if field not in before or before[field] != fields[field]:
                    set_by[field] = (item.version, item.name[1])
        observed.append((record, [(field, *set_by[field]) for field in fields]))
    return observed


def _fields(version):
    value = json.loads(version.value) if version.kind == Kind.JSON else None
    if not isinstance(value, dict):
        return {}
    return {field: json.dumps(part, sort_keys=True) for field, part in value.items()}


def explain(model, name, at, last):
    """{commit_ts: (distance, reads)} of all causes of the key, found by brute force."""
    start = model.get(name, at, last)
    actual = {}
    frontier, distance = {start.commit_ts} if start else set(), 0
    while frontier:
        beyond = set()
        for commit_ts in frontier:
            reads = _reads(model, commit_ts)
            actual[commit_ts] = (distance, reads)
            beyond |= {read[4] for read in reads} | set(
                model.commits[commit_ts - 1][2].metadata.caused_by
            )
        frontier, distance = beyond - set(actual) - {0}, distance + 1
    return actual


def _reads(model, commit_ts):
    actual = []
    for request in model.commits[commit_ts - 1][2].preconditions:
        name = (request.namespace, request.agent_id, request.key)
        if request.expectation != Expectation.VERSION or "\x00" in (name[1][:1], name[2][:1]):
            continue
        created = model.get(name, commit_ts - 1) if request.number else None
        actual.append((*name, request.number, created.commit_ts if created else 0))
    for item in model.commits[commit_ts - 1][2].ranges:
        agent = (item.namespace, item.agent_id)
        records = model.scan(*agent, item.prefix, item.commit_ts)
        actual += [
            (*agent, record.key, record.version, record.commit_ts)
            for record in (reversed(records) if item.reverse else records)
            if is_read(item, record.key)
        ]
    return actual


def diff(model, namespace, item, a, other, b, prefix, last):
    """(key, record or None, record or None) of each key whose value differs."""
    left = {record.key: record for record in model.scan(namespace, item, prefix, a, last)}
    right = {record.key: record for record in model.scan(namespace, other, prefix, b, last)}
    return [
        (key, left.get(key), right.get(key))
        for key in sorted(left.keys() | right.keys(), key=str.encode)
        if _held(left.get(key)) != _held(right.get(key))
    ]


def _held(record):
    return None if record is None else (record.kind, record.value)
