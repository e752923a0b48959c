"""Appends, sums and creations: what they come to, also within one transaction and on forks."""

from __future__ import annotations

import pytest
from statehouse_server.core import codec
from statehouse_server.core.errors import Reason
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
    group,
    mark,
    version_is,
    write,
)
from tests.unit.core.apply.test_agents import cuts

MOST = 2**63 - 1


class History:
    """One store and one client of it."""

    def __init__(self):
        self.store, self.writer = MemoryStore(), Writer()

    def commit(self, *operations, **more):
        return self.store.apply(group(self.writer.submit(*operations, **more)))[0][0]

    def value(self, key, agent="a"):
        record = self.store.view().get("default", agent, key)
        return None if record is None or not record.kind else record.value

    def names(self, prefix=""):
        return list(self.store.view().keys("default", "a", prefix))


@pytest.fixture
def history():
    return History()


def results(answer):
    """Key, sum or True (skipped) of each operation that has a result."""
    return [one.key or one.number if not one.skipped else True for one in answer.results]


class TestAppends:
    def test_keys_sort_in_commit_order_and_in_the_order_of_the_transaction(self, history):
        first = history.commit(append("log/", b"1"), append("log/", b"2"))
        second = history.commit(append("log/", b"3"))
        assert results(first) == ["log/0000000000000001-0000", "log/0000000000000001-0001"]
        assert results(second) == ["log/0000000000000002-0000"]
        assert history.names() == results(first) + results(second)
        assert [history.value(key) for key in history.names()] == [b"1", b"2", b"3"]
        assert first.versions == (1, 1)

    def test_a_taken_key_is_passed_over_and_the_order_stays(self, history):
        history.commit(write("l/0000000000000003-0000"), write("l/0000000000000003-0002"))
        history.commit(delete("l/0000000000000003-0002"))
        answer = history.commit(append("l/", b"1"), append("l/", b"2"), append("l/", b"3"))
        keys = ["l/0000000000000003-0001", "l/0000000000000003-0002", "l/0000000000000003-0003"]
        assert results(answer) == keys
        assert answer.versions == (1, 3, 1)

    def test_a_key_written_by_the_same_transaction_is_taken_too(self, history):
        taken = "l/0000000000000001-0001"
        assert results(history.commit(write(taken, b"0"), append("l/"))) == [taken[:-1] + "2"]
        assert history.value(taken) == b"0"

    def test_when_all_places_are_taken_the_next_commit_may_try_again(self, history):
        places = [write(f"l/0000000000000011-{place:04}") for place in range(10_000)]
        for start in range(0, len(places), 1000):
            history.commit(*places[start : start + 1000])
        refused = history.commit(append("l/"))
        assert (refused.reason, refused.conflicts) == (Reason.CONFLICT, ())
        assert "append again" in refused.message
        history.commit(write("other"))
        assert results(history.commit(append("l/"))) == ["l/0000000000000012-0000"]


class TestSums:
    def test_what_never_was_or_is_deleted_counts_as_nothing(self, history):
        assert results(history.commit(add("n", 5))) == [5]
        assert results(history.commit(add("n", -7), delete("n"), add("n", 1))) == [-2, 1]
        assert history.value("n") == b"1"

    def test_each_operation_sees_those_before_it(self, history):
        answer = history.commit(write("n", b"10"), add("n", 1), add("n", 1), write("n", b"0"))
        assert results(answer) == [11, 12]
        assert answer.versions == (1, 2, 3, 4)
        assert history.value("n") == b"0"

    @pytest.mark.parametrize(("there", "added"), [(MOST, 1), (-MOST - 1, -1), (MOST, MOST)])
    def test_a_sum_beyond_64_bits_is_refused(self, history, there, added):
        assert results(history.commit(add("n", there))) == [there]
        refused = history.commit(write("k"), add("n", added))
        assert refused.reason == Reason.NOT_A_NUMBER
        assert "64 bits" in refused.message
        assert history.value("k") is None
        assert results(history.commit(add("n", 0))) == [there]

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
    def test_anything_else_is_refused_by_its_type_and_never_quoted(
        self, history, kind, value, holds
    ):
        history.commit(write("n", value, kind=kind))
        before = history.store.head
        refused = history.commit(append("log/"), write("k"), add("n", 1))
        assert refused.reason == Reason.NOT_A_NUMBER
        (conflict,) = refused.conflicts
        assert (conflict.precondition.key, conflict.holds) == ("n", holds)
        assert "secret" not in refused.message
        assert history.store.head == before
        assert history.names() == ["n"]

    def test_a_fork_goes_on_from_what_it_inherits(self, history):
        history.commit(add("n", 5))
        history.commit(mark(Fork("a", 1), agent="f"))
        assert results(history.commit(add("n", 2, agent="f"), add("n", 1))) == [7, 6]
        assert (history.value("n", "f"), history.value("n")) == (b"7", b"6")

    def test_many_sums_in_one_apply_come_to_the_same_as_one_by_one(self, history):
        submissions = [history.writer.submit(add("n", 1)) for _ in range(300)]
        answers = history.store.apply(*[group(one) for one in submissions])
        assert [results(answer) for (answer,) in answers] == [[number + 1] for number in range(300)]


def test_a_removed_agent_begins_anew_though_its_versions_leap(history):
    submissions = [
        history.writer.submit(*operations)
        for operations in (
            [write("other"), write("other"), write("other")],
            [add("n", 5), create("k"), append("log/")],
            [mark(Removal())],
            [add("n", 1), create("k"), append("log/")],
            [add("n", 1), create("k"), append("log/")],
        )
    ]
    answers = history.store.apply(*[group(one) for one in submissions])
    *_, first, second = [answer for (answer,) in answers]
    assert results(first) == [1, "log/0000000000000004-0002"]
    assert results(second) == [2, True, "log/0000000000000005-0002"]
    assert first.versions[0] > 2
    assert history.store.apply(*[group(one) for one in submissions]) == answers


class TestCreations:
    def test_only_what_holds_no_value_is_written(self, history):
        history.commit(write("here", b"1"), write("gone"), delete("gone"))
        answer = history.commit(create("here", b"2"), create("gone", b"3"), create("new", b"4"))
        assert answer.results == (OperationResult(0, skipped=True),)
        assert answer.versions == (1, 3, 1)
        assert [history.value(key) for key in ("here", "gone", "new")] == [b"1", b"3", b"4"]

    def test_the_second_of_two_in_one_transaction_is_skipped(self, history):
        answer = history.commit(create("k", b"1"), create("k", b"2"), write("k", b"3"))
        assert answer.results == (OperationResult(1, skipped=True),)
        assert answer.versions == (1, 1, 2)

    def test_a_fork_has_what_it_inherits(self, history):
        history.commit(write("k", b"1"))
        history.commit(mark(Fork("a", 1), agent="f"))
        assert results(history.commit(create("k", b"2", agent="f"))) == [True]
        assert history.value("k", "f") == b"1"

    def test_the_event_tells_what_was_skipped(self, history):
        history.commit(write("k"))
        history.commit(create("k", b"2"), write("j"))
        row = history.store.rows.get(Table.EVENTS, (2).to_bytes(8, "big"))
        body = codec.decode_event(row)
        assert [one.key for one in body.operations] == ["j"]
        (action,) = body.actions
        assert (action.place, action.action, action.skipped.key) == (0, Action.CREATE, "k")


def test_preconditions_are_about_the_state_before_the_transaction(history):
    assert history.commit(add("n", 1), preconditions=[version_is("n", 0)]).versions == (1,)
    refused = history.commit(add("n", 1), preconditions=[version_is("n", 0)])
    assert refused.reason == Reason.CONFLICT
    assert history.value("n") == b"1"


def test_marks_stand_beside_them(history):
    history.commit(write("k"))
    answer = history.commit(mark(Label("before", 1)), append("log/"), create("k"), add("n", 3))
    assert results(answer) == ["log/0000000000000002-0001", True, 3]
    assert [one.name for one in history.store.view().labels("default", "a")] == ["before"]
    refused = history.commit(
        mark(Label("after", 1)), add("k", 1), add("log/x", MOST), add("k", MOST)
    )
    assert refused.reason == Reason.NOT_A_NUMBER
    assert [one.name for one in history.store.view().labels("default", "a")] == ["before"]


def test_the_last_write_of_a_key_decides_whether_it_expires(history):
    history.commit(
        create("a", ttl_us=2_000_000), write("a"), write("b"), create("c", ttl_us=3_000_000)
    )
    due = [
        int.from_bytes(key[:8], "big") - START_US
        for key in history.store.rows.tables[Table.EXPIRIES]
    ]
    assert due == [3_000_000]


class TestRetries:
    """Each gets the first answer: in the same apply, and from the store."""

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

    def test_it_gets_the_first_answer_and_changes_nothing(self, history):
        history.commit(add("n", 100))
        sent = history.writer.submit(*self.operations())
        (first, again) = history.store.apply(group(sent, sent))[0]
        head = history.store.head
        assert results(first) == [
            *("log/0000000000000002-0000", 105, 98, True, "raw/0000000000000002-0007"),
        ]
        assert first.versions == (1, 2, 3, 1, 1, 2, 3, 1)
        assert first == again == history.store.apply(group(sent))[0][0]
        assert history.store.head == head

    def test_it_gets_it_also_after_others_changed_everything(self, history):
        sent = history.writer.submit(*self.operations())
        ((first,),) = history.store.apply(group(sent))
        history.commit(add("n", 1), write("k"), write("log/0000000000000001-0000", b"9"))
        assert history.store.apply(group(sent)) == [[first]]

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
    def test_the_same_op_id_with_another_request_is_refused(self, history, other):
        history.commit(append("log/", b"1"), add("n", 1))
        history.writer.sequence -= 1
        refused = history.commit(*other)
        assert isinstance(refused, Rejected)
        assert refused.reason == Reason.OP_ID_REUSED

    def test_a_refusal_is_repeated_although_it_would_succeed_now(self, history):
        history.commit(write("n", b'"text"'))
        sent = history.writer.submit(add("n", 1))
        ((refused,),) = history.store.apply(group(sent))
        history.commit(delete("n"))
        assert history.store.apply(group(sent)) == [[refused]]


def test_every_way_to_cut_the_log_comes_to_the_same_across_lives_of_a_fork():
    def log():
        writer, fork = Writer(), {"agent": "f"}
        transactions = [
            [write("k", b"5")],
            [write("z", agent="b"), add("k", 7, agent="b")],
            [mark(Fork("a", 1), **fork)],
            [create("k", **fork), add("k", 1, **fork)],
            [mark(Removal(), **fork)],
            [mark(Fork("b", 2), **fork)],
            [add("k", 1, **fork), create("z", **fork), append("l/", **fork)],
        ]
        return [group(writer.submit(*operations)) for operations in transactions]

    expected = None
    for steps in cuts(7):
        store = MemoryStore()
        answers = [answer for start, end in steps for (answer,) in store.apply(*log()[start:end])]
        assert results(answers[3]) == [True, 6]
        assert results(answers[6]) == [8, True, "l/0000000000000007-0002"]
        expected = expected or (answers, store.head, store.rows.tables)
        assert (answers, store.head, store.rows.tables) == expected
