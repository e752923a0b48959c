"""A new member is given up for its own silence only, and told what keeps it out."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest
from statehouse_cluster.interfaces import Member, MembershipBusyError, MembershipRejectedError
from statehouse_cluster.membership import learner
from statehouse_cluster.raft.configuration import Configuration
from statehouse_cluster.settings import Timing
from statehouse_cluster.snapshots.transfer import Progress

N1 = Member("n1", "uuid-1", "n1:1", "n1:2")
N4 = Member("n4", "uuid-4", "n4:1", "n4:2")


class Snapshots:
    """Answers `progress` from a list; the last answer stays."""

    def __init__(self, *answers: Progress, problem: str = "") -> None:
        self.answers = list(answers)
        self.text = problem

    def progress(self, name: str) -> Progress:
        return self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]

    def problem(self, name: str) -> str:
        return self.text


@pytest.fixture
def now(monkeypatch) -> list[float]:
    """A clock that only `sleep` moves."""
    seconds = [0.0]

    def sleep(duration_s: float) -> None:
        seconds[0] += duration_s

    monkeypatch.setattr(learner, "time", SimpleNamespace(monotonic=lambda: seconds[0], sleep=sleep))
    return seconds


def catch_up(snapshots: Snapshots) -> list[str]:
    """The phases until n4 is given up."""
    phases: list[str] = []
    parts = SimpleNamespace(snapshots=snapshots, settings=SimpleNamespace(timing=Timing()))
    raft = SimpleNamespace(call=lambda action: (500, 0))
    with pytest.raises(MembershipRejectedError) as refusal:
        learner._catch_up(raft, parts, N4, lambda step: phases.append(step.phase))
    return [*dict.fromkeys(phases), str(refusal.value)]


def test_a_leader_may_take_minutes_to_make_its_copy(now):
    snapshots = Snapshots(*[Progress("preparing", 0, 0)] * 5000, Progress("snapshot", 0, 900))
    *phases, refusal = catch_up(snapshots)
    assert phases == ["preparing", "snapshot"]
    assert now[0] > 270
    assert "made no progress for 30.0 s" in refusal


def test_a_new_member_without_room_is_refused_at_once(now):
    *_, refusal = catch_up(Snapshots(Progress("snapshot", 0, 900), problem="5 bytes are free"))
    assert now[0] == 0
    assert "n4 cannot take the state of the cluster: 5 bytes are free" in refusal


class BusyRaft:
    """Answers the first call; later ones wait in `inbox`, and their callers give up."""

    def __init__(self, engine):
        self.engine, self.inbox, self.is_busy = engine, [], False

    def call(self, action):
        if self.is_busy:
            self.inbox.append(action)
            raise TimeoutError
        self.is_busy = True
        return action(self.engine)


@pytest.mark.parametrize("others", [{}, {"n4": N4}], ids=["alone", "added by somebody else"])
def test_a_node_that_a_busy_leader_took_too_late_is_let_go(others, monkeypatch):
    learners = dict(others)
    engine = SimpleNamespace(
        name="n1",
        is_ready=lambda: True,
        learners=lambda: learners,
        configuration=lambda: Configuration((N1,)),
        applied_configuration=lambda: Configuration((N1,)),
        add_learner=lambda member: learners.update({member.name: member}),
        drop_learner=learners.pop,
    )
    reply = SimpleNamespace(name="n4", uuid="u", peer_address="n4:1", client_address="", level=9)
    monkeypatch.setattr(learner, "_look_at", lambda *_: reply)
    parts = SimpleNamespace(snapshots=SimpleNamespace(forget=lambda name: None))
    raft = BusyRaft(engine)
    with pytest.raises(TimeoutError):
        learner.add_member(raft, parts, "n4:1", lambda step: None)
    for action in raft.inbox:
        with suppress(MembershipBusyError):
            action(engine)
    assert learners == others


def look_at(node, monkeypatch, *members):
    """What a leader makes of n4; `members` are those of its log."""
    monkeypatch.setattr(learner, "probe", lambda *_: SimpleNamespace(name="n4", uuid="u4", **node))
    parts = SimpleNamespace(
        identity=SimpleNamespace(cluster_id="c1"),
        hello=lambda _: None,
        settings=SimpleNamespace(certificates=None),
    )
    return learner._look_at(parts, Configuration(members), "h:1").name


def test_a_node_that_takes_itself_for_a_member_is_added_if_its_history_is_the_clusters(monkeypatch):
    n1, n2, n3, n4 = (Member(f"n{n}", f"u{n}", "", "") for n in (1, 2, 3, 4))
    node = {"state": "member", "cluster_id": "c1", "members": (n1, n2, n3, n4)}
    assert look_at(node, monkeypatch, n1, n2, n3) == "n4"
    with pytest.raises(MembershipRejectedError, match="n4 at h:1 belongs to this cluster already"):
        look_at(node, monkeypatch, n1, n2, n3, n4)
    # A copy of n1 has added it, to a cluster that went its own way.
    node["members"] = (n1, n4)
    with pytest.raises(
        MembershipRejectedError, match="only a node started with --join and an empty"
    ):
        look_at(node, monkeypatch, n1, n2, n3)


def test_a_name_is_free_once_the_removal_of_its_disk_is_applied():
    engine = SimpleNamespace(
        name="n1",
        is_ready=lambda: True,
        learners=dict,
        configuration=lambda: Configuration(removed=("an older disk",)),
        applied_configuration=lambda: Configuration((replace(N4, uuid="an older disk"),)),
    )
    with pytest.raises(MembershipBusyError, match="the removal of n4 is not committed yet"):
        learner.begin(engine, SimpleNamespace(), N4)
