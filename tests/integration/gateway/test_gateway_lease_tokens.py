"""What a lease's token and epoch permit over HTTP."""

import pytest
from statehouse.cli.main import run as statehousectl
from statehouse.testing import LocalCluster
from statehouse.testing.processes import DAEMON

from tests.fixtures import gateways
from tests.helpers import forking
from tests.helpers.gateway import acquire_lease, lease_header, put, running_gateway
from tests.helpers.serving import serving

LOST = (409, "LeaseLost", "no")
WRITE = {"operations": [put("account", "balance", 101)]}


shared_gateway = gateways.with_embedded_node


@pytest.fixture
def gateway(shared_gateway, agent_id):
    return shared_gateway._replace(namespace=agent_id)


def operation(op, lease):
    return {"operations": [{"op": op} | lease]}


def test_a_write_needs_every_lease_of_its_header(gateway):
    first, second = acquire_lease(gateway, "é, &=+"), acquire_lease(gateway, "b")
    both = lease_header(first, second)
    assert gateway.request("commit", WRITE, statehouse_lease=both).status == 200
    gateway.call("commit", **operation("release_lease", first))
    for header in (both, lease_header(second, first)):
        assert gateway.error("commit", WRITE, statehouse_lease=header) == LOST
    assert gateway.request("commit", WRITE, statehouse_lease=lease_header(second)).status == 200
    gateway.call("commit", **WRITE)


def test_a_repeat_gets_its_first_answer_after_the_lease_has_ended(gateway):
    lease = acquire_lease(gateway, "a")
    headers = {"statehouse_lease": lease_header(lease), "idempotency_key": "once"}
    first = gateway.request("commit", WRITE, **headers).body
    gateway.call("commit", **operation("release_lease", lease))
    assert gateway.request("commit", WRITE, **headers).body == first | {"duplicate": True}


@pytest.mark.parametrize(
    "header",
    [
        "",
        "7",
        "agent_id=a&name=lock&token=7",
        "agent_id=a&name=lock&token=undefined&epoch=0",
        "agent_id=a&name=&token=7&epoch=0",
        "agent_id=%ff&name=lock&token=7&epoch=0",
        "agent_id=é&name=lock&token=7&epoch=0",
    ],
)
def test_an_invalid_header_is_refused(gateway, header):
    assert gateway.error("commit", WRITE, statehouse_lease=header) == (400, "InvalidRequest", "no")


def test_a_renewal_checks_its_conditions(gateway):
    outer, lease = acquire_lease(gateway, "outer"), acquire_lease(gateway, "a")
    renewal = operation("renew_lease", lease)
    record = gateway.call("state/get", agent_id="a", key="stop")
    conditions = [
        {"preconditions": [{"agent_id": "a", "key": "stop", "absent": True}]},
        {"read_set": {"keys": [record["receipt"]]}},
    ]
    for condition in conditions:
        gateway.call("commit", **renewal, **condition)
    gateway.put("a", "stop", True)
    for condition in conditions:
        assert gateway.error("commit", renewal | condition) == (409, "Conflict", "no")
    released_at = gateway.call("commit", **operation("release_lease", outer))["commit_ts"]
    assert gateway.error("commit", renewal, statehouse_lease=lease_header(outer)) == LOST
    assert gateway.call("commit", **renewal)["commit_ts"] == released_at


def test_a_token_from_before_a_restore_is_lower_and_permits_nothing(tmp_path):
    original, restored = (LocalCluster(tmp_path / name, nodes=1).node(1) for name in "ab")
    backup = str(tmp_path / "backup")
    with serving(original), running_gateway(original.client_address) as gateway:
        gateway.put("account", "balance", 100)
        assert statehousectl(["--url", original.client_address, "backup", "create", backup]) == 0
        for _ in range(10):  # More commits than the restore makes.
            gateway.put("account", "balance", 100)
        old = acquire_lease(gateway, "account")
    options = "--name", "n1", "--data", restored.data, "--listen", restored.client_address
    options += "--peer-listen", restored.peer_address, "--no-erasures"
    forking.run([*DAEMON[:-2], "restore", backup, *options], check=True)

    with serving(restored), running_gateway(restored.client_address) as gateway:
        while gateway.put("account", "balance", 100) < old["token"] - 1:
            pass
        new = acquire_lease(gateway, "account")
        assert new["token"] == old["token"]
        assert new["epoch"] > old["epoch"]
        assert gateway.error("commit", WRITE, statehouse_lease=lease_header(old)) == LOST
        assert gateway.request("commit", WRITE, statehouse_lease=lease_header(new)).status == 200
        for op in ("renew_lease", "release_lease"):
            assert gateway.error("commit", operation(op, old)) == LOST
            gateway.call("commit", **operation(op, new))
