"""Reads of recent keys and replays by key prefix are correct, and read few rows."""

import random

import pytest
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table
from statehouse_server.core.system_records import Fork, Removal, Rule
from statehouse_server.storage import events as storage_events
from statehouse_server.storage import recent_keys

from tests.oracle.memory_store import MemoryStore
from tests.oracle.stores import InMemory
from tests.oracle.writing import START_US, Writer, delete, entry_body, system_operation, write
from tests.unit.storage.test_trimming import History
from tests.unit.storage.test_views_costs import counting_view

AGENTS = "abc"
PREFIXES = ["", "x/", "y/", "none/"]


def without_yields(rows):
    """Drop the None entries with which a long scan yields to other calls."""
    return [row for row in rows if row is not None]


@pytest.fixture(scope="module")
def random_store():
    """Writes, deletes, forks and removals. Some commits share a time, and some are rejected."""
    rng, store, writer, now_us = random.Random(5), MemoryStore(), Writer(), START_US
    for _ in range(900):
        agent, chance = rng.choice(AGENTS), rng.random()
        now_us += rng.randint(0, 1)
        prefix = "y/" if rng.random() < 0.05 else "x/"
        keys = [f"{prefix}{number}" for number in rng.sample(range(40), rng.randint(1, 3))]
        operations = [rng.choice([write, write, delete])(key, agent=agent) for key in keys]
        if chance < 0.02:
            store.apply(entry_body(writer.submit(system_operation(Removal(), agent=agent))))
        if chance < 0.01:
            fork = Fork(rng.choice(AGENTS), store.head.commit_ts - rng.randint(0, 3))
            operations = [system_operation(fork, agent=agent)]
        store.apply(entry_body(writer.submit(*operations), at_us=now_us))
    return store


@pytest.mark.parametrize("stalled_search", ["_search_keys", "_search_events"])
def test_either_search_returns_the_newest_records_of_a_scan(
    random_store, monkeypatch, stalled_search
):
    monkeypatch.setattr(recent_keys.RecentKeys, stalled_search, lambda *_: iter(lambda: None, 0))
    rng = random.Random(1)
    with random_store.view() as view:
        assert any(view.lineage("default", agent, at) for agent in AGENTS for at in (300, 600, 900))
        for at in [None, *range(0, view.commit_ts, 13)]:
            scope, limit = (
                ("default", rng.choice(AGENTS), rng.choice(PREFIXES), at),
                rng.randint(1, 30),
            )
            expected = sorted(
                without_yields(view.scan(*scope)), key=lambda row: -row.committed_at_us
            )
            assert without_yields(view.recent_keys(*scope, limit)) == expected[:limit], scope


@pytest.mark.parametrize("versions_max", [1, 512])
def test_a_replay_with_a_prefix_has_the_matching_events_of_a_full_replay(
    random_store, monkeypatch, versions_max
):
    monkeypatch.setattr(storage_events, "_PREFIX_VERSIONS_MAX", versions_max)
    with random_store.view() as view:
        for agent in AGENTS:
            for last in (400, 650, view.commit_ts):
                all_events = without_yields(view.events("default", agent, 50, last))
                for prefix in PREFIXES[1:]:
                    expected = [
                        event.commit_ts
                        for event in all_events
                        if any(row.key.startswith((prefix, "\0")) for row in event.rows)
                    ]
                    for is_reversed in (False, True):
                        events = view.events("default", agent, 50, last, is_reversed, prefix=prefix)
                        numbers = [event.commit_ts for event in without_yields(events)]
                        assert numbers == sorted(expected, reverse=is_reversed)


def test_catching_up_on_a_large_prefix_does_not_read_all_other_writes():
    """A customer's search index does this, and vectors make a few memories exceed a megabyte."""
    costs = []
    for count in (300, 1000):
        store, writer = MemoryStore(), Writer()
        store.apply(
            entry_body(writer.submit(*(write(f"own/{n}", b"1" * 8000) for n in range(200))))
        )
        for key in [*(f"other/{number}" for number in range(count)), "own/new"]:
            store.apply(entry_body(writer.submit(write(key))))
        rows, view = counting_view(store)
        events = without_yields(view.events("default", "a", 2, prefix="own/"))
        assert [event.commit_ts for event in events] == [count + 2]
        costs.append(rows.count[Table.EVENTS])
    assert costs[0] == costs[1]


def test_trimmed_history_is_reported_and_not_skipped():
    history = History(InMemory(None))
    history.commit(system_operation(Rule("a", "x/", versions=1)))
    history.commit(*[write(f"keeps/{number}") for number in range(100)])
    at = history.commit(write("x/1"))
    history.commit(write("x/2"), write("keeps/too"))
    for _ in range(300):
        history.commit(write("x/1"), write("x/2"))
    history.trim()
    with history.view() as view:
        with pytest.raises(RequestError) as caught:
            list(view.recent_keys("default", "a", "", at, 1))
        assert caught.value.reason is Reason.TRIMMED
        assert without_yields(view.events("default", "a", prefix="x/2"))[0].commit_ts == at + 1


def test_costs_do_not_grow_with_the_other_keys():
    costs = []
    for count in (300, 3000):
        store, writer = MemoryStore(), Writer()
        keys = [f"old/{number}" for number in range(20)] + [f"new/{n}" for n in range(count)]
        for number, key in enumerate(keys):
            store.apply(entry_body(writer.submit(write(key)), at_us=START_US + number))
        rows, view = counting_view(store)
        queries = [
            view.recent_keys("default", "a", "new/", None, 10),
            view.recent_keys("default", "a", "old/", None, 10),
            view.events("default", "a", prefix="old/"),
        ]
        costs.append([rows.rows_read_by(lambda query=query: query) for query in queries])
    assert costs[0] == costs[1]
    assert max(costs[1]) < 200


def test_a_small_prefix_is_served_without_reading_events():
    store, writer = MemoryStore(), Writer()
    keys = [f"ada/{number}" for number in range(20)] + [f"ben/{number}" for number in range(50)]
    for number, key in enumerate(keys):
        store.apply(entry_body(writer.submit(write(key)), at_us=START_US + number))
    rows, view = counting_view(store)
    listing = rows.rows_read_by(lambda: view.keys("default", "a", "ada/", None))
    assert (
        rows.rows_read_by(lambda: view.recent_keys("default", "a", "ada/", None, 4)) <= listing + 4
    )
