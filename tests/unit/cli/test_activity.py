"""recent-agents, recent-runs, activity."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta

import pytest
from statehouse.models.activity import Activity, RecentAgent, RecentAgents, RecentRun, RecentRuns
from statehouse.models.events import Metadata, ReplayEvent

from tests.unit.cli.fake_client import FakeClient

MOMENT = datetime(2031, 5, 1, 12, tzinfo=UTC)
EVENT = ReplayEvent("t", 7, [], committed_at=MOMENT, metadata=Metadata("me"))


@pytest.fixture
def answers(monkeypatch):
    """Sets what a method of the client returns; gives the arguments of its calls."""
    calls = []

    def answer(name, result):
        def call(self, *arguments, **options):
            calls.append((arguments, options))
            return result

        monkeypatch.setattr(FakeClient, name, call, raising=False)
        return calls

    return answer


def test_recent_agents_are_a_table_with_folders_and_the_next_page(ctl, answers):
    agents = (RecentAgent("chat/", EVENT, 3), RecentAgent("a", EVENT, is_live=False, events=2))
    calls = answers("recent_agents", RecentAgents(agents, 5))
    shown = ctl("recent-agents", "--prefix", "c", "--before", "9")
    lines = [line.split() for line in shown.out.splitlines()]
    assert lines[1] == ["chat/", "7", "2031-05-01", "12:00:00Z", "3", "agents", "me"]
    assert lines[2] == ["a", "(empty)", "7", "2031-05-01", "12:00:00Z", "2", "me"]
    assert shown.err == "NEXT: --before 5\n"
    assert calls == [((), {"prefix": "c", "delimiter": "/", "before": 9, "limit": 20})]
    assert json.loads(ctl("recent-agents", "-o", "json").out)["next"] == 5


def test_recent_runs_name_their_agents(ctl, answers):
    answers("recent_runs", RecentRuns((RecentRun("r", EVENT, EVENT, ("a", "b")),), None))
    shown = ctl("recent-runs")
    assert shown.out.splitlines()[1].endswith("a, b")
    assert shown.err == ""


def test_activity_is_drawn(ctl, answers):
    end = MOMENT + timedelta(hours=2)
    answers("activity", Activity((1, 4), (0, 1, 9), MOMENT, end, 5))
    lines = ctl("activity", "a", "--columns", "2").out.splitlines()
    assert lines == [
        "2031-05-01 12:00:00Z         1  " + "█" * 10,
        "2031-05-01 13:00:00Z         4  " + "█" * 40,
        "Total: 5 of 5 events",
    ]
    answers("activity", Activity((), (), None, None, 0))
    assert ctl("activity", "a").out == "Agent 'a' has no events there.\n"
