"""Searches of the attribute index: their cost, concurrent changes, and the index's integrity."""

from contextlib import closing
from itertools import islice

import pytest
from statehouse_server.core import limits
from statehouse_server.core.attribute_index import ENTRIES, POSTINGS, SECRET
from statehouse_server.core.attributes import AgentQuery, AttributesUpdate
from statehouse_server.core.errors import RequestError
from statehouse_server.core.keys import Table, agent_key
from statehouse_server.core.system_records import Erasure, Fork, Removal
from statehouse_server.storage.files.point_in_time import rewind

from tests.oracle.memory_store import MemoryStore
from tests.oracle.stores import OnRocksDB
from tests.oracle.writing import entry_body, system_operation, write

INDEX = Table.ATTRIBUTE_INDEX


def tag(agent, **attributes):
    return system_operation(AttributesUpdate(set=tuple(attributes.items())), agent=agent)


def commit(store, writer, *operations):
    """Commits each operation separately."""
    store.apply(entry_body(*map(writer.submit, operations)))


def names(rows):
    return (row.agent_id for row in rows if row)


def found(store, *pairs):
    with store.view() as view:
        return list(names(view.find_agents(AgentQuery("default", pairs))))


def fault(store, *agent):
    with store.view() as view:
        return list(view.verify(0, *agent))[-1].fault


def count_seeks(store, query):
    seek, keys = store.rows.snapshot(INDEX), []
    store.rows.snapshot = lambda _: lambda key: keys.append(key) or seek(key)
    assert len(list(islice(names(store.view().find_agents(query)), 10))) == 10
    del store.rows.snapshot
    return len(keys)


def test_a_page_takes_as_many_seeks_among_many_agents_as_among_few(writer):
    store = MemoryStore()
    old = [f"{prefix}{n}" for prefix in ("old-", "dir/") for n in range(20)]
    commit(store, writer, *[tag(name, kind="chat", user="ann") for name in old])
    queries = [
        AgentQuery("default"),
        AgentQuery("default", [("kind", "chat"), ("user", "ann")]),
        AgentQuery("default", [("kind", "chat")], prefix="dir/"),
        AgentQuery("default", prefix="old-"),
        AgentQuery("default", prefix="new-"),
    ]
    costs = []
    for count in (30, 150):
        commit(store, writer, *[tag(f"new-{n}", kind="chat") for n in range(count)])
        costs.append([count_seeks(store, query) for query in queries])
    assert costs[0] == costs[1]


def test_agents_that_move_during_a_search_are_found_once(store, writer):
    commit(store, writer, *[tag(name, user="ann") for name in "abc"])
    with store.view() as view:
        search = names(view.find_agents(AgentQuery("default", [("user", "ann")])))
        assert next(search) == "c"
        commit(store, writer, tag("a", status="busy"), tag("c", status="busy"))
        assert list(search) == ["b", "a"]


def test_forks_are_never_found_by_attributes_that_are_being_erased(store, writer, monkeypatch):
    monkeypatch.setattr(limits, "ERASURE_ROWS_MAX", 1)
    forks = [system_operation(Fork("a", 1), agent=name) for name in ("f1", "f2", "late")]
    commit(store, writer, tag("a", user="ann"), tag("b", user="bob"), *forks[:2])
    commit(store, writer, system_operation(Erasure()), forks[2])
    with pytest.raises(RequestError, match="being erased"):
        found(store, ("user", "ann"))
    assert found(store, ("user", "bob")) == ["b"]
    for _ in range(10):
        assert not fault(store)
        store.apply(entry_body(erases=True))
    assert found(store) == ["b"]


def test_a_delimiter_skips_the_keys_under_each_prefix(writer):
    store = MemoryStore()
    commit(store, writer, *[write(f"{group}/{n}") for group in "abc" for n in range(50)])
    batches, rows = store.rows.batches, []
    store.rows.batches = lambda *bounds: (rows.extend(b) or b for b in batches(*bounds))
    assert list(store.view().keys("default", "a", delimiter="/")) == ["a/", "b/", "c/"]
    assert len(rows) < 20


def test_verify_reports_every_missing_or_extra_index_row(writer):
    store = MemoryStore()
    commit(store, writer, tag("a", user="ann"))
    rows = store.rows.tables[INDEX]
    outdated = dict(rows)
    commit(store, writer, tag("a", user="bob"), system_operation(Fork("a", 2), agent="f"))
    intact = dict(rows)
    assert not fault(store)
    entry = rows[ENTRIES + agent_key("default", "a")]
    extras = [outdated, {POSTINGS + bytes(40): b""}, {SECRET: bytes(16)}]
    extras.append({ENTRIES + agent_key("default", "unknown"): entry})
    missing = [{key: row for key, row in intact.items() if key != lost} for lost in intact]
    for damaged in (*missing, *[intact | extra for extra in extras], outdated, {}):
        store.rows.tables[INDEX] = damaged
        assert "index" in fault(store)
    assert "agent 'f'" in fault(store, "default", "f")


def test_a_point_in_time_restore_rebuilds_the_index(tmp_path, writer):
    with closing(OnRocksDB(tmp_path)) as store:
        commit(store, writer, *[tag(name, user="ann") for name in ("changed", "removed", "kept")])
        expected = store.tables()[INDEX]
        commit(store, writer, tag("changed", user="bob"), tag("new", user="ann"))
        commit(store, writer, system_operation(Removal(), agent="removed"))
        commit(store, writer, system_operation(Fork("kept", 3), agent="fork"))
        assert found(store, ("user", "ann")) == ["new", "fork", "kept"]
    (path,) = (tmp_path / "state").glob("db-*")
    rewind(path, 3)
    with closing(OnRocksDB(tmp_path)) as store:
        assert store.tables()[INDEX] == expected
