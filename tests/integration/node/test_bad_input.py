"""Invalid input from clients and on the network ports is rejected without harming the cluster.

Every rejection is a typed error with a message, writes nothing, and leaves the processes, the
leader and the term unchanged.
"""

import contextlib
import errno
import os
import pickle
import socket
import struct
import time
from datetime import UTC, datetime

import grpc
import pytest
from statehouse.errors import (
    InvalidValueError,
    MembershipError,
    PointOutOfRangeError,
    TransactionExpiredError,
)
from statehouse_cluster.network.handshake import Hello, decode_reply, encode_hello
from statehouse_cluster.network.wire import FRAME_BYTES_MAX, FrameReader, frame
from statehouse_proto.services import STATE_SERVICE, V1_SERVICE, methods
from statehouse_proto.v2 import common_pb2
from statehouse_server.rpc.server import SERVICES

from statehouse import (
    ConnectionError,
    InvalidRequestError,
    Statehouse,
    StatehouseError,
    TooLargeError,
    TransactionError,
)
from tests.fixtures import clients
from tests.helpers.daemon import DAEMON, running
from tests.helpers.shell import Shell
from tests.helpers.stalls import StallDetector
from tests.helpers.waiting import TIMEOUT_S, eventually

MIB = 1024 * 1024
STATUS_CODE = grpc.StatusCode


client = clients.of_cluster


@pytest.fixture
def stays_healthy(cluster):
    """Check after the test that no node died, the leader is unchanged and writes succeed."""
    with StallDetector(cluster.directory, [node.pid() for node in cluster.nodes]) as detector:
        pids, leadership = eventually(
            lambda: _cluster_state(cluster), description="agreement on a leader"
        )
        yield
        pids_after, leadership_after = eventually(
            lambda: _cluster_state(cluster), description="agreement on a leader"
        )
        eventually(cluster.accepts_writes, description="a successful write")
    assert pids_after == pids
    assert leadership_after == leadership or detector.stalled


def _cluster_state(cluster):
    """Return the PIDs and (term, leader), or None until all nodes agree."""
    reports = cluster.reports()
    if not all(report.serving for report in reports):
        return None
    leaderships = {(report.status.term, report.status.leader_name) for report in reports}
    return (
        ([report.pid for report in reports], leaderships.pop()) if len(leaderships) == 1 else None
    )


def stored_nothing(client, agent_id):
    snapshot = client.snapshot(agent_id)
    return not snapshot.records and not list(client.replay(agent_id))


def send(address, service, name, payload, timeout_s=TIMEOUT_S):
    """Send a raw payload and return the response or the grpc.RpcError."""
    method = methods(service)[name]
    with grpc.insecure_channel(address) as channel:
        try:
            if method.server_streaming:
                parts = list(channel.unary_stream(method.path)(payload, timeout=timeout_s))
                return [method.response.FromString(part) for part in parts]
            response = channel.unary_unary(method.path)(payload, timeout=timeout_s)
            return method.response.FromString(response)
        except grpc.RpcError as error:
            return error


def call(address, service, name, /, **fields):
    return send(
        address, service, name, methods(service)[name].request(**fields).SerializeToString()
    )


def call_leader(cluster, service, name, /, **fields):
    """Like `call`, but retried until the current leader responds."""

    def attempt():
        response = call(leader_of(cluster), service, name, **fields)
        if isinstance(response, grpc.RpcError):
            assert response.code() is not STATUS_CODE.UNAVAILABLE
            assert reason_of(response) != "REASON_NOT_LEADER"
        return [response]

    return eventually(attempt)[0]


def leader_of(cluster):
    return cluster.node(eventually(cluster.leader, description="a leader")).client_address


def reason_of(error):
    details = dict(error.trailing_metadata())["statehouse-error-bin"]
    return common_pb2.Reason.Name(common_pb2.ErrorDetails.FromString(details).reason)


# -- Through the SDK

BAD_WRITES = {
    "an empty key": ({"key": ""}, InvalidRequestError),
    "a non-string key": ({"key": 7}, InvalidRequestError),
    "a key of too many bytes": ({"key": "ü" * 513}, TooLargeError),
    "a control character": ({"key": "a\x1b[31m"}, InvalidRequestError),
    "a control character in the namespace": ({"namespace": "n\n"}, InvalidRequestError),
    "a lone surrogate": ({"key": "\ud800"}, InvalidRequestError),
    "a zero byte": ({"key": "a\0b"}, InvalidRequestError),
    "an escape sequence": ({"key": "a\x1b[31m"}, InvalidRequestError),
    "a line break": ({"namespace": "n\n"}, InvalidRequestError),
    "an empty namespace": ({"namespace": ""}, InvalidRequestError),
    "an empty agent": ({"agent_id": ""}, InvalidRequestError),
    "too large a value": ({"value": "x" * (64 * MIB)}, TooLargeError),
    "too many raw bytes": ({"value": bytes(64 * MIB + 1)}, TooLargeError),
    "not a number": ({"value": [float("nan")]}, InvalidValueError),
    "a non-string object key": ({"value": {1: 2}}, InvalidValueError),
    "nested bytes": ({"value": {"a": b"b"}}, InvalidValueError),
    "a set": ({"value": {1, 2}}, InvalidValueError),
    "too many digits": ({"value": 10**4300}, InvalidValueError),
    "a negative version": ({"if_version": -1}, InvalidRequestError),
}


@pytest.mark.parametrize("case", BAD_WRITES)
def test_invalid_write_is_rejected_by_the_client(stays_healthy, client, agent_id, case):
    fields, kind = BAD_WRITES[case]
    tx = client.begin_transaction()
    with pytest.raises(kind):
        tx.write(**{"agent_id": agent_id, "key": "k", "value": 1, **fields})
    tx.abort()
    assert stored_nothing(client, agent_id)


@pytest.mark.parametrize(
    ("metadata", "cause"),
    [
        ({"reason": "x" * 16385}, TooLargeError),
        ({"caused_by": range(1, 66)}, TooLargeError),
        ({"caused_by": 2**63}, InvalidRequestError),
    ],
)
def test_invalid_metadata_is_rejected_by_the_server(
    stays_healthy, client, agent_id, metadata, cause
):
    tx = client.begin_transaction(**metadata)
    tx.write(agent_id, "other", 1)
    with pytest.raises(TransactionError) as raised:
        tx.commit()
    assert isinstance(raised.value.cause, cause)
    assert stored_nothing(client, agent_id)


def test_transaction_over_the_limits_is_rejected_atomically(stays_healthy, client, agent_id):
    tx = client.begin_transaction()
    for number in range(1024):
        tx.write(agent_id, f"k{number}", number)
    with pytest.raises(TooLargeError, match="transaction_operations_max"):
        tx.write(agent_id, "one more", 1)
    tx.abort()
    tx = client.begin_transaction()
    for number in range(4):
        tx.append(agent_id, f"k{number}", "x" * (MIB - 10))
    with pytest.raises(TransactionError, match="transaction_bytes_max"):
        tx.commit()
    assert stored_nothing(client, agent_id)


def test_an_expired_transaction_writes_nothing(stays_healthy, client, agent_id):
    def commit_late():
        tx = client.begin_transaction(timeout_ms=500)
        tx.write(agent_id, "k", 1)
        time.sleep(0.5)
        tx.commit()

    with pytest.raises(TransactionExpiredError):
        commit_late()
    assert stored_nothing(client, agent_id)


def test_invalid_and_future_points_are_rejected(stays_healthy, client, agent_id):
    for invalid_point in (-1, 2**64, True, "5", datetime(1969, 1, 1, tzinfo=UTC)):
        with pytest.raises(InvalidRequestError):
            client.get_state(agent_id, "k", at=invalid_point)
    for future_point in (10**12, 2**63, datetime(9000, 1, 1, tzinfo=UTC)):
        with pytest.raises(PointOutOfRangeError):
            client.snapshot(agent_id, at=future_point)
    with pytest.raises(InvalidRequestError):
        list(client.replay(agent_id, start_ts=-1))
    assert list(client.replay(agent_id, start_ts=9, end_ts=3)) == []


def test_reading_unwritten_data_returns_empty_results(stays_healthy, client, agent_id):
    for options in ({}, {"namespace": f"no-{agent_id}"}):
        assert not client.get_state(agent_id, "k", **options).exists
        assert not client.get_state(agent_id, "k", version=7, **options).exists
        assert client.list_keys(agent_id, **options) == []
        assert client.scan_prefix(agent_id, "p", **options) == []
        assert list(client.replay(agent_id, **options)) == []
    assert client.with_options(namespace=f"no-{agent_id}").list_agents() == []


# -- Bypassing the SDK

LOCATION = {"namespace": "default", "key": "k"}
OP_ID = {"client_id": b"bad-input-client", "sequence": 1}

BAD_COMMITS = {
    "no op id": {"op_id": None},
    "a short client id": {"op_id": {"client_id": b"short", "sequence": 1}},
    "no sequence": {"op_id": {"client_id": OP_ID["client_id"]}},
    "it acknowledges itself": {"op_id": {**OP_ID, "acknowledged_through": 1}},
    "invalid JSON": {"value": {"json": b"{bad"}},
    "invalid UTF-8": {"value": {"json": b'"\xff"'}},
    "not a number": {"value": {"json": b"NaN"}},
    "too deep": {"value": {"json": b"[" * 513 + b"]" * 513}},
    "too large": {"value": {"raw": b"x" * (MIB + 1)}},
    "an empty key": {"key": ""},
    "an empty namespace": {"namespace": ""},
    "a control character": {"agent_id": "a\x00"},
    "too long a name": {"key": "k" * 1025},
    "an empty condition": {"conditions": [{**LOCATION, "agent_id": "a"}]},
    "too many conditions": {
        "conditions": [{**LOCATION, "agent_id": "a", "absent": True}] * 4097,
    },
}


@pytest.mark.parametrize("case", BAD_COMMITS)
def test_invalid_raw_commit_is_rejected_with_a_reason(
    stays_healthy, cluster, client, agent_id, case
):
    fields = {**LOCATION, "agent_id": agent_id, "value": {"json": b"1"}, **BAD_COMMITS[case]}
    names = ("namespace", "agent_id", "key", "value")
    error = call_leader(
        cluster,
        STATE_SERVICE,
        "Commit",
        op_id=fields.get("op_id", OP_ID),
        operations=[{name: fields[name] for name in names}],
        preconditions=fields.get("conditions", []),
    )
    assert error.code() is STATUS_CODE.INVALID_ARGUMENT
    assert reason_of(error) in ("REASON_INVALID_ARGUMENT", "REASON_TOO_LARGE")
    assert error.details()
    assert stored_nothing(client, agent_id)


def test_retried_commit_returns_the_original_response(stays_healthy, cluster, client, agent_id):
    request = {
        "op_id": {"client_id": os.urandom(16), "sequence": 1},
        "operations": [{**LOCATION, "agent_id": agent_id, "value": {"json": b"1"}}],
    }
    first = call_leader(cluster, STATE_SERVICE, "Commit", **request)
    assert call_leader(cluster, STATE_SERVICE, "Commit", **request) == first
    request["operations"][0]["value"] = {"json": b"2"}
    error = call_leader(cluster, STATE_SERVICE, "Commit", **request)
    assert reason_of(error) == "REASON_OP_ID_REUSED"
    assert [event.commit_ts for event in client.replay(agent_id)] == [first.commit_ts]


@pytest.mark.parametrize("service", SERVICES)
def test_malformed_message_is_rejected_by_every_method(stays_healthy, cluster, service):
    for name in methods(service):
        error = send(leader_of(cluster), service, name, b"\xff\xff\xff\xff")
        assert error.code() is STATUS_CODE.INVALID_ARGUMENT, name


def test_oversized_messages_and_unknown_methods_are_rejected(stays_healthy, cluster):
    error = send(leader_of(cluster), STATE_SERVICE, "Commit", b"\0" * (5 * MIB))
    assert error.code() is STATUS_CODE.RESOURCE_EXHAUSTED
    with grpc.insecure_channel(leader_of(cluster)) as channel:
        unknown = channel.unary_unary("/statehouse.v2.StateService/Guess")
        with pytest.raises(grpc.RpcError) as raised:
            unknown(b"", timeout=TIMEOUT_S)
    assert raised.value.code() is STATUS_CODE.UNIMPLEMENTED


# -- The v1 protocol, on a leader and on a follower


@pytest.fixture(params=["leader", "follower"])
def v1_address(request, cluster):
    leader = eventually(cluster.leader, description="a leader")
    number = leader if request.param == "leader" else leader % cluster.size + 1
    return cluster.node(number).client_address


def test_v1_distinguishes_unknown_expired_and_finished_transactions(
    stays_healthy, v1_address, client, agent_id
):
    def v1(name, **fields):
        return call(v1_address, V1_SERVICE, name, **fields)

    unknown = v1("Commit", txn_id="unknown")
    assert unknown.code() is STATUS_CODE.NOT_FOUND
    assert "not found" in unknown.details()
    expired_txn_id = v1("BeginTransaction", timeout_ms=0).txn_id
    expired = v1("Write", txn_id=expired_txn_id, agent_id=agent_id, key="k", value={})
    assert expired.code() is STATUS_CODE.DEADLINE_EXCEEDED
    assert "expired" in expired.details()
    huge_timeout = v1("BeginTransaction", timeout_ms=2**63)
    assert huge_timeout.code() is STATUS_CODE.INVALID_ARGUMENT
    assert "staged_time_ms_max" in huge_timeout.details()
    assert stored_nothing(client, agent_id)

    txn_id = v1("BeginTransaction").txn_id
    v1("Write", txn_id=txn_id, agent_id=agent_id, key="k", value={"a": 1})
    first = v1("Commit", txn_id=txn_id)
    assert v1("Commit", txn_id=txn_id) == first
    late = v1("Write", txn_id=txn_id, agent_id=agent_id, key="k", value={})
    assert late.code() is STATUS_CODE.FAILED_PRECONDITION
    assert [event.commit_ts for event in client.replay(agent_id)] == [first.commit_ts]


@pytest.mark.parametrize(
    "fields",
    [
        {"agent_id": ""},
        {"key": ""},
        {"key": "k" * 1025},
        {"key": "k\0"},
        {"value": {"x": float("inf")}},
        {"value": {"x": "y" * MIB}},
    ],
)
def test_invalid_v1_write_is_rejected(stays_healthy, v1_address, client, agent_id, fields):
    txn_id = call(v1_address, V1_SERVICE, "BeginTransaction").txn_id
    fields = {"agent_id": agent_id, "key": "k", "value": {}, **fields}
    error = call(v1_address, V1_SERVICE, "Write", txn_id=txn_id, **fields)
    assert error.code() is STATUS_CODE.INVALID_ARGUMENT
    assert error.details().startswith("Write failed: ")
    call(v1_address, V1_SERVICE, "Abort", txn_id=txn_id)
    assert stored_nothing(client, agent_id)


# -- Arbitrary traffic on the ports

GARBAGE = {
    "nothing": b"",
    "a web browser": b"GET / HTTP/1.1\r\nHost: statehouse\r\n\r\n",
    "TLS": bytes.fromhex("16030100c8010000c40303") + bytes(200),
    "noise": bytes(range(256)) * 512,
    "an oversized frame": struct.pack("!II", FRAME_BYTES_MAX + 1, 0) + b"x" * 1000,
    "a pickle": pickle.dumps({"type": "append_entries"}),
    "a framed pickle": frame(pickle.dumps(("append_entries", 1))),
}


def half_close(connection: socket.socket) -> None:
    """Shut down the sending side, unless the node has already reset the connection."""
    try:
        connection.shutdown(socket.SHUT_WR)
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise


@pytest.mark.parametrize("garbage", GARBAGE)
@pytest.mark.parametrize("port", ["client", "peer"])
def test_garbage_on_a_port_only_closes_that_connection(stays_healthy, cluster, port, garbage):
    for number in range(1, cluster.size + 1):
        node = cluster.node(number)
        host, _, port_number = getattr(node, f"{port}_address").rpartition(":")
        with (
            socket.create_connection((host, int(port_number)), timeout=TIMEOUT_S) as connection,
            contextlib.suppress(ConnectionResetError, BrokenPipeError),
        ):
            connection.sendall(GARBAGE[garbage])
            half_close(connection)
            while connection.recv(65536):
                pass


def hello(address, **fields):
    """Send a peer hello and return the node's reply."""
    hello_fields = {"purpose": "raft", "peer_address": "", "client_address": "", **fields}
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=TIMEOUT_S) as peer:
        peer.sendall(frame(encode_hello(Hello(**hello_fields))))
        reader, frames = FrameReader(), []
        while not frames:
            received = peer.recv(65536)
            assert received, "the node closed the connection without a reply"
            frames = list(reader.feed(received))
    return decode_reply(frames[0])


def test_peer_with_wrong_cluster_id_uuid_or_target_is_rejected(stays_healthy, cluster, client):
    status = client.cluster.status()
    address = cluster.node(1).peer_address
    fields = {"name": "n2", "uuid": "0" * 32, "cluster_id": "f" * 32}
    assert hello(address, **fields).code == "wrong-cluster"
    fields["cluster_id"] = status.cluster_id
    assert hello(address, **fields).code == "wrong-uuid"
    assert hello(address, **{**fields, "target_name": "n9"}).code == "wrong-name"


def test_invalid_membership_changes_are_rejected(stays_healthy, cluster, client, fresh_cluster):
    other = fresh_cluster(nodes=1)
    with pytest.raises(MembershipError, match="only a node started with --join"):
        list(client.cluster.add_member(other.node(1).peer_address))
    for address in ("127.0.0.1:1", cluster.node(1).client_address):
        with pytest.raises(MembershipError, match="cannot reach a node"):
            list(client.cluster.add_member(address))
    for address in ("", "nonsense", "127.0.0.1:0", "127.0.0.1:99999"):
        with pytest.raises(InvalidRequestError, match="port"):
            list(client.cluster.add_member(address))
    for name in ("n9", "\0", "x" * 5000):
        with pytest.raises(StatehouseError):
            client.cluster.remove_member(name)
        with pytest.raises(StatehouseError):
            client.cluster.transfer_leadership(name)
    with pytest.raises(MembershipError, match="no member named n9; the members are n1"):
        client.cluster.transfer_leadership("n9")
    assert [member.name for member in client.cluster.status().members] == ["n1", "n2", "n3"]


def test_node_bootstrapped_without_a_peer_address_rejects_membership_changes(
    tmp_path, fresh_cluster
):
    other = fresh_cluster(nodes=1)
    joiner = other.join(2)
    command = [*DAEMON, "--listen", "127.0.0.1:0", "--data", str(tmp_path / "alone")]
    with running(command, tmp_path / "log") as (_, address), Statehouse(address) as client:
        with pytest.raises(MembershipError, match="bootstrapped without a peer address"):
            list(client.cluster.add_member(joiner))
        with pytest.raises(MembershipError, match="n1 is the only member"):
            client.cluster.remove_member("n1")
        assert [member.name for member in client.cluster.status().members] == ["n1"]


# -- The CLI


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["put", "AGENT", "k", "{bad"], 2),
        (["put", "AGENT", "k", '{"a": 1, "a": 2}'], 2),
        (["put", "AGENT", "k", "NaN"], 2),
        (["put", "AGENT", "k\n", "1"], 1),
        (["put", "AGENT", "", "1"], 2),
        (["put", "AGENT", "k" * 1025, "1"], 1),
        (["put", "AGENT", "k", "1", "--if-version", "-1"], 2),
        (["put", "AGENT", "k", "--bytes-file", "/nowhere"], 2),
        (["get", "AGENT", "k", "--at", "-1"], 1),
        (["get", "AGENT", "k", "--at", "tomorrow"], 1),
        (["get", "AGENT", "k", "--at", "999999999999"], 1),
        (["get", "AGENT", "k", "--at", "9" * 30], 1),
        (["replay", "AGENT", "--limit", "-1"], 2),
        (["load", "AGENT", "/dev/null"], 1),
        (["--timeout", "0", "health"], 2),
        (["--url", "http://127.0.0.1:1", "health"], 2),
        (["--namespace", "n\x07", "keys", "AGENT"], 1),
        (["cluster", "remove", "n9"], 1),
        (["cluster", "add", "nonsense"], 2),
    ],
)
def test_cli_reports_invalid_input_without_traceback(
    stays_healthy, cluster, client, agent_id, arguments, code
):
    result = Shell(cluster)(
        *(agent_id if argument == "AGENT" else argument for argument in arguments)
    )
    assert result.returncode == code, result.stderr
    assert "Error: " in result.stderr
    assert "Traceback" not in result.stderr
    assert not result.stdout
    assert stored_nothing(client, agent_id)


# -- Unreachable servers


def test_unreachable_address_fails_before_the_call_timeout():
    started = time.monotonic()
    with Statehouse("127.0.0.1:1") as client, pytest.raises(ConnectionError, match=r"127\.0\.0\.1"):
        client.health()
    assert time.monotonic() - started < 25, "the client waited for its 30 s timeout"
