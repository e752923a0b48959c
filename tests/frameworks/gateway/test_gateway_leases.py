"""The header `Statehouse-Lease` fences every call that writes."""

import pytest

from statehouse import Statehouse
from tests.fixtures import gateways
from tests.frameworks.gateway.gateway_requests import BATCH, EXAMPLES, ITEM, SECRET, populate, store
from tests.helpers.commits import assert_nothing_written
from tests.helpers.gateway import acquire_lease, lease_header

WRITES = [example for example in EXAMPLES if example.writes]


shared_gateway = gateways.of_statehouse_server


@pytest.fixture
def gateway(shared_gateway, statehouse: Statehouse):
    gateway = shared_gateway._replace(namespace=statehouse.namespace)
    populate(gateway)
    return gateway


@pytest.mark.parametrize("example", WRITES, ids=str)
@pytest.mark.parametrize("has_key", [False, True])
def test_only_the_holder_of_a_lease_writes(gateway, statehouse, example, has_key):
    key = {"idempotency_key": "key"} if has_key else {}
    lost = lease_header(acquire_lease(gateway, "job"))
    statehouse.leases.revoke("job", "lock")
    held = acquire_lease(gateway, "job")

    refusal = gateway.error(example.name, example.body, statehouse_lease=lost, **key)
    assert refusal == (409, "LeaseLost", "no")
    assert_nothing_written(statehouse, after=held["token"])

    response = gateway.request(
        example.name, example.body, statehouse_lease=lease_header(held), **key
    )
    assert response.status == 200, response.body
    assert list(statehouse.replay(start_ts=held["token"] + 1))


@pytest.mark.parametrize("erase", [False, True])
@pytest.mark.parametrize(
    ("agent_id", "name", "body"),
    [
        ("chat/ada", "chats/delete", {"chat_id": "ada"}),
        ("thread", "langgraph/threads/delete", {"thread_id": "thread"}),
    ],
)
def test_a_holder_deletes_the_thread_that_it_has_locked(
    gateway, statehouse, agent_id, name, body, erase
):
    held = acquire_lease(gateway, agent_id)
    response = gateway.request(name, body | {"erase": erase}, statehouse_lease=lease_header(held))
    assert response.status == 200, response.body
    assert statehouse.list_keys(agent_id) == []
    found = [match for page in statehouse.find_text(SECRET, history=True) for match in page.matches]
    assert any(match.agent_id == agent_id for match in found) != erase


def test_a_lost_lease_keeps_the_store_from_erasing(gateway, statehouse):
    lost = lease_header(acquire_lease(gateway, "job"))
    revoked_at = statehouse.leases.revoke("job", "lock")
    body = store(op="put", value=None, **ITEM) | {"erase_on_delete": True}
    assert gateway.error(BATCH, body, statehouse_lease=lost) == (409, "LeaseLost", "no")
    assert_nothing_written(statehouse, after=revoked_at)
