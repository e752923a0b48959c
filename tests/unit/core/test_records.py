"""System records: their encoding, and when each kind may be committed."""

import pytest
from statehouse_server.core import limits, system_records
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Committed, Expectation, Kind, Metadata, Operation
from statehouse_server.core.system_records import CURSORS, FORK, LABEL, Cursor, Fork, Label
from statehouse_server.core.validation import check_transaction

from tests.oracle.writing import (
    append,
    delete,
    entry_body,
    expect,
    system_operation,
    transaction,
    version_is,
    write,
)

SYSTEM_RECORDS = [
    Label("before-refund", 7),
    Label("é \U0001f600", 2**63),
    Label("gone", 0),
    Fork("a", 0),
    Fork('quoted "é"', 12),
    Cursor("reader", 0),
    Cursor("reader", 9, "agent", "prefix/"),
    Cursor("reader", 0, deleted=True),
]


@pytest.mark.parametrize("change", SYSTEM_RECORDS, ids=repr)
def test_system_record_round_trips(change):
    operation = system_operation(change)
    assert system_records.record_of(operation) == change
    assert system_records.is_system_record(operation.agent_id, operation.key)
    assert system_records.validation_error(transaction(operation, sequence=1)) is None


def test_deleted_record_is_a_tombstone():
    for record in (Label("l", 0), Cursor("c", 5, "a", "p", deleted=True)):
        assert (system_operation(record).kind, system_operation(record).value) == (
            Kind.TOMBSTONE,
            b"",
        )


def test_a_cursor_belongs_to_the_namespace():
    assert system_operation(Cursor("c", 5), agent="whoever").agent_id == CURSORS


def test_client_names_are_not_system_records():
    for name in ("k", "a\x00b", "\x01", "label", "fork"):
        assert not system_records.is_system_record("a", name)
        assert not system_records.is_system_record(name, "k")
        assert not system_records.has_system_records(transaction(write(name), sequence=1))


def test_system_records_are_detected_among_other_operations():
    assert system_records.has_system_records(
        transaction(write("k"), system_operation(Label("l", 1)), sequence=1)
    )
    assert system_records.has_system_records(
        transaction(write("k"), system_operation(Cursor("c", 1)), sequence=1)
    )


JSON = Kind.JSON.value
MALFORMED = [
    (Operation("n", "a", "\x00", JSON, b"1"), "is not a valid system record"),
    (Operation("n", "a", "\x00labels\x00l", JSON, b"1"), "is not a valid system record"),
    (Operation("n", "\x00", "k", JSON, b"1"), "key 'k' of agent"),
    (Operation("n", CURSORS, FORK, JSON, b'["a",1]'), "is not a valid system record"),
    (Operation("n", "a", LABEL + "l", JSON, b"0"), "label 'l' has commit_ts 0"),
    (Operation("n", "a", LABEL + "l", JSON, b"-1"), "has commit_ts -1"),
    (Operation("n", "a", LABEL + "l", JSON, b"1.0"), "malformed value"),
    (Operation("n", "a", LABEL + "l", JSON, b'"1"'), "malformed value"),
    (Operation("n", "a", LABEL + "l", JSON, b"\xff"), "malformed value"),
    (Operation("n", "a", LABEL + "l", Kind.BYTES.value, b"1"), "malformed value"),
    (Operation("n", "a", FORK, JSON, b'["a"]'), "malformed value"),
    (Operation("n", "a", FORK, JSON, b'["a",-1]'), "has commit_ts -1"),
    (Operation("n", "a", FORK, JSON, b'["\\u0000cursors",1]'), "reserved name"),
    (Operation("n", CURSORS, "c", JSON, b"7"), "malformed value"),
    (Operation("n", CURSORS, "c", JSON, b'[-7,"",""]'), "has commit_ts -7"),
    (delete(FORK), "malformed value"),
]


@pytest.mark.parametrize(("record", "expected"), MALFORMED, ids=repr)
def test_malformed_system_record_is_reported(record, expected):
    with pytest.raises(ValueError, match=expected):
        system_records.record_of(record)
    assert expected in system_records.validation_error(transaction(write("k"), record, sequence=1))


def test_only_input_must_be_canonical():
    """A later msgspec may escape other characters than the one that wrote a row."""
    assert system_records.attributes_of(b'[[["city","K\\u00f6ln"]],1]').pairs == (("city", "Köln"),)
    spaced = transaction(Operation("n", "a", LABEL + "l", JSON, b" 1"), sequence=1)
    assert system_records.validation_error(spaced) is None
    with pytest.raises(RequestError, match="malformed value"):
        check_transaction(spaced, frozenset([0]))


def test_fork_must_be_the_only_operation():
    combined = transaction(
        system_operation(Fork("a", 1), agent="f"), write("k", agent="f"), sequence=1
    )
    assert "commit it alone" in system_records.validation_error(combined)


def test_display_names_have_no_control_characters():
    for record, expected in ((Label("l", 1), "label l"), (Fork("p", 1), "fork")):
        assert system_records.display_name("a", system_operation(record).key) == expected
    assert system_records.display_name(CURSORS, "c") == "cursor c"
    assert system_records.display_name("a", "k") == "k"


# -- Checks against the current state


def apply(store, *submissions):
    return store.apply(entry_body(*submissions))[0]


def rejected(store, submission):
    before, rows = store.head.commit_ts, store.count(Table.EVENTS)
    (result,) = apply(store, submission)
    assert not isinstance(result, Committed), result
    assert (store.head.commit_ts, store.count(Table.EVENTS)) == (before, rows)
    return Reason(result.reason), result.message


class TestPoints:
    @pytest.mark.parametrize(
        "operation",
        [
            system_operation(Label("l", 2)),
            system_operation(Cursor("c", 2)),
            system_operation(Fork("a", 2), agent="f"),
        ],
    )
    def test_point_must_be_in_the_past(self, store, writer, operation):
        apply(store, writer.submit(write("k")))
        reason, message = rejected(store, writer.submit(operation))
        assert reason is Reason.FUTURE_POINT
        assert (
            "names commit_ts 2" in message
            or "to commit_ts 2" in message
            or "at commit_ts 2" in message
        )
        assert "the last commit before it is 1" in message
        apply(store, writer.submit(write("k")))
        (result,) = apply(store, writer.submit(operation))
        assert result.commit_ts == 3

    def test_earlier_commit_of_the_same_log_entry_is_in_the_past(self, store, writer):
        results = apply(
            store, writer.submit(write("k")), writer.submit(system_operation(Label("l", 1)))
        )
        assert [type(result) for result in results] == [Committed, Committed]

    def test_transaction_cannot_reference_itself(self, store, writer):
        assert (
            rejected(store, writer.submit(system_operation(Label("l", 1))))[0]
            is Reason.FUTURE_POINT
        )

    def test_causes_must_be_in_the_past_so_they_form_no_cycle(self, store, writer):
        apply(store, writer.submit(write("k")))
        metadata = Metadata(caused_by=(1, 2))
        reason, message = rejected(store, writer.submit(write("k"), metadata=metadata))
        assert reason is Reason.FUTURE_POINT
        assert "metadata.caused_by names commit_ts 2" in message
        (result,) = apply(store, writer.submit(write("k"), metadata=Metadata(caused_by=(1, 1))))
        assert isinstance(result, Committed)
        assert store.count(Table.CAUSES) == 1

    def test_cause_before_the_first_commit_is_rejected(self, store, writer):
        metadata = Metadata(caused_by=(0,))
        reason, message = rejected(store, writer.submit(metadata=metadata))
        assert (reason, "which is not a valid commit_ts" in message) == (
            Reason.INVALID_ARGUMENT,
            True,
        )


class TestLabels:
    def test_only_an_existing_label_can_be_deleted(self, store, writer):
        deletion = system_operation(Label("l", 0))
        apply(store, writer.submit(write("k")))
        reason, message = rejected(store, writer.submit(deletion))
        assert reason is Reason.LABEL_NOT_FOUND
        assert "agent 'a' of namespace 'default' has no label 'l'" in message
        apply(store, writer.submit(system_operation(Label("l", 1))))
        assert apply(store, writer.submit(deletion))[0].versions == (2,)
        assert rejected(store, writer.submit(deletion))[0] is Reason.LABEL_NOT_FOUND

    def test_unwritten_agent_cannot_be_labelled(self, store, writer):
        apply(store, writer.submit(write("k")))
        label = system_operation(Label("l", 1), agent="mistyped")
        reason, message = rejected(store, writer.submit(label))
        assert reason is Reason.AGENT_NOT_FOUND
        assert "agent 'mistyped' of namespace 'default' was never written to" in message
        assert store.count(Table.AGENTS) == 1
        combined = writer.submit(label, write("k", agent="mistyped"))
        assert isinstance(apply(store, combined)[0], Committed)

    def test_label_may_point_to_its_own_commit(self, store, writer):
        apply(store, writer.submit(write("k", agent="other")))
        own_commit = system_operation(Label("l", system_records.OWN_COMMIT))
        first = writer.submit(own_commit, write("k"), append("k/"))
        (created,) = apply(store, first)
        assert store.view().label("default", "a", "l") == created.commit_ts == 2
        assert apply(store, first) == [created]
        plain = writer.submit(own_commit, write("k"))
        assert [apply(store, plain)[0].commit_ts for _ in range(2)] == [3, 3]
        assert store.view().label("default", "a", "l") == 3
        assert (
            rejected(store, writer.submit(system_operation(Label("l", 4))))[0]
            is Reason.FUTURE_POINT
        )

    def test_one_transaction_may_set_and_delete(self, store, writer):
        deletion, recreate = system_operation(Label("l", 0)), system_operation(Label("l", 1))
        apply(store, writer.submit(write("k")))
        assert apply(store, writer.submit(recreate, deletion))[0].versions == (1, 2)
        assert rejected(store, writer.submit(deletion, recreate))[0] is Reason.LABEL_NOT_FOUND
        assert apply(store, writer.submit(recreate, deletion, recreate))[0].versions == (3, 4, 5)
        assert rejected(store, writer.submit(deletion, deletion))[0] is Reason.LABEL_NOT_FOUND

    def test_a_fork_can_delete_what_it_inherited_and_the_parent_keeps_it(self, store, writer):
        apply(store, writer.submit(write("k")), writer.submit(system_operation(Label("l", 1))))
        apply(store, writer.submit(system_operation(Fork("a", 2), agent="f")))
        assert store.view().label("default", "f", "l") == 1
        assert apply(store, writer.submit(system_operation(Label("l", 0), agent="f")))[
            0
        ].versions == (2,)
        assert store.view().label("default", "f", "l") is None
        assert store.view().label("default", "a", "l") == 1

    def test_system_record_may_have_a_version_precondition(self, store, writer):
        apply(store, writer.submit(write("k")))
        label = system_operation(Label("l", 1))
        must_not_exist = [version_is(label.key, 0)]
        assert isinstance(
            apply(store, writer.submit(label, preconditions=must_not_exist))[0], Committed
        )
        reason, message = rejected(store, writer.submit(label, preconditions=must_not_exist))
        assert (reason, "label l of agent 'a'" in message) == (Reason.CONFLICT, True)


class TestForks:
    def test_target_must_not_exist(self, store, writer):
        apply(store, writer.submit(write("k"), write("k", agent="b")))
        reason, message = rejected(store, writer.submit(system_operation(Fork("a", 1), agent="b")))
        assert reason is Reason.AGENT_EXISTS
        assert "agent 'b' of namespace 'default' already exists" in message
        assert (
            rejected(store, writer.submit(system_operation(Fork("a", 1))))[0] is Reason.AGENT_EXISTS
        )

    def test_delete_creates_the_agent_too(self, store, writer):
        apply(store, writer.submit(write("k")))
        apply(store, writer.submit(delete("k", agent="b")))
        (reason, _) = rejected(store, writer.submit(system_operation(Fork("a", 1), agent="b")))
        assert reason is Reason.AGENT_EXISTS

    def test_second_of_two_forks_in_one_log_entry_is_rejected(self, store, writer):
        apply(store, writer.submit(write("k")))
        fork = system_operation(Fork("a", 1), agent="f")
        results = apply(store, writer.submit(fork), writer.submit(fork))
        assert isinstance(results[0], Committed)
        assert results[1].reason == Reason.AGENT_EXISTS

    def test_parent_must_exist_at_the_fork_point(self, store, writer):
        apply(store, writer.submit(), writer.submit(write("k")), writer.submit())
        for point in (0, 1):
            reason, message = rejected(
                store, writer.submit(system_operation(Fork("a", point), agent="f"))
            )
            assert reason is Reason.AGENT_NOT_FOUND
            assert "was created at commit_ts 2; fork it there or later" in message
        reason, message = rejected(
            store, writer.submit(system_operation(Fork("nobody", 1), agent="f"))
        )
        assert (reason, "did not exist then" in message) == (Reason.AGENT_NOT_FOUND, True)
        other_namespace = system_operation(Fork("a", 2), agent="f", namespace="other")
        assert rejected(store, writer.submit(other_namespace))[0] is Reason.AGENT_NOT_FOUND

    def test_fork_can_be_forked_from_its_parents_first_commit(self, store, writer):
        apply(store, writer.submit(), writer.submit(write("k")), writer.submit(write("k")))
        apply(store, writer.submit(system_operation(Fork("a", 3), agent="f")))
        assert rejected(store, writer.submit(system_operation(Fork("f", 1), agent="g")))[0] is (
            Reason.AGENT_NOT_FOUND
        )
        apply(store, writer.submit(system_operation(Fork("f", 2), agent="g")))
        assert store.view().get("default", "g", "k").version == 1
        assert store.view().lineage("default", "g")[0].parent_id == "f"

    def test_an_agent_is_not_its_own_parent(self, store, writer):
        apply(store, writer.submit(write("k", agent="b")))
        assert (
            rejected(store, writer.submit(system_operation(Fork("a", 1))))[0]
            is Reason.AGENT_NOT_FOUND
        )

    def test_fork_depth_is_limited(self, store, writer):
        apply(store, writer.submit(write("k", b"0", agent="0")))
        for depth in range(1, limits.FORK_DEPTH_MAX + 1):
            fork = system_operation(Fork(f"{depth - 1}", store.head.commit_ts), agent=f"{depth}")
            (result,) = apply(store, writer.submit(fork))
            assert isinstance(result, Committed)
        deepest = f"{limits.FORK_DEPTH_MAX}"
        reason, message = rejected(
            store, writer.submit(system_operation(Fork(deepest, 9), agent="deeper"))
        )
        assert (reason, "fork_depth_max = 64" in message) == (Reason.TOO_LARGE, True)
        assert store.view().get("default", deepest, "k").value == b"0"
        assert len(store.view().lineage("default", deepest)) == limits.FORK_DEPTH_MAX
        assert list(store.view().keys("default", deepest)) == ["k"]
        (result,) = apply(store, writer.submit(write("k", agent=deepest)))
        assert result.versions == (2,)

    def test_fork_with_other_operations_is_invalid(self, store, writer):
        apply(store, writer.submit(write("k")))
        combined = writer.submit(system_operation(Fork("a", 1), agent="f"), write("k", agent="f"))
        reason, message = rejected(store, combined)
        assert (reason, "commit it alone" in message) == (Reason.INVALID_ARGUMENT, True)

    def test_versions_and_preconditions_continue_from_the_parent(self, store, writer):
        apply(store, writer.submit(write("k")), writer.submit(write("k"), write("gone")))
        apply(store, writer.submit(delete("gone")))
        apply(
            store,
            writer.submit(system_operation(Fork("a", 3), agent="f")),
            writer.submit(write("k")),
        )
        preconditions = [version_is("k", 2, agent="f"), version_is("gone", 2, agent="f")]
        (result,) = apply(
            store,
            writer.submit(
                write("k", agent="f"), write("gone", agent="f"), preconditions=preconditions
            ),
        )
        assert result.versions == (3, 3)


def test_rejection_is_deduplicated_like_a_conflict(store, writer):
    apply(store, writer.submit(write("k")))
    future_label = writer.submit(system_operation(Label("l", 2)))
    first = rejected(store, future_label)
    apply(store, writer.submit(write("k")))
    # The point is in the past now, but this idempotency key already has its result.
    assert rejected(store, future_label) == first


def test_conflicts_are_checked_first(store, writer):
    preconditions = [version_is("k", 5)]
    result = rejected(
        store, writer.submit(system_operation(Label("l", 9)), preconditions=preconditions)
    )
    assert result[0] is Reason.CONFLICT


def test_rejected_system_record_aborts_its_whole_transaction(store, writer):
    apply(store, writer.submit(write("k")))
    rejected(store, writer.submit(write("new"), system_operation(Label("l", 9)), write("more")))
    assert list(store.view().keys("default", "a")) == ["k"]


@pytest.mark.parametrize(
    "invalid",
    [
        Operation("n", "a", "\x00odd", 1, b"1"),
        Operation("n", "\x00odd", "k", 1, b"1"),
        Operation("n", "f", FORK, 1, b'["a",-1]'),
        Operation("n", "f", FORK, 0, b""),
    ],
)
def test_malformed_system_record_never_stops_the_node(store, writer, invalid):
    assert rejected(store, writer.submit(invalid))[0] is Reason.INVALID_ARGUMENT


def test_preconditions_see_what_a_fork_inherits(store, writer):
    apply(
        store, writer.submit(write("k")), writer.submit(system_operation(Fork("a", 1), agent="f"))
    )
    for expectation, number, holds in (
        (Expectation.ABSENT, 0, False),
        (Expectation.UNCHANGED_SINCE, 0, False),
        (Expectation.UNCHANGED_SINCE, 1, True),
    ):
        preconditions = [expect("k", expectation, number, agent="f")]
        (result,) = apply(store, writer.submit(preconditions=preconditions))
        assert isinstance(result, Committed) == holds
