"""Forks, labels, erasures and all history queries agree with the reference model.

A random log of system records and writes is applied both in random batches and entry by entry,
which must produce the same rows. Then two views are queried at every commit_ts that they cover.
Seeds are reproducible.
"""

import itertools
import os
import tempfile
from collections import Counter
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from random import Random

import pytest
from statehouse_server.core import limits
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Committed, Kind, Metadata
from statehouse_server.core.system_records import (
    CURSORS,
    ERASED,
    OWN_COMMIT,
    Cursor,
    Erasure,
    Fork,
    Label,
    Removal,
)
from statehouse_server.storage.mvcc import records

from tests.helpers.chain import check_chain
from tests.helpers.failure_context import failure_context
from tests.helpers.seeds import seeds_of
from tests.oracle import model_history
from tests.oracle.memory_store import MemoryStore
from tests.oracle.model import Model
from tests.oracle.observations import event_summary, observed
from tests.oracle.paging import in_pages
from tests.oracle.stores import OnRocksDB
from tests.oracle.writing import (
    START_US,
    add,
    append,
    create,
    delete,
    entry_body,
    read_range,
    submission,
    system_operation,
    transaction,
    version_is,
    write,
)

RAM_DISK = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None

NAMESPACES = ("default", "n")
AGENTS = ("a", "f", "f\x00", "g", "h")
KEYS = ("k", "k/1", "z")
LABELS = ("l", "l/1")
VALUES = (
    *(
        b"1",
        b"1.0",
        b"true",
        b'"1"',
        b"null",
        b"[]",
        b"{}",
        b'{"x":1}',
        b'{ "x" : 1 }',
        b'{"x":1.0}',
    ),
    *(
        b'{"y":2,"x":1}',
        b'{"x":true,"y":2}',
        b'{"y":{"b":1,"a":[]}}',
        b'{"y":{"a":[],"b":1},"x":1}',
    ),
)


@pytest.fixture(autouse=True, scope="module")
def _small_steps():
    """These agents have few keys, so lower the thresholds for tombstone skips and erasure steps."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "ERASURE_ROWS_MAX", 2)
        patch.setattr(records, "_DELETED_MAX", 1)
        yield


class LogGenerator:
    """Generates a random log, guided by the model so that most transactions commit."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.model = Model()
        self.sequence = 0
        self.clock_us = START_US

    def batches(self):
        """Returns batches of log entries: (time, transactions, the model's results).

        An erasure ends its batch, because the agent is unavailable until it completes.
        """
        for _ in self._random_range(8):
            batch = []
            for _ in self._random_range(3):
                batch.append(self._log_entry())
                if self.erases:
                    break
            yield batch

    def _log_entry(self):
        self.clock_us += 1000
        transactions, results = [], []
        self.erases = False
        for _ in self._random_range(6):
            if self.erases:
                break
            transactions.append(self._transaction())
            # Each transaction is generated from the state after the previous ones.
            results += self.model.apply([(transactions[-1], 0, 0)], self.clock_us)
            self.erases = transactions[-1].operations[0].key == ERASED
        return self.clock_us, transactions, results

    def _random_range(self, maximum):
        return range(self.random.randint(1, maximum))

    def _pick(self, *choices):
        return self.random.choice(choices)

    def _recent_commit_ts(self):
        """A recent commit_ts: often the last one, and sometimes one just past it."""
        offset = self._pick(-1, *[0] * 5, *range(1, 6))
        return max(1, self.model.commit_ts - offset)

    def _agents(self, namespace):
        return [
            agent
            for agent_namespace, agent in self.model.generations_by_agent
            if agent_namespace == namespace
        ]

    def _transaction(self):
        self.sequence += 1
        namespace = self._pick("default", *NAMESPACES)
        agent = self._pick("a", *AGENTS, *self._agents(namespace) * 3)
        agent = "a" if agent == CURSORS else agent
        preconditions = []
        if self._pick(True, False):
            key = self._pick(*KEYS)
            last = self.model.get((namespace, agent, key), self.model.commit_ts)
            number = self._pick(0, *[0 if last is None else last.version] * 5)
            preconditions = [version_is(key, number, namespace=namespace, agent=agent)]
        causes = {
            self._recent_commit_ts() for _ in range(self._pick(0, 0, 1, 2)) if self.model.commit_ts
        }
        return transaction(
            *self._operations(namespace, agent),
            sequence=self.sequence,
            preconditions=preconditions,
            ranges=self._ranges(namespace, agent),
            metadata=Metadata(run_id=self._pick("", "r", "r\x00"), caused_by=tuple(causes)),
            txn_id=f"t{self.sequence}",
        )

    def _ranges(self, namespace, agent):
        """Sometimes a range read of this agent, usually a fresh one."""
        if self._pick(True, True, False):
            return []
        reverse, bounds = (
            self._pick(True, False),
            sorted([self._pick("", *KEYS), self._pick(*KEYS)]),
        )
        after, last = bounds[::-1] if reverse else bounds
        fields = {"namespace": namespace, "agent": agent, "commit_ts": self._recent_commit_ts() - 1}
        return [read_range("", after=after, last=last, reverse=reverse, **fields)]

    def _operations(self, namespace, agent):
        names = {"namespace": namespace, "agent": agent}
        kind = self._pick(
            *["write"] * 5, "label", "cursor", "raw", "remove", "erase", *["fork"] * 4
        )
        if kind == "fork" and self.model.commit_ts:
            agents = [name for name in self._agents(namespace) if name != CURSORS]
            new = self._pick(*[name for name in AGENTS if name not in agents] * 4, agent)
            parent = self._pick(*agents * 3, *agents[-1:] * 12, "nobody")
            return [
                system_operation(
                    Fork(parent, self._recent_commit_ts()), namespace=namespace, agent=new
                )
            ]
        if kind == "remove":
            return [system_operation(Removal(), **names)]
        if kind == "erase":
            before = self._pick(0, 0, self._recent_commit_ts())
            scope = self._pick({"key": self._pick(*KEYS)}, {"prefix": "k"}, {})
            if not (scope or before) and self.sequence % 2:
                return [system_operation(Erasure(), **names), system_operation(Removal(), **names)]
            return [system_operation(Erasure(**scope, before=before), **names)]
        if kind == "label":
            point = self._pick(0, OWN_COMMIT, *[self._recent_commit_ts()] * 3)
            first = system_operation(Label(self._pick(*LABELS), point), **names)
        elif kind == "cursor":
            cursor = Cursor(
                self._pick(*LABELS), self._recent_commit_ts(), "a", "k", self._pick(False, True)
            )
            first = system_operation(cursor, **names)
        elif kind == "raw":
            first = write(self._pick(*KEYS), b'{"x":1}', kind=Kind.BYTES, **names)
        else:
            first = write(self._pick(*KEYS), self._pick(*VALUES), **names)
        operations = [delete("k", **names), write("k", b'{"x":1}', **names), write("z", agent="a")]
        operations += [add("z", 5, **names), create("k/1", b"2", **names), append("k/", **names)]
        return [first, *[self._pick(*operations) for _ in range(self._pick(0, 0, 1, 2))]]


def compare_log(seed, store):
    """Applies a log to several stores, and compares their rows and query results."""
    generator, unbatched, views = LogGenerator(seed), MemoryStore(), []
    for batch in generator.batches():
        entries = [
            entry_body(*[submission(txn) for txn in transactions], at_us=at_us)
            for at_us, transactions, _ in batch
        ]
        results = store.apply(*entries)
        assert results == [unbatched.apply(entry)[0] for entry in entries]
        assert [[observed(result) for result in entry_results] for entry_results in results] == [
            expected for _, _, expected in batch
        ]
        while unbatched.head.erasures:
            assert store.apply(entry_body(erases=True)) == unbatched.apply(entry_body(erases=True))
        views.append(store.view())
    # A view opened halfway must not see later commits, although the model has them all.
    for view in (*views[: len(views) // 2][-1:], views[-1]):
        compare(view, generator.model, view.commit_ts)
        check_chain(view)
    for view in views:
        view.close()
    return unbatched.rows.tables


def compare(view, model, last):
    for namespace, agent in itertools.product(NAMESPACES, AGENTS):
        compare_states(view, model, last, namespace, agent)
        compare_agent_history(view, model, last, namespace, agent)
        assert view.lineage(namespace, agent) == model.lineage(namespace, agent, last)
        assert view.forks(namespace, agent, 100) == model.forks(namespace, agent, last)
        assert view.forks(namespace, agent, 1) == model.forks(namespace, agent, last)[:1]
        labels = model.labels(namespace, agent, last)
        assert list(view.labels(namespace, agent)) == labels
        by_name = {row.name: row.commit_ts for row in labels}
        for name in LABELS:
            assert view.label(namespace, agent, name) == by_name.get(name)
    for namespace in NAMESPACES:
        compare_namespace(view, model, last, namespace)
    compare_events(view, model, last)


def compare_states(view, model, last, namespace, agent):
    for at in range(last + 1):
        for key in KEYS:
            assert view.get(namespace, agent, key, at) == model.get(
                (namespace, agent, key), at, last
            )
        for prefix in ("", "k/"):
            records = model.scan(namespace, agent, prefix, at, last)
            assert list(view.scan(namespace, agent, prefix, at)) == records
            keys = [record.key for record in records]
            assert list(view.keys(namespace, agent, prefix, at)) == keys
            newest = sorted(records, key=lambda record: -record.committed_at_us)[:2]
            assert list(filter(None, view.recent_keys(namespace, agent, prefix, at, 2))) == newest
            read = partial(view.scan, namespace, agent, prefix, at)
            assert in_pages(read, reverse=False) == records
            assert in_pages(read, reverse=True) == records[::-1]
    for key, version in itertools.product(KEYS, range(6)):
        name = (namespace, agent, key)
        assert view.get_version(*name, version) == model.get_version(name, version, last)


def compare_namespace(view, model, last, namespace):
    assert list(view.agents(namespace)) == model.agents(namespace, last)
    cursors = model.cursors(namespace, last)
    assert list(view.cursors(namespace)) == cursors
    for name in LABELS:
        actual = view.cursor(namespace, name)
        assert actual == next((row for row in cursors if row.name == name), actual)
        assert actual is None or actual.exists == (actual in cursors)
        versions = model.of((namespace, CURSORS, name), last)
        assert (0 if actual is None else actual.version) == len(versions)
    for (agent, other), prefix in itertools.product(itertools.product(AGENTS, AGENTS), ("", "k")):
        for a, b in ((last, last), (last // 2, last), (last, 0)):
            rows = view.diff(namespace, agent, a, other, b, prefix)
            expected = model_history.diff(model, namespace, agent, a, other, b, prefix, last)
            assert [(row.key, row.a, row.b) for row in rows] == expected


def compare_agent_history(view, model, last, namespace, agent):
    for key in KEYS:
        name = (namespace, agent, key)
        for first, end in ((1, last), (last // 2, last), (0, last // 2), (last, last + 5)):
            expected = model_history.versions(model, name, first, end, last)
            for newest_first in (False, True):
                rows = list(view.versions(*name, first, end, newest_first))
                versions = [(row.record, row.agent_id, row.txn_id, row.metadata) for row in rows]
                assert versions == (expected[::-1] if newest_first else expected)
        for at in (last, last // 2):
            expected = model_history.explain(model, name, at, last)
            causes = list(filter(None, view.explain(*name, at)))
            assert {
                row.event.commit_ts: (row.distance, [_read(read) for read in row.reads])
                for row in causes
            } == expected
            order = [(row.distance, -row.event.commit_ts) for row in causes]
            assert order == sorted(order)
            assert list(filter(None, view.explain(*name, at, limit=2))) == causes[:2]
    for at, prefix in itertools.product((last, last // 2), ("", "k")):
        expected = model_history.blame(model, namespace, agent, prefix, at, last)
        with_fields = list(view.blame(namespace, agent, prefix, at, fields=True))
        assert [_blame_summary(row) for row in with_fields] == expected
        without_fields = list(view.blame(namespace, agent, prefix, at))
        assert [row.last for row in without_fields] == [row.last for row in with_fields]


def compare_events(view, model, last):
    scopes = [(None, None), *[(namespace, None) for namespace in NAMESPACES]]
    scopes += itertools.product(NAMESPACES, AGENTS)
    filters = [{}, {"prefix": "k"}, {"run_id": "r"}, {"run_id": "r\x00"}]
    filters += [{"caused_by": cause} for cause in range(1, last + 1, 3)]
    for (namespace, agent), selection in itertools.product(scopes, filters):
        if selection.get("run_id") and namespace is None:
            continue
        for first, end in ((1, None), (last // 2, last), (0, last // 2)):
            expected = model_history.events(model, last, namespace, agent, first, end, **selection)
            events = list(view.events(namespace, agent, first, end, **selection))
            assert [event_summary(event) for event in events] == expected
            backwards = view.events(namespace, agent, first, end, newest_first=True, **selection)
            assert list(backwards) == events[::-1]


def _read(read):
    return read.namespace, read.agent_id, read.key, read.version, read.commit_ts


def _blame_summary(row):
    fields = [(entry.field, entry.version, entry.agent_id) for entry in row.fields]
    return row.last.record, fields


@pytest.mark.slow
def test_random_logs_in_memory():
    for seed in range(40):
        with failure_context(f"seed {seed}"):
            store = MemoryStore()
            rows = compare_log(seed, store)
            assert store.rows.tables == rows


@pytest.mark.slow
def test_random_logs_on_rocksdb():
    for seed in range(100, 110):
        with ExitStack() as stack:
            stack.enter_context(failure_context(f"seed {seed}"))
            directory = stack.enter_context(tempfile.TemporaryDirectory(dir=RAM_DISK))
            store = stack.enter_context(closing(OnRocksDB(Path(directory))))
            rows = compare_log(seed, store)
            assert store.tables() == rows


@pytest.mark.seeded
@pytest.mark.parametrize("seed", seeds_of("test_logs_never_seen_before", fresh=100))
def test_fresh_random_logs(seed):
    store = MemoryStore()
    rows = compare_log(seed, store)
    assert store.rows.tables == rows


@pytest.mark.slow
def test_generated_logs_cover_the_interesting_cases():
    """Forks of forks, at points within the same batch, occur often enough."""
    coverage = Counter()
    for seed in range(40):
        generator = LogGenerator(seed)
        for batch in generator.batches():
            results = [result for _, _, results in batch for result in results]
            coverage.update(
                outcome if isinstance(outcome, Reason) else type(outcome).__name__
                for outcome in results
            )
            commits = [outcome.commit_ts for outcome in results if isinstance(outcome, Committed)]
            for generation in itertools.chain(*generator.model.generations_by_agent.values()):
                is_new = (
                    generation.first_commit_ts in commits
                    and generation.fork
                    and generation.fork[1] in commits
                )
                coverage["fork of what the same batch wrote"] += bool(is_new)
                coverage["name reused"] += generation.after > 0 and generation.first_commit_ts > 0
        last = generator.model.commit_ts
        coverage["erased"] += len(generator.model.erased)
        for namespace, agent in generator.model.generations_by_agent:
            coverage[len(generator.model.lineage(namespace, agent, last)), "deep"] += 1
    assert coverage["Committed"] > 300, coverage
    rare = "fork of what the same batch wrote", "name reused", "erased", (2, "deep"), (3, "deep")
    assert min(coverage[case] for case in rare) > 5, coverage
    reasons = (Reason.FUTURE_POINT, Reason.LABEL_NOT_FOUND, Reason.AGENT_EXISTS)
    for reason in (*reasons, Reason.AGENT_NOT_FOUND, "tuple"):
        assert coverage[reason] > 3, coverage
