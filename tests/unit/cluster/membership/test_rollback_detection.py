"""A process counts as a member once that member's own address confirms it."""

from __future__ import annotations

import msgspec
import pytest
from statehouse_cluster.disk.incarnation import Boots
from statehouse_cluster.interfaces import Member
from statehouse_cluster.membership.rollback_detection import DISKS_MAX, RollbackDetector, reminded
from statehouse_cluster.network.handshake import Hello, HelloReply

ME = Hello("raft", "n2", "u2", "c1", "n2:1", "n2:2", boots=Boots(1, ("secret",)))
N1 = Member("n1", "u1", "n1:1", "n1:2")
NOTHING = (0, 0)


def hello(*boots, member=N1, term=1, last_index=9):
    shown = Boots(len(boots), boots, term, last_index)
    return Hello("raft", member.name, member.uuid, "c1", "anywhere:1", "", boots=shown)


def reply(uuid="u1", *, owns_boot):
    fields = (True, "", "", "n1", uuid, "c1", "n1:1", "n1:2", "member")
    return HelloReply(*fields, owns_boot=owns_boot)


class Node:
    def __init__(self, seen=()):
        self.inquiries = []
        self.stored = tuple(seen)
        self.recognition = RollbackDetector(seen, self.inquire, self.remember)

    def inquire(self, address, question, done):
        self.inquiries.append((address, question, done))

    def remember(self, disks):
        self.stored = disks

    def code(self, shown, member=N1, acknowledged=NOTHING):
        return self.recognition.check(shown, member, ME, acknowledged)[0]

    def answer(self, answer):
        self.inquiries.pop()[2](answer)

    def meet(self, shown, member=N1):
        self.code(shown, member)
        self.answer(reply(member.uuid, owns_boot=True))
        assert self.code(shown, member) == ""


def test_a_member_is_taken_once_its_address_confirms_it():
    node = Node()
    assert node.code(hello("a")) == "unconfirmed"
    address, question, _ = node.inquiries[0]
    assert (address, question.purpose, question.boot_asked) == ("n1:1", "probe", "a")
    assert question.boots == Boots(), "no boot id is shown to whoever listens there"
    node.answer(reply(owns_boot=True))
    assert node.code(hello("a")) == ""
    assert node.inquiries == []
    assert Node(node.stored).code(hello("a")) == "", "it is known after a restart, too"


def test_one_inquiry_at_a_time():
    node = Node()
    for boot in "abc":
        assert node.code(hello(boot)) == "unconfirmed"
    assert len(node.inquiries) == 1


@pytest.mark.parametrize("answer", [reply(owns_boot=False), reply("another disk", owns_boot=True)])
def test_a_process_that_runs_elsewhere_is_told_so_and_never_counts(answer):
    node = Node()
    node.meet(hello("a"))
    for _ in range(3):
        node.code(hello("a", "copy"))
        node.answer(answer)
        assert node.code(hello("a", "copy")) == "two-processes"
        node.answer(answer)
        assert node.code(hello("a")) == "", "the true one keeps its place"


def test_whoever_uses_its_name_does_not_keep_a_member_out_that_has_started_anew():
    node = Node()
    node.meet(hello("a"))
    assert node.code(hello("a", "b")) == "unconfirmed"
    node.answer(reply(owns_boot=True))
    assert node.code(hello("a", "stranger")) == "unconfirmed"
    node.answer(reply(owns_boot=False))
    assert node.code(hello("a", "b")) == ""


def test_an_address_without_an_answer_confirms_nobody():
    node = Node()
    for _ in range(2):
        assert node.code(hello("a")) == "unconfirmed"
        node.answer("connection refused")
    assert node.code(hello()) == "unconfirmed"


def test_what_a_member_acknowledged_before_it_was_recognised_is_not_held_against_it():
    node = Node()
    node.code(hello("a", last_index=9), acknowledged=(1, 50))
    node.answer(reply(owns_boot=True))
    assert node.code(hello("a", last_index=9), acknowledged=(1, 50)) == ""


def test_an_older_copy_at_the_right_address_is_refused_in_words():
    node = Node()
    node.meet(hello("a", "b"))
    copy = hello("a", "c")
    node.code(copy)
    node.answer(reply(owns_boot=True))
    code, text = node.recognition.check(copy, N1, ME, NOTHING)
    assert code == "old-copy"
    assert "start number 2 was not that of this copy" in text
    assert "remove n1 from the cluster, empty its data directory" in text


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_copy_of_the_running_node_lacks_what_it_acknowledged_later(is_stored):
    node = Node()
    node.meet(hello("a"))
    if is_stored:
        node.recognition.note_progress({"u1": (1, 10), "u9": (1, 10)})
        node = Node(node.stored)
    copy = hello("a", "b")
    node.code(copy)
    node.answer(reply(owns_boot=True))
    assert node.code(copy, acknowledged=NOTHING if is_stored else (1, 10)) == "old-copy"
    honest = msgspec.structs.replace(copy, boots=Boots(2, ("a", "b"), 1, 10))
    assert node.code(honest) == ""


def test_progress_is_stored_only_when_there_is_some():
    node = Node()
    node.meet(hello("a"))
    node.recognition.note_progress({"u1": (1, 5)})
    stored, node.stored = node.stored, ()
    node.recognition.note_progress({"u1": (1, 5)})
    assert node.stored == ()
    assert stored[0].acknowledged == 5


def test_what_is_remembered_is_bounded():
    node = Node()
    for number in range(DISKS_MAX + 5):
        member = Member(f"n{number}", f"u{number}", "h:1", "")
        node.meet(hello("a", member=member), member)
    assert [disk.uuid for disk in node.stored][:2] == ["u5", "u6"]
    assert len(node.stored) == DISKS_MAX


def test_a_copy_believes_only_who_was_shown_an_earlier_start():
    node = Node()
    node.meet(hello("a", "b"))
    node.recognition.remind(N1, ME)
    address, question, _ = node.inquiries.pop()
    assert (address, question.purpose, question.boots) == ("n1:1", "probe", Boots())
    assert "is an older copy" in reminded(hello("a", "c"), question.seen)
    assert reminded(hello("a", "b", "c"), question.seen) == ""
    stranger = msgspec.structs.replace(question.seen, first_boot="guess")
    assert reminded(hello("a", "c"), stranger) == ""
    assert reminded(hello("a"), msgspec.structs.replace(stranger, first=9, first_boot="")) == ""
