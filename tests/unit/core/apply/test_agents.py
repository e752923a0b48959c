"""Agents during a batch: what forks inherit does not depend on how the log is batched."""

import pytest
from statehouse_server.core import generations
from statehouse_server.core.codec import CodecError
from statehouse_server.core.errors import InvariantViolation
from statehouse_server.core.generations import AgentGeneration
from statehouse_server.core.keys import Table, agent_key, names
from statehouse_server.core.model import Committed
from statehouse_server.core.system_records import Fork

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import Writer, entry_body, system_operation, write
from tests.unit.core.apply.batch_splits import splits

PARENT_KEY = agent_key("default", "a")


def log():
    """Writes, with forks at points before and after them, one transaction per log entry."""
    writer = Writer()
    operations = [
        [write("k", b"1"), write("k", b"2")],
        [write("k", b"3"), write("j", b"1")],
        [system_operation(Fork("a", 1), agent="f")],
        [write("k", b"4")],
        [write("k", b"5", agent="f")],
        [system_operation(Fork("f", 3), agent="g")],
        [write("k", agent="g"), write("j", agent="g"), write("k", agent="f")],
        [system_operation(Fork("g", 4), agent="h")],
    ]
    return [entry_body(writer.submit(*batch)) for batch in operations]


def test_batching_does_not_affect_the_rows():
    expected = None
    for batches in splits(8):
        store = MemoryStore()
        results = [result for start, end in batches for (result,) in store.apply(*log()[start:end])]
        versions = [result.versions for result in results]
        assert versions == [(1, 2), (3, 1), (1,), (4,), (3,), (2,), (3, 1, 4), (2,)]
        expected = expected or (results, store.head, store.rows.tables)
        assert (results, store.head, store.rows.tables) == expected


def test_fork_and_parent_reference_each_other():
    store = MemoryStore()
    store.apply(*log())
    rows = store.rows.tables
    assert generations.decode_agent(rows[Table.AGENTS][PARENT_KEY]) == AgentGeneration(1)
    fork = generations.decode_agent(rows[Table.AGENTS][agent_key("default", "f")])
    assert fork == AgentGeneration(3, "a", 1)
    assert rows[Table.FORKS][PARENT_KEY + (3).to_bytes(8, "big")] == b"f"
    assert store.count(Table.FORKS) == 3


def test_latest_rows_of_a_fork_contain_only_its_own_writes():
    """Inherited versions must not be stored as writes, even if written in the same batch.

    The agent's own row holds its event count.
    """
    store = MemoryStore()
    store.apply(*log())
    fork = agent_key("default", "h")
    assert sorted(key for key in store.rows.tables[Table.LATEST] if key.startswith(fork)) == [
        fork,
        fork + b"\x00\xfffork\x00\x01",
    ]


@pytest.mark.parametrize("parent", ["nobody", "f"])
def test_fork_of_a_missing_agent_or_of_itself_stops_the_node(parent):
    store, writer = MemoryStore(), Writer()
    row = generations.encode_agent(AgentGeneration(1, parent, 1))
    store.apply(entry_body(writer.submit()))
    store.rows.write([(Table.AGENTS, agent_key("default", "f"), row)], [])
    with pytest.raises(InvariantViolation, match="has no valid parent"):
        store.apply(entry_body(writer.submit(write("k", agent="f"))))


@pytest.mark.parametrize("row", [b"", b"1234567", b"123456789", b"0" * 16 + b"\xff"])
def test_a_malformed_agent_row_is_an_error(row):
    with pytest.raises(CodecError, match="malformed agent row"):
        generations.decode_agent(row)


def test_plain_agent_needs_no_extra_reads():
    store, writer = MemoryStore(), Writer()
    store.apply(entry_body(writer.submit(write("k"))))
    tables = []
    get = store.rows.get

    def counting_get(table, key):
        tables.append(table)
        return get(table, key)

    store.rows.get = counting_get
    ((result, _),) = store.apply(entry_body(writer.submit(write("k")), writer.submit(write("new"))))
    assert isinstance(result, Committed)
    # Two keys, and the number of the agent's events.
    assert sorted(tables) == [*[Table.LATEST] * 3, Table.SESSIONS, Table.AGENTS]


def test_key_is_indexed_as_live_under_its_writer_only():
    store, writer = MemoryStore(), Writer()
    store.apply(entry_body(writer.submit(write("j"), write("k"))))
    store.apply(entry_body(writer.submit(system_operation(Fork("a", 1), agent="f"))))
    store.apply(entry_body(writer.submit(write("k", agent="f"))))
    live = {names(key) for key in store.rows.tables[Table.LIVE]}
    own_keys = {("default", "a", "j"), ("default", "a", "k"), ("default", "f", "k")}
    assert {name for name in live if name[2] in "jk"} == own_keys
