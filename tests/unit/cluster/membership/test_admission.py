"""Who may speak to a member: its log knows best."""

from __future__ import annotations

from types import SimpleNamespace

from statehouse_cluster.disk.incarnation import Boots
from statehouse_cluster.interfaces import Member
from statehouse_cluster.membership.admission import Admission
from statehouse_cluster.network.handshake import Hello, HelloReply
from statehouse_cluster.raft.configuration import Configuration

A, C = (Member(name, f"disk of {name}", f"{name}:1", "") for name in "AC")
OLD, NEW = (Member("B", f"{age} disk of B", "B:1", "") for age in ("old", "new"))


def hello_of(member: Member) -> Hello:
    boots = Boots().started(f"start of {member.uuid}", 1, 1)
    return Hello("raft", member.name, member.uuid, "c", member.peer_address, "", boots=boots)


def answers_of(
    configuration: Configuration, caller: Member, applied: Configuration | None = None
) -> list[str]:
    """What A answers to the first two hellos of B; C, which it asks, still knows the old disk."""
    engine = SimpleNamespace(
        removed=False,
        is_member=lambda: True,
        configuration=lambda: configuration,
        applied_configuration=lambda: applied or Configuration((A, OLD, C)),
        learners=dict,
        reached=lambda name: (0, 0),
    )
    vouches = HelloReply(True, "", "", "C", C.uuid, "c", "C:1", "", "member", (A, OLD, C))
    admission = Admission(
        hello_of(A),
        adopt=lambda cluster_id: None,
        report=lambda line: None,
        hang_up=lambda name: None,
        update=lambda **changes: None,
        inquire=lambda address, hello, done: done(vouches),
        clock=lambda: 0.0,
    )
    admission.engine = engine
    return [admission.admit(hello_of(caller)).code for _ in range(2)]


def test_nobody_vouches_for_a_disk_whose_removal_is_committed():
    replaced = Configuration((A, NEW, C), removed=(OLD.uuid,))
    assert answers_of(replaced, OLD, applied=replaced) == ["removed", "removed"]


def test_others_vouch_for_a_disk_that_this_log_removes_without_a_majority():
    # It may have been elected since. This node would never hear that its removal was taken back.
    removing = Configuration((A, C), removed=(OLD.uuid,))
    assert answers_of(removing, OLD) == ["unknown-member", "unconfirmed"]


def test_others_vouch_for_a_disk_that_this_log_does_not_know_yet():
    assert answers_of(Configuration((A, NEW, C)), OLD) == ["wrong-uuid", "unconfirmed"]
