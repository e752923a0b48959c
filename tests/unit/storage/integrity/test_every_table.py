"""No table can be altered so that `verify` passes and a read changes (guarantee G14).

Each table is either in `FORGED_VALUES`, and then attacked here, or in `NOT_CHECKED`.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec import structs
from statehouse._values import manifests
from statehouse_server.core import codec, generations, system_records
from statehouse_server.core.access import User
from statehouse_server.core.apply.retention import watermarks
from statehouse_server.core.attributes import AgentQuery, AttributesUpdate, HistoryQuery
from statehouse_server.core.erasures import DONE, decode_job, encode_job
from statehouse_server.core.errors import InvariantViolation, RequestError
from statehouse_server.core.keys import (
    META_STATE,
    SUFFIX_BYTES,
    Table,
    agent_key,
    decode_record_suffix,
    latest_key,
    names,
    number_of,
    record_key,
    u64,
)
from statehouse_server.core.large_values import PartAddress
from statehouse_server.core.model import (
    BeginUpload,
    Committed,
    IdempotencyKey,
    Kind,
    Metadata,
    Submission,
    UploadPart,
    UploadValue,
)
from statehouse_server.core.system_records import Cursor, Erasure, Fork, Label, Lease, Removal, Rule
from statehouse_server.storage.table_rows import MissingRowError
from statehouse_server.storage.views import StateView

from tests.oracle.stores import InMemory
from tests.oracle.writing import (
    append,
    create,
    delete,
    entry_body,
    system_operation,
    transaction,
    version_is,
    write,
)
from tests.unit.storage.timed_history import HOUR_US, History

NOT_CHECKED = {
    # These do not follow from the history: a rejection, a touch or a renewal has no event.
    Table.SESSIONS: "sessions",
    Table.RESULTS: "sessions",
    Table.RESULT_EXPIRIES: "sessions",
    Table.IDEMPOTENCY_KEYS: "idempotency keys",
    Table.TTLS: "TTLs",
    Table.EXPIRIES: "TTLs",
    Table.LEASES: "leases",
    # Retention deletes these lazily, and no read uses them.
    Table.PINS: "pins",
}
"""The tables that `verify` does not check, each with the words by which G14 lists it."""

FUTURE = 2**60
LARGE = b"a large value"
MANIFEST = manifests.encode(LARGE, False)
TRIMMED_NAMESPACE = "chats"


# -- A store that uses every feature


def build_history():
    history = History(InMemory(None))
    for write_commits in (_values, _forks, _erasures, _uploads, _trimmed, _last_commits):
        write_commits(history)
    return history


def _values(history):
    history.commit(write("k", b"1"), write("gone", b"1"), write("k", b"1", agent="b"))
    metadata = Metadata(actor="bot", run_id="run", caused_by=(1,))
    reads = [version_is("k", 1, agent="b")]
    history.commit(write("k", b"2"), append("log/"), metadata=metadata, preconditions=reads)
    history.now_us -= HOUR_US  # The leader's clock steps back, so the next commits share a time.
    history.commit(delete("gone"), system_operation(Label("start", 2)))
    history.commit(create("k"), metadata=Metadata(run_id="skipped"))
    history.now_us += HOUR_US
    history.commit(system_operation(AttributesUpdate(set=(("user", "ada"),))))


def _forks(history):
    history.commit(system_operation(Fork("a", 5), agent="fork"))
    history.commit(write("k", b"3", agent="fork"))
    history.commit(system_operation(Removal(), agent="b"))
    history.commit(system_operation(Fork("a", 2), agent="b"))
    history.commit(write("k", b"4", agent="b"))


def _erasures(history):
    def erase(*operations):
        history.commit(*operations)
        while history.store.store.head.erasures:
            history.store.apply(entry_body(at_us=history.now_us, erases=True))

    history.commit(write("k", agent="eve"), write("j", agent="eve"))
    history.commit(system_operation(Label("before", 11), agent="eve"))
    erase(system_operation(Erasure(), agent="eve"))
    history.commit(write("k", b"5", agent="eve"))
    erase(system_operation(Erasure(prefix="log/"), agent="fork"))
    history.commit(write("k", agent="left"))
    erase(system_operation(Erasure(), agent="left"), system_operation(Removal(), agent="left"))


def _uploads(history):
    def submit(upload, txn=None, key=None):
        encoded = codec.encode_transaction(txn) if txn else b""
        submission = Submission(0, 0, encoded, upload=upload, idempotency_key=key)
        (result,) = history.store.commit(codec.encode_submission(submission), at_us=history.now_us)
        assert isinstance(result, Committed), result
        return result

    for name in ("abandoned", "large"):
        result = submit(BeginUpload((UploadValue(latest_key("default", "a", name), MANIFEST),)))
        upload_id = bytes.fromhex(result.results[0].key)
        submit(UploadPart(upload_id, 0, 0, LARGE))
    txn = transaction(write("large", MANIFEST, kind=Kind.LARGE), client=2, sequence=1)
    submit(upload_id, txn, IdempotencyKey(b"d" * 16))


def _trimmed(history):
    scope = {"namespace": TRIMMED_NAMESPACE}
    history.commit(write("k", b"1", **scope), write("stays", **scope))
    for value in (b"2", b"3", b"4"):
        history.commit(write("k", value, **scope), metadata=Metadata(run_id="run", caused_by=(2,)))
    history.commit(write("k", agent="freed", **scope))
    history.commit(system_operation(Removal(), agent="freed", **scope))
    history.commit(system_operation(Rule(versions=1), **scope))
    history.trim()


def _last_commits(history):
    history.commit(system_operation(User("ada", ("admin",))))
    history.commit(system_operation(Cursor("c", 3, "a"), agent=system_records.CURSORS))
    history.commit(write("cached", ttl_us=HOUR_US), system_operation(Lease("job", "me", HOUR_US)))
    history.commit(write("k", namespace="erasing"))
    history.commit(system_operation(Erasure(), namespace="erasing"))  # This one stays unfinished.


# -- Forgeries


def _numbers_near(number):
    return [other for other in (number - 1, number + 1, FUTURE) if other >= 0]


def _changed_fields(fields, *positions):
    """Yields copies of a tuple in which one number is changed."""
    for position in positions:
        for number in _numbers_near(fields[position]):
            yield (*fields[:position], number, *fields[position + 1 :])


def _numbers(key, row):
    return map(u64, _numbers_near(number_of(row)))


def _nothing(key, row):
    return ()


def _other_bytes(key, row):
    return [row[:-1] + bytes([row[-1] ^ 1])] if row else []


def _heads(key, row):
    state = codec.decode_state(row)
    for name in state.head.__struct_fields__:
        if isinstance(number := getattr(state.head, name), int):
            for other in (0, number - 1, number + 1):
                head = structs.replace(state.head, **{name: max(other, 0)})
                yield codec.encode_state(structs.replace(state, head=head))
    head = structs.replace(state.head, rules=0, trimmed=0)
    yield codec.encode_state(structs.replace(state, head=head))


def _records(key, row):
    yield from _other_bytes(key, row)
    yield codec.encode_record_header(Kind.TOMBSTONE, codec.decode_record_header(row)[1])
    yield codec.erased_record(row)
    yield watermarks.trimmed_record(row, with_digest=True)


def _latest_rows(key, row):
    version, commit_ts, kind, time_us = latest = codec.decode_latest(row)
    forged = [*_changed_fields(latest, 0, 1, 3), (version, commit_ts, int(not kind), time_us)]
    forged.append((1, FUTURE, kind, time_us))
    return [codec.encode_latest(*fields) for fields in forged]


def _generations(key, row):
    # Not `version`: G14 lists the version number of a removed agent's keys as not checked.
    generation = generations.decode_agent(row)
    for fields in _changed_fields(generation, 0, 2, 3):
        yield generations.encode_agent(generations.AgentGeneration(*fields))
    yield generations.encode_agent(generation._replace(parent_id="eve"))


def _erasure_rows(key, row):
    if key.startswith(DONE):
        return [agent_key("default", "a")]
    job = decode_job(row)
    forged = [structs.replace(job, commit_ts=number) for number in _numbers_near(job.commit_ts)]
    return map(encode_job, [*forged, structs.replace(job, prefix=b"other")])


def _watermarks(key, row):
    if key == watermarks.SWEEP or len(row) < 16:
        return []
    return [u64(0) + row[8:], row[:8] + u64(0) + row[16:], u64(FUTURE) + row[8:]]


FORGED_VALUES = {
    Table.META: _heads,
    Table.EVENTS: _other_bytes,
    Table.RECORDS: _records,
    Table.LATEST: _latest_rows,
    Table.LIVE: _nothing,
    Table.AGENT_EVENTS: _numbers,
    Table.TIMES: _numbers,
    Table.AGENTS: _generations,
    Table.GENERATIONS: _generations,
    Table.NAMESPACES: _numbers,
    Table.FORKS: lambda key, row: [b"eve"],
    Table.RUNS: _nothing,
    Table.CAUSES: _nothing,
    Table.ERASURES: _erasure_rows,
    Table.TRIMMED: _watermarks,
    Table.ATTRIBUTE_INDEX: _other_bytes,
    Table.PARTS: _other_bytes,
    Table.UPLOADS: _other_bytes,
}
"""For each table, a function that returns well-formed values that a row does not have."""


def other_keys(table, key):
    """Returns well-formed keys near this one: at other commits, and under other names."""
    keys = []
    for name in re.finditer(rb"[a-z/]+(?=\x00\x01)", key):
        for other in (b"new", b"fork", b"default"):
            keys.append(key[: name.start()] + other + key[name.end() :])
    if table is Table.RECORDS:
        for suffix in _changed_fields(decode_record_suffix(key), 0, 1):
            keys.append(record_key(key[:-SUFFIX_BYTES], *suffix))
    elif re.search(rb"\x00[^\x01].{6}\Z", key, re.DOTALL):  # It ends with a number.
        keys += [key[:-8] + u64(number) for number in _numbers_near(number_of(key))]
    return keys


def forgeries(table, rows):
    """Yields dictionaries from keys to their new values; None removes a row."""
    for key, row in rows.items():
        yield from ({key: value} for value in FORGED_VALUES[table](key, row) if value != row)
        if table is Table.META:
            continue  # A node does not start without this row, and reads no other.
        yield {key: None}
        new_keys = [other for other in other_keys(table, key) if other not in rows]
        yield from ({other: row} for other in new_keys)
        yield from ({key: None, other: row} for other in new_keys[-2:])


# -- Reads


def view_of(rows):
    return StateView(rows, codec.decode_state(rows.get(Table.META, META_STATE)).head, lambda: None)


def passes_verify(rows):
    # These errors also fail the command.
    with suppress(codec.CodecError, MissingRowError):
        return not any(row.fault for row in view_of(rows).verify() if row)
    return False


class Reads:
    """Makes the reads that the API offers, for all names and points of the genuine store."""

    def __init__(self, rows):
        tables = rows.tables
        self._points = range(view_of(rows).commit_ts + 1)
        self._times_us = [
            number_of(key) + shift for key in tables[Table.TIMES] for shift in (-1, 0)
        ]
        keys = [names(key) for key in tables[Table.LATEST]]
        self._agents = sorted({key[:2] for key in keys} | {("default", "new")})
        self._keys = [key for key in keys if len(key) == 3]

    def results(self, rows):
        self._results = {}
        view = view_of(rows)
        self._results["head"] = view.commit_ts, view.committed_at_us, view.chain_head
        for read in (view.namespaces, view.links, view.events, view.access_records):
            self._read(read)
        self._read(view.erasures, 0)
        for time_us in self._times_us:
            self._read(view.resolve_time, time_us)
        for namespace in {namespace for namespace, _ in self._agents}:
            self._read_namespace(view, namespace)
        for agent in self._agents:
            self._read_agent(view, *agent)
        return self._results

    def _read_namespace(self, view, namespace):
        for read in (view.agents, view.removed_agents, view.cursors, view.rules, view.events):
            self._read(read, namespace)
        self._read(view.activity.agents, namespace, "", "", view.commit_ts + 1, 100)
        self._read(view.activity.runs, namespace, "", "", view.commit_ts + 1, 100)
        self._read(view.find_agents, AgentQuery(namespace, (("user", "ada"),)))
        self._read(view.attribute_history, HistoryQuery(namespace, (("user", "ada"),)))
        for run_id in ("run", "skipped", "new"):
            self._read(view.events, namespace, run_id=run_id)
        for cause in (1, 2, 3):
            self._read(view.events, namespace, caused_by=cause)

    def _read_agent(self, view, *agent):
        for read in (view.has_agent, view.lineage, view.labels, view.attributes, view.blame):
            self._read(read, *agent)
        self._read(view.forks, *agent, 100)
        self._read(view.events, *agent, with_reads=True, with_before=True, with_proof=True)
        self._read(view.events, *agent, newest_first=True, complete=True)
        self._read(view.activity.counts, *agent, self._points)
        self._read(view.recent_keys, *agent, "", None, 100)
        for at in self._points:
            self._read(view.scan, *agent, at=at)
        for key in {name for *owner, name in self._keys if owner == [*agent]} | {"k", "new"}:
            for read in (view.get, view.versions, view.explain):
                self._read(read, *agent, key)
            self._read(view.get_version, *agent, key, 1)
        digest = codec.value_digest(LARGE)
        self._read(view.parts.find, PartAddress(*agent, "large", 18, 1, 0, digest))

    def _read(self, read, *arguments, **options):
        try:
            result = read(*arguments, **options)
            if isinstance(result, Iterator):
                result = [item for item in result if item is not None]
        except (RequestError, MissingRowError, InvariantViolation, codec.CodecError) as error:
            result = repr(error)
        self._results[read.__qualname__, arguments, *options.items()] = result


def passes_for_trimming(table, genuine, changes):
    """G14's known gap: a row that says which or how many commits a rule has trimmed."""
    scope = agent_key(TRIMMED_NAMESPACE, "")[:-2]
    if not all(key.startswith(scope) for key in changes):
        return False
    if table is Table.RECORDS:
        return all(row is None or watermarks.is_trimmed(row) for row in changes.values())
    if table in (Table.AGENT_EVENTS, Table.GENERATIONS):
        # The values count an agent's commits, and name its first one. The keys are not exempt.
        return all(key in genuine and row is not None for key, row in changes.items())
    return table is Table.TRIMMED


# -- Tests


@pytest.fixture
def rows():
    return build_history().store.rows


def test_every_table_is_used_and_is_either_attacked_or_listed_in_the_guarantee(rows):
    assert sorted([*FORGED_VALUES, *NOT_CHECKED]) == list(Table)
    assert [table for table in Table if not rows.tables[table]] == [Table.META]
    assert passes_verify(rows)
    results = Reads(rows).results(rows)
    assert [LARGE] in results.values()
    guarantees = (Path(__file__).parents[4] / "docs/guarantees.md").read_text("utf-8")
    (gaps,) = [part for part in guarantees.split("\n\n") if "`verify` does not check" in part]
    assert [words for words in NOT_CHECKED.values() if words not in gaps] == []


SLOW_TABLES = (Table.PARTS, Table.UPLOADS)
"""Most of their forgeries are harmless, and each of those costs all reads."""


@pytest.mark.parametrize(
    "table",
    [
        pytest.param(table, id=table.name, marks=pytest.mark.slow if table in SLOW_TABLES else ())
        for table in FORGED_VALUES
    ],
)
def test_a_forgery_fails_verify_or_changes_no_read(rows, table):
    reads = Reads(rows)
    expected = reads.results(rows)
    genuine = {META_STATE: rows.state_row} if table is Table.META else rows.tables[table]
    unnoticed = []
    for changes in forgeries(table, genuine):
        forged = {key: row for key, row in (genuine | changes).items() if row is not None}
        if table is Table.META:
            rows.state_row = forged[META_STATE]
        else:
            rows.tables[table] = forged
        if not passes_for_trimming(table, genuine, changes) and passes_verify(rows):
            results = reads.results(rows)
            if changed := [read for read in expected if results[read] != expected[read]]:
                unnoticed.append((changes, changed[0]))
    assert not unnoticed, "\n".join(map(str, unnoticed))
