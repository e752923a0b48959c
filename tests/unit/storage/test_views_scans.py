"""Scans of events and keys: filters, proofs, and yielding to other calls."""

from hashlib import sha256
from unittest.mock import Mock

import pytest
from statehouse_server.core import codec
from statehouse_server.core.codec import event_hash
from statehouse_server.core.model import Metadata
from statehouse_server.core.system_records import Fork
from statehouse_server.storage.history import _READS_PER_PAUSE
from statehouse_server.storage.table_rows import YIELD_AFTER_BYTES, YIELD_AFTER_ROWS

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import delete, entry_body, system_operation, version_is, write


def commits_of(view, *scope, **filters):
    return [event.commit_ts for event in view.events(*scope, **filters)]


class TestFilters:
    def test_a_prefix_selects_operations_by_their_keys(self, store, writer):
        store.commit(writer.submit(write("a/1"), write("b/1")), writer.submit(write("b/2")))
        store.commit(writer.submit(write("a/2", agent="b")), writer.submit())
        with store.view() as view:
            for scope in [(None, None), ("default", None)]:
                actual = [
                    (event.commit_ts, [operation.key for operation in event.operations])
                    for event in view.events(*scope, prefix="a/")
                ]
                assert actual == [(1, ["a/1"]), (3, ["a/2"])]
            assert commits_of(view, "default", "a", prefix="a/") == [1]
            assert commits_of(view, "default", "a", prefix="c") == []

    def test_a_run_is_found_in_its_namespace(self, store, writer):
        run = Metadata(run_id="r")
        store.commit(writer.submit(write("k"), write("k", namespace="n"), metadata=run))
        store.commit(writer.submit(write("k")), writer.submit(write("k", agent="b"), metadata=run))
        store.commit(writer.submit(write("k"), metadata=Metadata(run_id="r2")))
        store.commit(writer.submit(metadata=run))
        with store.view() as view:
            assert commits_of(view, "default", run_id="r") == [1, 3]
            assert commits_of(view, "default", run_id="r", newest_first=True) == [3, 1]
            assert commits_of(view, "default", "b", run_id="r") == [3]
            assert commits_of(view, "default", None, 2, run_id="r") == [3]
            assert commits_of(view, "n", run_id="r") == [1]
            assert commits_of(view, "default", run_id="r2") == [4]
            assert commits_of(view, "default", run_id="none") == []

    def test_effects_of_a_commit_are_found(self, store, writer):
        store.commit(writer.submit(write("k")), writer.submit(write("k")))
        store.commit(writer.submit(write("k"), metadata=Metadata(caused_by=(1, 2))))
        store.commit(writer.submit(write("k", agent="b"), metadata=Metadata(caused_by=(2,))))
        with store.view() as view:
            assert commits_of(view, caused_by=1) == [3]
            assert commits_of(view, caused_by=2) == [3, 4]
            assert commits_of(view, "default", "b", caused_by=2) == [4]
            assert commits_of(view, caused_by=2, newest_first=True) == [4, 3]
            assert commits_of(view, caused_by=3) == []

    def test_a_view_finds_nothing_that_came_after_it(self, store, writer):
        store.commit(writer.submit(write("k")))
        with store.view() as view:
            later = Metadata(run_id="r", caused_by=(1,))
            store.commit(writer.submit(write("k"), metadata=later))
            assert commits_of(view, "default", run_id="r") == commits_of(view, caused_by=1) == []

    def test_run_and_cause_cannot_be_combined(self, store):
        with store.view() as view:
            with pytest.raises(ValueError, match="cannot be combined"):
                view.events("default", run_id="r", caused_by=1)
            with pytest.raises(ValueError, match="need their namespace"):
                view.events(run_id="r")


class TestProofs:
    def test_hash_can_be_recomputed_from_the_proof(self, store, writer):
        for _ in range(3):
            store.commit(writer.submit(write("k"), write("other", agent="b")))
        with store.view() as view:
            previous = bytes(32)
            for event in view.events("default", "a", with_proof=True):
                assert event.previous_hash == previous
                assert event_hash(event.previous_hash, event.canonical) == event.hash
                # Operations outside the scope are included as digests.
                assert b"other" in event.canonical
                salted = event.salts[0] + event.operations[0].value
                assert sha256(salted).digest() in event.canonical
                previous = event.hash
            assert previous == view.chain_head
            (last,) = view.events("default", "a", 3, with_proof=True)
            assert last.previous_hash == view.chain_hash_at(2)

    def test_without_a_proof_hashes_are_left_out(self, store, writer):
        store.commit(writer.submit(write("k")))
        with store.view() as view:
            (event,) = view.events()
            assert event.canonical == event.previous_hash == b""


def test_a_single_event_comes_without_its_values(store, writer):
    precondition, metadata = version_is("j", 0), Metadata("me", caused_by=(1,))
    store.commit(writer.submit())
    command = writer.submit(
        write("k", b"7"), delete("j"), preconditions=[precondition], metadata=metadata
    )
    store.commit(command)
    with store.view() as view:
        event = view.event(2)
        assert (event.commit_ts, event.txn_id, event.metadata) == (2, "t", metadata)
        assert event.body.preconditions == (precondition,)
        assert [
            (operation.key, operation.version, operation.kind, operation.value)
            for operation in event.operations
        ] == [*(("k", 1, 1, b""), ("j", 1, 0, b""))]
        assert event.hash == view.chain_head
        assert view.event(0) is view.event(-1) is view.event(3) is None


class TestYields:
    """A scan without results still yields to other calls."""

    ROWS = 3 * YIELD_AFTER_ROWS

    @pytest.fixture
    def sparse_view(self, writer):
        store = MemoryStore()
        names = [f"k{number:04}" for number in range(self.ROWS)]
        store.apply(entry_body(*[writer.submit(write(name), write("z")) for name in names]))
        store.apply(entry_body(*[writer.submit(delete(name)) for name in names]))
        store.apply(entry_body(writer.submit(system_operation(Fork("a", 1), agent="f"))))
        return store.view()

    def yields(self, rows):
        """Returns how often a scan yielded to other calls (None), and its number of rows."""
        rows_read = list(rows)
        return rows_read.count(None), len(rows_read) - rows_read.count(None)

    def test_over_keys_that_were_deleted(self, sparse_view):
        assert self.yields(sparse_view.keys("default", "f", "k")) == (2, 1)
        assert self.yields(sparse_view.keys("default", "a", "k", at=0)) == (3, 0)

    def test_over_keys_that_did_not_exist_yet(self, sparse_view):
        assert self.yields(sparse_view.keys("default", "a", at=0)) == (3, 0)
        assert self.yields(sparse_view.keys("default", "f")) == (2, 2)

    def test_over_events_out_of_scope(self, sparse_view, monkeypatch):
        # Every prefix includes the fork record.
        assert self.yields(sparse_view.events("default", None, prefix="none")) == (6, 1)
        assert self.yields(sparse_view.events("other")) == (6, 0)
        # Once it knows all versions of the prefix, it reads no other event.
        assert self.yields(sparse_view.events("default", "a", prefix="z")) == (0, self.ROWS)
        # As if the prefix had more versions than the agent has events.
        monkeypatch.setattr("statehouse_server.storage.events._PREFIX_VERSIONS_PER_EVENT", 0)
        assert self.yields(sparse_view.events("default", "a", prefix="z")) == (3, self.ROWS)
        deletions = sparse_view.events("default", "a", start_ts=self.ROWS + 1, prefix="z")
        assert self.yields(deletions) == (3, 0)

    def test_prefix_with_few_versions_skips_events_without_reading_them(
        self, sparse_view, monkeypatch
    ):
        decode_event = Mock(wraps=codec.decode_event)
        monkeypatch.setattr(codec, "decode_event", decode_event)
        assert self.yields(sparse_view.events("default", "a", prefix="none")) == (0, 0)
        assert decode_event.call_count == 0
        assert self.yields(sparse_view.events("default", "a", prefix="k0001")) == (0, 2)
        assert decode_event.call_count == 2

    def test_over_keys_that_do_not_differ(self, sparse_view):
        last = sparse_view.commit_ts
        assert self.yields(sparse_view.diff("default", "a", last, "a", 0)) == (3, 1)
        midpoint_ts = self.ROWS
        # No commit lies between the two, so no key is visited.
        assert self.yields(sparse_view.diff("default", "a", midpoint_ts, "a", midpoint_ts)) == (
            0,
            0,
        )

    def test_over_keys_that_were_written_again_with_equal_values(self, writer):
        store = MemoryStore()
        for _ in range(2):
            commits = [writer.submit(write(f"k{number}", b"1")) for number in range(self.ROWS)]
            store.apply(entry_body(*commits))
        pauses, rows = self.yields(store.view().diff("default", "a", self.ROWS, "a", 2 * self.ROWS))
        assert (pauses >= 3, rows) == (True, 0)

    def test_over_versions_that_resolve_no_field(self, writer):
        store = MemoryStore()
        values = [b'{"x":1,"n":%d}' % number for number in range(self.ROWS)]
        store.apply(entry_body(*[writer.submit(write("k", value)) for value in values]))
        rows = list(store.view().blame("default", "a", fields=True))
        assert [row is None for row in rows] == [True, True, False]
        assert [(field.field, field.version) for field in rows[-1].fields] == [
            ("x", 1),
            ("n", self.ROWS),
        ]

    def test_over_many_reads(self, writer):
        store = MemoryStore()
        preconditions = [version_is(f"k{number}", 0) for number in range(self.ROWS)]
        store.apply(entry_body(writer.submit(write("k"), preconditions=preconditions)))
        rows = list(store.view().explain("default", "a", "k"))
        assert [row is None for row in rows] == [True] * (self.ROWS // _READS_PER_PAUSE) + [False]
        assert len(rows[-1].reads) == self.ROWS

    def test_over_a_few_large_values(self, writer):
        store = MemoryStore()
        large = b"x" * (YIELD_AFTER_BYTES // 4)
        for number in range(8):
            value = b'{"x":1,"n":%d,"y":"%s"}' % (number, large)
            store.apply(entry_body(writer.submit(write("k", value), write("k", value, agent="b"))))
        view = store.view()
        assert self.yields(view.blame("default", "a", fields=True)) == (1, 1)
        for name in ("l", "m", "n"):
            writes = write(name, large), write(name, large, agent="b")
            store.apply(entry_body(writer.submit(*writes)))
        last = store.head.commit_ts
        assert self.yields(store.view().diff("default", "a", last, "b", last)) == (2, 0)

    def test_over_a_long_verification(self, sparse_view):
        yields, rows = self.yields(sparse_view.verify())
        # The operations of its events, its records, and the index of each agent's events. One pause
        # is a row that shows progress.
        assert (yields, rows) == (9 + 9 + 5 - 1, 2)
