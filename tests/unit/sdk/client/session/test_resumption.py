"""A resumed stream makes progress, or ends with an error that says where it stalled."""

from types import SimpleNamespace

import pytest
from statehouse._client.calls import history, replay, text_search
from statehouse._client.transport.status_codes import timed_out
from statehouse.errors import DeadlineExceededError, InvalidRequestError
from statehouse_proto.v2 import history_pb2
from statehouse_proto.v2 import state_pb2 as state

from tests.fakes.scripted_session import MODULES_WITH_CLOCK, ScriptedSession, lost, rejected

TIMEOUT = timed_out("n1")


def session_with_clock(monkeypatch, **script):
    """Return a session whose streams each use up their time, and the list of those times."""
    session, lengths_s = ScriptedSession(**script), []
    stream = session.stream

    def timed_stream(name, address, request, timeout_s, idle_timeouts):
        lengths_s.append(timeout_s)
        return stream(name, address, request, timeout_s, idle_timeouts)

    session.stream = timed_stream
    clock = SimpleNamespace(monotonic=lambda: sum(lengths_s))
    for module in MODULES_WITH_CLOCK:
        monkeypatch.setattr(module, "time", clock)
    return session, lengths_s


@pytest.mark.parametrize("failure", [TIMEOUT, lost()], ids=["timeout", "broken"])
@pytest.mark.parametrize(
    ("name", "call", "message", "response"),
    [
        ("Replay", replay.events, state.ReplayRequest(agent_id="report"), state.ReplayResponse()),
        (
            "Versions",
            history.versions,
            history_pb2.VersionsRequest(agent_id="report", key="k"),
            history_pb2.VersionsResponse(),
        ),
        (
            "FindText",
            text_search.pages,
            state.FindTextRequest(),
            state.FindTextResponse(cursor=b"1", agent_id="report"),
        ),
    ],
)
def test_a_stream_without_progress_ends_and_names_its_agent(
    monkeypatch, name, call, message, response, failure
):
    session, _ = session_with_clock(monkeypatch, **{name: [[response, failure]] * 20})
    with pytest.raises(DeadlineExceededError, match="'report' made no progress"):
        session.collect(call(session, message))


def test_attempts_grow_longer_only_until_the_stream_advances(monkeypatch):
    streams = [[state.FindTextResponse(cursor=bytes([at])), TIMEOUT] for at in b"11122"]
    session, lengths_s = session_with_clock(monkeypatch, FindText=[*streams, []])
    session.collect(text_search.pages(session, state.FindTextRequest()))
    assert lengths_s == [5, 5, 80, 320, 5, 80]


def test_quick_failures_are_retried_for_the_clients_timeout():
    session = ScriptedSession(Replay=[*[[state.ReplayResponse(), lost()]] * 20, []])
    session.timeout_s = 600
    assert session.collect(replay.events(session, state.ReplayRequest())) == []


def test_an_idle_watch_goes_on(monkeypatch):
    end = rejected(InvalidRequestError("the script ends"))
    streams = [*[[state.ReplayResponse(), TIMEOUT]] * 20, end]
    session, _ = session_with_clock(monkeypatch, Replay=streams)
    with pytest.raises(InvalidRequestError):
        session.collect(replay.events(session, state.ReplayRequest(follow=True)))


@pytest.mark.parametrize(("start", "resumed_at"), [(0, 501), (100, 501), (900, 900)])
def test_a_replay_resumes_after_the_commits_in_which_it_found_nothing(start, resumed_at):
    session = ScriptedSession(Replay=[[state.ReplayResponse(served_at=500), TIMEOUT], []])
    request = state.ReplayRequest(prefix="rare", start={"commit_ts": start})
    session.collect(replay.events(session, request))
    assert session.requests["Replay"][-1].start.commit_ts == resumed_at
