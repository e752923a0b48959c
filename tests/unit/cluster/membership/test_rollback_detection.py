"""A new boot ID is accepted only after the process at the member's address confirms it."""

import msgspec
import pytest
from statehouse_cluster.disk.incarnation import BootHistory
from statehouse_cluster.interfaces import Member
from statehouse_cluster.membership.rollback_detection import (
    PEERS_MAX,
    RollbackDetector,
    check_own_rollback,
)
from statehouse_cluster.network.handshake import Hello, HelloReply

ME = Hello("raft", "n2", "u2", "c1", "n2:1", "n2:2", boots=BootHistory(1, ("secret",)))
N1 = Member("n1", "u1", "n1:1", "n1:2")
NOTHING_ACKNOWLEDGED = (0, 0)


def hello(*boots, member=N1, term=1, last_index=9):
    presented = BootHistory(len(boots), boots, term, last_index)
    return Hello("raft", member.name, member.uuid, "c1", "anywhere:1", "", boots=presented)


def reply(uuid="u1", *, owns_boot):
    fields = (True, "", "", "n1", uuid, "c1", "n1:1", "n1:2", "member")
    return HelloReply(*fields, owns_boot=owns_boot)


class Node:
    def __init__(self, seen=()):
        self.probes = []
        self.stored = tuple(seen)
        self.detector = RollbackDetector(seen, self.send_probe, self.remember)

    def send_probe(self, address, probe_hello, done):
        self.probes.append((address, probe_hello, done))

    def remember(self, peers):
        self.stored = peers

    def code(self, presented, member=N1, acknowledged=NOTHING_ACKNOWLEDGED):
        return self.detector.check(presented, member, ME, acknowledged)[0]

    def reply(self, reply):
        self.probes.pop()[2](reply)

    def verify(self, presented, member=N1):
        self.code(presented, member)
        self.reply(reply(member.uuid, owns_boot=True))
        assert self.code(presented, member) == ""


def test_member_is_accepted_after_its_address_confirms_boot_id():
    node = Node()
    assert node.code(hello("a")) == "unconfirmed"
    address, probe_hello, _ = node.probes[0]
    assert (address, probe_hello.purpose, probe_hello.boot_to_verify) == ("n1:1", "probe", "a")
    assert probe_hello.boots == BootHistory(), "a probe must not reveal boot IDs"
    node.reply(reply(owns_boot=True))
    assert node.code(hello("a")) == ""
    assert node.probes == []
    assert Node(node.stored).code(hello("a")) == "", "the boot ID is still known after a restart"


def test_only_one_probe_per_member_is_in_flight():
    node = Node()
    for boot in "abc":
        assert node.code(hello(boot)) == "unconfirmed"
    assert len(node.probes) == 1


@pytest.mark.parametrize("reply", [reply(owns_boot=False), reply("other UUID", owns_boot=True)])
def test_process_at_another_address_is_rejected(reply):
    node = Node()
    node.verify(hello("a"))
    for _ in range(3):
        node.code(hello("a", "copy"))
        node.reply(reply)
        assert node.code(hello("a", "copy")) == "two-processes"
        node.reply(reply)
        assert node.code(hello("a")) == "", "the real member is still accepted"


def test_impostor_does_not_lock_out_restarted_member():
    node = Node()
    node.verify(hello("a"))
    assert node.code(hello("a", "b")) == "unconfirmed"
    node.reply(reply(owns_boot=True))
    assert node.code(hello("a", "impostor")) == "unconfirmed"
    node.reply(reply(owns_boot=False))
    assert node.code(hello("a", "b")) == ""


def test_failed_probe_confirms_nothing():
    node = Node()
    for _ in range(2):
        assert node.code(hello("a")) == "unconfirmed"
        node.reply("connection refused")
    assert node.code(hello()) == "unconfirmed"


def test_acknowledgements_before_first_verification_are_ignored():
    node = Node()
    node.code(hello("a", last_index=9), acknowledged=(1, 50))
    node.reply(reply(owns_boot=True))
    assert node.code(hello("a", last_index=9), acknowledged=(1, 50)) == ""


def test_older_copy_at_registered_address_is_rejected():
    node = Node()
    node.verify(hello("a", "b"))
    copy = hello("a", "c")
    node.code(copy)
    node.reply(reply(owns_boot=True))
    code, text = node.detector.check(copy, N1, ME, NOTHING_ACKNOWLEDGED)
    assert code == "old-copy"
    assert "different boot ID for start 2" in text
    assert "remove n1 from the cluster, empty its data directory" in text


@pytest.mark.parametrize("is_stored", [False, True])
def test_copy_of_running_node_is_detected_by_missing_entries(is_stored):
    node = Node()
    node.verify(hello("a"))
    if is_stored:
        node.detector.record_progress({"u1": (1, 10), "u9": (1, 10)})
        node = Node(node.stored)
    copy = hello("a", "b")
    node.code(copy)
    node.reply(reply(owns_boot=True))
    assert (
        node.code(copy, acknowledged=NOTHING_ACKNOWLEDGED if is_stored else (1, 10)) == "old-copy"
    )
    intact = msgspec.structs.replace(copy, boots=BootHistory(2, ("a", "b"), 1, 10))
    assert node.code(intact) == ""


def test_progress_is_persisted_only_when_it_advances():
    node = Node()
    node.verify(hello("a"))
    node.detector.record_progress({"u1": (1, 5)})
    stored, node.stored = node.stored, ()
    node.detector.record_progress({"u1": (1, 5)})
    assert node.stored == ()
    assert stored[0].acknowledged == 5


def test_number_of_tracked_peers_is_bounded():
    node = Node()
    for number in range(PEERS_MAX + 5):
        member = Member(f"n{number}", f"u{number}", "h:1", "")
        node.verify(hello("a", member=member), member)
    assert [peer.uuid for peer in node.stored][:2] == ["u5", "u6"]
    assert len(node.stored) == PEERS_MAX


def test_own_rollback_is_accepted_only_with_known_boot_id():
    node = Node()
    node.verify(hello("a", "b"))
    node.detector.report_last_seen(N1, ME)
    address, probe_hello, _ = node.probes.pop()
    assert (address, probe_hello.purpose, probe_hello.boots) == ("n1:1", "probe", BootHistory())
    assert "is an older copy" in check_own_rollback(hello("a", "c"), probe_hello.seen)
    assert check_own_rollback(hello("a", "b", "c"), probe_hello.seen) == ""
    forged = msgspec.structs.replace(probe_hello.seen, first_boot="guess")
    assert check_own_rollback(hello("a", "c"), forged) == ""
    assert (
        check_own_rollback(hello("a"), msgspec.structs.replace(forged, first=9, first_boot=""))
        == ""
    )
