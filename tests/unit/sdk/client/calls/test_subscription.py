"""A subscription's cursor is durable, and only one subscriber can move it."""

import pytest
from statehouse._client.blocking.transaction import Transaction
from statehouse._client.calls.subscription import SubscriptionReader
from statehouse._client.calls.transactions import sending
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.transport.failure import Certainty, FailedAttempt
from statehouse.errors import (
    Conflict,
    ConflictError,
    CursorMovedError,
    InvalidRequestError,
    OutcomeUnknownError,
    StatehouseError,
)
from statehouse.models.events import CursorChange, ReplayEvent
from statehouse_proto.v2 import cluster_pb2 as cluster
from statehouse_proto.v2 import history_pb2 as wire
from statehouse_proto.v2 import state_pb2 as state

from tests.fakes.scripted_session import ScriptedSession, lost, rejected

CURSOR_CONFLICT = rejected(
    ConflictError("no", (Conflict("n", "", "cursor c", 1, actual_version=2),))
)
RESULT_EXPIRED = FailedAttempt(
    OutcomeUnknownError("too old"), False, Certainty.NOT_APPLIED, needs_new_op_id=True
)
INITIAL_STATUS = [cluster.StatusResponse()]


def cursor_response(**fields):
    defaults = {"name": "c", "position": 5, "agent_id": "a", "version": 3, "exists": True}
    return wire.GetCursorResponse(cursor=wire.Cursor(**(defaults | fields)))


def commit_response(version, commit_ts=50):
    return state.CommitResponse(commit_ts=commit_ts, versions=[version])


def started_reader(session, start=None, **scope):
    reader = SubscriptionReader("n", "c", **({"agent_id": "a", "prefix": ""} | scope))
    return session.run(reader._start(session, start))


def existing_subscription(*commits, later_cursor=None, **script):
    script |= {
        "Status": INITIAL_STATUS * 9,
        "GetCursor": [cursor_response(), later_cursor or cursor_response()],
        "Commit": list(commits),
    }
    session = ScriptedSession(**script)
    return session, started_reader(session)


def cursor_of(request, operation=0):
    return request.operations[operation].system_change


class TestStart:
    def test_existing_cursor_is_resumed(self):
        session, reader = existing_subscription()
        assert (reader.position, reader.version) == (5, 3)
        assert session.requests["Commit"] == []

    def test_new_cursor_is_stored_immediately(self):
        session = ScriptedSession(
            Status=INITIAL_STATUS * 9,
            GetCursor=[wire.GetCursorResponse()],
            Resolve=[wire.ResolveResponse(commit_ts=8)],
            Commit=[commit_response(1)],
        )
        reader = started_reader(session)
        assert (reader.position, reader.version) == (8, 1)
        update = cursor_of(session.requests["Commit"][0])
        assert (update.cursor.name, update.cursor.position, update.cursor.agent_id) == ("c", 8, "a")
        assert (update.if_version, update.if_version_given) == (0, True)

    def test_deleted_cursor_is_recreated_at_its_version(self):
        deleted = wire.GetCursorResponse(cursor=wire.Cursor(name="c", version=4))
        session = ScriptedSession(
            Status=INITIAL_STATUS * 9, GetCursor=[deleted], Commit=[commit_response(5)]
        )
        assert started_reader(session, start=0).version == 5
        assert cursor_of(session.requests["Commit"][0]).if_version == 4

    def test_loser_of_a_creation_race_adopts_the_cursor(self):
        session = ScriptedSession(
            Status=INITIAL_STATUS * 9,
            GetCursor=[wire.GetCursorResponse(), cursor_response(position=2, version=1)],
            Commit=[CURSOR_CONFLICT],
        )
        assert started_reader(session, start=0).position == 2

    @pytest.mark.parametrize("scope", [{"agent_id": "b"}, {"prefix": "x"}, {"agent_id": ""}])
    def test_cursor_with_another_scope_is_rejected(self, scope):
        with pytest.raises(InvalidRequestError, match="belongs to agent 'a'"):
            started_reader(ScriptedSession(GetCursor=[cursor_response()]), **scope)


class TestAcknowledging:
    def test_ack_requires_the_known_cursor_version(self):
        session, reader = existing_subscription(commit_response(4), commit_response(5))
        assert session.run(reader._acknowledge_event(session, 7)) == 7
        event = ReplayEvent("t", 9, [])
        assert session.run(reader._acknowledge_event(session, event)) == 9
        updates = [cursor_of(request) for request in session.requests["Commit"]]
        assert [(update.if_version, update.cursor.position) for update in updates] == [
            (3, 7),
            (4, 9),
        ]

    def test_repeated_ack_is_ignored(self):
        session, reader = existing_subscription()
        assert session.run(reader._acknowledge_event(session, 4)) == 5
        assert session.requests["Commit"] == []

    def test_concurrent_subscriber_is_detected(self):
        session, reader = existing_subscription(CURSOR_CONFLICT)
        with pytest.raises(CursorMovedError, match="'c'"):
            session.run(reader._acknowledge_event(session, 7))
        assert reader.position == 5

    def test_next_ack_resolves_an_unknown_outcome(self, monkeypatch):
        session, reader = existing_subscription(lost(), commit_response(4), commit_response(5))
        deadline_s = session.deadline_s
        monkeypatch.setattr(session, "timeout_s", 0.0)
        with pytest.raises(OutcomeUnknownError, match="acknowledge again"):
            session.run(reader._acknowledge_event(session, 7))
        monkeypatch.setattr(session, "deadline_s", deadline_s)
        assert session.run(reader._acknowledge_event(session, 9)) == 9
        first, retry, last = session.requests["Commit"]
        assert first.op_id.sequence == retry.op_id.sequence
        assert cursor_of(last).if_version == 4

    def test_interrupted_ack_is_not_mistaken_for_another_subscriber(self):
        session, reader = existing_subscription(
            KeyboardInterrupt(), commit_response(4), commit_response(5)
        )
        with pytest.raises(KeyboardInterrupt):
            session.run(reader._acknowledge_event(session, 7))
        assert session.run(reader._acknowledge_event(session, 9)) == 9
        first, retry, last = session.requests["Commit"]
        assert first.op_id.sequence == retry.op_id.sequence
        assert cursor_of(last).if_version == 4

    def test_ack_with_an_expired_stored_result_does_not_block_later_ones(self):
        session, reader = existing_subscription(
            lost(),
            RESULT_EXPIRED,
            RESULT_EXPIRED,
            commit_response(4),
            GetMany=[state.GetManyResponse()],
        )
        with pytest.raises(OutcomeUnknownError, match="acknowledge again") as raised:
            session.run(reader._acknowledge_event(session, 7))
        assert raised.value.is_final
        assert session.run(reader._acknowledge_event(session, 7)) == 7
        assert cursor_of(session.requests["Commit"][-1]).if_version == 3

    def test_rejected_position_leaves_the_cursor_unchanged(self):
        session, reader = existing_subscription(
            rejected(InvalidRequestError("future")), commit_response(4)
        )
        with pytest.raises(InvalidRequestError, match="future"):
            session.run(reader._acknowledge_event(session, 999))
        assert session.run(reader._acknowledge_event(session, 7)) == 7

    @pytest.mark.parametrize("invalid", [-1, "7", None, True])
    def test_invalid_event_is_rejected(self, invalid):
        session, reader = existing_subscription()
        with pytest.raises(InvalidRequestError):
            session.run(reader._acknowledge_event(session, invalid))

    def test_closed_subscription_acknowledges_but_delivers_nothing(self):
        session, reader = existing_subscription(state.CommitResponse(commit_ts=50, versions=[4]))
        reader.closed = True
        assert session.run(reader._acknowledge_event(session, 49)) == 49
        with pytest.raises(StatehouseError, match="closed"):
            reader._follow(session)


class TestInATransaction:
    def test_cursor_moves_with_the_commit(self):
        session, reader = existing_subscription(state.CommitResponse(commit_ts=50, versions=[1, 4]))
        tx = BaseTransaction("other", None, None)
        tx.write("a", "k", 1)
        tx.acknowledge(reader, 7)
        assert reader.position == 5
        session.run(sending.commit(session, tx))
        assert (reader.position, reader.version) == (7, 4)
        operation = session.requests["Commit"][0].operations[1]
        assert (operation.namespace, operation.agent_id) == ("n", "")

    def test_cursor_does_not_move_on_abort(self):
        _, reader = existing_subscription()
        tx = BaseTransaction("n", None, None)
        tx.acknowledge(reader, 7)
        tx.abort()
        assert reader.position == 5

    def test_several_acks_are_combined(self):
        session, reader = existing_subscription(state.CommitResponse(commit_ts=50, versions=[4, 5]))
        tx = BaseTransaction("n", None, None)
        tx.acknowledge(reader, 7)
        tx.acknowledge(reader, 9)
        tx.acknowledge(reader, 8)
        tx.acknowledge(reader, 3)
        session.run(sending.commit(session, tx))
        assert (reader.position, reader.version) == (9, 5)
        positions = [
            operation.system_change.cursor.position
            for operation in session.requests["Commit"][0].operations
        ]
        assert positions == [7, 9]

    def test_concurrent_subscriber_is_detected(self):
        session, reader = existing_subscription(CURSOR_CONFLICT)
        tx = BaseTransaction("n", None, None)
        tx.write("a", "k", 1)
        tx.acknowledge(reader, 7)
        with pytest.raises(CursorMovedError) as raised:
            session.run(sending.commit(session, tx))
        assert raised.value.conflicts[0].key == "cursor c"

    def test_other_conflicts_are_reported_as_conflicts(self):
        other = Conflict("n", "b", "cursor c", 1, actual_version=2)
        session, reader = existing_subscription(rejected(ConflictError("no", (other,))))
        tx = BaseTransaction("n", None, None)
        tx.acknowledge(reader, 7)
        with pytest.raises(ConflictError) as raised:
            session.run(sending.commit(session, tx))
        assert type(raised.value) is ConflictError


def test_transact_does_not_retry_when_the_cursor_moved(blocking):
    runs = []

    def run(tx):
        runs.append(tx)
        raise CursorMovedError("moved")

    with pytest.raises(CursorMovedError):
        blocking.transact(run)
    assert len(runs) == 1


def test_a_label_in_a_transaction_needs_a_number(blocking):
    tx = blocking.begin_transaction()
    assert isinstance(tx, Transaction)
    for invalid in (0, -1, "then", True):
        with pytest.raises(InvalidRequestError):
            tx.label("a", "name", invalid)
    with pytest.raises(InvalidRequestError, match="reserved for merge"):
        tx.label("a", "merged/b", 1)
    tx.label("a", "name", 1)


def test_repr_shows_the_position():
    _, reader = existing_subscription()
    assert repr(reader) == "<SubscriptionReader 'c' of a: through 5>"
    assert reader._change_to(7) == CursorChange("c", 7, "a", "")


class TestIdleMove:
    def test_moves_are_rare_and_do_not_follow_their_own_commit(self, monkeypatch):
        monkeypatch.setattr("statehouse._client.calls.subscription.FIRST_IDLE_MOVE_S", 0)
        session, reader = existing_subscription(commit_response(4))
        assert not reader._is_idle_move_due(reader.position + 1)
        assert reader._is_idle_move_due(20)
        session.run(reader._follow_progress(session, 20))
        assert reader.position == 20
        assert not reader._is_idle_move_due(40)

    def test_lost_reply_is_only_logged_and_settled_before_the_next_ack(self, monkeypatch, caplog):
        session, reader = existing_subscription(lost(), commit_response(4), commit_response(5))
        with monkeypatch.context() as patch:
            patch.setattr(session, "timeout_s", 0.0)
            session.run(reader._follow_progress(session, 20))
        assert "could not advance the idle cursor" in caplog.text
        assert session.run(reader._acknowledge_event(session, 30)) == 30
        first, retry, last = session.requests["Commit"]
        assert first.op_id.sequence == retry.op_id.sequence
        assert cursor_of(last).if_version == 4

    @pytest.mark.parametrize(
        "change", [{"position": 21}, {"position": 4}, {"exists": False}], ids=str
    )
    def test_cursor_that_is_ahead_rewound_or_deleted_is_left_alone(self, change, caplog):
        cursor = cursor_response(version=4, **change)
        session, reader = existing_subscription(CURSOR_CONFLICT, later_cursor=cursor)
        session.run(reader._follow_progress(session, 20))
        assert cursor_of(session.requests["Commit"][0]).if_version == 3
        assert "could not advance the idle cursor" in caplog.text
