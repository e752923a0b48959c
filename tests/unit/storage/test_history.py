"""History queries: versions, blame, explanations and diffs."""

import pytest
from statehouse_server.core.errors import RequestError
from statehouse_server.core.model import Expectation, Kind, Metadata, ReadRow
from statehouse_server.core.system_records import Cursor, Fork, Label

from tests.oracle.writing import START_US, delete, expect, system_operation, version_is, write


class TestVersions:
    @pytest.fixture
    def versioned(self, store, writer):
        metadata = Metadata("me", "why")
        store.commit(writer.submit(write("k", b"1"), txn_id="one", metadata=metadata))
        store.commit(writer.submit(write("k", b"2"), write("k", b"3")), at_us=START_US + 5)
        store.commit(writer.submit(write("j")), writer.submit(delete("k")), at_us=START_US + 9)
        return store

    def summarize(self, view, *range_, **options):
        rows = view.versions("default", "a", "k", *range_, **options)
        return [(row.record.commit_ts, row.record.version, row.record.value) for row in rows]

    def test_each_version_has_its_commit(self, versioned):
        with versioned.view() as view:
            rows = list(view.versions("default", "a", "k"))
            assert (rows[0].txn_id, rows[0].agent_id) == ("one", "a")
            assert rows[0].metadata == Metadata("me", "why")
            assert rows[0].record == view.get_version("default", "a", "k", 1)
            assert rows[-1].record.kind == Kind.TOMBSTONE
            assert rows[-1].record.committed_at_us == START_US + 9

    def test_both_orders_and_any_range(self, versioned):
        all_versions = [(1, 1, b"1"), (2, 2, b"2"), (2, 3, b"3"), (4, 4, b"")]
        with versioned.view() as view:
            assert self.summarize(view) == all_versions
            assert self.summarize(view, newest_first=True) == all_versions[::-1]
            assert self.summarize(view, 2, 3) == all_versions[1:3]
            assert self.summarize(view, 2, 3, newest_first=True) == all_versions[2:0:-1]
            assert self.summarize(view, -7, 99) == all_versions
            assert self.summarize(view, 3, 2) == self.summarize(view, 5) == []

    def test_an_earlier_view_has_no_later_version(self, versioned, writer):
        with versioned.view() as view:
            versioned.commit(writer.submit(write("k")))
            assert [row.record.version for row in view.versions("default", "a", "k")] == [
                1,
                2,
                3,
                4,
            ]
            newest = view.versions("default", "a", "k", 1, 99, True)
            assert next(newest).record.version == 4


class TestBlame:
    def test_each_key_has_the_commit_that_set_it(self, store, writer):
        store.commit(writer.submit(write("k"), write("j"), txn_id="one"))
        store.commit(writer.submit(write("k"), write("gone"), txn_id="two"))
        store.commit(writer.submit(delete("gone")))
        with store.view() as view:
            rows = list(view.blame("default", "a"))
            assert [(row.last.record.key, row.last.txn_id) for row in rows] == [
                *(("j", "one"), ("k", "two"))
            ]
            assert {row.fields for row in rows} == {()}
            assert [row.last.record.key for row in view.blame("default", "a", at=1)] == ["j", "k"]
            assert [row.last.record.key for row in view.blame("default", "a", "j")] == ["j"]

    def test_each_field_has_the_commit_that_set_it(self, store, writer):
        for number, value in enumerate((b'{"x":1,"y":1}', b'{"x":1,"y":2}', b'{"z":[],"x":1}')):
            command = writer.submit(write("k", value), metadata=Metadata(f"{number}"), txn_id="t")
            store.commit(command, at_us=START_US + number)
        with store.view() as view:
            (row,) = view.blame("default", "a", fields=True)
            actual = [
                (field.field, field.version, field.commit_ts, field.metadata.actor)
                for field in row.fields
            ]
            assert actual == [("z", 3, 3, "2"), ("x", 1, 1, "0")]
            assert row.fields[1].committed_at_us == START_US
            (row,) = view.blame("default", "a", fields=True, at=2)
            assert [(field.field, field.version) for field in row.fields] == [("x", 1), ("y", 2)]

    def test_too_many_fields_are_rejected_before_exhausting_memory(self, store, writer):
        value = b"{%b}" % b",".join(b'"%d":1' % number for number in range(5000))
        metadata = Metadata(reason="r" * 16_000)
        store.commit(writer.submit(write("k", value), metadata=metadata))
        with store.view() as view:
            with pytest.raises(RequestError, match="ask without fields") as raised:
                list(view.blame("default", "a", fields=True))
            assert raised.value.limit.name == "blame_bytes_max"
            assert len(list(view.blame("default", "a"))) == 1

    def test_blame_names_the_ancestor_that_set_an_inherited_key(self, store, writer):
        store.commit(writer.submit(write("k", b'{"x":1,"y":1}'), write("j", b"{}")))
        store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
        store.commit(writer.submit(write("k", b'{"x":1,"y":2}', agent="f")))
        with store.view() as view:
            inherited, own_key = view.blame("default", "f", fields=True)
            assert (inherited.last.record.key, inherited.last.agent_id) == ("j", "a")
            assert own_key.last.agent_id == "f"
            assert [(field.field, field.agent_id) for field in own_key.fields] == [
                ("x", "a"),
                ("y", "f"),
            ]


class TestExplain:
    def summarize(self, view, key="k", **options):
        rows = view.explain("default", options.pop("agent", "a"), key, **options)
        return [(row.event.commit_ts, row.distance) for row in rows]

    @pytest.fixture
    def causal_store(self, store, writer):
        """Commit 5 reads j (from 2) and n (absent). It is caused by 4, and 4 by 1 and 3."""
        store.commit(writer.submit(write("root")), writer.submit(write("j")))
        store.commit(writer.submit(write("x"), write("y")))
        causes = Metadata(caused_by=(1, 3))
        store.commit(writer.submit(write("cause"), metadata=causes))
        preconditions = [
            version_is("j", 1),
            version_is("n", 0),
            expect("x", Expectation.ABSENT, agent="q"),
        ]
        preconditions.append(expect("y", Expectation.UNCHANGED_SINCE, 3))
        command = writer.submit(
            write("k", b"5"),
            write("sibling", b"5"),
            preconditions=preconditions,
            metadata=Metadata(caused_by=(4,)),
        )
        store.commit(command)
        store.commit(writer.submit(write("j")), writer.submit(write("k")))
        return store

    def test_explanation_reaches_the_root_causes(self, causal_store):
        with causal_store.view() as view:
            assert self.summarize(view, at=5) == [(5, 0), (4, 1), (2, 1), (3, 2), (1, 2)]
            assert self.summarize(view, version=1) == self.summarize(view, at=6)
            assert self.summarize(view) == [(7, 0)]
            assert self.summarize(view, at=5, limit=2) == [(5, 0), (4, 1)]
            assert self.summarize(view, "none") == self.summarize(view, at=4) == []
            assert self.summarize(view, version=3) == []

    def test_reads_have_the_commits_that_wrote_them(self, causal_store):
        with causal_store.view() as view:
            first = next(view.explain("default", "a", "k", 5))
            assert first.reads == (
                ReadRow("default", "a", "j", 1, 2, read_at=4),
                ReadRow("default", "a", "n", 0, 0, read_at=4),
            )

    def test_values_are_included_for_the_key_and_its_causes(self, causal_store):
        with causal_store.view() as view:
            rows = list(view.explain("default", "a", "k", 5))
            first, cause, read, *_ = [
                [(operation.key, operation.value) for operation in row.event.operations]
                for row in rows
            ]
            assert first == [("k", b"5"), ("sibling", b"")]
            assert (cause, read) == ([("cause", b"1")], [("j", b"1")])
            assert rows[0].event.hash == view.chain_hash_at(5)

    def test_fork_explains_inherited_values(self, causal_store, writer):
        causal_store.commit(writer.submit(system_operation(Fork("a", 5), agent="f")))
        preconditions = [version_is("k", 1, agent="f")]
        causal_store.commit(writer.submit(write("own", agent="f"), preconditions=preconditions))
        with causal_store.view() as view:
            assert self.summarize(view, agent="f") == self.summarize(view, at=5)
            rows = list(view.explain("default", "f", "own"))
            assert rows[0].reads == (ReadRow("default", "f", "k", 1, 5, read_at=8),)
            assert [(row.event.commit_ts, row.distance) for row in rows[:2]] == [(9, 0), (5, 1)]
            inherited = next(view.explain("default", "f", "k"))
            assert inherited.event.operations[0].value == b"5"

    def test_explanation_continues_through_a_merge(self, store, writer):
        store.commit(writer.submit(write("goal"), write("other")))
        store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
        preconditions = [version_is("goal", 1, agent="f")]
        store.commit(writer.submit(write("k", b"3", agent="f"), preconditions=preconditions))
        store.commit(writer.submit(write("other", b"4", agent="f")))
        extra = (("merge.source", "f"), ("merge.source_ts", "4"))
        operations = write("k", b"3"), write("other", b"4")
        store.commit(writer.submit(*operations, metadata=Metadata(extra=extra)))
        store.commit(writer.submit(write("x"), preconditions=[version_is("k", 1)]))
        with store.view() as view:
            assert self.summarize(view) == [(5, 0), (3, 1), (1, 2)]
            assert self.summarize(view, "x") == [(6, 0), (5, 1), (3, 2), (1, 3)]
            merge, source, _ = view.explain("default", "a", "k")
            assert merge.reads == (ReadRow("default", "f", "k", 1, 3, read_at=4),)
            assert [operation.value for operation in source.event.operations] == [b"3"]

    def test_merge_from_a_future_point_or_system_record_is_ignored(self, store, writer):
        for number, source in enumerate(("a", "a", "\x00cursors"), 1):
            extra = (("merge.source", source), ("merge.source_ts", str(number)))
            store.commit(writer.submit(write("k"), metadata=Metadata(extra=extra)))
        with store.view() as view:
            assert self.summarize(view) == [(3, 0)]

    def test_system_records_have_values_and_are_not_reads(self, store, writer):
        store.commit(writer.submit(write("k")))
        label, cursor = system_operation(Label("l", 1)), system_operation(Cursor("c", 1))
        preconditions = [version_is(label.key, 0), version_is("c", 0, agent=cursor.agent_id)]
        store.commit(writer.submit(write("k", b"2"), label, cursor, preconditions=preconditions))
        with store.view() as view:
            (row,) = view.explain("default", "a", "k")
            assert row.reads == ()
            values = [operation.value for operation in row.event.operations]
            assert values == [b"2", label.value, cursor.value]


class TestDiff:
    def summarize(self, rows):
        return [(row.key, row.a and row.a.value, row.b and row.b.value) for row in rows]

    def test_added_removed_and_changed_keys(self, store, writer):
        store.commit(writer.submit(*[write(key, b"1") for key in ("same", "changed", "removed")]))
        store.commit(writer.submit(write("changed", b"2"), write("added", b"2"), delete("removed")))
        with store.view() as view:
            expected = [("added", None, b"2"), ("changed", b"1", b"2"), ("removed", b"1", None)]
            assert self.summarize(view.diff("default", "a", 1, "a", 2)) == expected
            swapped = [(key, b, a) for key, a, b in expected]
            assert self.summarize(view.diff("default", "a", 2, "a", 1)) == swapped
            assert self.summarize(view.diff("default", "a", 1, "a", 2, "c")) == expected[1:2]
            assert self.summarize(view.diff("default", "a", 2, "a", 2)) == []
            assert len(self.summarize(view.diff("default", "a", 0, "a", 99))) == 3

    def test_rewritten_value_does_not_differ_but_another_kind_does(self, store, writer):
        store.commit(writer.submit(write("k", b"1"), write("j", b"1")))
        store.commit(writer.submit(write("k", b"1"), write("j", b"1", kind=Kind.BYTES)))
        with store.view() as view:
            assert self.summarize(view.diff("default", "a", 1, "a", 2)) == [("j", b"1", b"1")]

    def test_two_agents_are_compared_by_value(self, store, writer):
        store.commit(writer.submit(write("k", b"1"), write("k", b"1", agent="b"), write("z")))
        store.commit(writer.submit(write("\uffff", agent="b"), write("\U0001f600")))
        with store.view() as view:
            actual = self.summarize(view.diff("default", "a", 2, "b", 2))
            assert [key for key, _, _ in actual] == ["z", "\uffff", "\U0001f600"]
            assert self.summarize(view.diff("default", "a", 2, "nobody", 2))[0] == ("k", b"1", None)

    def test_a_fork_and_its_parent(self, store, writer):
        store.commit(writer.submit(write("k", b"1"), write("j", b"1")))
        store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
        store.commit(writer.submit(write("k", b"3", agent="f")), writer.submit(delete("j")))
        with store.view() as view:
            actual = self.summarize(view.diff("default", "a", 4, "f", 4))
            assert actual == [("j", None, b"1"), ("k", b"1", b"3")]

    def test_an_earlier_view_shows_no_later_difference(self, store, writer):
        store.commit(writer.submit(write("k", b"1")))
        with store.view() as view:
            store.commit(writer.submit(write("k", b"2")))
            assert self.summarize(view.diff("default", "a", 1, "a", 99)) == []
