"""A lookup's "not found" is trusted only when an interrupted request has had time to arrive."""

import asyncio
import time
from contextlib import suppress
from threading import Timer

import pytest
from statehouse.errors import EffectUnknownError, LeaseHeldError

from statehouse import AsyncStatehouse, Statehouse
from tests.fixtures import clients

LONG_TTL_S = 600
"""A call that waited for this would fail with LeaseHeldError."""


client = clients.of_cluster_in_both_kinds


class SlowBank:
    """Books the first request late or never, and its caller gives up before that."""

    def __init__(self, booked_after_s=None, error=TimeoutError):
        self.requested_at_s, self.receipts = [], []
        self._booked_after_s, self._error = booked_after_s, error

    def charge(self):
        self.requested_at_s.append(time.monotonic())
        if len(self.requested_at_s) > 1:
            return "again"
        if self._booked_after_s is not None:
            Timer(self._booked_after_s, self.receipts.append, ["late"]).start()
        raise self._error

    def look_up(self):
        return next(iter(self.receipts), None)

    def pay(self, client, agent_id, **options):
        options.setdefault("on_unknown", self.look_up)
        return client.effect(agent_id, "run", "charge", self.charge, **options)


def interrupted(client, agent_id, ttl, **options):
    bank = SlowBank(**options)
    with pytest.raises(options.get("error", TimeoutError)):
        bank.pay(client, agent_id, ttl=ttl)
    return bank


def test_a_request_in_flight_is_not_sent_again(client, agent_id):
    bank = interrupted(client, agent_id, ttl=2, booked_after_s=0.5)
    assert bank.pay(client, agent_id, ttl=2) == "late"
    assert len(bank.requested_at_s) == 1


def test_ctrl_c_is_an_interruption_too(cluster, agent_id):
    with Statehouse(cluster.endpoints) as client:
        bank = interrupted(client, agent_id, ttl=2, booked_after_s=0.5, error=KeyboardInterrupt)
        assert bank.pay(client, agent_id, ttl=2) == "late"


def test_a_lost_request_is_sent_again_after_the_ttl_of_its_own_attempt(client, agent_id):
    bank = interrupted(client, agent_id, ttl=1)
    assert bank.pay(client, agent_id, ttl=LONG_TTL_S) == "again"
    first_s, second_s = bank.requested_at_s
    assert second_s - first_s > 0.99


def test_nothing_is_waited_for_once_the_ttl_has_passed(client, agent_id):
    bank, lookups = interrupted(client, agent_id, ttl=1), []
    time.sleep(1.05)
    with pytest.raises(EffectUnknownError):
        bank.pay(client, agent_id, on_unknown=None)  # Its use of the lease restarts nothing.
    assert bank.pay(client, agent_id, on_unknown=lambda: lookups.append(1)) == "again"
    assert lookups == [1]


def test_a_slow_lookup_that_began_too_early_is_repeated(client, agent_id):
    bank = interrupted(client, agent_id, ttl=2, booked_after_s=0.5)

    def slow_lookup():
        found = bank.look_up()
        time.sleep(0 if found else 2.1)
        return found

    assert bank.pay(client, agent_id, on_unknown=slow_lookup) == "late"


def test_the_wait_ends_with_the_clients_timeout(cluster, agent_id):
    with Statehouse(cluster.endpoints, timeout=2) as client:
        bank = interrupted(client, agent_id, ttl=LONG_TTL_S)
        with pytest.raises(LeaseHeldError, match="was not run again"):
            bank.pay(client, agent_id)
        assert len(bank.requested_at_s) == len(client.effects.list_unknown(agent_id)) == 1


@pytest.mark.parametrize(("on_unknown", "result"), [("retry", "again"), (lambda: "found", "found")])
def test_a_retry_and_a_lookup_that_finds_it_do_not_wait(client, agent_id, on_unknown, result):
    bank = interrupted(client, agent_id, ttl=LONG_TTL_S)
    assert bank.pay(client, agent_id, on_unknown=on_unknown) == result
    assert time.monotonic() - bank.requested_at_s[0] < 15


def test_an_outcome_that_is_resolved_during_the_lookup_wins(cluster, agent_id):
    with Statehouse(cluster.endpoints) as client:
        bank = interrupted(client, agent_id, ttl=LONG_TTL_S)
        (effect,) = client.effects.list_unknown(agent_id)

        def look_up():
            client.effects.resolve(agent_id, effect, result="resolved")
            return "found"

        assert bank.pay(client, agent_id, on_unknown=look_up) == "resolved"


def test_the_ttl_counts_from_a_cancellation_and_not_from_the_start(cluster, agent_id):
    async def main():
        receipts, calls, is_in_flight = [], [], asyncio.Event()

        async def charge():
            calls.append(1)
            await asyncio.sleep(2.1)
            asyncio.get_running_loop().call_later(0.5, receipts.append, "late")
            is_in_flight.set()
            await asyncio.Event().wait()

        async with AsyncStatehouse(cluster.endpoints) as client:

            def pay():
                options = {"on_unknown": lambda: next(iter(receipts), None), "ttl": 2}
                return client.effect(agent_id, "run", "charge", charge, **options)

            first = asyncio.create_task(pay())
            await is_in_flight.wait()
            first.cancel()
            await asyncio.wait([first])
            async with asyncio.timeout(30):
                assert (await pay(), calls) == ("late", [1])

    asyncio.run(main())


def test_an_interruption_that_cannot_be_recorded_leaves_the_lease_to_expire(cluster, agent_id):
    with Statehouse(cluster.endpoints) as client:

        def charge():
            client.delete(agent_id, "effects/run/charge")
            raise TimeoutError

        with suppress(TimeoutError):
            client.effect(agent_id, "run", "charge", charge, ttl=LONG_TTL_S)
        assert [lease.name for lease in client.leases.list(agent_id)] == ["effects/run/charge"]
        client.leases.revoke(agent_id, "effects/run/charge")
