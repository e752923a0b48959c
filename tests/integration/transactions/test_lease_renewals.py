"""A renewal does not take the client's own release for the loss of its lease."""

import threading

import pytest
from statehouse._client.calls import leases

from statehouse import Statehouse, StatehouseError
from tests.helpers.waiting import TIMEOUT_S


def hold_claim(client, agent_id, work):
    with client.claim(agent_id, ttl=300):
        work()


def run_effect(client, agent_id, work):
    client.effect(agent_id, "run", "charge", work, ttl=300)


@pytest.mark.parametrize("hold", [hold_claim, run_effect])
def test_a_healthy_turn_has_no_rejected_commit(cluster, agent_id, monkeypatch, hold):
    is_renewing, has_renewed, rejected = threading.Event(), threading.Event(), []
    renew = leases.renew

    async def observed_renew(*arguments):
        is_renewing.set()
        try:
            return await renew(*arguments)
        finally:
            has_renewed.set()

    async def answered_late(name, request, **options):
        try:
            response = await unary(name, request, **options)
        except StatehouseError as error:
            rejected.append(error)
            raise
        if name == "Commit" and is_renewing.is_set():
            # The renewer learns of the release before its sender.
            assert has_renewed.wait(TIMEOUT_S)
        return response

    def work():
        assert is_renewing.wait(TIMEOUT_S)

    monkeypatch.setattr(leases, "renew", observed_renew)
    with Statehouse(cluster.endpoints) as client:
        unary, client._session.unary = client._session.unary, answered_late
        hold(client, agent_id, work)
    assert (has_renewed.is_set(), rejected) == (True, [])
