"""Appends, increments and creates, including within one transaction and on forks."""

import pytest
from statehouse_server.core import codec
from statehouse_server.core.errors import Reason
from statehouse_server.core.feature_levels import APPEND_ORDER_LEVEL
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Action, Kind, OperationResult, Rejected
from statehouse_server.core.system_records import Fork, Label, Removal

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import (
    START_US,
    Writer,
    add,
    append,
    create,
    delete,
    entry_body,
    system_operation,
    version_is,
    write,
)
from tests.unit.core.apply.action_history import History
from tests.unit.core.apply.batch_splits import splits

INT64_MAX = 2**63 - 1


@pytest.fixture
def history():
    return History()


def results(result):
    """The key, sum or True (skipped) of each operation that has a result."""
    return [
        action.key or action.number if not action.skipped else True for action in result.results
    ]


class TestAppends:
    def test_keys_sort_by_commit_then_by_operation(self, history):
        first = history.commit(append("log/", b"1"), append("log/", b"2"))
        second = history.commit(append("log/", b"3"))
        assert results(first) == ["log/0000000000000001-0000", "log/0000000000000001-0001"]
        assert results(second) == ["log/0000000000000002-0000"]
        assert history.list_keys() == results(first) + results(second)
        assert [history.value(key) for key in history.list_keys()] == [b"1", b"2", b"3"]
        assert first.versions == (1, 1)

    def test_keys_sort_after_those_of_another_cluster(self, history):
        history.commit(write("l/0000000000000900-0000"), write("l/0000000000000950-0007"))
        first = history.commit(append("l/"), append("l/"), append("other/"))
        assert results(first) == [
            "l/0000000000000951-0000",
            "l/0000000000000951-0001",
            "other/0000000000000002-0002",
        ]
        assert results(history.commit(append("l/"))) == ["l/0000000000000952-0000"]

    def test_key_sorts_after_one_that_its_transaction_has_written(self, history):
        result = history.commit(append("l/"), write("l/0000000000000900-9999"), append("l/"))
        assert results(result) == ["l/0000000000000001-0000", "l/0000000000000901-0002"]

    def test_a_deleted_key_is_not_used_again(self, history):
        history.commit(write("l/0000000000000900-0000"))
        history.commit(delete(*results(history.commit(append("l/")))))
        assert results(history.commit(append("l/"))) == ["l/0000000000000902-0000"]

    @pytest.mark.parametrize(
        "other",
        [
            *("l/summary", "l/2027-01-05", "l/00000012", "l/9999999999999999-9999", "l/0", "l/"),
            *("l/1" + "0000000000000005-0000", "l/7/0000000000005000-0000", "l/é", "m/1"),
        ],
    )
    def test_other_keys_neither_move_the_position_nor_hide_the_last_key(self, history, other):
        assert results(history.commit(write(other), append("l/"))) == ["l/0000000000000001-0001"]
        assert results(history.commit(append("l/"))) == ["l/0000000000000002-0000"]
        history.commit(write("l/0000000000000900-0000"), write("l/0000000000000900-0000/vote"))
        assert results(history.commit(append("l/"))) == ["l/0000000000000901-0000"]

    def test_keys_of_ancestors_and_of_the_same_batch_count_however_the_log_is_split(self):
        def log():
            writer = Writer()
            transactions = [
                [write("l/0000000000000900-0000"), write("l/2027-01-05")],
                [append("l/")],
                [system_operation(Fork("a", 2), agent="f")],
                [system_operation(Fork("f", 3), agent="g")],
                [append("l/", agent="g"), append("l/", agent="b")],
                [append("l/", agent="g")],
            ]
            return [entry_body(writer.submit(*operations)) for operations in transactions]

        for steps in splits(6):
            store = MemoryStore()
            outcomes = [each for start, end in steps for (each,) in store.apply(*log()[start:end])]
            assert [key for outcome in outcomes for key in results(outcome)] == [
                "l/0000000000000901-0000",
                "l/0000000000000902-0000",
                "l/0000000000000005-0001",
                "l/0000000000000903-0000",
            ]


class TestAppendsOfEarlierLevels:
    @pytest.fixture
    def history(self):
        return History(APPEND_ORDER_LEVEL - 1)

    def test_position_is_the_commit_ts(self, history):
        history.commit(write("l/0000000000000900-0000"))
        assert results(history.commit(append("l/"))) == ["l/0000000000000002-0000"]

    def test_occupied_key_is_skipped_and_order_is_preserved(self, history):
        history.commit(write("l/0000000000000003-0000"), write("l/0000000000000003-0002"))
        history.commit(delete("l/0000000000000003-0002"))
        result = history.commit(append("l/", b"1"), append("l/", b"2"), append("l/", b"3"))
        keys = ["l/0000000000000003-0001", "l/0000000000000003-0002", "l/0000000000000003-0003"]
        assert results(result) == keys
        assert result.versions == (1, 3, 1)

    def test_key_written_by_the_same_transaction_counts_as_taken(self, history):
        existing = "l/0000000000000001-0001"
        assert results(history.commit(write(existing, b"0"), append("l/"))) == [existing[:-1] + "2"]
        assert history.value(existing) == b"0"

    def test_append_conflicts_when_all_slots_are_taken(self, history):
        existing = [write(f"l/0000000000000011-{index:04}") for index in range(10_000)]
        for start in range(0, len(existing), 1000):
            history.commit(*existing[start : start + 1000])
        rejected = history.commit(append("l/"))
        assert (rejected.reason, rejected.conflicts) == (Reason.CONFLICT, ())
        assert "retry the append" in rejected.message
        history.commit(write("other"))
        assert results(history.commit(append("l/"))) == ["l/0000000000000012-0000"]


class TestSums:
    def test_missing_or_deleted_key_starts_at_zero(self, history):
        assert results(history.commit(add("n", 5))) == [5]
        assert results(history.commit(add("n", -7), delete("n"), add("n", 1))) == [-2, 1]
        assert history.value("n") == b"1"

    def test_each_operation_sees_the_earlier_ones(self, history):
        result = history.commit(write("n", b"10"), add("n", 1), add("n", 1), write("n", b"0"))
        assert results(result) == [11, 12]
        assert result.versions == (1, 2, 3, 4)
        assert history.value("n") == b"0"

    @pytest.mark.parametrize(
        ("initial", "added"), [(INT64_MAX, 1), (-INT64_MAX - 1, -1), (INT64_MAX, INT64_MAX)]
    )
    def test_overflow_is_rejected(self, history, initial, added):
        assert results(history.commit(add("n", initial))) == [initial]
        rejected = history.commit(write("k"), add("n", added))
        assert rejected.reason == Reason.NOT_A_NUMBER
        assert "64-bit" in rejected.message
        assert history.value("k") is None
        assert results(history.commit(add("n", 0))) == [initial]

    @pytest.mark.parametrize(
        ("kind", "value", "holds"),
        [
            (Kind.JSON, b'"1"', "string"),
            (Kind.JSON, b"[1]", "array"),
            (Kind.JSON, b'{"n":1}', "object"),
            (Kind.JSON, b"true", "boolean"),
            (Kind.JSON, b"null", "null"),
            (Kind.JSON, b" 1.0", "float"),
            (Kind.JSON, b"9223372036854775808", "integer"),
            (Kind.BYTES, b"1", "bytes"),
            (Kind.JSON, b'"\xff secret"', "string"),
        ],
    )
    def test_non_integer_is_rejected_without_quoting_its_value(self, history, kind, value, holds):
        history.commit(write("n", value, kind=kind))
        before = history.store.head
        rejected = history.commit(append("log/"), write("k"), add("n", 1))
        assert rejected.reason == Reason.NOT_A_NUMBER
        (conflict,) = rejected.conflicts
        assert (conflict.precondition.key, conflict.holds) == ("n", holds)
        assert "secret" not in rejected.message
        assert history.store.head == before
        assert history.list_keys() == ["n"]

    def test_fork_continues_from_the_inherited_value(self, history):
        history.commit(add("n", 5))
        history.commit(system_operation(Fork("a", 1), agent="f"))
        assert results(history.commit(add("n", 2, agent="f"), add("n", 1))) == [7, 6]
        assert (history.value("n", "f"), history.value("n")) == (b"7", b"6")

    def test_batched_increments_match_sequential_ones(self, history):
        submissions = [history.writer.submit(add("n", 1)) for _ in range(300)]
        outcomes = history.store.apply(*[entry_body(submission) for submission in submissions])
        assert [results(result) for (result,) in outcomes] == [
            [number + 1] for number in range(300)
        ]


def test_increment_after_removal_starts_at_zero_despite_version_gap(history):
    submissions = [
        history.writer.submit(*operations)
        for operations in (
            [write("other"), write("other"), write("other")],
            [add("n", 5), create("k"), append("log/")],
            [system_operation(Removal())],
            [add("n", 1), create("k"), append("log/")],
            [add("n", 1), create("k"), append("log/")],
        )
    ]
    outcomes = history.store.apply(*[entry_body(submission) for submission in submissions])
    *_, first, second = [result for (result,) in outcomes]
    assert results(first) == [1, "log/0000000000000004-0002"]
    assert results(second) == [2, True, "log/0000000000000005-0002"]
    assert first.versions[0] > 2
    assert history.store.apply(*[entry_body(submission) for submission in submissions]) == outcomes


class TestCreations:
    def test_only_keys_without_a_value_are_written(self, history):
        history.commit(write("here", b"1"), write("gone"), delete("gone"))
        result = history.commit(create("here", b"2"), create("gone", b"3"), create("new", b"4"))
        assert result.results == (OperationResult(0, skipped=True),)
        assert result.versions == (1, 3, 1)
        assert [history.value(key) for key in ("here", "gone", "new")] == [b"1", b"3", b"4"]

    def test_second_create_in_one_transaction_is_skipped(self, history):
        result = history.commit(create("k", b"1"), create("k", b"2"), write("k", b"3"))
        assert result.results == (OperationResult(1, skipped=True),)
        assert result.versions == (1, 1, 2)

    def test_inherited_value_skips_the_create(self, history):
        history.commit(write("k", b"1"))
        history.commit(system_operation(Fork("a", 1), agent="f"))
        assert results(history.commit(create("k", b"2", agent="f"))) == [True]
        assert history.value("k", "f") == b"1"

    def test_event_records_the_skipped_create(self, history):
        history.commit(write("k"))
        history.commit(create("k", b"2"), write("j"))
        row = history.store.rows.get(Table.EVENTS, (2).to_bytes(8, "big"))
        body = codec.decode_event(row)
        assert [operation.key for operation in body.operations] == ["j"]
        (action,) = body.actions
        assert (action.index, action.action, action.skipped.key) == (0, Action.CREATE, "k")


def test_preconditions_check_the_state_before_the_transaction(history):
    assert history.commit(add("n", 1), preconditions=[version_is("n", 0)]).versions == (1,)
    rejected = history.commit(add("n", 1), preconditions=[version_is("n", 0)])
    assert rejected.reason == Reason.CONFLICT
    assert history.value("n") == b"1"


def test_system_records_can_be_combined_with_actions(history):
    history.commit(write("k"))
    result = history.commit(
        system_operation(Label("before", 1)), append("log/"), create("k"), add("n", 3)
    )
    assert results(result) == ["log/0000000000000002-0001", True, 3]
    assert [label.name for label in history.store.view().labels("default", "a")] == ["before"]
    rejected = history.commit(
        system_operation(Label("after", 1)),
        add("k", 1),
        add("log/x", INT64_MAX),
        add("k", INT64_MAX),
    )
    assert rejected.reason == Reason.NOT_A_NUMBER
    assert [label.name for label in history.store.view().labels("default", "a")] == ["before"]


def test_last_write_of_a_key_decides_its_ttl(history):
    history.commit(
        create("a", ttl_us=2_000_000), write("a"), write("b"), create("c", ttl_us=3_000_000)
    )
    ttls_us = [
        int.from_bytes(key[:8], "big") - START_US
        for key in history.store.rows.tables[Table.EXPIRIES]
    ]
    assert ttls_us == [3_000_000]


class TestRetries:
    """A retry gets the original result, both within the batch and from the store."""

    def operations(self):
        return [
            append("log/", b'"x"'),
            add("n", 5),
            add("n", -7),
            create("k", b"1"),
            create("k", b"2"),
            write("k", b"3"),
            delete("k"),
            append("raw/", b"\xff", kind=Kind.BYTES),
        ]

    def test_retry_returns_the_original_result_and_changes_nothing(self, history):
        history.commit(add("n", 100))
        submission = history.writer.submit(*self.operations())
        (first, retry) = history.store.apply(entry_body(submission, submission))[0]
        head = history.store.head
        assert results(first) == [
            *("log/0000000000000002-0000", 105, 98, True, "raw/0000000000000002-0007"),
        ]
        assert first.versions == (1, 2, 3, 1, 1, 2, 3, 1)
        assert first == retry == history.store.apply(entry_body(submission))[0][0]
        assert history.store.head == head

    def test_retry_returns_the_original_result_after_other_writes(self, history):
        submission = history.writer.submit(*self.operations())
        ((first,),) = history.store.apply(entry_body(submission))
        history.commit(add("n", 1), write("k"), write("log/0000000000000001-0000", b"9"))
        assert history.store.apply(entry_body(submission)) == [[first]]

    @pytest.mark.parametrize(
        "other",
        [
            [append("log/", b"2"), add("n", 1)],
            [append("log", b"1"), add("n", 1)],
            [append("log/", b"1", kind=Kind.BYTES), add("n", 1)],
            [append("log/", b"1"), add("n", 2)],
            [append("log/", b"1"), write("n", b"1")],
            [write("log/0000000000000001-0000", b"1"), add("n", 1)],
            [append("log/", b"1", ttl_us=2_000_000), add("n", 1)],
            [append("log/", b"1")],
            [append("log/", b"1"), add("n", 1), create("n")],
        ],
    )
    def test_reused_op_id_with_a_different_request_is_rejected(self, history, other):
        history.commit(append("log/", b"1"), add("n", 1))
        history.writer.sequence -= 1
        rejected = history.commit(*other)
        assert isinstance(rejected, Rejected)
        assert rejected.reason == Reason.OP_ID_REUSED

    def test_rejection_is_repeated_even_if_it_would_now_succeed(self, history):
        history.commit(write("n", b'"text"'))
        submission = history.writer.submit(add("n", 1))
        ((rejected,),) = history.store.apply(entry_body(submission))
        history.commit(delete("n"))
        assert history.store.apply(entry_body(submission)) == [[rejected]]


def test_batching_does_not_affect_results_across_fork_generations():
    def log():
        writer, fork = Writer(), {"agent": "f"}
        transactions = [
            [write("k", b"5")],
            [write("z", agent="b"), add("k", 7, agent="b")],
            [system_operation(Fork("a", 1), **fork)],
            [create("k", **fork), add("k", 1, **fork)],
            [system_operation(Removal(), **fork)],
            [system_operation(Fork("b", 2), **fork)],
            [add("k", 1, **fork), create("z", **fork), append("l/", **fork)],
        ]
        return [entry_body(writer.submit(*operations)) for operations in transactions]

    expected = None
    for steps in splits(7):
        store = MemoryStore()
        outcomes = [result for start, end in steps for (result,) in store.apply(*log()[start:end])]
        assert results(outcomes[3]) == [True, 6]
        assert results(outcomes[6]) == [8, True, "l/0000000000000007-0002"]
        expected = expected or (outcomes, store.head, store.rows.tables)
        assert (outcomes, store.head, store.rows.tables) == expected
