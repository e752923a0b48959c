"""Recovery from one member's disk applies its whole log, and never modifies that disk."""

import shutil
import socket
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from hashlib import sha256
from types import SimpleNamespace

import msgspec
import pytest
from statehouse._shared.backup.erasure_export import ErasureExport, ErasureRecord, PolicyChange
from statehouse_cluster import recovery
from statehouse_cluster.disk.entries import APPLICATION
from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.disk.record import JournalCorruptError
from statehouse_cluster.interfaces import Entry, Member, Position
from statehouse_cluster.raft.configuration import (
    Change,
    Configuration,
    decode_configuration,
    encode_change,
)
from statehouse_cluster.raft.log import MEMBERSHIP
from statehouse_server.core.access import Token, User
from statehouse_server.core.feature_levels import FEATURE_LEVEL
from statehouse_server.core.system_records import Rule
from statehouse_server.node.disk import NodeFiles
from statehouse_server.recovery import force_new_cluster
from statehouse_server.recovery.errors import RecoveryError
from statehouse_server.recovery.force_new_cluster import (
    check_lost,
    examine,
    make_cluster,
)

from tests.helpers.corruption import corrupt_largest_table
from tests.oracle.writing import START_US, Writer, system_operation, write

UNREACHABLE = "127.0.0.1:1"
NODE_OPTIONS = {
    "name": "n2",
    "peer_address": "p",
    "client_address": "c",
    "now_us": lambda: START_US,
}


def open_files(directory):
    return NodeFiles(directory, "n2", now_us=lambda: START_US)


def make_member(directory, removed="n1", operations=()):
    """n2 of three: it has applied one commit, and its log holds two more and a removal."""
    files = open_files(directory)
    identity = files.directory.identify("n2")
    uuids = {"n1": "u1", "n2": identity.uuid, "n3": "u3"}
    members = tuple(Member(name, uuid, UNREACHABLE, "") for name, uuid in uuids.items())
    identity = msgspec.structs.replace(
        identity, cluster_id="old", initial_members=members, has_journal=True
    )
    files.directory.store(identity)
    journal = Journal(files.directory.journal, RealFiles(), report=print)
    recovery.bootstrap(journal, files.store, Configuration(members, level=FEATURE_LEVEL))
    writer = Writer()
    operations = operations or [write(f"k{number}") for number in range(3)]
    commits = [files.store.build_payload([writer.submit(operation)]) for operation in operations]
    removed_member = next(member for member in members if member.name == removed)
    payloads = [APPLICATION + commit for commit in commits]
    payloads.insert(2, MEMBERSHIP + encode_change(Change.REMOVE, removed_member))
    for index, payload in enumerate(payloads, 2):
        journal.append(payload, index, 7)
    journal.flush()
    files.store.apply([Entry(2, 7, commits[0])], Position(2, 7), None)
    journal.close()
    files.close()
    return directory


def file_states(directory):
    """The modification time and content of every file."""
    files = sorted(path for path in directory.rglob("*") if path.is_file())
    return [(path, path.stat().st_mtime_ns, sha256(path.read_bytes()).digest()) for path in files]


def test_unapplied_entries_are_recovered_and_the_source_is_unchanged(tmp_path):
    source, target = make_member(tmp_path / "n2"), tmp_path / "new"
    before = file_states(source)
    survivor = examine(source)
    assert (survivor.head.commit_ts, survivor.log_index, survivor.log_term) == (1, 5, 7)
    assert [member.name for member in survivor.members] == ["n2", "n3"]
    cluster = make_cluster(source, target, **NODE_OPTIONS)
    cluster_id, head = cluster.cluster_id, cluster.head
    assert file_states(source) == before
    assert head.commit_ts == 3

    files = open_files(target)
    identity = files.directory.identify("n2")
    (member,) = decode_configuration(files.store.configuration()).members
    assert member == Member("n2", identity.uuid, "p", "c")
    assert (identity.cluster_id, identity.initial_members) == (cluster_id, (member,))
    assert identity.uuid != survivor.identity.uuid
    journal = Journal(files.directory.journal, RealFiles(), report=print)
    assert files.store.position() == (journal.first_index, 7) == (journal.last_index, 7)
    journal.close()
    files.close()


def test_erasures_that_the_survivor_missed_are_repeated(tmp_path):
    source, now = make_member(tmp_path / "n2"), datetime.now(UTC)
    erasure = ErasureRecord(5, now, "default", "a", "k2", "", False, "request", 0, 4)
    export = ErasureExport("old", "old", 0, 0, 5, now, (erasure,))
    cluster = make_cluster(source, tmp_path / "new", erasure_log=[export], **NODE_OPTIONS)
    assert (cluster.head.commit_ts, cluster.erasures.count) == (3, 1)
    files = open_files(tmp_path / "new")
    with files.store.view() as view:
        assert [view.get("default", "a", key, 3).erased for key in ("k1", "k2")] == [False, True]
    journal = Journal(files.directory.journal, RealFiles(), report=print)
    recovery.check_applied(journal, files.store.position(), files.store.digest())
    journal.close()
    files.close()

    # The log records its position only once a minute, so a survivor may be ahead of it.
    early = replace(export, through=0, erasures=())
    cluster = make_cluster(source, tmp_path / "ahead", erasure_log=[early], **NODE_OPTIONS)
    assert cluster.erasures.count == 0
    with pytest.raises(RecoveryError, match="has a gap"):
        make_cluster(
            source, tmp_path / "gap", erasure_log=[replace(export, after=4)], **NODE_OPTIONS
        )


def test_revocations_and_protective_rules_that_the_survivor_missed_are_repeated(tmp_path):
    root, ada = User("root", ("admin",)), User("ada", ("writer",), (Token("t1", "1" * 64),))
    kept, trimming = Rule("legal/"), Rule("chat/", versions=1)
    # It has the first three, two of them only in its log.
    records = [root, ada, User("bob", ("reader",))]
    records += [User("ada", ("writer",)), User("bob", deleted=True), kept, trimming]
    operations = [system_operation(record) for record in records]
    changes = tuple(
        PolicyChange(at, 0, op.namespace * isinstance(record, Rule), op.key, op.value.decode())
        for at, (record, op) in enumerate(zip(records, operations, strict=True), 1)
    )
    export = ErasureExport("old", "old", 0, 0, 7, datetime.now(UTC), (), policy_changes=changes)
    source = make_member(tmp_path / "n2", operations=operations[:3])

    cluster = make_cluster(source, tmp_path / "new", erasure_log=[export], **NODE_OPTIONS)
    assert cluster.policy.is_complete
    assert cluster.policy.trimming_rules == [("default", trimming)]
    with closing(open_files(tmp_path / "new")) as files, files.store.view() as view:
        assert set(files.store.access().records.values()) == {root, User("ada", ("writer",))}
        assert list(view.rules("default")) == [kept]
        with closing(Journal(files.directory.journal, RealFiles(), report=print)) as journal:
            recovery.check_applied(journal, files.store.position(), files.store.digest())


def test_corrupt_log_can_be_skipped_and_a_self_generated_ca_is_copied(tmp_path):
    source, target = make_member(tmp_path / "n2"), tmp_path / "new"
    (source / "secure").mkdir()
    (source / "secure/ca.key").write_text("secret")
    (segment,) = (source / "journal").glob("*-*")
    content = bytearray(segment.read_bytes())
    content[40] ^= 1
    segment.write_bytes(content)
    with pytest.raises(JournalCorruptError, match="recover --from DIR --without-log"):
        examine(source)
    assert examine(source, without_log=True).log_index == 2
    head = make_cluster(source, target, without_log=True, **NODE_OPTIONS).head
    assert head.commit_ts == 1
    assert (target / "secure/ca.key").read_text() == "secret"


def test_failed_copy_leaves_nothing_behind(tmp_path, monkeypatch):
    source = make_member(tmp_path / "n2")

    def fail_with_enospc(*_):
        raise OSError("No space left on device")

    monkeypatch.setattr(recovery, "make_sole_member", fail_with_enospc)
    with pytest.raises(OSError, match="No space left"):
        make_cluster(source, tmp_path / "new", **NODE_OPTIONS)
    assert not (tmp_path / "new").exists()


def test_unsafe_recovery_is_rejected(tmp_path, monkeypatch):
    source = make_member(tmp_path / "n2")
    (tmp_path / "empty").mkdir()
    with pytest.raises(RecoveryError, match=r"is not a data directory: .*journal is missing"):
        examine(tmp_path / "empty")
    with pytest.raises(RecoveryError, match="was removed from cluster old"):
        examine(make_member(tmp_path / "removed", removed="n2"))
    for target in (source, source / "new", tmp_path):
        with pytest.raises(RecoveryError, match="overlap"):
            make_cluster(source, target, **NODE_OPTIONS)
    with pytest.raises(RecoveryError, match="is not empty"):
        make_cluster(source, tmp_path / "removed", **NODE_OPTIONS)
    monkeypatch.setattr(shutil, "disk_usage", lambda directory: SimpleNamespace(free=1000))
    with pytest.raises(RecoveryError, match="has 1000 free"):
        make_cluster(source, tmp_path / "new", **NODE_OPTIONS)
    assert not (tmp_path / "new").exists()


def test_unreadable_response_does_not_count_as_quorum_loss(monkeypatch):
    """This happens if the nodes require certificates and none were passed."""
    monkeypatch.setattr(force_new_cluster, "_PROBE_S", 0.2)
    identity = SimpleNamespace(cluster_id="old", name="n1")
    with socket.create_server(("127.0.0.1", 0)) as n2, socket.create_server(("127.0.0.1", 0)) as n3:
        addresses = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in (n2, n3)]
        members = [
            Member(name, name, address, "")
            for name, address in zip("abc", (UNREACHABLE, *addresses), strict=True)
        ]
        with pytest.raises(
            RecoveryError, match=r"may be alive: a process is listening for b at .*--certs-dir"
        ):
            check_lost(SimpleNamespace(identity=identity, members=members), None)
        members[2] = Member("c", "c", UNREACHABLE, "")
        check_lost(SimpleNamespace(identity=identity, members=members), None)
    # A single node without a peer address can be recovered, which gives it one.
    check_lost(SimpleNamespace(identity=identity, members=[Member("a", "a", "", "")]), None)


def test_recovering_a_second_disk_warns_about_the_first_new_cluster(monkeypatch):
    reply = SimpleNamespace(uuid="other", state="member", cluster_id="new")
    monkeypatch.setattr(force_new_cluster, "probe", lambda *_: reply)
    survivor = SimpleNamespace(
        identity=SimpleNamespace(cluster_id="old", name="n2"),
        members=[Member("n1", "a", UNREACHABLE, ""), Member("n2", "b", "", "")],
    )
    assert "n1 runs in cluster new, n2 runs in cluster new already" in check_lost(survivor, None)


def test_member_with_a_corrupt_table_is_rejected(tmp_path):
    source = make_member(tmp_path / "n2")
    open_files(source).close()  # Flushes the write-ahead log.
    table = corrupt_largest_table(source)
    with pytest.raises(RecoveryError, match=f"{table.name} is corrupt.*another member"):
        make_cluster(source, tmp_path / "new", **NODE_OPTIONS)
    assert not (tmp_path / "new").exists()
