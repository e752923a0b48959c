"""Reads of recent keys and replays by key prefix are correct, and read few rows."""

import random
from contextlib import closing
from functools import partial

import pytest
from statehouse_server.core import codec
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Committed, Submission
from statehouse_server.core.system_records import Erasure, Fork, Removal, Rule
from statehouse_server.storage import events as storage_events
from statehouse_server.storage import recent_keys

from tests.oracle.memory_store import MemoryStore
from tests.oracle.stores import InMemory, OnRocksDB
from tests.oracle.writing import START_US, Writer, delete, entry_body, system_operation, write
from tests.unit.storage.row_counting import counting_view
from tests.unit.storage.timed_history import History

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


def change_randomly(history, rng):
    """Makes one change of any kind. Many share a time; forks and the like may be rejected."""
    store, agent, chance = history.store, rng.choice("aaab"), rng.random()
    history.now_us += rng.randint(0, 1)
    # A new client each time, because sessions expire when trimming advances the time.
    history.writer = writer = Writer(history.writer.client + 1)
    writer.submit = partial(writer.submit, born_at=store.store.head.commit_ts)
    first = rng.randrange(300)
    run = [f"x/{number:03}" for number in range(first, first + rng.choice([1, 1, 3, 150]))]
    if chance < 0.55:
        operations = [write(key, agent=agent, ttl_us=rng.choice([0, 10**6])) for key in run]
    elif chance < 0.8:
        operations = [delete(key, agent=agent) for key in run]
    elif chance < 0.87:
        operations = [system_operation(Erasure(prefix=run[0][:4]), agent=agent)]
    elif chance < 0.9:
        operations = [system_operation(Removal(), agent="b")]
    elif chance < 0.96:
        with store.view() as view:
            operations = [system_operation(Fork("a", view.commit_ts), agent="b")]
    else:
        history.trim()
        with store.view() as view:
            expired = Submission(0, 0, b"", expirations=tuple(view.timers.expiries())[:100])
        store.commit(codec.encode_submission(expired), at_us=history.now_us)
        return
    (result,) = store.commit(writer.submit(*operations), at_us=history.now_us)
    assert isinstance(result, Committed) or chance >= 0.8, result
    while store.store.head.erasures:
        store.apply(entry_body(at_us=history.now_us, erases=True))


@pytest.mark.parametrize("seed", range(2))
def test_the_key_search_agrees_with_a_sorted_scan_after_any_change(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(recent_keys.RecentKeys, "_search_events", lambda *_: iter(lambda: None, 0))
    rng, compared, trimmed = random.Random(seed), 0, 0
    with closing(OnRocksDB(tmp_path)) as store:
        history = History(store)
        history.commit(system_operation(Rule("", "x/1", versions=1)))
        for _ in range(150):
            with store.view() as earlier_view:
                change_randomly(history, rng)
                with store.view() as current_view:
                    past = rng.randint(0, current_view.commit_ts)
                    reads = [(current_view, None), (current_view, past), (earlier_view, None)]
                    for view, at in reads:
                        scope = "default", rng.choice("aab"), rng.choice(["", "x/", "x/2"]), at
                        try:
                            rows = without_yields(view.scan(*scope))
                        except RequestError as error:
                            if error.reason is not Reason.TRIMMED:
                                raise
                            trimmed += 1
                            continue
                        rows.sort(key=lambda row: -row.committed_at_us)
                        limit = rng.choice([0, 1, 4, 100])
                        assert without_yields(view.recent_keys(*scope, limit)) == rows[:limit]
                        compared += len(rows) > limit > 0
        head = store.store.head
    assert compared > 100
    assert all((head.removals, head.erased[0], trimmed))


@pytest.mark.parametrize("order", ["ascending", "descending", "random", "one commit"])
def test_few_of_a_customers_keys_are_decoded(tmp_path, monkeypatch, order):
    keys = sorted((f"ada/{number:04}" for number in range(1000)), reverse=order == "descending")
    if order == "random":
        random.Random(1).shuffle(keys)
    size = len(keys) if order == "one commit" else 1
    with closing(OnRocksDB(tmp_path)) as store:
        history = History(store)
        for first in range(0, len(keys), size):
            history.commit(*map(write, keys[first : first + size]))
        for number in range(300):
            history.commit(write(f"ben/{number}"))
        decoded, decode = [], codec.decode_latest
        monkeypatch.setattr(codec, "decode_latest", lambda row: decoded.append(row) or decode(row))
        with store.view() as view:
            rows = without_yields(view.recent_keys("default", "a", "ada/", None, 4))
    assert [row.key for row in rows] == (keys if order == "one commit" else keys[::-1])[:4]
    assert len(decoded) < 120


def test_the_key_search_skips_runs_of_deleted_keys():
    costs = []
    for count in (100, 900):
        history = History(InMemory(None))
        keys = [f"ada/{number:04}" for number in range(count)]
        history.commit(*map(write, keys))
        history.commit(*map(delete, keys[:-2]))
        for number in range(200):
            history.commit(write(f"ben/{number}"))
        rows, view = counting_view(history.store.store)
        found = without_yields(view.recent_keys("default", "a", "ada/", None, 4))
        assert [row.key for row in found] == keys[-2:]
        costs.append(rows.count[Table.LATEST])
    assert costs[0] == costs[1]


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
