"""Compares what a client reads with the oracle. Nothing here writes."""

import json
import re
from contextlib import contextmanager
from dataclasses import astuple
from itertools import takewhile

import statehouse.models
from msgspec import structs
from statehouse.errors import TrimmedError
from statehouse.models import replay_state
from statehouse_server.core import access, system_records
from statehouse_server.core.attributes import Attributes
from statehouse_server.core.model import Kind, Operation

import statehouse
from tests.oracle import model_attributes, model_history, writing
from tests.oracle.sdk_model import NAMESPACE, identity, value_of

TEXT = re.compile(r"<([a-zA-Z]{24})>")
"""Each written text is random and unique, so that it can be searched for."""
ERASED = "erased"
PADDING = "." * 2**20
"""Makes a value large."""


def abridged(text):
    return text.replace(PADDING, "<padding>")


def check(subject, actual, expected):
    if actual != expected:
        raise AssertionError(
            abridged(f"{subject}\n  actual:   {actual!r}\n  expected: {expected!r}")
        )


def require(condition, subject):
    if not condition:
        raise AssertionError(abridged(subject))


def texts_of(versions):
    return {text for version in versions for text in TEXT.findall(version.value.decode())}


def attachment_for(value, note):
    """An attachment that can be searched for: it has the value's text in the opposite case."""
    return abridged(f"{note} {value}").swapcase().encode()


def operation_of(operation):
    """Converts an operation of a replayed event to the oracle's form."""
    names = {"namespace": operation.namespace, "agent": operation.agent_id}
    match change := operation.system_change:
        case None if operation.deleted:
            return writing.delete(operation.key, **names)
        case None:
            write = writing.write(operation.key, json.dumps(operation.value).encode(), **names)
            return structs.replace(write, attachment=operation.attachment)
        case statehouse.models.UserChange() | statehouse.models.RoleChange():
            key = f"{change.kind}/{change.name}"
            return Operation(access.NAMESPACE, access.AGENT, key, Kind.JSON.value, b"null")
        case statehouse.models.AttributesChange():
            return writing.system_operation(Attributes(change.attributes, change.sort_key), **names)
        case statehouse.models.ErasureChange():
            return writing.system_operation(
                system_records.Erasure(change.key, change.prefix, change.before), **names
            )
    kind = getattr(system_records, type(change).__name__.removesuffix("Change"))
    fields = {name: getattr(change, name) for name in kind.__struct_fields__}
    return writing.system_operation(kind(**fields), **names)


def _summary(record):
    """Summarizes an SDK result or an oracle record."""
    if record is None:
        return None, 0, 0, False
    is_result = isinstance(record, statehouse.StateResult | statehouse.KeyVersion)
    value = record.value if is_result else value_of(record)
    return value, record.version, record.commit_ts, record.erased


def summaries(records):
    return [(record.key, *_summary(record)) for record in records]


@contextmanager
def _trimmed_only_if(is_allowed, context):
    try:
        yield
    except TrimmedError as error:
        if not is_allowed():
            raise AssertionError(f"retention must keep {context}: {error}") from error


def check_reads(client, model, agent, at, key, prefix, *, verified):
    """Reads of keys and lists, now (`at` is None) or at an earlier point."""
    context = f"agent {agent!r} at {at}, key {key!r}, prefix {prefix!r}"
    options = {"at": at, "verified": verified}
    records = model.records(agent, prefix, at)

    def may_be_trimmed():
        return at is not None and model.may_be_trimmed(agent, at)

    with _trimmed_only_if(may_be_trimmed, context):
        result = client.get_state(agent, key, **options)
        check(f"get, {context}", _summary(result), _summary(model.record(agent, key, at)))
        check("the last commit", result.served_at, model.commit_ts if at is None else at)
    with _trimmed_only_if(may_be_trimmed, context):
        results = client.scan_prefix(agent, prefix, **options)
        check(f"scan, {context}", summaries(results), summaries(records))
        check(
            f"attachments, {context}",
            [result.attachment for result in results],
            [model.attachment(agent, record.key, at) for record in records],
        )
        page = client.list_keys(agent, prefix=prefix, limit=2, reverse=True, **options)
        check(f"last page, {context}", page, [record.key for record in reversed(records)][:2])
        groups = {re.match(f"{prefix}[^/]*/?", record.key)[0] for record in records}
        listed = client.list_keys(agent, prefix=prefix, delimiter="/", **options)
        check(f"keys with a delimiter, {context}", listed, sorted(groups))
        recent = client.tooling.recent_keys(agent, prefix, limit=2, **options)
        by_time = sorted(results, key=lambda result: result.committed_at, reverse=True)
        check(f"recent keys, {context}", summaries(recent), summaries(by_time[:2]))


def check_attributes(client, model, agent, at, visible):
    """The attributes of one agent, and searches among those that this client may read."""
    expected = model_attributes.pairs_of(model, NAMESPACE, agent, at or model.commit_ts)
    with _trimmed_only_if(lambda: at and model.may_be_trimmed(agent, at), f"{agent!r} at {at}"):
        actual = client.get_attributes(agent, at=at)
        check(f"attributes of {agent!r} at {at}", actual, _values_by_name(expected))
    for where, prefix in (((), ""), (expected[:2], agent[:1])):
        check(
            f"agents with {where} and prefix {prefix!r}",
            [
                (found.agent_id, found.attributes, found.sort_key, found.commit_ts)
                for found in client.find_agents(_values_by_name(where), prefix=prefix)
            ],
            [
                (name, _values_by_name(pairs), *position)
                for name, pairs, *position in model_attributes.find(model, NAMESPACE, where, prefix)
                if name in visible
            ],
        )


def _values_by_name(pairs):
    return {name: [value for other, value in pairs if other == name] for name, _ in pairs}


def check_diff(client, model, agent, at, other):
    last = model.commit_ts
    expected = model_history.diff(model, NAMESPACE, agent, at, other, last, "", last)
    with _trimmed_only_if(lambda: model.may_be_trimmed(agent, at), f"{agent!r} at {at}"):
        changes = client.diff(agent, at, other=other).keys
        check(
            f"diff of {agent!r} at {at} and {other!r} now",
            [(change.key, _summary(change.before), _summary(change.after)) for change in changes],
            [(key, _summary(before), _summary(after)) for key, before, after in expected],
        )


def _check_retained(subject, model, actual, expected):
    """Both map identities to contents, in order. Only what retention may trim can be missing."""
    required = {
        version: content
        for version, content in expected.items()
        if version in actual or version not in model.trimmable
    }
    if list(actual.items()) != list(required.items()):
        different = {v for v in actual | required if actual.get(v, ()) != required.get(v, ())}
        sides = [{v: side[v] for v in side if v in different} for side in (actual, required)]
        check(f"{subject}, where they differ", *sides)
        check(f"{subject}, the order", list(actual), list(required))


def check_history(client, model, agent, key, *, verified):
    last = model.commit_ts
    actual = {
        (version.agent_id, key, version.commit_ts, version.version): _summary(version)
        for version in client.history(agent, key, verified=verified)
        if not version.trimmed
    }
    versions = model.history((NAMESPACE, agent, key), last, last)
    expected = {identity(version): _summary(version.record()) for version in versions}
    _check_retained(f"history of {key!r} in {agent!r}", model, actual, expected)


def _replayed_contents(events):
    """The content of each operation that is not trimmed, by its identity."""
    contents = {}
    for event in events:
        for operation in event.operations:
            if not operation.trimmed:
                stored = operation_of(operation)
                content = ERASED if operation.erased else value_of(stored)
                contents[stored.agent_id, stored.key, event.commit_ts, operation.version] = content
    return contents


def check_events(subject, model, events, expected_events):
    actual = _replayed_contents(events)
    expected = {
        (*name[1:], commit_ts, version): (
            ERASED if value == ERASED.encode() else json.loads(value or "null")
        )
        for commit_ts, _, _, operations in expected_events
        for name, version, _, value in operations
    }
    _check_retained(subject, model, actual, expected)


def _omitted_erasures(model, agent, prefix, events):
    """The commits of ancestors' erasures that a replay omits, because all they cover is trimmed."""
    replayed = _replayed_contents(events).keys()
    trimmed = model.trimmable.keys() - replayed
    versions = model.last_versions(NAMESPACE, agent, model.commit_ts, model.commit_ts)
    retained = [version for version in versions if identity(version) not in trimmed]
    omitted = set()
    for erasure, _, _ in model.erasures:
        covered_any = model_history.later_erasures(model, versions, erasure.commit_ts, prefix)
        still_covers = model_history.later_erasures(model, retained, erasure.commit_ts, prefix)
        if covered_any and not still_covers and identity(erasure) not in replayed:
            omitted.add(erasure.commit_ts)
    return omitted


def check_replay(client, model, agent, prefix):
    events = list(client.replay(agent, prefix=prefix, with_before=True))
    expected = model_history.events(model, model.commit_ts, NAMESPACE, agent, prefix=prefix)
    omitted = _omitted_erasures(model, agent, prefix, events)
    expected = [event for event in expected if event[0] not in omitted]
    check_events(f"replay of {agent!r}, prefix {prefix!r}", model, events, expected)
    replayed = replay_state(events).records.values()
    subject = f"replay_state of {agent!r}, prefix {prefix!r}"
    check(subject, summaries(replayed), summaries(model.records(agent, prefix)))
    texts = set(TEXT.findall(repr([event.operations for event in events])))
    check(
        f"erased values in the replay of {agent!r}", texts - texts_of(model.reachable(agent)), set()
    )


def _writers_of_value(model, versions):
    """The commit that wrote the last value, and the attaches after which that may be lost."""
    writers = set()
    for version, before in zip(reversed(versions), [*reversed(versions[:-1]), None], strict=True):
        if not version.is_attach or before.erased:
            return {*writers, version.commit_ts}
        if identity(before) in model.trimmable:
            writers.add(version.commit_ts)
    return writers


def check_blame(client, model, agent):
    last = model.commit_ts
    expected = model_history.blame(model, NAMESPACE, agent, "", last, last)
    entries = client.blame(agent)
    check(f"blame of {agent!r}", [row.key for row in entries], [row.key for row, _ in expected])
    for blamed, (_, fields) in zip(entries, expected, strict=True):
        versions = model.of((NAMESPACE, agent, blamed.key), last)
        writers = _writers_of_value(model, versions)
        require(blamed.last.commit_ts in writers, f"blame in {agent!r}: {blamed}, not {writers}")
        if all(identity(version) not in model.trimmable for version in versions):
            # The node does not parse large values, so it cannot tell which fields they had.
            # A field's origin is known if the version before it and all later ones are small.
            # Version numbers can have gaps under a reused name.
            small = list(takewhile(lambda v: len(v.value) <= len(PADDING), reversed(versions)))
            origins = {v.version for v in (small if len(small) == len(versions) else small[:-1])}
            known = [field for field in fields if field[1] in origins]
            check(
                f"blame of the fields of {blamed.key!r} in {agent!r}",
                sorted((f.field, f.version, f.agent_id) for f in blamed.fields.values()),
                sorted(known),
            )


def check_explain(client, model, agent, key):
    explanation = client.explain(agent, key)
    texts = set(TEXT.findall(repr(explanation)))
    check(
        f"erased values in explain of {key!r} in {agent!r}", texts - texts_of(model.versions), set()
    )
    if key in model.state(agent):
        root = explanation.root.commit_ts
        writers = _writers_of_value(model, model.of((NAMESPACE, agent, key), model.commit_ts))
        require(root in writers, f"explain of {key!r} in {agent!r}: {root}, not {writers}")


def _may_see_label(name, visible):
    """A merge's label names its source, so only a reader of that agent is shown it."""
    kind, _, source = name.partition("/")
    if kind == "merged-keys":
        return json.loads(source)[0] in visible
    return kind != "merged" or source in visible


def check_system_records(client, model, agent, visible):
    last = model.commit_ts
    labels = model.labels(NAMESPACE, agent, last)
    check(
        f"labels of {agent!r}",
        {label.name: label.commit_ts for label in client.labels.list(agent)},
        {label.name: label.commit_ts for label in labels if _may_see_label(label.name, visible)},
    )
    check(
        f"ownerships of {agent!r}",
        [astuple(ownership) for ownership in client.ownerships.list(agent)],
        [structs.astuple(ownership) for ownership in model.ownerships(agent)],
    )
    held = {lease.name: lease.commit_ts for lease in client.leases.list(agent)}
    check(f"leases of {agent!r}", held, model.leases(agent))
    if model.exists(agent):
        lineage = client.lineage(agent)
        forks = [fork for fork in model.forks(NAMESPACE, agent, last) if fork.agent_id in visible]
        for subject, actual, expected in (
            ("ancestry", lineage.ancestry, model.lineage(NAMESPACE, agent, last)),
            ("forks", lineage.forks, forks),
        ):
            check(
                f"{subject} of {agent!r}",
                [(f.agent_id, f.parent_id, f.commit_ts, f.forked_at) for f in actual],
                [(f.agent_id, f.parent_id, f.commit_ts, f.forked_at) for f in expected],
            )


def check_agents(client, model, visible):
    """`visible`: the names that this client may read, sorted."""
    check("agents", client.list_agents(), [name for name in visible if model.exists(name)])
    check("live agents", client.list_agents(live=True), [n for n in visible if model.records(n)])
    removed = [name for name in visible if model.generations(name) and not model.exists(name)]
    check("removed agents", client.list_agents(removed=True), removed)


def check_log(client, model):
    """Checks that the log matches the oracle's, and that both node and client verify it."""
    expected = model_history.events(model, model.commit_ts, NAMESPACE)
    check_events("replay of the namespace", model, client.replay(), expected)
    result = list(client.integrity.verify())[-1]
    require(result.finished and result.ok, f"verify: {result}")
    proofs = statehouse.check_events(client.replay(everything=True, with_proof=True), complete=True)
    require(proofs.ok, f"proofs: {proofs}")


def check_still_erased(restored, original):
    """Checks that every version erased in the original is also erased after a restore."""
    for name, generations in restored.generations_by_agent.items():
        for generation, original_generation in zip(
            generations, original.generations_by_agent.get(name, ()), strict=False
        ):
            erased = {
                identity(version) for version in original_generation.versions if version.erased
            }
            values = {identity(version) for version in generation.versions if version.kind}
            check(
                f"erased values of {name[1]!r} that the restore brought back",
                erased & values,
                set(),
            )


def texts_in_files(directory, texts, skipped=None):
    """Returns the texts that occur in any file under the directory, except under `skipped`.

    Compression keeps the first occurrence of a random text, except perhaps for its ends.
    """
    present = set()
    for path in directory.rglob("*"):
        if skipped in path.parents:
            continue
        try:
            data = path.read_bytes().rstrip(b"\0")
        except (FileNotFoundError, IsADirectoryError):
            continue
        for text in texts - present:
            if any(text[start : start + 12].encode() in data for start in (0, 6, 12)):
                present.add(text)
    return present
