"""One user cannot exhaust a node or fail the commits of another, also through a follower."""

import os
import re
import signal
from contextlib import ExitStack
from functools import partial

import pytest
from statehouse._client.transport.fast_path.connection import Connection
from statehouse.config import Credentials
from statehouse.errors import OverloadedError
from statehouse.models import Grant
from statehouse_proto import frames
from statehouse_proto.services import CLUSTER_SERVICE, V1_SERVICE
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import limits

from statehouse import StatehouseError
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.tenant import Tenant, acquire, put, rejection
from tests.helpers.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.slow

LEASE_BATCH = 1000
LEASE_BATCHES = limits.USER_LEASES_MAX // LEASE_BATCH


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("tenants")) as cluster:
        for user in ("ada", "eve"):
            cluster.create_user(user, Grant.on(f"{user}/a*", "read", "write"))
        cluster.create_user("nobody")
        yield cluster


def node_of(cluster, *, leads):
    with cluster.client() as admin:
        admin.head()
        leader = admin.cluster.status().leader_name
    return next(node for node in cluster.nodes if (node.name == leader) == leads and node.pid())


@pytest.fixture
def connect(cluster):
    """Opens a connection for a user, by default to a follower."""
    addresses = {leads: node_of(cluster, leads=leads).client_address for leads in (False, True)}
    with ExitStack() as stack:
        yield lambda user, leads=False: stack.enter_context(
            Tenant(addresses[leads], cluster.credentials(user))
        )


def test_empty_commit_requires_write_permission_on_something(connect):
    assert rejection(connect("nobody").commit().exception()) == "REASON_NOT_PERMITTED"
    assert connect("ada").commit().result().commit_ts


def test_user_limited_to_a_prefix_can_delete_its_cursor(cluster):
    with cluster.client("ada", namespace="ada") as ada:
        ada.subscribe("mailer", "a")
        ada.cursors.delete("mailer")
        assert ada.cursors.list() == []


def test_search_for_a_text_says_that_permissions_limit_it(cluster):
    with cluster.client(namespace="ada") as admin, cluster.client("ada", namespace="ada") as ada:
        for agent in ("a-own", "hidden"):
            admin.put(agent, "k", "needle", reason="needle")
        pages = list(ada.find_text("needle", history=True))
        assert [match.agent_id for page in pages for match in page.matches] == ["a-own"] * 2
        assert pages[-1].is_limited
        assert not any(page.is_limited for page in ada.find_text("needle", prefix="a"))
        assert not any(page.is_limited for page in admin.find_text("needle"))
        for agent_ids, is_limited in ((["a-own"], False), (["hidden"], True), (["missing"], True)):
            pages = list(ada.find_text("needle", agent_ids=agent_ids))
            assert pages[-1].is_limited == is_limited
            assert any(page.matches for page in pages) != is_limited


def test_user_cannot_take_the_op_ids_of_another(connect):
    ada, eve, client_id = connect("ada"), connect("eve"), os.urandom(16)
    ada.commit(put("ada", "k"), client_id=client_id, sequence=1).result()
    stolen = eve.commit(put("eve", "k"), client_id=client_id, sequence=2)
    assert rejection(stolen.exception()) == "REASON_OP_ID_EXPIRED"
    assert ada.commit(put("ada", "k"), client_id=client_id, sequence=2).result().commit_ts


def test_v1_transactions_are_limited_across_connections(connect):
    def begin(tenant):
        return tenant.start("BeginTransaction", V1_SERVICE, timeout_ms=900_000)

    tenants = [connect("eve") for _ in range(4)]
    calls = [begin(tenant) for tenant in tenants * (limits.USER_OPEN_TRANSACTIONS_MAX // 4)]
    txn_ids = [call.result().txn_id for call in calls]
    assert rejection(begin(connect("eve")).exception()) == "user_open_transactions_max"
    ada = connect("ada")
    for tenant, txn_id in ((ada, begin(ada).result().txn_id), (tenants[0], txn_ids[0])):
        assert tenant.start("Commit", V1_SERVICE, txn_id=txn_id).result().commit_ts
    assert begin(tenants[0]).result().txn_id


@pytest.mark.parametrize("leads", [True, False], ids=["direct", "forwarded"])
def test_unread_responses_fail_only_their_user(cluster, connect, leads):
    with cluster.client() as admin:
        for number in range(3):
            admin.with_options(namespace="eve").put("a-large", f"k{number}", bytes(1_000_000))
    scan = {"namespace": "eve", "agent_id": "a-large"}
    eve = connect("eve", leads)

    def rejections():
        """A forwarded call may be rejected by either node."""
        line = "user=eve quota=user_unsent_bytes_max"
        return sum(node.log.read_text().count(line) for node in cluster.nodes)

    before = rejections()
    unread = [eve.start("Scan", **scan) for _ in range(60)]
    eventually(lambda: rejections() > before)
    assert list(connect("ada", leads).start("Scan", namespace="ada", agent_id="a"))
    for call in unread:
        call.cancel()


def test_unread_replies_on_the_fast_path_fail_only_their_user(cluster, connect):
    leader, fields = node_of(cluster, leads=True), cluster.credentials("eve")
    offer = connect("eve", True).start("Status", CLUSTER_SERVICE).result().fast_path
    with cluster.client("eve", namespace="eve") as eve:
        eve.put("a-large", "k", bytes(1_000_000))
    get = {"id": 1, "get": {"namespace": "eve", "agent_id": "a-large", "key": "k"}}
    request = state_pb2.ExchangeRequest(calls=[get] * 100).SerializeToString()
    credentials = Credentials(fields["ca"], token=fields["token"])
    connections = [Connection("127.0.0.1", offer, credentials) for _ in range(8)]
    with ExitStack() as stack:
        for connection in connections:
            stack.callback(connection.close)
            connection.socket.sendall(connection.codec.encode(frames.MESSAGE, request))
        eventually(lambda: re.search("stopped reading.*client=fast:", leader.log.read_text()))
        assert connect("ada", True).commit(put("ada", "k")).result().commit_ts


def lease_batch(name):
    return [acquire("eve", f"{name}-{number}") for number in range(LEASE_BATCH)]


def test_leases_are_limited_even_if_pipelined(tmp_path):
    # One node, because on a busy machine this burst delays heartbeats enough to cause an election.
    with SecureCluster(tmp_path, nodes=1) as cluster:
        cluster.create_user("eve", Grant.on("eve/a*", "read", "write"))
        with (
            Tenant(cluster.nodes[0].client_address, cluster.credentials("eve")) as eve,
            cluster.client() as admin,
        ):
            calls = [eve.commit(*lease_batch(batch)) for batch in range(LEASE_BATCHES + 1)]
            errors = [call.exception() for call in calls]
            assert {rejection(error) for error in errors if error} == {"user_leases_max"}
            # A lease may count twice for a moment, while its commit completes.
            for batch in range(LEASE_BATCHES - errors.count(None)):
                eve.commit(*lease_batch(f"again-{batch}")).result()
            assert len(admin.with_options(namespace="eve").leases.list()) == limits.USER_LEASES_MAX
            # The limit is checked first, because validating the names is much slower.
            assert rejection(eve.commit(acquire("eve", "\n")).exception()) == "user_leases_max"


def test_leases_are_limited_after_a_leader_change(cluster, connect):
    eve = connect("eve")

    def is_acquired(batch):
        """An election may interrupt the commit. Repeating it cannot acquire more leases."""
        if eve.commit(*lease_batch(batch)).exception() is None:
            return True
        with cluster.client() as admin:
            return (
                len(admin.with_options(namespace="eve").leases.list()) == (batch + 1) * LEASE_BATCH
            )

    def exceeded_limit():
        """Return the exceeded quota, or None until the new leader has counted the leases."""
        with (
            cluster.client("eve", namespace="eve", timeout=3) as client,
            pytest.raises(StatehouseError) as raised,
            client.lease("a", "one-more"),
        ):
            pytest.fail("one lease too many")
        error = getattr(raised.value, "cause", raised.value)
        return error.quota if isinstance(error, OverloadedError) else None

    def forwarded_rejection():
        error = eve.commit(acquire("eve", "one-more")).exception()
        if error is None:
            pytest.fail("one lease too many")
        return rejection(error)

    for batch in range(LEASE_BATCHES):
        eventually(partial(is_acquired, batch))
    eventually(lambda: forwarded_rejection() == "user_leases_max")
    leader = node_of(cluster, leads=True)
    leader.signal(signal.SIGKILL)
    assert leader.wait_for_exit(TIMEOUT_S)
    with cluster.client("ada", namespace="ada") as ada, ada.lease("a", "lock"):
        pass
    assert eventually(exceeded_limit) == "user_leases_max"
    cluster.start(leader)
