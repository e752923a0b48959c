"""Reading forks, labels and cursors, on RocksDB and in memory."""

import pytest
from statehouse_server.core.keys import Table, agent_key, u64
from statehouse_server.core.query_results import AgentRow, CursorRow, ForkRow, LabelRow
from statehouse_server.core.system_records import Cursor, Fork, Label
from statehouse_server.storage.table_rows import StoreFailedError

from tests.oracle.writing import START_US, delete, system_operation, write


def keys_of(view, agent, prefix="", at=None):
    return list(view.keys("default", agent, prefix, at))


def value(view, agent, key="k", at=None):
    record = view.get("default", agent, key, at)
    return None if record is None else record.value


@pytest.fixture
def forked(store, writer):
    """1, 2: write a; 3: fork f from a at 1; 4, 5: both diverge; 6: fork g from f at 5."""
    store.commit(writer.submit(write("k", b"1"), write("old", b"1")))
    store.commit(writer.submit(write("k", b"2"), write("new", b"2")))
    store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
    store.commit(writer.submit(write("k", b"4"), delete("old")))
    store.commit(writer.submit(write("k", b"5", agent="f"), write("own", b"5", agent="f")))
    store.commit(writer.submit(system_operation(Fork("f", 5), agent="g")))
    return store


class TestForks:
    def test_fork_starts_from_its_parent_and_then_diverges(self, forked):
        with forked.view() as view:
            assert [value(view, "f", at=at) for at in range(7)] == [
                None,
                *[b"1"] * 4,
                *[b"5"] * 2,
            ]
            assert [value(view, "a", at=at) for at in range(7)] == [
                *(None, b"1", b"2", b"2"),
                *[b"4"] * 3,
            ]
            assert value(view, "g") == b"5"
            assert keys_of(view, "f", at=4) == ["k", "old"]
            assert keys_of(view, "f") == ["k", "old", "own"] == keys_of(view, "g")
            assert keys_of(view, "g", "o") == ["old", "own"]
            assert keys_of(view, "a") == ["k", "new"]
            records = list(view.scan("default", "g"))
            assert [record.value for record in records] == [b"5", b"1", b"5"]
            assert [record.version for record in records] == [2, 1, 1]

    def test_tombstone_hides_the_inherited_value(self, forked, writer):
        forked.commit(writer.submit(delete("old", agent="f"), delete("k", agent="g")))
        with forked.view() as view:
            assert keys_of(view, "f") == ["k", "own"]
            assert keys_of(view, "g") == ["old", "own"]
            assert view.get("default", "g", "k").version == 3
            assert keys_of(view, "g", at=6) == ["k", "old", "own"]

    def test_versions_are_found_in_any_segment(self, forked, writer):
        forked.commit(writer.submit(write("k", b"7", agent="g"), write("k", b"77", agent="g")))
        with forked.view() as view:
            actual = [view.get_version("default", "g", "k", number) for number in range(6)]
            values = [None if record is None else record.value for record in actual]
            assert values == [None, b"1", b"5", b"7", b"77", None]
            rows = list(view.versions("default", "g", "k"))
            assert [(row.record.version, row.agent_id) for row in rows] == [
                *((1, "a"), (2, "f")),
                *((3, "g"), (4, "g")),
            ]

    def test_events_are_the_ancestors_followed_by_its_own(self, forked):
        with forked.view() as view:
            actual = [
                (event.commit_ts, [operation.agent_id for operation in event.operations])
                for event in view.events("default", "g")
            ]
            assert actual == [(1, ["a", "a"]), (3, ["f"]), (5, ["f", "f"]), (6, ["g"])]
            backward = [event.commit_ts for event in view.events("default", "f", newest_first=True)]
            assert backward == [5, 3, 1]
            own_events = [event.commit_ts for event in view.events("default", "a")]
            assert own_events == [1, 2, 4]

    def test_lineage_and_forks_agree(self, forked):
        first, second = ForkRow("f", "a", 1, 3), ForkRow("g", "f", 5, 6)
        with forked.view() as view:
            assert view.lineage("default", "g") == (second, first)
            assert view.lineage("default", "a") == view.lineage("default", "nobody") == ()
            assert view.forks("default", "a", 10) == (first,)
            assert view.forks("default", "f", 10) == (second,)
            assert view.forks("default", "f", 0) == view.forks("other", "f", 10) == ()
            assert list(view.agents("default")) == [
                *(AgentRow("a", 1), AgentRow("f", 3)),
                AgentRow("g", 6),
            ]

    def test_earlier_view_does_not_see_the_fork(self, store, writer):
        store.commit(writer.submit(write("k")))
        with store.view() as view:
            store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
            store.commit(writer.submit(write("own", agent="f")))
            assert view.get("default", "f", "k") is None
            assert keys_of(view, "f") == list(view.events("default", "f")) == []
            assert view.lineage("default", "f") == view.forks("default", "a", 9) == ()

    def test_a_missing_parent_is_reported(self, forked):
        forked.rows.write([], [(Table.AGENTS, agent_key("default", "a"))])
        with forked.view() as view, pytest.raises(StoreFailedError, match="agent 'a'"):
            keys_of(view, "f")


class TestLabels:
    def test_labels_are_sorted_and_have_the_commits_that_set_them(self, store, writer):
        store.commit(writer.submit(write("k")), writer.submit(write("k")))
        store.commit(
            writer.submit(system_operation(Label("z", 1)), system_operation(Label("b", 2))),
            at_us=START_US + 5,
        )
        store.commit(
            writer.submit(system_operation(Label("z", 3)), system_operation(Label("b", 0))),
            at_us=START_US + 9,
        )
        with store.view() as view:
            assert list(view.labels("default", "a")) == [LabelRow("z", 3, 2, 4, START_US + 9)]
            assert view.label("default", "a", "z") == 3
            assert view.label("default", "a", "b") is None
            assert view.label("default", "b", "z") is None
            assert keys_of(view, "a") == ["k"]
            assert [record.key for record in view.scan("default", "a")] == ["k"]

    def test_fork_inherits_labels_set_before_the_fork_point(self, store, writer):
        store.commit(writer.submit(write("k")), writer.submit(system_operation(Label("early", 1))))
        store.commit(writer.submit(system_operation(Label("late", 1))))
        store.commit(writer.submit(system_operation(Fork("a", 2), agent="f")))
        with store.view() as view:
            assert [row.name for row in view.labels("default", "f")] == ["early"]
            assert view.label("default", "f", "late") is None

    def test_labels_appear_in_the_events_of_their_agent(self, store, writer):
        store.commit(writer.submit(write("k")), writer.submit(system_operation(Label("l", 1))))
        with store.view() as view:
            assert [event.commit_ts for event in view.events("default", "a")] == [1, 2]
            assert [event.commit_ts for event in view.events("default", "a", prefix="k")] == [1]


class TestCursors:
    def test_cursors_are_listed_until_they_are_deleted(self, store, writer):
        store.commit(writer.submit(write("k")))
        first, second = Cursor("z", 1, "a", "p/"), Cursor("b", 0)
        store.commit(writer.submit(system_operation(first), system_operation(second)))
        with store.view() as view:
            assert list(view.cursors("default")) == [
                CursorRow("b", 0, "", "", 1, 2, True, view.committed_at_us),
                CursorRow("z", 1, "a", "p/", 1, 2, True, view.committed_at_us),
            ]
            assert view.cursor("default", "z").position == 1
            assert view.cursor("default", "none") is view.cursor("other", "z") is None
        store.commit(writer.submit(system_operation(Cursor("z", 0, deleted=True))))
        with store.view() as view:
            assert [row.name for row in view.cursors("default")] == ["b"]
            assert view.cursor("default", "z") == CursorRow("z", 0, "", "", 2, 0, False)

    def test_cursors_do_not_appear_in_namespace_events(self, store, writer):
        store.commit(writer.submit(write("k")), writer.submit(system_operation(Cursor("c", 1))))
        store.commit(writer.submit(write("k"), system_operation(Cursor("c", 2))))
        with store.view() as view:
            actual = [(e.commit_ts, len(e.operations)) for e in view.events("default")]
            assert actual == [(1, 1), (3, 1)]
            actual = [(e.commit_ts, len(e.operations)) for e in view.events()]
            assert actual == [(1, 1), (2, 1), (3, 2)]
            assert list(view.agents("default")) == [AgentRow("a", 1)]


def test_history_begins_with_the_first_commit(store, writer):
    with store.view() as before:
        assert before.first_committed_at_us is None
        store.commit(writer.submit(), at_us=START_US + 3)
        store.commit(writer.submit(), at_us=START_US + 9)
        assert before.first_committed_at_us is None
    with store.view() as view:
        assert view.first_committed_at_us == START_US + 3


def test_the_hash_of_any_commit_is_known(store, writer):
    store.commit(writer.submit(write("k")), writer.submit(write("k")))
    with store.view() as view:
        assert view.chain_hash_at(0) == bytes(32)
        assert view.chain_hash_at(1) == store.rows.get(Table.EVENTS, u64(1))[:32]
        assert view.chain_hash_at(2) == view.chain_head
        for out_of_range in (-1, 3):
            with pytest.raises(ValueError, match=f"{out_of_range} is not between 0 and 2"):
                view.chain_hash_at(out_of_range)
