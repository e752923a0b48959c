"""A damaged row of an agent never makes a verified read return other keys or values."""

from itertools import product

import pytest
from statehouse_server.core.codec import CodecError
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.generations import AgentGeneration, encode_agent
from statehouse_server.core.keys import Table, agent_key, u64
from statehouse_server.core.model import Committed
from statehouse_server.core.system_records import Erasure, Fork, Removal
from statehouse_server.storage.integrity import large_agents
from statehouse_server.storage.integrity.verified_agents import VerifiedAgents
from statehouse_server.storage.table_rows import MissingRowError
from statehouse_server.storage.views import StateView

from tests.helpers.chain import check_chain
from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import Writer, entry_body, system_operation, write

HISTORY = [
    write("k", b"1"),
    write("k", b"2"),
    system_operation(Fork("a", 2), agent="b"),
    write("own", b"4", agent="b"),
    system_operation(Fork("b", 4), agent="c"),
    write("k", b"6"),
    # The name "r" is used three times: for a fork, for a new agent, and for a fork again.
    system_operation(Fork("a", 1), agent="r"),
    write("first", b"8", agent="r"),
    system_operation(Removal(), agent="r"),
    system_operation(Erasure(key="none"), agent="r"),
    write("second", b"11", agent="r"),
    write("k", b"12", agent="r"),
    system_operation(Removal(), agent="r"),
    system_operation(Fork("a", 6), agent="r"),
    write("third", b"15", agent="r"),
]
STATES = {
    ("b", None): {"k": b"2", "own": b"4"},
    ("c", None): {"k": b"2", "own": b"4"},
    ("r", 8): {"first": b"8", "k": b"1"},
    ("r", 12): {"second": b"11", "k": b"12"},
    ("r", None): {"k": b"6", "third": b"15"},
}
"""By agent and commit_ts."""
ROWS = {
    "fork": (Table.AGENTS, agent_key("default", "b")),
    "fork of a fork": (Table.AGENTS, agent_key("default", "c")),
    "reused name": (Table.AGENTS, agent_key("default", "r")),
    "removed fork": (Table.GENERATIONS, agent_key("default", "r") + u64(9)),
    "removed agent": (Table.GENERATIONS, agent_key("default", "r") + u64(13)),
}


@pytest.fixture(params=[0, 5000], ids=["large", "small"])
def store(request, monkeypatch):
    monkeypatch.setattr(large_agents, "SMALL_AGENT_WRITES_MAX", request.param)
    store, submit = MemoryStore(), Writer().submit
    for operation in HISTORY:
        [[result]] = store.apply(entry_body(submit(operation)))
        assert isinstance(result, Committed)
        store.apply(entry_body(erases=True))
    return store


def scan(view, agent, at):
    return view.scan("default", agent, at=at)


def get_each(view, agent, at):
    return [view.get("default", agent, key, at) for key in ("k", "own", "first", "second", "third")]


def verified_state(store, verified, agent, at, read=scan):
    with StateView(store.rows, store.head, lambda: None, verified=verified) as view:
        list(view.verify_agent("default", agent))
        return {row.key: row.value for row in read(view, agent, at) if row and row.value}


def assert_nothing_wrong_is_served(store, verified):
    for scope, read in product(STATES, (scan, get_each)):
        try:
            assert verified_state(store, verified, *scope, read) == STATES[scope], scope
        except (CodecError, MissingRowError):
            continue  # The node reports these as corruption too.
        except RequestError as error:
            if error.reason is not Reason.REWRITTEN:
                raise


def test_intact_rows_pass(store):
    verified = VerifiedAgents()
    for read in (scan, get_each):
        assert {scope: verified_state(store, verified, *scope, read) for scope in STATES} == STATES
    check_chain(store.view())


@pytest.mark.parametrize("name", ROWS)
def test_no_flipped_bit_changes_what_is_served(store, name):
    table, key = ROWS[name]
    row = store.rows.get(table, key)
    running_node = VerifiedAgents()
    assert_nothing_wrong_is_served(store, running_node)
    for bit in range(8 * len(row)):
        flipped = (int.from_bytes(row) ^ 1 << bit).to_bytes(len(row))
        store.rows.write([(table, key, flipped)], [])
        assert_nothing_wrong_is_served(store, VerifiedAgents())
        assert_nothing_wrong_is_served(store, running_node)


@pytest.mark.parametrize(
    "generation",
    [None, AgentGeneration(3), AgentGeneration(99, "a", 2), AgentGeneration(3, "a", 1)],
    ids=["missing", "without its parent", "in the future", "another fork point"],
)
def test_wrong_row_of_a_fork_is_reported_by_reads_and_by_verify(store, generation):
    table, key = ROWS["fork"]
    if generation is None:
        store.rows.write([], [(table, key)])
    else:
        store.rows.write([(table, key, encode_agent(generation))], [])
    for agent in "bc":
        verified = VerifiedAgents()
        with pytest.raises(RequestError, match=r"agent 'b' was altered.*parent or fork point"):
            verified_state(store, verified, agent, None)
        assert verified.bad_commit_ts
    *_, result = store.view().verify()
    assert "the row of agent 'b' is wrong" in result.fault


@pytest.mark.parametrize("name", ["removed fork", "removed agent"])
def test_missing_row_of_an_earlier_generation_is_reported(store, name):
    store.rows.write([], [ROWS[name]])
    assert_nothing_wrong_is_served(store, VerifiedAgents())
    *_, result = store.view().verify()
    assert result.fault == "it is missing from the index of removals"
    *_, result = store.view().verify(0, "default", "r")
    assert result.fault


def test_a_view_accepts_rows_that_were_written_after_it(store):
    submit = Writer(2).submit
    with store.view() as view:
        store.apply(entry_body(submit(system_operation(Removal(), agent="r"))))
        for agent in ("r", "new"):
            store.apply(entry_body(submit(system_operation(Fork("a", 2), agent=agent))))
            list(view.verify_agent("default", agent))
        assert view.get("default", "r", "k").value == b"6"
        assert view.get("default", "new", "k") is None
        *_, result = view.verify()
    assert not result.fault
