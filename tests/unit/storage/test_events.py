"""Event scans return each event once and detect missing ones."""

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse_server.core import codec
from statehouse_server.core.keys import Table, u64
from statehouse_server.core.system_records import Fork
from statehouse_server.storage.database import Database
from statehouse_server.storage.events import _SAMPLE, _WINDOW_MAX, Events
from statehouse_server.storage.table_rows import MissingRowError

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import Writer, entry_body, system_operation, write


def store_of(agents):
    """A store with one commit per letter, by the agent of that name."""
    store, writer = MemoryStore(), Writer()
    store.apply(entry_body(*[writer.submit(write("k", agent=agent)) for agent in agents]))
    return store


def commits_of(view, *scope, **filters):
    return [event.commit_ts for event in view.events(*scope, **filters) if event is not None]


# Dense, sparse, then nearly dense: the scan strategy changes in between.
agent_sequences = st.lists(
    st.tuples(st.sampled_from(["a", "b", "ab", "aaaaaaaab"]), st.integers(1, 2 * _WINDOW_MAX)),
    min_size=1,
    max_size=4,
).map(lambda parts: "".join((pattern * count)[:count] for pattern, count in parts))


@given(agents=agent_sequences, first=st.integers(1, 50), skipped=st.integers(0, 50))
def test_each_event_appears_once_in_dense_and_sparse_ranges(agents, first, skipped):
    view = store_of(agents).view()
    last = len(agents) - skipped
    expected = [n for n, agent in enumerate(agents, 1) if agent == "a" and first <= n <= last]
    assert commits_of(view, "default", "a", first, last) == expected
    assert commits_of(view, "default", "a", first, last, newest_first=True) == expected[::-1]


@given(
    parts=st.lists(
        st.tuples(st.lists(st.sampled_from("abf"), max_size=3), st.integers(1, 40)), max_size=6
    ),
    forked_after=st.integers(0, 5),
    agent=st.sampled_from("abf"),
    prefix=st.sampled_from(["", "k1"]),
    read_ahead=st.sampled_from([1, 512]),
)
def test_forward_scan_is_the_reverse_of_the_backward_scan(
    parts, forked_after, agent, prefix, read_ahead
):
    # The backward scan uses only the agent's index, so the two are independent.
    store, writer = MemoryStore(), Writer()
    for number, (agents, times) in enumerate(parts):
        if number == forked_after and store.head.commit_ts:
            fork = system_operation(Fork("a", store.head.commit_ts), agent="g")
            store.apply(entry_body(writer.submit(fork)))
        for time in range(times):
            writes = [
                write(
                    f"k{time % 2}", agent="g" if agent == "f" and number > forked_after else agent
                )
                for agent in agents
            ]
            store.apply(entry_body(writer.submit(*writes)))
    view = store.view()
    options = {"prefix": prefix, "with_proof": True, "read_ahead": read_ahead}
    for name in (agent, "g"):
        forwards, backwards = [
            [
                event
                for event in view.events("default", name, newest_first=is_reversed, **options)
                if event
            ]
            for is_reversed in (False, True)
        ]
        assert forwards == backwards[::-1]


def test_overscan_after_a_burst_is_bounded_by_its_length(
    monkeypatch,
):
    view = store_of(("a" * _SAMPLE + "b" * (_WINDOW_MAX - _SAMPLE)) * 4).view()
    decoded = []
    decode = codec.decode_event
    monkeypatch.setattr(codec, "decode_event", lambda row: decoded.append(row) or decode(row))
    assert len(commits_of(view, "default", "a")) == 4 * _SAMPLE
    assert len(decoded) <= 2 * 4 * _SAMPLE


@pytest.mark.parametrize("scope", [(), ("default",), ("default", "a")])
@pytest.mark.parametrize("newest_first", [False, True])
@given(first=st.integers(1, 60), last=st.integers(1, 60), missing=st.integers(1, 60))
def test_missing_event_is_detected(scope, newest_first, first, last, missing):
    store = store_of("a" * 60)
    del store.rows.tables[Table.EVENTS][u64(missing)]
    bounds = {"start_ts": first, "end_ts": last, "newest_first": newest_first}
    if first <= missing <= last:
        with pytest.raises(MissingRowError, match=f"commit_ts {missing} is not"):
            commits_of(store.view(), *scope, **bounds)
    else:
        ascending = list(range(first, last + 1))
        expected = ascending[::-1] if newest_first else ascending
        assert commits_of(store.view(), *scope, **bounds) == expected


@pytest.mark.parametrize(("first", "last"), [(5, 4), (5, 3), (9, 5), (10, 3), (1, 0)])
def test_an_empty_range_has_no_events(first, last):
    view = store_of("a" * 20).view()
    assert list(view.links(first, last)) == []
    assert commits_of(view, start_ts=first, end_ts=last) == []


@pytest.fixture
def database(tmp_path):
    database = Database(tmp_path / "db", create=True)
    yield database
    database.release()


def events_in(database, rows):
    database.write([(Table.EVENTS, u64(number), row) for number, row in rows.items()], [])
    return Events(database, max(rows), None)


@pytest.mark.parametrize("missing", range(1, 31))
def test_event_missing_from_rocksdb_is_detected(database, missing):
    events = events_in(database, {n: b"%d" % n for n in range(1, 31) if n != missing})
    with pytest.raises(MissingRowError, match=f"commit_ts {missing} is not"):
        list(events.scan_all(1, 30))
    assert len(list(events.scan_all(1, missing - 1))) == missing - 1
    assert len(list(events.scan_all(missing + 1, 30))) == 30 - missing


def test_few_large_events_are_held_in_memory_at_once(database):
    event_bytes = 2_000_000
    events = events_in(database, dict.fromkeys(range(1, 31), b"x" * event_bytes))
    tracemalloc.start()
    try:
        assert sum(map(len, events.scan_all(1, 30))) == 30 * event_bytes
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * event_bytes
