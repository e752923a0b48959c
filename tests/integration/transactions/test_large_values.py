"""Values above the size of one log entry behave like any other value."""

import asyncio
import os
import random
from contextlib import closing
from datetime import timedelta

import grpc
import pytest
from click.testing import CliRunner
from statehouse._client.calls.transactions import uploads
from statehouse._client.session import downloads
from statehouse._client.session.session import Session
from statehouse._values import manifests
from statehouse.cli.main import cli
from statehouse.errors import IdempotencyKeyError, NotAnIntegerError
from statehouse.limits import PART_BYTES_MAX, VALUE_BYTES_MAX
from statehouse.models import Attached, Preview
from statehouse.testing import LocalCluster
from statehouse_proto.services import V1_SERVICE, methods
from statehouse_proto.v2 import common_pb2, state_pb2

from statehouse import (
    AsyncStatehouse,
    ConflictError,
    Get,
    Scan,
    Statehouse,
    StatehouseError,
    TooLargeError,
    check_events,
)
from tests.fixtures import clients
from tests.helpers.markers import read_files
from tests.helpers.waiting import eventually

FIRST = {"text": "é" * 600_000, "draft": 1}
SECOND = random.Random(1).randbytes(2 * PART_BYTES_MAX + 1)


client = clients.of_cluster


def values_in(events):
    return [op.value for event in events for op in event.operations if op.system_change is None]


def test_every_read_returns_the_whole_value(client, agent_id):
    first_ts = client.put(agent_id, "k", FIRST)
    client.put(agent_id, "k", SECOND)
    client.put(agent_id, "small", 1)

    assert client.get(agent_id, "k", verified=True) == SECOND
    assert client.get(agent_id, "k", at=first_ts, stale=True) == FIRST
    assert client.get_many(agent_id, ["small", "k"])["k"].value == SECOND
    assert [row.value for row in client.scan_prefix(agent_id, "")] == [SECOND, 1]
    row, rows = client.read(Get(agent_id, "k", at=first_ts), Scan(agent_id, "k"))
    assert (row.value, rows[0].value) == (FIRST, SECOND)
    assert {type(version.value) for version in client.history(agent_id, "k")} == {dict, bytes}
    [change] = client.diff(agent_id, first_ts, prefix="k").keys
    assert (change.before.value, change.after.value) == (FIRST, SECOND)
    assert client.explain(agent_id, "k").root.operations[0].value == SECOND
    events = list(client.replay(agent_id, with_proof=True, with_before=True))
    assert values_in(events) == [FIRST, SECOND, 1]
    assert events[1].operations[0].before.value == FIRST
    assert check_events(events).ok
    assert client.list_keys(agent_id) == ["k", "small"]


def test_other_queries_return_large_values_too(client, agent_id):
    client.put(agent_id, "k", FIRST, run_id=agent_id)
    client.fork(agent_id, fork := f"{agent_id}-fork")
    client.tooling.attach(fork, [(client.get_state(fork, "k"), b"note")])
    with client.begin_transaction() as tx:
        tx.put(fork, "draft", tx.get(fork, "k")["draft"])
    assert {row.key: row.last.value for row in client.blame(fork)} == {"k": FIRST, "draft": 1}
    assert len(client.explain(fork, "draft").commits) == 3
    assert [reader.commit_ts for reader in client.impact(agent_id, "k").readers] == [tx.commit_ts]
    assert [change.key for change in client.diff(agent_id, other=fork).keys] == ["draft"]
    assert values_in(client.replay(run_id=agent_id)) == [FIRST]


def test_a_preview_shows_the_start_and_the_real_size(client, agent_id):
    client.put(agent_id, "k", FIRST)
    preview = client.get_state(agent_id, "k", preview_bytes=12).value
    assert isinstance(preview, Preview)
    assert (preview.start, preview.size_bytes) == ('{"text":"é', 1_200_021)
    assert client.get_state(agent_id, "k", preview_bytes=2**21).value == FIRST


def test_forks_merges_and_rollbacks_copy_the_value(client, agent_id):
    fork = f"{agent_id}-fork"
    first_ts = client.put(agent_id, "k", FIRST)
    client.fork(agent_id, fork)
    client.put(fork, "other", SECOND)
    assert values_in(client.replay(fork)) == [FIRST, SECOND]
    client.merge(fork, agent_id)
    client.erase(fork, everything=True)
    assert client.get(agent_id, "other") == SECOND
    assert client.get(agent_id, "k") == FIRST
    assert values_in(client.replay(fork)) == [None, None]

    client.put(agent_id, "k", "short")
    client.rollback(agent_id, first_ts)
    assert [(row.key, row.value) for row in client.scan_prefix(agent_id, "")] == [("k", FIRST)]


def test_a_transaction_may_hold_many_values_that_are_small_one_by_one(client, agent_id):
    values = [bytes([number]) * 900_000 for number in range(5)]
    with client.begin_transaction() as tx:
        for number, value in enumerate(values):
            tx.put(agent_id, f"k{number}", value, ttl=timedelta(hours=1))
    assert [row.value for row in client.scan_prefix(agent_id, "k")] == values


def _put_many(client, agent_id, values):
    with client.begin_transaction() as tx:
        for number, value in enumerate(values):
            tx.put(agent_id, f"k{number:04}", value)
    assert [row.value for row in client.scan_prefix(agent_id, "k")] == values


def test_a_long_transaction_of_small_values_takes_few_log_entries(cluster, client, agent_id):
    def last_index():
        nodes = cluster.endpoints.split(",")
        return max(client.cluster.status(node).applied_index for node in nodes)

    before = last_index()
    _put_many(client, agent_id, [os.urandom(5000) for _ in range(800)])
    assert last_index() - before <= 20


@pytest.mark.parametrize(
    ("further", "message"),
    [
        ([b"wrong"], "does not match its manifest"),
        ([b"2"] * 128, "at most 127"),
        ([bytes(PART_BYTES_MAX)], "several calls"),
    ],
    ids=["wrong", "many", "long"],
)
def test_further_parts_are_checked(client, agent_id, further, message):
    async def upload(session):
        begin = state_pb2.BeginUploadRequest()
        for data in (b"1", b"2"):
            names = {"namespace": "default", "agent_id": agent_id, "key": data.decode()}
            begin.values.add(**names, manifest=manifests.encode(data, False))
        upload_id = (await session.unary("BeginUpload", begin)).upload_id
        parts = [state_pb2.FurtherPart(value=1, data=data) for data in further]
        request = state_pb2.UploadPartRequest(upload_id=upload_id, data=b"1", further=parts)
        try:
            await session.unary("UploadPart", request)
        finally:
            await uploads.abort(session, upload_id, None)

    with pytest.raises(StatehouseError, match=message):
        client._session.run(upload)


def test_what_cannot_work_is_a_typed_error(client, agent_id):
    with pytest.raises(TooLargeError, match="value_bytes_max"):
        client.put(agent_id, "k", bytes(VALUE_BYTES_MAX + 1))
    with pytest.raises(TooLargeError, match="part_bytes_max"):
        client.append(agent_id, "log/", SECOND)
    tx = client.begin_transaction()
    tx.put(agent_id, "a", bytes(VALUE_BYTES_MAX))
    tx.put(agent_id, "b", SECOND)
    with pytest.raises(StatehouseError, match=r"nothing was committed.*upload_bytes_max"):
        tx.commit()
    assert client.list_keys(agent_id) == []

    client.put(agent_id, "k", FIRST)
    with pytest.raises(NotAnIntegerError, match="large value"):
        client.increment(agent_id, "k")
    with pytest.raises(ConflictError), client.begin_transaction() as tx:
        tx.put(agent_id, "k", SECOND, if_absent=True)
    assert client.get(agent_id, "k") == FIRST


def test_a_write_whose_upload_an_erasure_closes_comes_after_it(
    cluster, client, agent_id, monkeypatch
):
    client.put(agent_id, "k", "old")
    upload, upload_ids = uploads.upload, []

    async def upload_then_erase(*arguments):
        upload_ids.append(await upload(*arguments))
        if len(upload_ids) == 1:
            with Statehouse(cluster.endpoints) as other:
                other.erase(agent_id, key="k")
        return upload_ids[-1]

    monkeypatch.setattr(uploads, "upload", upload_then_erase)
    client.put(agent_id, "k", SECOND)
    assert len(upload_ids) == 2
    assert client.get(agent_id, "k") == SECOND


def test_the_values_of_a_commit_that_an_erasure_has_doomed_reach_no_file(tmp_path):
    large, small, kept = (os.urandom(16).hex().encode() for _ in range(3))

    def write(client, read_at, marker, **options):
        with client.begin_transaction(**options) as tx:
            tx.require("thread", "parent", unchanged_since=read_at)
            tx.put("memories", "large", marker * (PART_BYTES_MAX // 10))
            if marker == large:
                tx.put("memories", "small", small)
        return tx

    with LocalCluster(tmp_path, nodes=1) as cluster, cluster.client() as client:
        read_at = client.put("thread", "parent", "secret")
        first = write(client, read_at, kept, idempotency_key="earlier")
        client.erase("thread", everything=True)
        with pytest.raises(ConflictError):
            write(client, read_at, large)
        repeat = write(client, read_at, kept, idempotency_key="earlier")
        assert (repeat.is_duplicate, repeat.commit_ts) == (True, first.commit_ts)
        write(client, client.head().commit_ts, kept)
        cluster.kill(1)
        files = read_files(tmp_path)
    assert (large in files, small in files, kept in files) == (False, False, True)


@pytest.mark.parametrize("read", ["get", "replay", "watch"])
def test_a_read_that_races_an_erasure_reports_the_erasure(client, agent_id, monkeypatch, read):
    commit_ts = client.put(agent_id, "k", SECOND)
    get_part = Session.get_part

    def erase_after_first_part(session, request):
        if request.part == 1:
            client.erase(agent_id, key="k")
        return get_part(session, request)

    monkeypatch.setattr(Session, "get_part", erase_after_first_part)
    if read == "get":
        assert not client.get_state(agent_id, "k").exists
        return
    with closing(
        client.watch(agent_id, after=commit_ts - 1) if read == "watch" else client.replay(agent_id)
    ) as events:
        assert next(events).operations[0].erased


def test_a_watch_downloads_one_event_at_a_time(cluster, client, agent_id, monkeypatch):
    start = client.head().commit_ts
    for _ in range(3):
        client.put(agent_id, "k", FIRST)
    load, loads = downloads.load, []
    monkeypatch.setattr(downloads, "load", lambda *call: loads.append(1) or load(*call))

    async def first_event():
        async with AsyncStatehouse(cluster.endpoints) as watcher:
            async for event in watcher.watch(agent_id, after=start):
                return event

    assert asyncio.run(first_event()).operations[0].value == FIRST
    assert len(loads) == 1


def test_invalid_json_from_a_faulty_writer_reads_as_bytes(client, agent_id):
    data = b"{" * 300
    value = common_pb2.Value(large=common_pb2.LargeValue(manifest=manifests.encode(data, True)))
    names = {"namespace": "default", "agent_id": agent_id, "key": "k"}
    header = state_pb2.UploadValue(**names, manifest=value.large.manifest)
    upload_id = client._session.run(uploads.upload, [uploads.LargeValue(header, data)])
    request = state_pb2.CommitRequest(
        op_id=state_pb2.OpId(client_id=os.urandom(16), sequence=1, born_at=client.head().commit_ts),
        operations=[state_pb2.Operation(**names, value=value)],
        upload_id=upload_id,
    )
    client._session.run(Session.unary, "Commit", request)
    assert client.get(agent_id, "k") == data
    assert check_events(client.replay(agent_id, with_proof=True), complete=False).ok


def test_no_file_of_an_embedded_node_holds_an_erased_part(tmp_path):
    committed, abandoned = (os.urandom(PART_BYTES_MAX + 64) for _ in range(2))
    with Statehouse(str(tmp_path / "data")) as client:
        client.put("a", "k", committed)
        client.put("b", "k", SECOND)
        manifest = manifests.encode(abandoned, False)
        header = state_pb2.UploadValue(
            namespace="default", agent_id="a", key="x", manifest=manifest
        )
        client._session.run(uploads.upload, [uploads.LargeValue(header, abandoned)])
    needles = [value[at : at + 32] for value in (committed, abandoned) for at in (99, -40)]
    needles += [manifest[-32:], manifests.encode(committed, False)[-32:]]

    def found():
        on_disk = read_files(tmp_path)
        return [needle for needle in needles if needle in on_disk]

    assert found() == needles
    with Statehouse(str(tmp_path / "data")) as client:
        assert client.erase("a", everything=True)
        assert client.get("b", "k") == SECOND
    assert found() == []


@pytest.mark.network
def test_the_v1_protocol_rejects_a_large_value_by_name(cluster, client, agent_id):
    client.put(agent_id, "k", FIRST)
    get_state = methods(V1_SERVICE)["GetState"]
    request = get_state.request(namespace="default", agent_id=agent_id, key="k")
    with (
        grpc.insecure_channel(cluster.endpoints.split(",")[0]) as channel,
        pytest.raises(grpc.RpcError, match=r"INVALID_ARGUMENT(?s:.*)a large value"),
    ):
        channel.unary_unary(get_state.path)(request.SerializeToString(), timeout=60)


def test_a_write_that_loses_to_an_erasure_leaves_nothing(client, agent_id):
    client.put(agent_id, "k", FIRST, ttl=60)
    record = client.get_state(agent_id, "k")
    client.erase(agent_id, key="k")
    with pytest.raises(ConflictError), client.begin_transaction() as tx:
        tx.put(agent_id, "k", record.value, if_unchanged_since=record.served_at)
    assert client.touch(agent_id, "k") == []
    assert values_in(client.replay(agent_id)) == [None]


def test_an_idempotency_key_compares_large_values(client, agent_id):
    first_ts = client.put(agent_id, "k", SECOND, idempotency_key=agent_id)
    assert client.put(agent_id, "k", SECOND, idempotency_key=agent_id) == first_ts
    with pytest.raises(IdempotencyKeyError):
        client.put(agent_id, "k", SECOND + b"!", idempotency_key=agent_id)


def test_an_attachment_follows_a_large_value(client, agent_id):
    client.put(agent_id, "k", Attached(FIRST, b"first"))
    assert client.tooling.attach(agent_id, [(client.get_state(agent_id, "k"), b"second")]) == ["k"]
    client.revert(agent_id, client.put(agent_id, "k", 1))
    record = client.get_state(agent_id, "k")
    assert (record.value, record.attachment) == (FIRST, b"second")
    assert check_events(client.replay(agent_id, with_proof=True)).ok


def test_dump_and_load_copy_large_values(cluster, client, agent_id, tmp_path):
    client.put(agent_id, "json", FIRST)
    client.put(agent_id, "raw", SECOND)
    url, path = ["--url", cluster.endpoints], str(tmp_path / "dump")
    for command in (["dump", agent_id, "--output", path], ["load", f"{agent_id}-copy", path]):
        result = CliRunner().invoke(cli, [*url, *command])
        assert result.exit_code == 0, result.output
    assert [row.value for row in client.scan_prefix(f"{agent_id}-copy", "")] == [FIRST, SECOND]


@pytest.mark.slow
def test_an_upload_continues_after_a_failover(fresh_cluster, monkeypatch):
    cluster, unary, killed = fresh_cluster(), Session.unary, []

    def kill_before_second_part(session, name, request, **options):
        if name == "UploadPart" and request.part == 1:
            killed.append(eventually(cluster.leader))
            cluster.kill(killed[-1])
        return unary(session, name, request, **options)

    monkeypatch.setattr(Session, "unary", kill_before_second_part)
    with Statehouse(cluster.endpoints, timeout=60) as client:
        client.put("a", "k", SECOND)
        assert len(killed) == 1
        assert values_in(client.replay("a")) == [SECOND]
