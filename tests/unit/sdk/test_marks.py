"""Labels, forks and cursors as commits: what is sent, what is raised, and what is tried again."""

from __future__ import annotations

from datetime import datetime

import pytest
from statehouse._calls import forks, labels, subscription
from statehouse._calls.transaction import BaseTransaction
from statehouse.errors import (
    AgentExistsError,
    InvalidRequestError,
    LabelNotFoundError,
    NotFoundError,
    OutcomeUnknownError,
)
from statehouse_proto.v2 import cluster_pb2 as cluster
from statehouse_proto.v2 import history_pb2 as wire
from statehouse_proto.v2 import state_pb2 as state

from statehouse import Quota, Statehouse
from tests.fakes.scripted_session import ScriptedSession, lost, rejected

STATUS = [cluster.StatusResponse()]
DONE = state.CommitResponse(commit_ts=50, versions=[1])


def transaction():
    return BaseTransaction("n", None, None)


def resolved(commit_ts):
    return wire.ResolveResponse(commit_ts=commit_ts)


class TestLabels:
    def set_label(self, session, at=None, name="then"):
        return session.run(labels.set_label(session, transaction(), "a", name, at))

    def test_without_a_point_it_names_now(self):
        session = ScriptedSession(Status=STATUS, Resolve=[resolved(9)], Commit=[DONE])
        assert self.set_label(session) == 9
        assert not session.requests["Resolve"][0].HasField("at")
        (operation,) = session.requests["Commit"][0].operations
        assert (operation.agent_id, operation.mark.label.commit_ts) == ("a", 9)

    def test_the_empty_beginning_has_no_label(self):
        with pytest.raises(InvalidRequestError, match="empty beginning"):
            self.set_label(ScriptedSession(Resolve=[resolved(0)]), 0)

    @pytest.mark.parametrize("name", ["", "12", "-1", "2024-01-01", "20240101T120000Z", 5, None])
    def test_a_name_that_reads_like_a_point_is_refused(self, name):
        with pytest.raises(InvalidRequestError):
            self.set_label(ScriptedSession(), 1, name)

    def test_what_a_commit_is_refused_for_is_raised_as_it_is(self):
        session = ScriptedSession(
            Status=STATUS, Resolve=[resolved(9)], Commit=[rejected(InvalidRequestError("no"))]
        )
        with pytest.raises(InvalidRequestError, match="no"):
            self.set_label(session)

    def test_the_deletion_of_none_says_so(self):
        session = ScriptedSession(Status=STATUS, Commit=[rejected(LabelNotFoundError("none"))])
        with pytest.raises(LabelNotFoundError):
            session.run(labels.delete_label(session, transaction(), "a", "then"))

    @pytest.mark.parametrize("name", ["merged/a", 'merged-keys/["a","",null]'])
    def test_those_that_merges_keep_are_neither_set_nor_deleted(self, name):
        with pytest.raises(InvalidRequestError, match="kept by merge"):
            self.set_label(ScriptedSession(), 1, name)
        with pytest.raises(InvalidRequestError, match="kept by merge"):
            ScriptedSession().run(labels.delete_label(None, transaction(), "a", name))


class TestForks:
    def forked(self, session, at=None):
        return session.run(forks.fork(session, transaction(), "a", "b", at))

    def test_it_is_one_commit_of_the_new_agent(self):
        session = ScriptedSession(Status=STATUS, Resolve=[resolved(9)], Commit=[DONE])
        point = self.forked(session, "then")
        assert (point.agent_id, point.parent_id, point.commit_ts) == ("b", "a", 9)
        assert point.forked_at == 50
        assert session.requests["Resolve"][0].agent_id == "a"
        (operation,) = session.requests["Commit"][0].operations
        assert (operation.agent_id, operation.mark.fork.parent_id) == ("b", "a")

    def test_an_agent_that_exists_is_refused(self):
        session = ScriptedSession(
            Status=STATUS, Resolve=[resolved(9)], Commit=[rejected(AgentExistsError("there"))]
        )
        with pytest.raises(AgentExistsError):
            self.forked(session)

    def test_an_unknown_outcome_says_where_to_look(self, monkeypatch):
        session = ScriptedSession(Status=STATUS, Resolve=[resolved(9)], Commit=[lost()])
        monkeypatch.setattr(session, "timeout_s", 0.0)
        with pytest.raises(OutcomeUnknownError, match=r"lineage\('b'\)"):
            self.forked(session)


def test_a_cursor_that_is_not_there_cannot_be_deleted():
    session = ScriptedSession(GetCursor=[wire.GetCursorResponse(cursor=wire.Cursor(version=3))])
    with pytest.raises(NotFoundError, match="'c'"):
        session.run(subscription.delete_cursor(session, transaction(), "c"))


@pytest.mark.parametrize("number", [-1, 1.5, True, 2**64])
def test_a_quota_is_a_number_that_can_be_sent(number):
    with Statehouse("127.0.0.1:1") as client, pytest.raises(InvalidRequestError, match="watchers"):
        client.auth.set_role("slow", quota=Quota(watchers=number))


def test_a_moment_without_a_time_zone_bans_nothing_and_ends_no_token():
    with Statehouse("127.0.0.1:1") as client:
        for ask in (client.auth.revoke_certificates_before, client.auth.create_token):
            with pytest.raises(InvalidRequestError, match="no time zone"):
                ask("user/ada", datetime(2031, 5, 1))
