"""Gets of different streams share a barrier and a view, and nothing else."""

import asyncio
import socket
from contextlib import asynccontextmanager
from itertools import count
from unittest.mock import Mock

import grpc
import pytest
from statehouse.config import Credentials
from statehouse_proto.v2 import common_pb2, state_pb2
from statehouse_server.core import limits
from statehouse_server.rpc.backpressure import response_budget
from statehouse_server.rpc.fast_path.connection import Connection
from statehouse_server.rpc.services import shared_gets
from statehouse_server.storage.views import StateView

from tests.helpers.certificates import CertificateAuthority
from tests.helpers.fast_path import FastCall
from tests.helpers.served_node import CLIENT, operation, run, serving

USERS = "admin", "ada", "bob"
LONG = '"' + "x" * 15_000 + '"'
_sequences = count(1)


async def until(condition):
    while not condition():
        await asyncio.sleep(0.001)


class Client:
    """A user's stream. Sending does not yield, so consecutive calls arrive in one poll."""

    def __init__(self, node, authority, user):
        pair = authority.make(f"user/{user}")
        pems = authority.pair.certificate, pair.certificate, pair.key
        credentials = Credentials(*(pem.decode() for pem in pems))
        self.call = FastCall(node.server.fast_path.offer, credentials)

    async def send(self, **call):
        await self.call.write(state_pb2.ExchangeRequest(calls=[call]).SerializeToString())

    async def get(self, key="k", **fields):
        await self.send(get={"namespace": "ns", "agent_id": "a", "key": key} | fields)

    async def outcome(self):
        """Return the next reply's value, or the reason of its error."""
        (reply,) = state_pb2.ExchangeResponse.FromString(await self.call.read()).replies
        if reply.HasField("error"):
            return common_pb2.Reason.Name(reply.error.reason).removeprefix("REASON_")
        return reply.get.record.value.json

    async def commit(self, *operations):
        op_id = {"client_id": CLIENT, "sequence": next(_sequences)}
        await self.send(commit={"op_id": op_id, "operations": operations})
        assert await self.outcome() == b""

    async def set_user(self, name, *roles):
        await self.commit({"system_change": {"user": {"name": name, "roles": roles}}})


@asynccontextmanager
async def three_users(directory):
    """Yield a leader on which the key `k` is 1, and the streams of an admin and two readers."""
    authority = CertificateAuthority(directory / "ca")
    pem = authority.node("n1").pem()
    async with serving(directory, certificates=lambda: pem) as node:
        admin, *readers = clients = [Client(node, authority, user) for user in USERS]
        for user in USERS:
            await admin.set_user(user, "admin" if user == "admin" else "reader")
        await admin.commit(operation("a", "k", "1"))
        for reader in readers:
            await reader.call.open()
        node.consensus.barriers = 0
        try:
            yield node, *clients
        finally:
            for client in clients:
                client.call.cancel()


def with_three_users(scenario):
    def test(tmp_path, monkeypatch):
        async def serve():
            async with three_users(tmp_path) as fixtures:
                await scenario(*fixtures, monkeypatch)

        run(serve)

    return test


async def outcomes(*clients):
    return [await client.outcome() for client in clients]


async def hold_gets(node, *clients):
    """Send a get of each client, and keep their one barrier from completing until `release`."""
    node.consensus.hold, held = True, len(node.consensus.held)
    for client in clients:
        await client.get()
    await until(lambda: len(node.consensus.held) > held)
    node.consensus.hold = False


def record_counts(node, monkeypatch):
    """Return a list that gets the code and the user of each call that the metrics count."""
    counted, counts = [], node.node.counts.of_method("/statehouse.v2.StateService/Get")
    monkeypatch.setattr(type(counts), "end", lambda _, code, _s, user: counted.append((code, user)))
    return counted


@with_three_users
async def test_gets_of_one_poll_share_a_barrier_and_a_view(node, admin, ada, bob, monkeypatch):
    monkeypatch.setattr(node.node, "view", view := Mock(wraps=node.node.view))
    monkeypatch.setattr(shared_gets, "TURN_S", 0)
    counted = record_counts(node, monkeypatch)
    for client in admin, ada, bob:
        await client.get()
    assert await outcomes(admin, ada, bob) == [b"1"] * 3
    assert (node.consensus.barriers, view.call_count) == (1, 1)
    assert sorted(counted) == [("OK", user) for user in sorted(USERS)]


@with_three_users
async def test_commits_of_one_poll_are_submitted_after_all_were_read(
    node, admin, ada, bob, monkeypatch
):
    """Otherwise the Raft thread takes them one by one, which costs a tenth more."""
    order, receive, submit = [], Connection.data_received, node.node.submit
    monkeypatch.setattr(Connection, "data_received", lambda *a: (order.append("read"), receive(*a)))
    await admin.set_user("ada", "admin")
    monkeypatch.setattr(node.node, "submit", lambda c: (order.append("submit"), submit(c)))
    order.clear()
    for client, client_id in ((admin, CLIENT), (ada, CLIENT[:-3] + b"ada")):
        op_id = {"client_id": client_id, "sequence": next(_sequences)}
        await client.send(commit={"op_id": op_id, "operations": [operation("a", "k", "2")]})
    assert [await admin.outcome(), await ada.outcome()] == [b"", b""]
    assert order == ["read", "read", "submit", "submit"]


@with_three_users
async def test_a_get_never_uses_a_barrier_that_began_before_it(node, admin, ada, bob, monkeypatch):
    await hold_gets(node, ada)
    node.consensus.confirms_reads = False  # Another node has been elected meanwhile.
    await hold_gets(node, admin, bob)
    node.consensus.release()
    assert await outcomes(ada, admin, bob) == [b"1", "NO_LEADER", "NO_LEADER"]


@with_three_users
async def test_a_stale_get_neither_lends_its_view_nor_delays_others(
    node, admin, ada, bob, monkeypatch
):
    node.consensus.confirms_reads = False
    await admin.get(consistency="CONSISTENCY_STALE", at_least=1000)
    await ada.get(consistency="CONSISTENCY_STALE")
    await bob.get()
    assert await outcomes(ada, bob) == [b"1", "NO_LEADER"]
    assert await admin.outcome() == "NOT_READY"


@with_three_users
async def test_a_revocation_during_the_barrier_denies_only_its_user(
    node, admin, ada, bob, monkeypatch
):
    await hold_gets(node, ada, bob)
    await admin.set_user("ada")
    node.consensus.release()
    assert await outcomes(ada, bob) == ["NOT_PERMITTED", b"1"]


@with_three_users
async def test_the_next_call_of_a_deleted_user_ends_its_stream(node, admin, ada, bob, monkeypatch):
    await admin.commit({"system_change": {"user": {"name": "ada", "deleted": True}}})
    await ada.get()
    await bob.get()
    with pytest.raises(grpc.RpcError) as raised:
        await ada.outcome()
    assert raised.value.code() is grpc.StatusCode.PERMISSION_DENIED
    assert await bob.outcome() == b"1"


@with_three_users
async def test_a_quota_is_charged_to_its_user_and_slows_it(node, admin, ada, bob, monkeypatch):
    role = {"name": "slow", "quota": {"bytes_per_s": 10}}
    await admin.commit({"system_change": {"role": role}})
    await admin.commit(operation("a", "k", LONG))
    await admin.set_user("ada", "reader", "slow")
    delayed = asyncio.Queue()
    monkeypatch.setattr(
        "statehouse_server.rpc.backpressure.quota_delay.QuotaDelay.wait",
        lambda _, errors: delayed.put(errors),
    )
    for expected in (LONG.encode(), "OVERLOADED"):
        await ada.get()
        await bob.get()
        assert await outcomes(ada, bob) == [expected, LONG.encode()]
    assert await delayed.get() == 1


@with_three_users
async def test_an_error_fails_only_its_get(node, admin, ada, bob, monkeypatch):
    real_get, counted = StateView.get, record_counts(node, monkeypatch)

    def get(view, namespace, agent_id, key):
        return 1 / 0 if key == "bug" else real_get(view, namespace, agent_id, key)

    monkeypatch.setattr(StateView, "get", get)
    await admin.get("bug")
    await ada.get(consistency=7)
    await bob.get()
    assert await outcomes(admin, ada, bob) == ["INTERNAL", "INVALID_ARGUMENT", b"1"]
    assert sorted(counted) == [("INTERNAL", "admin"), ("INVALID_ARGUMENT", "ada"), ("OK", "bob")]


@with_three_users
async def test_a_failed_tls_session_fails_only_its_stream(node, admin, ada, bob, monkeypatch):
    await hold_gets(node, ada, bob)
    _, of_ada, _ = node.server.fast_path.connections.values()
    real_send = Connection._send

    def send(connection, *frame):
        if connection is of_ada and not connection._transport.is_closing():
            raise OSError("TLS has failed")
        real_send(connection, *frame)

    monkeypatch.setattr(Connection, "_send", send)
    node.consensus.release()
    assert await bob.outcome() == b"1"
    with pytest.raises(grpc.RpcError):
        await ada.outcome()


@with_three_users
async def test_the_get_of_a_client_that_left_is_dropped(node, admin, ada, bob, monkeypatch):
    await hold_gets(node, ada, bob)
    ada.call.cancel()
    await until(lambda: len(node.server._exchange._streams) == 2)
    counted = record_counts(node, monkeypatch)
    node.consensus.release()
    assert await bob.outcome() == b"1"
    assert counted == [("OK", "bob")]


@with_three_users
async def test_no_batch_outlives_the_last_stream(node, admin, ada, bob, monkeypatch):
    await hold_gets(node, ada, bob)
    (batch,) = node.server._exchange._shared_gets._tasks
    node.server.fast_path.disconnect_all()
    await asyncio.wait([batch])
    assert batch.cancelled()


@with_three_users
async def test_a_stopping_node_replies_and_then_ends_the_stream(node, admin, ada, bob, monkeypatch):
    await hold_gets(node, ada)
    node.server._exchange.end()
    assert await bob.call.read() is grpc.aio.EOF
    node.consensus.release()
    assert await ada.outcome() == b"1"
    assert await ada.call.read() is grpc.aio.EOF


@with_three_users
async def test_a_user_without_memory_for_replies_waits_alone(node, admin, ada, bob, monkeypatch):
    budget, over_bytes = node.server._response_budget, limits.USER_UNSENT_BYTES_MAX + 1
    budget.hold(account := budget._accounts["ada"], over_bytes)
    counted = record_counts(node, monkeypatch)
    await ada.get()
    await bob.get()
    assert await bob.outcome() == b"1"
    await until(lambda: node.consensus.barriers == 2)
    await bob.get()
    assert await bob.outcome() == b"1"
    assert counted == [("OK", "bob")] * 2
    budget.hold(account, -over_bytes)
    assert await ada.outcome() == b"1"


@with_three_users
async def test_unread_replies_count_against_the_budget(node, admin, ada, bob, monkeypatch):
    monkeypatch.setattr(response_budget, "_GIVE_UP_S", 0)
    await admin.commit(operation("a", "k", LONG))
    _, of_ada, _ = node.server.fast_path.connections.values()
    transport, budget = of_ada._transport, node.server._response_budget
    transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    while not budget._accounts["ada"].unsent_bytes:
        await ada.get()
        await bob.get()
        await bob.outcome()
    # One reply outside the budget, and the one that is being written.
    assert transport.get_write_buffer_size() < 2 * 16 * 1024
    budget.sweep()
    await until(lambda: len(node.server._exchange._streams) == 2)
    assert budget.unsent_bytes == 0
