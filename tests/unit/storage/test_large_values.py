"""Uploads, and the parts of large values from their commit until their removal."""

import asyncio
from types import SimpleNamespace

import pytest
from statehouse._values import manifests
from statehouse_server.core import codec, large_values, limits
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table, latest_key
from statehouse_server.core.model import (
    BeginUpload,
    CloseUpload,
    Committed,
    Kind,
    UploadPart,
    UploadValue,
)
from statehouse_server.core.system_records import Fork, Removal, Rule
from statehouse_server.node.uploads import close_idle_once
from statehouse_server.storage.database import Database
from statehouse_server.storage.files.point_in_time import rewind

from tests.oracle.stores import InMemory, OnRocksDB
from tests.oracle.writing import (
    attach,
    create,
    system_operation,
    version_is,
    write,
)
from tests.unit.storage.upload_history import MANIFEST, Log, large


@pytest.fixture
def log():
    return Log(InMemory(None))


def test_a_retry_gets_its_result_and_a_late_command_changes_nothing(log):
    upload_id, txn = log.upload(), log.transaction(large())
    result = log.submit(upload_id, txn)
    assert log.submit(upload_id, txn) == log.submit(log.upload(), txn) == result
    assert log.submit(UploadPart(upload_id, 0, 1, b"tail")).reason == Reason.UPLOAD_CLOSED
    log.submit(CloseUpload(upload_id))
    assert log.submit(upload_id, log.transaction(large())).reason == Reason.UPLOAD_CLOSED
    assert (log.tail((1, 1)), log.stored()) == (b"tail", (2, 1))


def test_a_commit_adopts_only_its_users_complete_upload_of_that_key(log):
    incomplete = log.begin()
    assert log.submit(UploadPart(incomplete, 0, 1, b"tale")).reason == Reason.INVALID_ARGUMENT
    assert log.submit(UploadPart(incomplete, 0, 2, b"")).reason == Reason.INVALID_ARGUMENT
    for upload_id in (incomplete, log.upload("other"), log.upload(agent="b"), None):
        assert log.submit(upload_id, log.transaction(large())).reason == Reason.INVALID_ARGUMENT
    assert log.stored() == (0, 0)
    upload_id = log.upload()
    assert log.submit(upload_id, log.transaction(large()), "eve").reason == Reason.UPLOAD_CLOSED
    log.submit(CloseUpload(upload_id), user="eve")
    assert log.submit(upload_id, log.transaction(large())).commit_ts == 1


def test_a_malformed_row_stops_the_node_instead_of_rejecting_a_part(log):
    upload_id = log.begin()
    uploads = log.store.store.rows.tables[Table.UPLOADS]
    (key,) = [key for key in uploads if key.startswith(large_values.open_key("", upload_id))]
    uploads[key] = uploads[key][:-1]
    with pytest.raises(codec.CodecError, match="upload row"):
        log.submit(UploadPart(upload_id, 0, 1, b"tail"))


def test_a_conflict_and_a_skipped_create_discard_the_upload(log):
    log.commit(write("k"))
    conflicting = log.transaction(large(), preconditions=[version_is("k", 0)])
    assert log.submit(log.upload(), conflicting).reason == Reason.CONFLICT
    creating = log.transaction(create("k", MANIFEST, kind=Kind.LARGE))
    assert log.submit(log.upload(), creating).results[0].skipped
    assert log.stored() == (0, 0)


def test_the_leader_closes_an_upload_only_once_it_is_idle(log):
    async def commit(submission):
        log.submit(submission.upload, user=submission.user)

    def poll(clock_lead_us=0):
        clock = SimpleNamespace(now_us=lambda: log.now_us + clock_lead_us)
        store = SimpleNamespace(view=log.view, cluster_clock=clock)
        asyncio.run(close_idle_once(SimpleNamespace(is_leader=lambda: True, commit=commit), store))

    upload_id = log.begin(user="ada")
    log.now_us += limits.UPLOAD_IDLE_US_MAX
    log.submit(UploadPart(upload_id, 0, 1, b"tail"), user="ada")
    log.now_us += limits.UPLOAD_IDLE_US_MAX
    poll(clock_lead_us=1)
    assert log.rows(Table.PARTS) == 1
    log.now_us += 1
    poll()
    assert log.stored() == (0, 0)


def test_each_user_has_a_bound(log):
    size_bytes = limits.VALUE_BYTES_MAX
    largest = MANIFEST[:9] + size_bytes.to_bytes(8, "big") + bytes(32 * 64)
    count = limits.USER_UPLOAD_BYTES_MAX // size_bytes
    upload_ids = [log.begin(user="ada", manifest=largest) for _ in range(count)]
    assert "user_upload_bytes_max" in log.begin(user="ada").message
    assert isinstance(log.begin(user="bob"), bytes)
    log.submit(CloseUpload(upload_ids[0]), user="ada")
    assert isinstance(log.begin(user="ada"), bytes)
    tiny = UploadValue(b"k", large_values.single_part_manifest(Kind.BYTES, b"1"))
    too_many = BeginUpload((tiny,) * (limits.USER_UPLOAD_VALUES_MAX + 1))
    assert "user_upload_values_max" in log.submit(too_many).message


def test_commands_do_not_read_the_other_open_values(log, monkeypatch):
    log.commit(write("k"))
    tiny = large_values.single_part_manifest(Kind.BYTES, b"1")
    keys = [latest_key("default", "other", str(number)) for number in range(100)]
    log.submit(BeginUpload(tuple([UploadValue(key, tiny) for key in keys])))
    monkeypatch.setattr(large_values, "decode_open_value", None)
    log.erase()
    assert isinstance(log.begin(), bytes)


def test_an_erasure_deletes_the_parts_and_uploads_of_the_keys_that_it_covers(log):
    erased, kept = log.put(), log.put("other")
    closed, still_open = log.upload(), log.upload("other")
    log.erase(key="k")
    assert (log.tail(erased), log.tail(kept, "other")) == (None, b"tail")
    assert log.submit(closed, log.transaction(large())).reason == Reason.UPLOAD_CLOSED
    assert isinstance(log.submit(still_open, log.transaction(large("other"))), Committed)
    assert (log.stored(), log.fault()) == ((4, 2), "")


def test_an_agent_reads_the_parts_of_exactly_the_versions_that_it_ever_had(log):
    inherited = log.put()
    log.commit(system_operation(Fork("a", inherited[0]), agent="f"))
    later = log.put()
    log.commit(write("k", agent="stranger"))
    assert (log.tail(inherited, agent="f"), log.tail(later, agent="f")) == (b"tail", None)
    assert log.tail(inherited, agent="stranger") is None
    log.commit(system_operation(Removal(), agent="f"))
    log.commit(write("k", agent="f"))
    assert log.tail(inherited, agent="f") == b"tail"
    log.erase("f")
    assert (log.tail(inherited, agent="f"), log.tail(inherited)) == (None, b"tail")


def test_retention_keeps_or_trims_the_parts_by_the_rule_of_their_key(log):
    log.commit(system_operation(Rule("a", "", versions=1)))
    log.commit(system_operation(Rule("a", "contract")))
    trimmed, kept = log.put(), log.put("contract")
    with_kept_event = log.submit(log.upload(), log.transaction(large(), write("stays")))
    log.commit(write("k"), write("contract"))
    log.trim()
    assert log.tail(trimmed) is log.tail((with_kept_event.commit_ts, 2)) is None
    assert log.tail(kept, "contract") == b"tail"
    assert (log.stored(), log.fault()) == ((2, 1), "")


def test_a_short_value_in_parts_takes_an_attachment(log):
    operation = write("k", manifests.encode(b"short", False), kind=Kind.LARGE)
    log.submit(log.upload(data=b"short"), log.transaction(operation))
    assert log.rejected(attach("k", b"other", b"v", kind=Kind.BYTES)).reason == Reason.CONFLICT
    log.commit(attach("k", b"short", b"v", kind=Kind.BYTES))


def test_a_short_value_in_parts_does_not_differ_from_itself(log):
    before = log.commit(*[write(key, b"short", kind=Kind.BYTES) for key in ("same", "other")])
    for key, data in (("same", b"short"), ("other", b"other")):
        operation = write(key, manifests.encode(data, False), kind=Kind.LARGE)
        after = log.submit(log.upload(key, data=data), log.transaction(operation)).commit_ts
    with log.view() as view:
        for a, b in ((before, after), (after, before)):
            assert [row.key for row in view.diff("default", "a", a, "a", b) if row] == ["other"]


def test_blame_omits_the_fields_that_a_large_version_may_have_set(log):
    log.put()
    log.commit(write("k", b'{"old": 1, "new": 1}'))
    log.commit(write("k", b'{"old": 1, "new": 2}'))
    with log.view() as view:
        (blame,) = view.blame("default", "a", fields=True)
    assert [field.field for field in blame.fields] == ["new"]


@pytest.mark.parametrize("scope", [{}, {"after": 1}, {"namespace": "default", "agent_id": "a"}])
def test_verify_finds_an_altered_or_missing_part(log, scope):
    log.commit(write("first"))
    version = log.put()
    parts = log.store.tables()[Table.PARTS]
    parts[max(parts)] = b"tale"
    assert "a part of version 1 of key 'k'" in log.fault(**scope)
    del parts[max(parts)]
    assert "a part of version 1 of key 'k'" in log.fault(**scope)
    with pytest.raises(RequestError, match="lacks part 1"):
        log.tail(version)


def test_a_snapshot_carries_an_open_upload_and_a_rewind_drops_later_parts(tmp_path):
    for name in "12":
        (tmp_path / name).mkdir()
    leader, follower = Log(OnRocksDB(tmp_path / "1")), Log(OnRocksDB(tmp_path / "2"))
    first, upload_id = leader.put(), leader.upload()
    leader.store.store.checkpoint(tmp_path / "snapshot")
    follower.store.store.install(tmp_path / "snapshot")
    follower.store.index, follower.writer = leader.store.index, leader.writer
    second = follower.submit(upload_id, follower.transaction(large())).commit_ts, 2
    assert follower.tail(first) == follower.tail(second) == b"tail"
    path = follower.store.store.database_path
    for log in (leader, follower):
        log.store.close()

    rewind(path, first[0])
    database = Database(path)
    counts = [
        len(list(database.forward(table, b"", b""))) for table in (Table.PARTS, Table.UPLOADS)
    ]
    database.release()
    assert counts == [2, 1]
