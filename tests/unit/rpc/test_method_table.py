"""A method has the same validation, permission and quota on every path that carries it."""

import asyncio
import itertools
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import grpc
import pytest
from statehouse._values import manifests
from statehouse.config import Credentials
from statehouse_proto import frames, local_socket
from statehouse_proto.services import CLUSTER_SERVICE, methods
from statehouse_proto.v2 import common_pb2, state_pb2
from statehouse_server.rpc.auth import quotas
from statehouse_server.rpc.method_spec import MethodSpec
from statehouse_server.rpc.method_table import cluster_methods, of_service
from statehouse_server.rpc.v1 import leader_route

from tests.helpers.certificates import CertificateAuthority
from tests.helpers.fast_path import FastCall
from tests.helpers.served_node import SERVICES, CallError, ServedNode, operation, run, serving

V2 = {
    name: (service, method)
    for service in SERVICES.keys() - {"v1"}
    for name, method in methods(SERVICES[service]).items()
    if name != "Exchange"
}
EXCHANGE = methods(SERVICES["state"])["Exchange"]
EXCHANGE_KINDS = {
    field.message_type.name.removesuffix("Request"): field.name
    for field in state_pb2.Call.DESCRIPTOR.oneofs_by_name["call"].fields
}
V1_NAMES = {
    "Commit": "Commit",
    "Get": "GetState",
    "ListKeys": "ListKeys",
    "Scan": "ScanPrefix",
    "Replay": "Replay",
}

NAMES = {"namespace": "ns", "agent_id": "a", "key": "k", "name": "n2"}
BAD = "\x00"
UPLOADED = {
    "namespace": "ns",
    "agent_id": "a",
    "key": "k",
    "manifest": manifests.encode(b"1", True),
}
WRITES = {"Commit", "BeginUpload", "UploadPart", "AbortUpload"}
VALID_FIELDS = {
    "BeginUpload": {"values": [UPLOADED]},
    "UploadPart": {"upload_id": bytes(14)},
    "AbortUpload": {"upload_id": bytes(14)},
    "GetMany": {"keys": ["k"]},
    "ReadMany": {"queries": [{"namespace": "ns", "agent_id": "a", "key": "k"}]},
    "Commit": {"operations": [operation("a", "k", None)]},
    "FindText": {"texts": ["x"]},
    "Impact": {"version": 1},
    "Activity": {"columns": 1},
    "PreviewErasure": {"erasure": {"key": "k"}},
    "AddMember": {"peer_address": "127.0.0.1:1"},
    "UpdateMember": {"peer_address": "127.0.0.1:1"},
    "CheckAccess": {"verb": "read"},
    "GetIdempotencyKey": {"idempotency_key": {"namespace": "ns", "key": "k"}},
}
INVALID_FIELDS = {
    "BeginUpload": {"values": [UPLOADED | {"manifest": b"short"}]},
    "UploadPart": {"upload_id": b"short"},
    "AbortUpload": {"upload_id": b"short"},
    "ReadMany": {"queries": [{"namespace": BAD, "agent_id": "a", "key": "k"}]},
    "Commit": {"operations": [operation("a", "k", None, BAD)]},
    "AddMember": {"peer_address": BAD},
    "UpdateMember": {"peer_address": BAD},
    "RemoveMember": {"name": BAD},
    "TransferLeadership": {"name": BAD},
    "CopyState": {"known": [b"short"]},
    "CheckAccess": {"verb": BAD},
    "GetIdempotencyKey": {"idempotency_key": {"namespace": "ns", "key": BAD}},
}
"""Other requests are made invalid through their namespace, if they have one."""
OPEN_TO_ALL = {
    "Status",
    "FindAgents",
    "FindText",
    "FindMemories",
    "ListAttributeHistory",
    "GetIdempotencyKey",
    "CheckAccess",
    "ListAgents",
    "ListNamespaces",
    "GetCursor",
    "ListCursors",
}

_sequences = itertools.count(1000)


def fields_of(method, fields):
    known = method.request.DESCRIPTOR.fields_by_name
    return {name: value for name, value in fields.items() if name in known}


def valid(name):
    return fields_of(V2[name][1], NAMES) | VALID_FIELDS.get(name, {})


def invalid(name):
    changes = INVALID_FIELDS.get(name) or fields_of(V2[name][1], {"namespace": BAD})
    return changes and valid(name) | changes


def request_of(name, fields):
    if name == "Commit":
        fields = fields | {"op_id": {"client_id": next(_sequences).to_bytes(16), "sequence": 1}}
    return V2[name][1].request(**fields)


async def over_grpc(user, name, fields):
    await user.send(V2[name][0], name, request_of(name, fields).SerializeToString())


async def over_exchange(user, name, fields, start=None):
    call = state_pb2.Call(id=1, **{EXCHANGE_KINDS[name]: request_of(name, fields)})
    request = EXCHANGE.request(calls=[call]).SerializeToString()
    stream = (start or user.channel.stream_stream(EXCHANGE.path))()
    await stream.write(request)
    await stream.done_writing()
    (reply,) = EXCHANGE.response.FromString(await stream.read()).replies
    assert await stream.read() is grpc.aio.EOF
    return reply.error if reply.HasField("error") else None


async def over_fast_path(user, name, fields):
    start = partial(FastCall, user.server.fast_path.offer, user.credentials)
    return await over_exchange(user, name, fields, start)


async def over_v1(user, name, fields):
    if name != "Commit":
        method = methods(SERVICES["v1"])[V1_NAMES[name]]
        await user.call("v1", method.name, **fields_of(method, fields))
        return
    txn_id = (await user.call("v1", "BeginTransaction")).txn_id
    await user.call("v1", "Delete", txn_id=txn_id, **fields["operations"][0])
    await user.call("v1", "Commit", txn_id=txn_id)


async def over_local_socket(user, name, fields):
    reader, writer = await asyncio.open_unix_connection(user.socket_path)
    body = V2[name][1].path.encode() + b"\n" + request_of(name, fields).SerializeToString()
    writer.write(frames.encode(1, frames.CALL, body))
    parser = frames.Parser()
    try:
        while data := await reader.read(frames.READ_BYTES):
            for _, kind, status in parser.feed(data):
                if kind == frames.END:
                    return common_pb2.ErrorDetails.FromString(status[1:]) if status else None
        raise AssertionError("the node closed the connection")
    finally:
        writer.close()


async def outcome(user, name, fields):
    """Make the call on each path that carries it, and return the reason that all of them give."""
    paths = [over_grpc]
    paths += [over_exchange, over_fast_path] if name in EXCHANGE_KINDS else []
    paths += [over_v1] if name in V1_NAMES else []
    paths += [over_local_socket] if user.socket_path else []
    outcomes = {}
    for path in paths:
        try:
            error = await path(user, name, fields)
        except CallError as failure:
            error = failure.details
        outcomes[path.__name__] = (
            ("OK",)
            if error is None
            else (common_pb2.Reason.Name(error.reason), str(error.denied), error.limit.name)
        )
    assert len(set(outcomes.values())) == 1, (name, outcomes)
    return outcomes["over_grpc"][0].removeprefix("REASON_")


@asynccontextmanager
async def users_of_a_node(directory):
    """Yield a client for each user. The local socket has no users, so it counts as the admin's."""
    authority = CertificateAuthority(directory / "certs")
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(
            serving(directory, certificates=authority.node("n1").pem)
        )
        users = {}
        for name in ("admin", "guest", "few-reads", "few-commits"):
            pair = authority.make(f"user/{name}")
            pem = authority.pair.certificate, pair.key, pair.certificate
            user = users[name] = ServedNode(node.node, node.server, node.consensus, 0)
            user.credentials = Credentials(*(pem[index].decode() for index in (0, 2, 1)))
            channel = grpc.aio.secure_channel(node.address, grpc.ssl_channel_credentials(*pem))
            user.channel, user.socket_path = await stack.enter_async_context(channel), None
        for record in (
            {"user": {"name": "admin", "roles": ["admin"]}},
            {"user": {"name": "guest"}},
            {"role": {"name": "few-reads", "quota": {"reads_per_s": 1}}},
            {"role": {"name": "few-commits", "quota": {"commits_per_s": 1}}},
            {"user": {"name": "few-reads", "roles": ["few-reads"]}},
            {"user": {"name": "few-commits", "roles": ["few-commits"]}},
        ):
            await users["admin"].commit({"system_change": record})
        node.server.serve_locally(directory, "1.2.3")
        while not (directory / local_socket.ADDRESS_FILE).exists():
            await asyncio.sleep(0)
        users["admin"].socket_path = (directory / local_socket.ADDRESS_FILE).read_text()
        yield users


def test_invalid_request_is_rejected_on_every_path_whoever_sends_it(tmp_path):
    async def scenario():
        async with users_of_a_node(tmp_path) as users:
            for name in filter(invalid, V2):
                for user in (users["admin"], users["guest"]):
                    assert await outcome(user, name, invalid(name)) == "INVALID_ARGUMENT", name

    run(scenario)


def test_permission_is_the_same_on_every_path(tmp_path):
    async def scenario():
        async with users_of_a_node(tmp_path) as users:
            for name in V2:
                expected = "OK" if name in OPEN_TO_ALL else "NOT_PERMITTED"
                assert await outcome(users["guest"], name, valid(name)) == expected, name
            for name in EXCHANGE_KINDS | V1_NAMES:
                assert await outcome(users["admin"], name, valid(name)) == "OK", name

    run(scenario)


def test_quota_is_the_same_on_every_path_and_counts_rejected_calls(tmp_path, monkeypatch):
    monkeypatch.setattr(quotas, "time", SimpleNamespace(monotonic=lambda: 1.0))
    # The gateway would wait for the quota to refill.
    monkeypatch.setattr(leader_route, "_GIVE_UP_S", 0)

    async def scenario():
        async with users_of_a_node(tmp_path) as users:
            reader, writer = users["few-reads"], users["few-commits"]
            for user, name in ((reader, "Get"), (writer, "Commit")):
                with pytest.raises(CallError, match="PERMISSION_DENIED"):
                    await over_grpc(user, name, valid(name))
            for name in V2:
                user = writer if name in WRITES else reader
                assert await outcome(user, name, valid(name)) == "OVERLOADED", name
            # The two quotas are independent.
            assert await outcome(writer, "Get", valid("Get")) == "NOT_PERMITTED"
            assert (await reader.expect_error("v1", "Commit")).reason != "REASON_OVERLOADED"

    run(scenario)


def test_a_call_is_counted_once_and_logged_for_its_user_on_every_path(tmp_path, caplog):
    async def scenario():
        async with users_of_a_node(tmp_path) as users:
            admin = users["admin"]
            admin.node.counts.load.count = count = Mock()
            for path in (over_grpc, over_exchange, over_fast_path, over_v1, over_local_socket):
                for name in ("Get", "Scan", "Commit"):
                    count.reset_mock()
                    caplog.clear()
                    await path(admin, name, valid(name))
                    is_local = path is over_local_socket
                    expected = [("local" if is_local else "admin", name == "Commit")]
                    if path is over_v1 and name == "Commit":
                        # As for the quotas, the calls that stage a transaction are reads.
                        expected = [("admin", False), ("admin", False), *expected]
                    assert [call.args[:2] for call in count.call_args_list] == expected, path
                    lines = [line for line in caplog.records if line.message == "Call completed"]
                    assert {line.fields["user"] for line in lines} == {"" if is_local else "admin"}

    with caplog.at_level("DEBUG", logger="statehouse"):
        run(scenario)


def test_each_method_must_be_declared_exactly_once():
    specs = cluster_methods(Mock())
    assert of_service(CLUSTER_SERVICE, specs) == specs
    for wrong in (specs[1:], [*specs, specs[0]]):
        with pytest.raises(ValueError, match="but declares"):
            of_service(CLUSTER_SERVICE, wrong)


def test_a_range_read_whose_request_lacks_a_field_is_not_declared():
    with pytest.raises(ValueError, match=r"ListAgentsRequest lacks .*'verified'.*copy them"):
        MethodSpec(V2["ListAgents"][1], Mock(), None, Mock(), rows=Mock())


def test_every_read_has_a_consistency():
    """Start-up recognizes a read by its fields, so it misses one that has none of them."""
    exempt = WRITES | {"GetIdempotencyKey", "WaitForLease", "Verify"}
    lacking = [
        method.request.DESCRIPTOR.name
        for name, (service, method) in V2.items()
        if service != "cluster"
        and name not in exempt
        and "consistency" not in method.request.DESCRIPTOR.fields_by_name
    ]
    assert lacking == [], (
        "copy `consistency` and `at_least` from ScanRequest in proto/, or exempt the method here if"
        " it opens no view for its request"
    )
