"""Scans skip deleted keys but never live ones, also in forks and after removals."""

import os
import tempfile
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse_server.core.system_records import Fork, Removal
from statehouse_server.storage.mvcc import records
from statehouse_server.storage.mvcc.tombstones import TombstoneRangeCache

from tests.oracle.stores import OnRocksDB
from tests.oracle.writing import Writer, delete, system_operation, write

TMPFS = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
KEYS = [f"{first}{second}" for first in "ab" for second in "012345678"]

ROW_KEYS = [bytes([number]) for number in range(1, 12)]
STEPS = st.lists(st.tuples(st.sampled_from(["put", "delete", "seek"]), st.sampled_from(ROW_KEYS)))


@pytest.fixture
def store():
    with (
        tempfile.TemporaryDirectory(dir=TMPFS) as directory,
        closing(OnRocksDB(Path(directory))) as store,
    ):
        yield store


def list_keys(view, agent, prefix="", **page):
    return [key for key in view.keys("default", agent, prefix, **page) if key is not None]


class RandomHistory:
    """Random writes, forks and removals, with the expected state of each agent."""

    def __init__(self, store, seed):
        self.store, self.random, self.writer = store, Random(seed), Writer()
        self.live_keys = {"p": {}, "f": {}, "g": {}}
        self.exists = set()
        self.views = []
        self.past = [{"p": {}, "f": {}, "g": {}}]
        """The state after each commit."""
        self.generations = {agent: [(0, 0, "", 0)] for agent in "pfg"}
        """Per agent and generation: (previous removal, fork commit, parent, fork point)."""

    def step(self):
        agent = self.random.choice("pffgg")
        if agent not in self.exists and agent != "p" and "p" in self.exists:
            parent = self.random.choice(sorted(self.exists))
            operations = [
                system_operation(Fork(parent, self.store.store.head.commit_ts), agent=agent)
            ]
            self.live_keys[agent] = dict(self.live_keys[parent])
            removed_at, *_ = self.generations[agent].pop()
            point = len(self.past) - 1
            self.generations[agent].append((removed_at, point + 1, parent, point))
        elif agent in self.exists and agent != "p" and self.random.random() < 0.04:
            operations = [system_operation(Removal(), agent=agent)]
            self.live_keys[agent] = {}
            self.exists.discard(agent)
            self.generations[agent].append((len(self.past), 0, "", 0))
        else:
            keys = self.random.sample(KEYS, self.random.choice((1, 3, 9)))
            is_delete = self.random.random() < 0.7
            operations = [(delete if is_delete else write)(key, agent=agent) for key in keys]
            for key in keys:
                self.live_keys[agent].pop(key, None)
                if not is_delete:
                    self.live_keys[agent][key] = True
        if not operations[0].key.startswith("\x00removed"):
            self.exists.add(agent)
        self.store.commit(self.writer.submit(*operations))
        self.past.append({agent: dict(keys) for agent, keys in self.live_keys.items()})

    def at(self, agent, commit_ts):
        """The state of an agent, or of its parent before the fork."""
        _, forked_at, parent, point = [
            generation for generation in self.generations[agent] if generation[0] <= commit_ts
        ][-1]
        if commit_ts < forked_at:
            return self.at(parent, min(commit_ts, point))
        return self.past[commit_ts][agent]

    def check_past(self, view):
        at = max(0, len(self.past) - self.random.randint(1, 40))
        for agent in "pfg":
            assert list_keys(view, agent, "a", at=at) == sorted(
                key for key in self.at(agent, at) if key[0] == "a"
            )

    def check(self, view, live_keys):
        agent, prefix = self.random.choice("pfg"), self.random.choice(("", "a", "b", "a3"))
        reverse, after = self.random.random() < 0.5, self.random.choice(("", prefix + "4"))
        expected = [
            key
            for key in sorted(live_keys[agent], reverse=reverse)
            if key.startswith(prefix) and (not after or (key < after if reverse else key > after))
        ]
        assert list_keys(view, agent, prefix, after=after, reverse=reverse) == expected


@pytest.mark.extended
@pytest.mark.parametrize("deleted_max", [1, 3])
def test_every_scan_returns_exactly_the_live_keys(store, monkeypatch, deleted_max):
    monkeypatch.setattr(records, "_DELETED_MAX", deleted_max)
    history = RandomHistory(store, deleted_max)
    for _ in range(150):
        history.step()
        live_keys = {agent: dict(keys) for agent, keys in history.live_keys.items()}
        history.views.append((store.view(), live_keys))
        for view, expected_state in history.views:
            history.check(view, expected_state)
            history.check(view, expected_state)
        history.check_past(history.views[-1][0])
        if len(history.views) > 3:
            history.views.pop(0)[0].close()
    for view, _ in history.views:
        view.close()


@pytest.mark.extended
@pytest.mark.parametrize("case", ["fork", "removal"])
def test_drained_prefix_is_scanned_once(store, monkeypatch, case):
    writer = Writer()
    keys = [f"job/{number:04}" for number in range(1000)]
    store.commit(writer.submit(*[write(key) for key in keys], write("z")))
    if case == "fork":
        store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
        store.commit(writer.submit(*[delete(key, agent="f") for key in keys]))
    else:
        store.commit(writer.submit(system_operation(Removal())))
        store.commit(writer.submit(write("z")))
    agent = "f" if case == "fork" else "a"
    lookups = []
    find = records.Records._find_from
    monkeypatch.setattr(
        records.Records, "_find_from", lambda *names: lookups.append(names) or find(*names)
    )
    for reverse in (False, True):
        for prefix in ("job/", ""):
            with store.view() as view:
                list_keys(view, agent, prefix, reverse=reverse)
    assert len(lookups) > 1000
    for number in range(20):
        # Keys that are created and deleted in the middle stay cheap.
        store.commit(writer.submit(write(f"job/{number * 40:04}", agent=agent)))
        del lookups[:]
        with store.view() as view:
            assert list_keys(view, agent, "job/") == [f"job/{number * 40:04}"]
        assert len(lookups) < 60
        store.commit(writer.submit(delete(f"job/{number * 40:04}", agent=agent)))


def test_keys_the_parent_deleted_before_the_fork_appear_at_earlier_points(store):
    writer = Writer()
    keys = [f"job/{number:02}" for number in range(40)]
    store.commit(writer.submit(*[write(key) for key in keys]))
    for part in (keys[:10] + keys[-10:], keys[10:-10]):
        store.commit(writer.submit(*[delete(key) for key in part]))
    store.commit(writer.submit(system_operation(Fork("a", 3), agent="f")))
    for _ in range(2):
        with store.view() as view:
            assert list_keys(view, "f", "job/") == list_keys(view, "f", "job/", at=3) == []
            assert list_keys(view, "f", "job/", at=2) == keys[10:-10]
            assert list_keys(view, "f", "job/", at=2, reverse=True) == keys[10:-10][::-1]


def seek(gaps, live, key):
    """Finds the next live key as a scan does, and caches the gap before it."""
    writes = gaps.writes
    begin, end = gaps.around(key) or (key, key + b"\0")
    next_live = min((live_key for live_key in live if live_key >= end), default=None)
    gaps.add(begin, next_live or b"\xff", writes)
    assert next_live == min((live_key for live_key in live if live_key > key), default=None)


def seek_backward(gaps, live, key):
    writes = gaps.writes
    begin, end = gaps.around(key) or (key, key + b"\0")
    next_live = max((live_key for live_key in live if live_key <= begin), default=None)
    gaps.add(next_live or b"\0", end, writes)
    assert next_live == max((live_key for live_key in live if live_key < key), default=None)


@given(STEPS)
def test_next_live_key_is_found_regardless_of_cached_gaps(steps):
    gaps, live = TombstoneRangeCache(), set()
    for step, key in steps:
        if step == "put":
            live.add(key)
            gaps.fill([key])
        elif step == "delete":
            live.discard(key)
        elif key not in live:
            seek(gaps, live, key)
            seek_backward(gaps, live, key)


def test_gap_is_discarded_after_a_concurrent_write_into_it():
    gaps = TombstoneRangeCache()
    before = gaps.writes
    gaps.fill([b"c"])
    gaps.add(b"a", b"d", before)
    assert gaps.around(b"b") is None
    gaps.add(b"a", b"c", before)
    assert gaps.around(b"b") == (b"a", b"c")


def test_number_of_gaps_is_bounded(monkeypatch):
    monkeypatch.setattr("statehouse_server.storage.mvcc.tombstones._GAPS_MAX", 2)
    gaps = TombstoneRangeCache()
    for begin in (b"a", b"c", b"e"):
        gaps.add(begin, begin + b"\xff", 0)
    assert [gaps.around(key + b"a") is None for key in (b"a", b"c", b"e")] == [True, False, False]
