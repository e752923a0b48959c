"""Acquiring leases from slow or failed nodes: a client that is granted a lease holds it."""

from types import SimpleNamespace

import pytest
from statehouse._client.calls import leases
from statehouse.errors import LeaseHeldError, LeaseLostError
from statehouse.models import leases as models
from statehouse.models.leases import HeldLease
from statehouse_proto.v2 import cluster_pb2 as cluster
from statehouse_proto.v2 import state_pb2 as state

from tests.fakes.scripted_session import MODULES_WITH_CLOCK, ScriptedSession, lost, rejected


@pytest.fixture
def clock(monkeypatch):
    """A fake clock for all modules. The test sets `now_s`."""
    clock = SimpleNamespace(now_s=1000.0)
    clock.monotonic = lambda: clock.now_s
    for module in (leases, models, *MODULES_WITH_CLOCK):
        monkeypatch.setattr(module, "time", clock)
    return clock


class SlowSession(ScriptedSession):
    """Delays each response by the given seconds. A lease wait takes its requested time."""

    def __init__(self, clock, *delays_s, **script):
        super().__init__(Status=[cluster.StatusResponse(role=cluster.ROLE_LEADER)] * 9, **script)
        self._clock, self._delays_s = clock, list(delays_s)

    def _respond(self, method, request):
        if method.name == "Commit":
            self._clock.now_s += self._delays_s.pop(0)
        if method.name == "WaitForLease":
            self._clock.now_s += request.wait_ms / 1000
        return super()._respond(method, request)


def commit_response(commit_ts):
    return state.CommitResponse(commit_ts=commit_ts, versions=[1])


def lease_of(ttl_s):
    return HeldLease("n", "a", "lock", "me", ttl_s * 10**6)


def test_late_acquisition_is_renewed_before_it_is_returned(clock):
    session, lease = (
        SlowSession(clock, 3, 0.1, Commit=[commit_response(7), commit_response(7)]),
        lease_of(2),
    )
    session.run(leases.acquire(session, lease, 30))
    lease.check()
    assert lease.commit_ts == 7


def test_lease_that_expired_before_the_response_is_acquired_again(clock):
    expired_error = rejected(LeaseLostError("has expired"))
    session = SlowSession(
        clock, 3, 0.1, 0.1, Commit=[commit_response(7), expired_error, commit_response(9)]
    )
    lease = lease_of(2)
    session.run(leases.acquire(session, lease, 30))
    lease.check()
    assert lease.commit_ts == 9


def test_long_wait_for_a_lease_survives_a_leader_failure(clock):
    held_error = rejected(LeaseHeldError("held"))
    waits = [lost(), state.WaitForLeaseResponse(ended=True)]
    session = SlowSession(
        clock, 0.1, 0.1, Commit=[held_error, commit_response(7)], WaitForLease=waits
    )
    lease = lease_of(10)
    session.run(leases.acquire(session, lease, 60))
    assert lease.commit_ts == 7


def test_interrupted_acquisition_is_released(clock):
    """After Ctrl-C or a cancellation, others would otherwise wait for the lease's TTL."""
    session, lease = (
        SlowSession(
            clock, 0, 0, 0, Commit=[KeyboardInterrupt(), commit_response(7), commit_response(8)]
        ),
        lease_of(3600),
    )
    with pytest.raises(KeyboardInterrupt):
        session.run(leases.acquire(session, lease, 30))
    sent, retry, release = session.requests["Commit"]
    assert sent == retry
    assert (release.operations[0].system_change.lease.ttl_us, release.preconditions[0].lease) == (
        0,
        7,
    )
    with pytest.raises(LeaseLostError, match="not held"):
        lease.check()


def test_token_has_the_epoch_of_the_leader():
    """A joining node, or one left over from before a restore, reports a lower epoch."""
    statuses = [
        cluster.StatusResponse(role=cluster.ROLE_FOLLOWER, epoch=0),
        *[cluster.StatusResponse(role=cluster.ROLE_LEADER, epoch=7)] * 9,
    ]
    session, lease = ScriptedSession(Status=statuses, Commit=[commit_response(5)]), lease_of(10)
    session.run(leases.acquire(session, lease, 0))
    assert lease.token == (7, 5)
