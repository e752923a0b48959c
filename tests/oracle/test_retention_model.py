"""Compares histories with retention rules to the same histories without them.

Every read returns the correct result or reports that it was trimmed. It is never trimmed while a
rule, a label, a fork or a cursor needs it, which retention_model.py derives from the documentation.
"""

from random import Random

import pytest
from statehouse_server.core import limits, system_records
from statehouse_server.core.apply.engine import Engine
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Committed
from statehouse_server.core.system_records import Cursor, Erasure, Fork, Label, Removal, Rule

from tests.helpers.chain import check_chain
from tests.helpers.selection import slow
from tests.oracle.memory_store import EngineView, MemoryStore
from tests.oracle.retention_model import HOUR_US, Limits, Pin, RetentionModel
from tests.oracle.stores import InMemory, OnRocksDB
from tests.oracle.writing import START_US, Writer, delete, entry_body, system_operation, write

MINUTE_US = 60 * 1_000_000
KEYS = ["a", "b", "hb/1"]
TRIMMED = "trimmed"
SCOPES = [(agents, keys) for agents in ("", "x", "f") for keys in ("", "h", "hb/")]
LIMITS = [
    Limits(),
    Limits(versions=1),
    Limits(versions=2),
    Limits(versions=4),
    Limits(max_age_us=3 * HOUR_US),
    Limits(versions=2, max_age_us=6 * HOUR_US),
    Limits(versions=1, whole_names=True),
    Limits(versions=3, whole_names=True),
    Limits(max_age_us=5 * HOUR_US, whole_names=True),
]


class StorePair:
    """The same commits on a store that trims, and on one that never does."""

    def __init__(self, seed, store, untrimmed):
        self.random = Random(seed)
        self.store, self.untrimmed = store, untrimmed
        self.writer = Writer()
        self.now_us = START_US
        self.agents = ["x", "y"]
        self.cursors = {}
        self.times = [0]
        self.entries = []
        self.model = RetentionModel()

    def commit(self, *operations):
        entry = entry_body(self.writer.submit(*operations), at_us=self.now_us)
        (result,), (reference,) = self.apply(entry), self.untrimmed.apply(entry)[0]
        assert result == reference
        assert isinstance(result, Committed), result
        self.times.append(self.now_us)
        return result.commit_ts

    def step(self):
        draw = self.random.random
        agent = self.random.choice(self.agents)
        last = len(self.times) - 1
        if draw() < 0.15:
            self.now_us += self.random.choice([1, 10, 50]) * MINUTE_US
        roll = draw()
        if roll < 0.6 or not last:
            self.write(agent)
        elif roll < 0.7:
            self.label(agent, self.random.choice(["l", "m"]), self.random.randrange(last + 1))
        elif roll < 0.74 and len(self.agents) < 6:
            self.fork(agent, last)
        elif roll < 0.78:
            self.set_cursor(self.random.choice(["r", "s"]), agent, self.random.randrange(last + 1))
        elif roll < 0.8:
            self.remove(agent)
        elif roll < 0.82:
            self.erase(agent)
        elif roll < 0.85:
            scope = self.random.choice(["", "x"]), self.random.choice(["", "hb/"])
            retention = self.random.choice([(1, 0), (2, 0), (0, 3 * HOUR_US), (0, 0)])
            self.set_rule(scope, Limits(*retention))
        else:
            self.trim()

    def write(self, agent):
        keys = self.random.sample(KEYS, self.random.choice([1, 1, 2]))
        value = str(self.random.randrange(10**6)).encode()
        operations = []
        for key in keys:
            is_write = self.random.random() < 0.85
            operations.append(
                write(key, value, agent=agent) if is_write else delete(key, agent=agent)
            )
        commit_ts = self.commit(*operations)
        for key in keys:
            self.model.write(agent, key, commit_ts, self.now_us)

    def set_rule(self, scope, kept):
        self.commit(
            system_operation(
                Rule(*scope, kept.versions, kept.max_age_us, whole_names=kept.whole_names)
            )
        )
        self.model.rules[scope] = kept

    def delete_rule(self, scope):
        self.commit(system_operation(Rule(*scope, deleted=True)))
        del self.model.rules[scope]

    def label(self, agent, name, point):
        with self.untrimmed.view() as view:
            if not agent_exists(view, agent):
                return
            exists = view.label("default", agent, name) is not None
        if point == 0 and not exists:
            return
        if self.is_allowed(system_operation(Label(name, point), agent=agent)):
            self.commit(system_operation(Label(name, point), agent=agent))
            # Point 0 deletes the label, and refers to no version.
            self.model.labels[agent][name] = Pin(agent, point)

    def set_cursor(self, name, agent, through):
        self.commit(system_operation(Cursor(name, through, agent_id=agent)))
        self.model.cursors[name] = agent, through
        scope = "default", agent, through + 1
        with self.store.view() as view:
            # A cursor may point at trimmed history; nothing further may be trimmed.
            self.cursors[name] = scope if attempt(events, view, *scope) != TRIMMED else None

    def fork(self, agent, last):
        fork_name = f"f{len(self.agents)}"
        point = self.random.randrange(1, last + 1)
        with self.untrimmed.view() as view:
            first_commits = {row.agent_id: row.first_commit_ts for row in view.agents("default")}
        if first_commits.get(agent, last + 1) <= point and fork_name not in first_commits:
            fork = system_operation(Fork(agent, point), agent=fork_name)
            if self.is_allowed(fork) and self.commit(fork):
                self.agents.append(fork_name)
                self.model.forks[fork_name] = Pin(agent, point)

    def is_allowed(self, operation):
        """Whether the store accepts a system record; it may reject only trimmed points.

        This is a dry run: a stored rejection would make the two stores differ.
        """
        probe = Writer(99 + self.writer.sequence).submit(operation)
        engine = Engine(EngineView(self.store.rows, self.store.store.head))
        (result,) = engine.apply(entry_body(probe, at_us=self.now_us), 10**9)
        agent = operation.agent_id
        system_record = system_records.decode_system_record(
            agent, operation.key, operation.kind, operation.value
        )
        target = system_record.parent_id if isinstance(system_record, Fork) else agent
        with self.store.view() as view:
            values = (
                [read(view, target, key, system_record.commit_ts) for key in KEYS]
                if system_record.commit_ts
                else []
            )
        if isinstance(result, Committed):
            assert TRIMMED not in values
            return True
        assert result.reason == Reason.TRIMMED
        return False

    def remove(self, agent):
        with self.untrimmed.view() as view:
            if not agent_exists(view, agent):
                return
        commit_ts = self.commit(system_operation(Removal(), agent=agent))
        self.model.remove(agent, commit_ts, self.now_us)

    def erase(self, agent):
        before = self.random.choice([0, 0, self.random.randrange(len(self.times))])
        scope = self.random.choice([{"key": self.random.choice(KEYS)}, {}])
        with self.untrimmed.view() as view:
            if not view.has_agent("default", agent):
                return
        self.commit(system_operation(Erasure(**scope, before=before), agent=agent))
        self.model.erase(agent, scope.get("key"), before)
        while self.store.store.head.erasures or self.untrimmed.store.head.erasures:
            self.apply(entry_body(at_us=self.now_us, erases=True))
            self.untrimmed.apply(entry_body(at_us=self.now_us, erases=True))

    def trim(self, steps=None):
        self.model.trim(self.now_us)
        for _ in range(steps or self.random.randrange(1, 20)):
            self.apply(entry_body(at_us=self.now_us, trims=True))
            self.untrimmed.apply(entry_body(at_us=self.now_us))

    def apply(self, entry):
        self.entries.append(entry)
        return self.store.apply(entry)[0]

    # -- Invariants

    def check(self):
        assert self.store.store.head.chain_hash == self.untrimmed.store.head.chain_hash
        with self.store.view() as view, self.untrimmed.view() as reference:
            check_chain(view)
            for agent in self.agents:
                self.check_agent(agent, view, reference)
            self.check_events(view, reference)
        self.check_kept_versions()

    def check_kept_versions(self):
        """Nothing is trimmed that the documentation promises to keep."""
        with self.store.view() as view, self.untrimmed.view() as reference:
            for version in self.model.kept_versions():
                place = version.agent, version.key, version.commit_ts
                assert read(view, *place) == read(reference, *place), (version, self.model.rules)

    def check_agent(self, agent, view, reference):
        last = view.commit_ts
        first_commits = {row.agent_id: row.first_commit_ts for row in reference.agents("default")}
        # A fork of an old point may inherit a label whose point was trimmed.
        pinned = {
            row.commit_ts
            for row in reference.labels("default", agent)
            if row and row.set_at >= first_commits[agent]
        }
        pinned |= {fork.commit_ts for fork in reference.forks("default", agent, 100)}
        for key in KEYS:
            latest = reference.get("default", agent, key)
            assert view.get("default", agent, key) == latest
            for at in range(1, last + 1):
                expected, actual = read(reference, agent, key, at), read(view, agent, key, at)
                assert actual in (expected, TRIMMED), (agent, key, at)
                if at in pinned or self.times[at] >= self.now_us - HOUR_US:
                    assert actual == expected, (agent, key, at)
            for version in range(1, (latest.version if latest else 0) + 1):
                expected = attempt(reference.get_version, "default", agent, key, version)
                assert attempt(view.get_version, "default", agent, key, version) in (
                    expected,
                    TRIMMED,
                )
            remaining = [row for row in view.versions("default", agent, key) if row]
            all_versions = [row for row in reference.versions("default", agent, key) if row]
            assert [row for row in remaining if not row.record.trimmed] == [
                row for row in all_versions if row in remaining
            ]
            assert len(remaining) == len(all_versions) or any(
                row.record.trimmed for row in remaining
            )
        for at in range(1, last + 1):
            expected = list(reference.keys("default", agent, at=at))
            assert attempt(lambda at=at: list(view.keys("default", agent, at=at))) in (
                expected,
                TRIMMED,
            )

    def check_events(self, view, reference):
        last = view.commit_ts
        for scope in [(), ("default",), *[("default", agent) for agent in self.agents]]:
            all_events = {event.commit_ts: event for event in reference.events(*scope) if event}
            for first in [1, last // 2, last - 3]:
                required = [event for ts, event in all_events.items() if ts >= first]
                names = scope if len(scope) == 2 else (*scope, *[None] * (2 - len(scope)))
                actual = attempt(
                    lambda names=names, first=first: [
                        event
                        for event in view.events(*names, max(first, 1), complete=True)
                        if event
                    ]
                )
                assert actual in (required, TRIMMED)
            backward = [
                event.commit_ts for event in view.events(*names, newest_first=True) if event
            ]
            remaining = [event.commit_ts for event in view.events(*names, read_ahead=5) if event]
            assert remaining == backward[::-1]
            assert set(remaining) <= set(all_events)
        through, previous = 0, bytes(32)
        for link in view.links():
            assert (link.trimmed_from or link.commit_ts, link.previous_hash) == (
                through + 1,
                previous,
            )
            through, previous = link.commit_ts, link.hash
        assert previous == reference.chain_head

    def check_cursors(self):
        """Readers get every event that their cursors have not passed, with its values."""
        with self.store.view() as view, self.untrimmed.view() as reference:
            for scope in filter(None, self.cursors.values()):
                assert events(view, *scope) == events(reference, *scope)

    def check_rows(self):
        """A store that applies the same log in different batches has the same rows."""
        other = MemoryStore()
        entries = list(self.entries)
        while entries:
            count = self.random.randrange(1, 8)
            other.apply(*entries[:count])
            del entries[:count]
        assert other.head == self.store.store.head
        assert other.rows.tables == self.store.tables() | {Table.META: {}}


def events(view, namespace, agent, first):
    return [event for event in view.events(namespace, agent, first, complete=True) if event]


def agent_exists(view, agent):
    return any(row.agent_id == agent for row in view.agents("default"))


def attempt(call, *arguments):
    """The result of a read, or TRIMMED."""
    try:
        return call(*arguments)
    except RequestError as failure:
        if failure.reason == Reason.TRIMMED and failure.earliest:
            return TRIMMED
        raise


def read(view, agent, key, at):
    return attempt(view.get, "default", agent, key, at)


def run(seed, store, untrimmed, steps):
    pair = StorePair(seed, store, untrimmed)
    for number in range(steps):
        pair.step()
        if number % 50 == 49:
            pair.check()
    pair.now_us += 5 * HOUR_US
    pair.commit(write("end", agent="end"))
    pair.trim(150)
    pair.check()
    pair.check_cursors()
    pair.check_rows()
    return store.store.head.trimmed


@pytest.mark.parametrize("seed", range(8))
def test_overlapping_rules_keep_what_the_documentation_promises(seed, tmp_path):
    pair = StorePair(seed, InMemory(tmp_path), InMemory(tmp_path))
    pair.set_rule(("", ""), Limits(versions=1 + seed % 2))
    for scope in pair.random.sample(SCOPES[1:], 4):
        pair.set_rule(scope, pair.random.choice(LIMITS))
    for _ in range(5):
        for _ in range(20):
            pair.step()
        pair.now_us += pair.random.choice([40, 90, 200]) * MINUTE_US
        pair.commit(write("end", agent="end"))
        pair.trim()
        pair.check_kept_versions()
        if pair.random.random() < 0.3:
            pair.delete_rule(pair.random.choice(sorted(pair.model.rules)))
    assert pair.store.store.head.trimmed


@pytest.mark.parametrize("seed", [0, *slow(range(1, 12))])
def test_every_read_is_correct_or_reports_trimming(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "TRIMMED_OPERATIONS_MAX", 1 + seed % 9)
    monkeypatch.setattr(limits, "TRIMMED_PINS_MAX", 1 + seed % 4)
    run(seed, InMemory(tmp_path), InMemory(tmp_path), 100)


@pytest.mark.parametrize("seed", [8, *slow(range(9, 13))])
def test_freeing_the_keys_of_removed_agents_changes_no_read(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "TRIMMED_OPERATIONS_MAX", 1 + seed % 5)
    monkeypatch.setattr(limits, "TRIMMED_PINS_MAX", 1 + seed % 2)
    pair = StorePair(seed, InMemory(tmp_path), InMemory(tmp_path))
    pair.set_rule(("", ""), Limits(versions=1))
    for _ in range(4):
        for _ in range(12):
            pair.step()
        for agent in pair.random.sample(pair.agents, 2):
            pair.remove(agent)
        pair.now_us += 5 * HOUR_US
        pair.commit(write("end", agent="end"))
        pair.trim()
        pair.check()
        pair.trim(100)
    pair.check()
    pair.check_cursors()
    pair.check_rows()


@pytest.mark.slow
def test_on_rocksdb(tmp_path):
    (tmp_path / "whole").mkdir()
    store, untrimmed = OnRocksDB(tmp_path), OnRocksDB(tmp_path / "whole")
    try:
        assert run(1, store, untrimmed, 100)
    finally:
        store.close()
        untrimmed.close()
