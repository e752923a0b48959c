import asyncio
import time

from statehouse_proto.v2 import common_pb2
from statehouse_server.core.apply.timers import LeaseRow
from statehouse_server.core.keys import latest_key
from statehouse_server.core.model import Expiration, Submission
from statehouse_server.core.system_records import LEASE
from statehouse_server.node.expiry import LeaseClock
from statehouse_server.node.expiry_backlog import ExpiryBacklog

from tests.helpers.served_node import operation, run, serving


class Leases:
    """A view whose leases are a dictionary."""

    def __init__(self, **leases):
        self.timers = self
        self.leases = {name.encode(): LeaseRow(*lease) for name, lease in leases.items()}

    def lease(self, key):
        return self.leases.get(key)


def test_lease_expires_after_its_ttl_without_a_renewal():
    clock, view = LeaseClock(), Leases(a=(7, 2_000_000))
    clock.renew(b"a", view.lease(b"a"), 10.0)
    assert clock.take_expired(view, 11.9) == []
    assert clock.take_expired(view, 12.0) == [Expiration(b"a", 7)]


def test_renewal_restarts_the_ttl():
    clock, view = LeaseClock(), Leases(a=(7, 2_000_000))
    clock.renew(b"a", view.lease(b"a"), 10.0)
    view.leases[b"a"] = LeaseRow(9, 2_000_000)
    clock.renew(b"a", view.lease(b"a"), 11.5)
    assert clock.take_expired(view, 13.4) == []
    assert clock.take_expired(view, 13.5) == [Expiration(b"a", 9)]


def test_failed_expiration_is_proposed_again():
    clock, view = LeaseClock(), Leases(a=(7, 1_000_000))
    clock.renew(b"a", view.lease(b"a"), 10.0)
    assert clock.take_expired(view, 11.0) == [Expiration(b"a", 7)]
    assert clock.take_expired(view, 11.5) == []
    assert clock.take_expired(view, 12.0) == [Expiration(b"a", 7)]
    del view.leases[b"a"]
    assert clock.take_expired(view, 99.0) == []


def test_outdated_heap_entries_are_dropped():
    clock = LeaseClock()
    for number in range(10_000):
        clock.renew(b"a", LeaseRow(number, 86_400_000_000), float(number))
        clock.renew(b"%d" % number, LeaseRow(number, 86_400_000_000), float(number))
        clock.renew(b"%d" % number, None, float(number))
    assert len(clock._due) < 2000
    view = Leases(a=(9_999, 86_400_000_000))
    assert clock.take_expired(view, 96_398.0) == []
    assert clock.take_expired(view, 96_399.0) == [Expiration(b"a", 9_999)]


def test_lease_key_is_stored_once_across_renewals():
    clock = LeaseClock()
    for number in range(100):
        clock.renew(b"lease/%d" % 7, LeaseRow(number, 1_000_000), float(number))
    assert len(clock._due) == 100
    assert len({id(key) for _, key, _ in (*clock._due, *clock._held.values())}) == 1


def acquire(agent, name, ttl_s):
    lease = {"name": name, "holder": "me", "ttl_us": int(ttl_s * 1e6)}
    return {"namespace": "ns", "agent_id": agent, "system_change": {"lease": lease}}


async def seconds_until_expired(server, exists, started_s=None):
    """The seconds until something disappears, measured from now by default."""
    started_s = time.monotonic() if started_s is None else started_s
    while True:
        with server.node._store.view() as view:
            if not exists(view):
                return time.monotonic() - started_s
        await asyncio.sleep(0.01)


def test_leader_expires_values_and_leases_on_time(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            started_s = time.monotonic()
            await server.commit(operation("a", "k", "1") | {"ttl_us": 1_000_000})
            await server.commit(acquire("a", "lock", 1))
            value = seconds_until_expired(
                server, lambda view: list(view.keys("ns", "a")), started_s
            )
            lease = seconds_until_expired(
                server, lambda view: list(view.timers.leases()), started_s
            )
            for seconds in await asyncio.gather(value, lease):
                assert seconds > 0.9

    run(scenario)


def test_batches_grow_to_make_up_for_slow_scans(tmp_path, monkeypatch):
    counts = []

    async def scan_slowly(_backlog, _timers, _now_us, count):
        counts.append(count)
        await asyncio.sleep(0.2)
        return []

    monkeypatch.setattr(ExpiryBacklog, "next_batch", scan_slowly)

    async def scenario():
        async with serving(tmp_path):
            while len(counts) < 2:
                await asyncio.sleep(0.01)

    run(scenario)
    assert counts[1] > 0.19 * 2000


def test_clock_skew_stops_expiry_and_is_reported_in_the_status(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            server.consensus.clocks_ahead = {"n2": 60.0}
            await server.commit(operation("a", "k", "1") | {"ttl_us": 1_000_000})
            await server.commit(acquire("a", "lock", 1))
            await seconds_until_expired(server, lambda view: list(view.timers.leases()))
            status = await server.call("cluster", "Status")
            assert "n2 is +60.0 s away" in status.expiry_fault
            with server.node._store.view() as view:
                assert list(view.keys("ns", "a")) == ["k"]
            server.consensus.clocks_ahead = {"n2": 0.0}
            await seconds_until_expired(server, lambda view: list(view.keys("ns", "a")))
            assert not (await server.call("cluster", "Status")).expiry_fault

    run(scenario)


def test_follower_expires_nothing_and_a_new_leader_restarts_ttls(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            await server.commit(acquire("a", "lock", 1))
            server.consensus.follow(server.consensus.other)
            while server.node._expiry._task:
                await asyncio.sleep(0.001)
            await asyncio.sleep(1.2)  # The TTL passes.
            with server.node._store.view() as view:
                assert list(view.timers.leases())
            server.consensus.lead()
            seconds = await seconds_until_expired(server, lambda view: list(view.timers.leases()))
            assert seconds > 0.9

    run(scenario)


def test_suspended_node_grants_the_full_ttl_again(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            await server.commit(acquire("a", "lock", 1))
            # Nothing runs here meanwhile, as if the process were stopped.
            time.sleep(2.5)
            seconds = await seconds_until_expired(server, lambda view: list(view.timers.leases()))
            assert seconds > 0.9

    run(scenario)


def test_each_lease_wakes_its_waiters(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            worker, key = server.node._expiry, latest_key("ns", "a", LEASE + "lock")
            await server.commit(acquire("a", "lock", 60))
            first = asyncio.ensure_future(worker.wait_for_end(key, 5))
            await asyncio.sleep(0)
            second = asyncio.ensure_future(worker.wait_for_end(key, 5))
            worker._wake(key)
            assert await first
            assert not second.done()
            worker._wake(key)
            assert await second
            assert not await worker.wait_for_end(key, 0.01)
            assert worker._waiters == {}

    run(scenario)


def test_client_cannot_expire_what_it_does_not_own():
    fields = common_pb2.ErrorDetails.DESCRIPTOR.file.pool.FindMessageTypeByName(
        "statehouse.v2.CommitRequest"
    ).fields_by_name
    leader_only = {"expirations", "trims"}
    # Otherwise, after a field is renamed, the last assertion would pass vacuously.
    assert leader_only <= set(Submission.__struct_fields__)
    assert leader_only.isdisjoint(fields)
