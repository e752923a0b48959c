"""Only the audited pysyncobj is accepted, and it behaves as RaftNode assumes."""

import inspect
import re
import socket
from pathlib import Path

import pytest
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.journal import Journal, MemoryJournal
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from statehouse_cluster.raft import version_check

RAFT = Path(version_check.__file__).parent


def private_names_of_the_library():
    """Return the private methods and attributes of the classes that we derive from."""
    names = set()
    for base in (SyncObj, Transport, Journal, Node):
        names.update(dir(base))
        if inspect.isfunction(base.__init__):
            names.update(base.__init__.__code__.co_names)
    return {name for name in names if name.startswith("_") and not name.endswith("__")}


def test_the_installed_library_is_the_audited_one():
    version_check.check()


def test_every_private_name_in_use_exists_in_the_library():
    mangled_names = re.findall(r"_SyncObj__\w+", (RAFT / "core.py").read_text())
    used = {"_checkCommandsToApply", "_onTick", "_poller", *mangled_names}
    assert used <= private_names_of_the_library()


def test_only_the_adapter_names_private_members_of_the_library():
    private_names = private_names_of_the_library()
    modules = set()
    for path in RAFT.parent.rglob("*.py"):
        source = path.read_text()
        names = private_names.intersection(re.findall(r"\w+", source))
        if not re.search(r"^(from|import) pysyncobj", source, re.MULTILINE):
            # Its classes derive from none of the library's, so their `self._poller` is their own.
            names -= set(re.findall(r"self\.(\w+) = ", source))
        if names:
            modules.add(path)
    assert modules == {RAFT / "core.py"}


def test_another_version_is_rejected(monkeypatch):
    monkeypatch.setattr(version_check.version, "VERSION", "0.3.18")
    with pytest.raises(
        version_check.LibraryVersionError,
        match=r"0\.3\.18 is installed; install pysyncobj==0\.3\.17",
    ):
        version_check.check()


def test_changed_file_is_rejected(monkeypatch):
    monkeypatch.setitem(version_check.FILES, "node.py", "0" * 64)
    with pytest.raises(
        version_check.LibraryVersionError, match=r"node\.py differs from the audited file"
    ):
        version_check.check()


class RecordingTransport(Transport):
    """A transport that records the last message of each type."""

    ready = True

    def __init__(self):
        super().__init__(None, None, None)
        self.sent = {}

    def send(self, node, message):
        self.sent[message["type"]] = message
        return True


class RecordingNode(SyncObj):
    """Records which of its overrides the library calls, in order."""

    def __init__(self, transport):
        self.called = []
        conf = SyncObjConf(autoTick=False, raftMinTimeout=1.0, raftMaxTimeout=2.0)
        super().__init__(Node("a"), [Node("b")], conf=conf, nodeClass=Node, transport=transport)

    def _SyncObj__connectedToAnyone(self):
        self.called.append("connectedToAnyone")
        return True

    def _SyncObj__onBecomeLeader(self):
        self.called.append("onBecomeLeader")
        super()._SyncObj__onBecomeLeader()

    def _SyncObj__sendNextNodeIdx(self, *args, **kwargs):
        self.called.append("sendNextNodeIdx")
        super()._SyncObj__sendNextNodeIdx(*args, **kwargs)


@pytest.fixture
def stock():
    transport = RecordingTransport()
    node = RecordingNode(transport)
    yield node, transport
    node.destroy()


def elect(node, transport):
    node._SyncObj__raftElectionDeadline = 0
    node.doTick()
    transport._onMessageReceived(Node("b"), {"type": "response_vote", "term": 1})
    transport._onNodeConnected(Node("b"))


def test_library_calls_the_election_hook_only_after_its_deadline(stock):
    node, _ = stock
    node._SyncObj__raftElectionDeadline = float("inf")
    node.doTick()
    assert node.called == []
    node._SyncObj__raftElectionDeadline = 0
    node.doTick()
    assert node.called == ["connectedToAnyone"]


def test_library_messages_have_the_expected_keys(stock):
    node, transport = stock
    elect(node, transport)
    assert set(transport.sent["request_vote"]) == {
        "type",
        "term",
        "last_log_index",
        "last_log_term",
    }
    node._SyncObj__newAppendEntriesTime = 0
    node.doTick()
    append = transport.sent["append_entries"]
    assert set(append) == {"type", "term", "commit_index", "entries", "prevLogIdx", "prevLogTerm"}
    transport._onMessageReceived(Node("b"), {**append, "term": 2, "entries": []})
    assert set(transport.sent["next_node_idx"]) == {"type", "next_node_idx", "reset", "success"}
    assert node.called[-1] == "sendNextNodeIdx"


def test_an_entry_is_payload_index_term_and_a_leader_begins_with_a_no_op(stock):
    node, transport = stock
    elect(node, transport)
    assert "onBecomeLeader" in node.called
    payload, index, term = node._SyncObj__raftLog[-1]
    assert (payload, index, term) == (b"\x01", 2, 1)


def test_the_constructor_takes_term_vote_and_commit_from_an_injected_journal():
    class StoredJournal(MemoryJournal):
        def getCurrentTerm(self):
            return 7

        def getVotedForNodeId(self):
            return "b"

        def getRaftCommitIndex(self):
            return 5

    class Injected(SyncObj):
        _SyncObj__raftLog = property(lambda self: self.stored, lambda self, value: None)

        def __init__(self):
            self.stored = StoredJournal()
            self.stored.add(b"\x01", 1, 0)
            conf = SyncObjConf(autoTick=False)
            super().__init__(
                Node("a"), [], conf=conf, nodeClass=Node, transport=RecordingTransport()
            )

    node = Injected()
    assert node._SyncObj__raftCurrentTerm == 7
    assert node._SyncObj__votedForNodeId == "b"
    assert node._SyncObj__raftCommitIndex == 5
    node.destroy()


def test_importing_the_library_leaves_the_socket_module_working():
    assert socket.inet_ntop(socket.AF_INET, b"\x7f\x00\x00\x01") == "127.0.0.1"
