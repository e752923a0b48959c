"""Calls that commit a system record: labels, forks, cursors and access control."""

from datetime import datetime

import pytest
from statehouse._client.calls import forks, labels, subscription
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse.errors import (
    AgentExistsError,
    InvalidRequestError,
    LabelNotFoundError,
    NotFoundError,
    OutcomeUnknownError,
)
from statehouse.models import Quota
from statehouse_proto.v2 import cluster_pb2 as cluster
from statehouse_proto.v2 import history_pb2 as wire
from statehouse_proto.v2 import state_pb2 as state

from statehouse import Statehouse
from tests.fakes.scripted_session import ScriptedSession, lost, rejected

STATUS = [cluster.StatusResponse()]
COMMIT_RESPONSE = state.CommitResponse(commit_ts=50, versions=[1])


def transaction():
    return BaseTransaction("n", None, None)


def resolve_response(commit_ts):
    return wire.ResolveResponse(commit_ts=commit_ts)


class TestLabels:
    def set_label(self, session, at=None, name="then"):
        return session.run(labels.set_label(session, transaction(), "a", name, at))

    def test_defaults_to_the_latest_commit(self):
        session = ScriptedSession(
            Status=STATUS, Resolve=[resolve_response(9)], Commit=[COMMIT_RESPONSE]
        )
        assert self.set_label(session) == 9
        assert not session.requests["Resolve"][0].HasField("at")
        (operation,) = session.requests["Commit"][0].operations
        assert (operation.agent_id, operation.system_change.label.commit_ts) == ("a", 9)

    def test_commit_ts_zero_cannot_be_labelled(self):
        with pytest.raises(InvalidRequestError, match="empty state"):
            self.set_label(ScriptedSession(Resolve=[resolve_response(0)]), 0)

    @pytest.mark.parametrize("name", ["", "12", "-1", "2024-01-01", "20240101T120000Z", 5, None])
    def test_name_that_parses_as_a_point_is_rejected(self, name):
        with pytest.raises(InvalidRequestError):
            self.set_label(ScriptedSession(), 1, name)

    def test_cause_of_a_rejected_commit_is_raised_directly(self):
        session = ScriptedSession(
            Status=STATUS,
            Resolve=[resolve_response(9)],
            Commit=[rejected(InvalidRequestError("no"))],
        )
        with pytest.raises(InvalidRequestError, match="no"):
            self.set_label(session)

    def test_deleting_a_missing_label_raises(self):
        session = ScriptedSession(Status=STATUS, Commit=[rejected(LabelNotFoundError("none"))])
        with pytest.raises(LabelNotFoundError):
            session.run(labels.delete_label(session, transaction(), "a", "then"))

    @pytest.mark.parametrize("name", ["merged/a", 'merged-keys/["a","",null]'])
    def test_merge_labels_are_reserved(self, name):
        with pytest.raises(InvalidRequestError, match="reserved for merge"):
            self.set_label(ScriptedSession(), 1, name)
        with pytest.raises(InvalidRequestError, match="reserved for merge"):
            ScriptedSession().run(labels.delete_label(None, transaction(), "a", name))


class TestForks:
    def fork(self, session, at=None):
        return session.run(forks.fork(session, transaction(), "a", "b", at))

    def test_fork_is_one_commit_of_the_new_agent(self):
        session = ScriptedSession(
            Status=STATUS, Resolve=[resolve_response(9)], Commit=[COMMIT_RESPONSE]
        )
        point = self.fork(session, "then")
        assert (point.agent_id, point.parent_id, point.commit_ts) == ("b", "a", 9)
        assert point.forked_at == 50
        assert session.requests["Resolve"][0].agent_id == "a"
        (operation,) = session.requests["Commit"][0].operations
        assert (operation.agent_id, operation.system_change.fork.parent_id) == ("b", "a")

    def test_existing_agent_is_rejected(self):
        session = ScriptedSession(
            Status=STATUS,
            Resolve=[resolve_response(9)],
            Commit=[rejected(AgentExistsError("there"))],
        )
        with pytest.raises(AgentExistsError):
            self.fork(session)

    def test_unknown_outcome_suggests_lineage(self, monkeypatch):
        session = ScriptedSession(Status=STATUS, Resolve=[resolve_response(9)], Commit=[lost()])
        monkeypatch.setattr(session, "timeout_s", 0.0)
        with pytest.raises(OutcomeUnknownError, match=r"lineage\('b'\)"):
            self.fork(session)


def test_deleting_a_missing_cursor_raises():
    session = ScriptedSession(GetCursor=[wire.GetCursorResponse(cursor=wire.Cursor(version=3))])
    with pytest.raises(NotFoundError, match="'c'"):
        session.run(subscription.delete_cursor(session, transaction(), "c"))


@pytest.mark.parametrize("number", [-1, 1.5, True, 2**64])
def test_quota_must_be_an_unsigned_64_bit_integer(number):
    with Statehouse("127.0.0.1:1") as client, pytest.raises(InvalidRequestError, match="watchers"):
        client.auth.set_role("slow", quota=Quota(watchers=number))


def test_naive_datetime_is_rejected_for_revocation_and_expiry():
    with Statehouse("127.0.0.1:1") as client:
        for call in (client.auth.revoke_certificates_before, client.auth.create_token):
            with pytest.raises(InvalidRequestError, match="no time zone"):
                call("user/ada", datetime(2031, 5, 1))
