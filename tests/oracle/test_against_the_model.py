"""The engine and views, on RocksDB and in memory, agree with the reference model.

Hypothesis drives all three with the same log entries: commits, conflicts, retries with equal and
different content, acknowledgements, clock jumps in both directions, restarts and snapshot installs.
"""

import itertools
import os
import shutil
import tempfile
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)
from msgspec import structs
from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core import codec, limits
from statehouse_server.core.model import Expectation, Kind
from statehouse_server.storage.mvcc import records
from statehouse_server.storage.state_store import StateStore

from tests.helpers.chain import check_chain
from tests.oracle.memory_store import MemoryStore
from tests.oracle.model import Model
from tests.oracle.model_history import events as events_of
from tests.oracle.observations import event_summary, observed
from tests.oracle.paging import in_pages
from tests.oracle.writing import (
    START_US,
    add,
    append,
    client_id,
    create,
    delete,
    entry_body,
    expect,
    read_range,
    submission,
    transaction,
    write,
)

# Durability is not tested here, so use a RAM disk if there is one.
RAM_DISK = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None

NAMESPACES = ("default", "n", "n\x00")
AGENTS = ("a", "a:b", "a\x00b")
KEYS = ("k", "k/1", "k/1\x00", "k\x00", "b:k", "é", "\U0001f600", "z")
PREFIXES = ("", "k", "k/", "k\x00", "é")
NAMES = list(itertools.product(NAMESPACES, AGENTS, KEYS))

EXPECTATIONS = (Expectation.VERSION, Expectation.ABSENT, Expectation.UNCHANGED_SINCE)

names = st.sampled_from(NAMES)
values = st.one_of(
    st.integers(0, 99).map(lambda number: (Kind.JSON, str(number).encode())),
    st.binary(max_size=4).map(lambda raw: (Kind.BYTES, raw)),
    st.just(None),
)


@pytest.fixture(autouse=True, scope="module")
def _skip_tombstones_early():
    """These agents have few keys, so skip tombstones after a single deleted key."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(records, "_DELETED_MAX", 1)
        yield


def operation(name, value, action):
    namespace, agent, key = name
    names = {"namespace": namespace, "agent": agent}
    if action is add:
        return add(key, value or 2**62, **names)
    if value is None:
        return delete(key, **names)
    return action(key, value[1], kind=value[0], **names)


def precondition(name, expectation, number):
    return expect(name[2], expectation, number, namespace=name[0], agent=name[1])


operations = st.lists(
    st.one_of(
        st.builds(operation, names, values, st.sampled_from((write, write, append, create))),
        st.builds(operation, names, st.integers(-9, 9), st.just(add)),
    ),
    max_size=4,
)
preconditions = st.lists(
    st.builds(precondition, names, st.sampled_from(EXPECTATIONS), st.integers(0, 8)), max_size=2
)
ranges = st.lists(
    st.builds(
        lambda name, prefix, bounds, reverse, commit_ts: read_range(
            prefix,
            after=bounds[0],
            last=bounds[1],
            reverse=reverse,
            commit_ts=commit_ts,
            namespace=name[0],
            agent=name[1],
        ),
        names,
        st.sampled_from(PREFIXES),
        st.tuples(st.sampled_from(("", *KEYS)), st.sampled_from(("", *KEYS))),
        st.booleans(),
        st.integers(0, 8),
    ),
    max_size=2,
)
attempts = st.builds(
    lambda ops, preconditions, read, client, sequence, acknowledged, txn_id: (
        transaction(
            *ops,
            client=client,
            sequence=sequence,
            preconditions=preconditions,
            ranges=read,
            txn_id=str(txn_id),
        ),
        min(acknowledged, sequence - 1),
    ),
    operations,
    preconditions,
    st.just([]) | ranges,
    st.integers(1, 3),
    st.integers(1, 12),
    st.integers(0, 12),
    st.integers(0, 1),
)
steps_us = st.sampled_from(
    [0, 1, 1000, -5000, limits.DEDUP_WINDOW_US // 2, limits.DEDUP_WINDOW_US + 1]
)


class Histories(RuleBasedStateMachine):
    """Applies one history to the model and both stores."""

    @initialize()
    def start(self):
        self.directory = Path(tempfile.mkdtemp(dir=RAM_DISK))
        self.clock_us = START_US
        self.model, self.memory = Model(), MemoryStore()
        self.store = self._open()
        self.index = 0
        self.sent = []
        self.clients = {number: (number, 0) for number in (1, 2, 3)}
        self.held = []

    def teardown(self):
        for view, _ in getattr(self, "held", []):
            view.close()
        if hasattr(self, "store"):
            self.store.close()
            shutil.rmtree(self.directory)

    def _open(self):
        return StateStore(self.directory / "state", now_us=lambda: self.clock_us)

    @rule(entries=st.lists(st.tuples(st.lists(attempts, max_size=4), steps_us), max_size=3))
    def commit(self, entries):
        self._apply(
            [
                ([self._record_attempt(*attempt) for attempt in attempts], step)
                for attempts, step in entries
            ]
        )

    def _record_attempt(self, txn, acknowledged):
        number, born_at = self.clients[int.from_bytes(txn.client_id, "big")]
        txn = structs.replace(txn, client_id=client_id(number))
        self.sent.append((txn, born_at, acknowledged))
        return self.sent[-1]

    @rule(data=st.data(), step_us=steps_us)
    def retry(self, data, step_us):
        if self.sent:
            retries = data.draw(st.lists(st.sampled_from(self.sent), max_size=3))
            self._apply([(retries, step_us)])

    def _apply(self, entries):
        raft_entries, bodies, expected = [], [], []
        for attempts, step_us in entries:
            self.clock_us += step_us
            encoded = [
                submission(txn, born_at=born_at, acknowledged=acknowledged)
                for txn, born_at, acknowledged in attempts
            ]
            expected.append(self.model.apply(attempts, self.clock_us))
            self.index += 1
            bodies.append(entry_body(*encoded, at_us=self.clock_us))
            raft_entries.append(Entry(self.index, 1, codec.encode_entry_body(bodies[-1])))
        results = self.store.apply(raft_entries, Position(self.index, 1), None)
        # The same log in different batches must produce the same rows.
        unbatched = [self.memory.apply(entry)[0] for entry in bodies]
        assert results == unbatched
        assert [
            [observed(result) for result in entry_results] for entry_results in results
        ] == expected
        assert self.store.head == self.memory.head
        self._renew_clients()

    def _renew_clients(self):
        """Like the SDK, starts a new session for a client that is too old."""
        for slot, (number, born_at) in self.clients.items():
            is_expired = client_id(number) not in self.model.sessions
            if is_expired and born_at < self.model.floor:
                self.clients[slot] = (number + 10, self.model.commit_ts)

    @rule()
    def restart(self):
        if not self.held:
            self.store.close()
            self.store = self._open()

    @rule()
    def install_checkpoint(self):
        self.store.checkpoint(self.directory / "copy")
        self.store.install(self.directory / "copy")

    @rule()
    def hold_a_view(self):
        self.held.append((self.store.view(), self.model.commit_ts))
        if len(self.held) > 2:
            self.held.pop(0)[0].close()

    @invariant()
    def reads_agree(self):
        if not hasattr(self, "store"):
            return
        with closing(self.store.view()) as view, closing(self.memory.view()) as memory:
            self._compare(view, self.model.commit_ts)
            self._compare(memory, self.model.commit_ts)
            check_chain(view)
        for view, commit_ts in self.held:
            self._compare(view, commit_ts)

    @invariant()
    def rows_agree(self):
        if not hasattr(self, "store"):
            return
        for table, rows in self.memory.rows.tables.items():
            if table != table.META:
                assert dict(self.store._database.forward(table, b"", b"")) == rows, table

    def _compare(self, view, last):
        model = self.model
        assert view.commit_ts == last
        assert list(view.namespaces()) == model.namespaces(last)
        for at in {None, 0, last // 2, last}:
            point = last if at is None else at
            for name in NAMES[:: 1 + last % 3]:
                assert view.get(*name, at) == model.get(name, point)
            for namespace, agent in itertools.product(NAMESPACES, AGENTS):
                for prefix in PREFIXES:
                    records = model.scan(namespace, agent, prefix, point)
                    assert list(view.scan(namespace, agent, prefix, at)) == records
                    keys = [record.key for record in records]
                    assert list(view.keys(namespace, agent, prefix, at)) == keys
                    read = partial(view.keys, namespace, agent, prefix, at)
                    assert in_pages(read, reverse=False) == keys
                    assert in_pages(read, reverse=True) == keys[::-1]
        for name in NAMES[::5]:
            for version in range(4):
                expected = model.get_version(name, version, last)
                assert view.get_version(*name, version) == expected
        self._compare_history(view, last)

    def _compare_history(self, view, last):
        model = self.model
        scopes = [(None, None), ("default", None), ("n\x00", None), ("default", "a:b"), ("n", "a")]
        for namespace, agent in scopes:
            for start_ts, end_ts in ((1, last), (0, last // 2), (last // 2, None)):
                until = last if end_ts is None else end_ts
                expected = events_of(model, last, namespace, agent, start_ts, until)
                events = list(view.events(namespace, agent, start_ts, end_ts))
                assert [event_summary(event) for event in events] == expected
                backwards = view.events(namespace, agent, start_ts, end_ts, newest_first=True)
                assert list(backwards) == events[::-1]
        for namespace in NAMESPACES:
            assert list(view.agents(namespace)) == model.agents(namespace, last)
        for time_us in (-1, 0, START_US, self.clock_us // 2 + START_US // 2, 2**62):
            assert view.resolve_time(time_us) == model.resolve_time(time_us, last)
        for _, time_us, _ in model.commits[-3:]:
            for near in (time_us - 1, time_us, time_us + 1):
                assert view.resolve_time(near) == model.resolve_time(near, last)


Histories.TestCase.settings = settings(
    max_examples=30,
    stateful_step_count=12,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
TestHistories = pytest.mark.slow(pytest.mark.timeout(240)(Histories.TestCase))


def test_a_few_histories():
    run_state_machine_as_test(Histories, settings=settings(TestHistories.settings, max_examples=5))
