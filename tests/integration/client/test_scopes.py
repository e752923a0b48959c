"""Every public method respects the scope of its client: the namespace, the point and the claims."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from types import SimpleNamespace

import pytest
from statehouse._client.calls.transactions.commit import PendingCommit
from statehouse._client.wire import commits
from statehouse.errors import (
    HistoryRewrittenError,
    LeaseLostError,
    PointOutOfRangeError,
)
from statehouse.models import Head, Ownership
from statehouse_proto.v2.state_pb2 import CommitRequest

from statehouse import (
    AsyncStatehouse,
    Embedder,
    Get,
    InvalidRequestError,
    Scan,
    StaleOwnerError,
    Statehouse,
    StatehouseError,
)
from tests.helpers.commits import assert_nothing_written
from tests.helpers.waiting import eventually


def public_methods(client):
    """Return the names of all methods of a client and its groups."""
    owners = {"": type(client)}
    for name, _ in inspect.getmembers(type(client), lambda m: isinstance(m, cached_property)):
        owners[f"{name}."] = type(getattr(client, name))
    return {
        prefix + name
        for prefix, owner in owners.items()
        for name, _ in inspect.getmembers(owner, inspect.isfunction)
        if not name.startswith("_")
    }


class Blocking:
    """Drives an object of the asyncio API from blocking code, so that one table tests both."""

    def __init__(self, target, runner):
        self.target, self.runner = target, runner

    def __getattr__(self, name):
        return self._adapt(getattr(self.target, name))

    def __call__(self, *arguments, **options):
        async def call():  # Streams can only be created on a running loop.
            return self.target(*map(unwrapped, arguments), **options)

        return self._adapt(call())

    def __enter__(self):
        return self.__aenter__()

    def __exit__(self, *error):
        return self.__aexit__(*error)

    def _adapt(self, value):
        if inspect.isawaitable(value) and not isinstance(value, AsyncIterator):
            return self._adapt(self.runner.run(awaited(value)))  # All in the runner's context.
        if isinstance(value, AsyncIterator):
            return iter(lambda: self._adapt(anext(value, None)), None)
        is_async = type(value).__name__.startswith("Async") or hasattr(value, "__aenter__")
        return Blocking(value, self.runner) if is_async or callable(value) else value


async def awaited(awaitable):
    return await awaitable


def unwrapped(value):
    return value.target if isinstance(value, Blocking) else value


def transact(client, function):
    async def coroutine(tx):
        return await result if inspect.isawaitable(result := function(tx)) else result

    return client.transact(coroutine if isinstance(client, Blocking) else function)


def values(records):
    return [record.value for record in records]


def commit(tx):
    tx.put("a", "k", 0)
    return tx.commit()


def subscribe_and_ack(client, _):
    client.subscribe("new", "a", start=0).ack(1)


def write_under(claim):
    with claim:
        claim.client.put(claim.agent_id, "k", 0)


def hold(lease):
    with lease:
        pass


def unknown_effect(client):
    with suppress(ZeroDivisionError):
        client.effect("a", "run", "open", lambda: 1 / 0)
    return client.effects.list_unknown("a")[0]


EMBEDDER = Embedder(lambda texts: [[1.0, 2.0] for _ in texts], model="constant", dims=2)

READS_AT_A_POINT = {
    "activity.histogram": lambda c: c.activity.histogram("a").events,
    "as_of": lambda c: c.as_of(None).get("a", "k"),
    "blame": lambda c: c.blame("a"),
    "count": lambda c: c.count("a"),
    "diff": lambda c: [change.key for change in c.diff("a", 0).keys],
    "explain": lambda c: c.explain("a", "k").root.commit_ts,
    "get": lambda c: c.get("a", "k"),
    "get_attributes": lambda c: c.get_attributes("a"),
    "get_many": lambda c: values(c.get_many("a", ["k"]).values()),
    "get_state": lambda c: c.get_state("a", "k").value,
    "tooling.replay_abridged": lambda c: list(c.tooling.replay_abridged("a", 1)),
    "tooling.scan_with_ttls": lambda c: list(c.tooling.scan_with_ttls("a")),
    "tooling.get_ttls": lambda c: c.tooling.get_ttls("a", ["later"]),
    "head": lambda c: c.head(),
    "history": lambda c: values(c.history("a", "k", end_ts=c.head().commit_ts + 100)),
    "labels.list": lambda c: c.labels.list("a"),
    "ownerships.list": lambda c: c.ownerships.list("a"),
    "ownerships.check": lambda c: type(error_of(c.ownerships.check, "a", ["turn/1"])),
    "list_keys": lambda c: c.list_keys("a"),
    "query": lambda c: values(row.record for row in c.query("a")),
    "read": lambda c: (values(c.read(Get("a", "k"))), values(c.read(Scan("a"))[0])),
    "read_state_at": lambda c: c.read_state_at("a", "k", None).value,
    "tooling.recent_keys": lambda c: values(c.tooling.recent_keys("a")),
    "replay": lambda c: list(c.replay("a")),
    "replay_events": lambda c: list(c.replay_events("a", last=1)),
    "replay_pretty": lambda c: list(c.replay_pretty("a")),
    "scan_prefix": lambda c: values(c.scan_prefix("a", "")),
    "search": lambda c: values(hit.record for hit in c.search("a", "water")),
    "snapshot": lambda c: values(c.snapshot("a").records.values()),
    "with_options": lambda c: c.with_options(namespace=c.namespace, stale=False).get("a", "k"),
}

READS_OF_THE_PRESENT = {
    "activity.recent_agents": lambda c: c.activity.recent_agents(),
    "activity.deleted_threads": lambda c: c.activity.deleted_threads(datetime.now(UTC)),
    "activity.idle_agents": lambda c: c.activity.idle_agents(["a"], datetime.now(UTC)),
    "activity.recent_runs": lambda c: c.activity.recent_runs(),
    "tooling.attribute_history": lambda c: c.tooling.attribute_history(),
    "tooling.find_expired": lambda c: c.tooling.find_expired("a", ["k"], at=1),
    "tooling.plan_rollback": lambda c: c.tooling.plan_rollback("a", 0),
    "tooling.find_memories": lambda c: c.tooling.find_memories(names=["u7"]),
    "auth.audit_log": lambda c: c.auth.audit_log(),
    "auth.check_access": lambda c: c.auth.check_access("read"),
    "auth.describe": lambda c: c.auth.describe(),
    "cluster.export_erasures": lambda c: c.cluster.export_erasures(),
    "cluster.stream_backup": lambda c: c.cluster.stream_backup("127.0.0.1:1"),
    "tooling.count_agents": lambda c: c.tooling.count_agents(),
    "cursors.list": lambda c: c.cursors.list(),
    "effects.list_unknown": lambda c: c.effects.list_unknown("a"),
    "find_agents": lambda c: c.find_agents(),
    "tooling.find_agents_with_text": lambda c: list(c.tooling.find_agents_with_text("x")),
    "find_text": lambda c: list(c.find_text("x")),
    "get_state_at_version": lambda c: c.get_state_at_version("a", "k", 1),
    "impact": lambda c: c.impact("a", "k"),
    "integrity.verify": lambda c: c.integrity.verify(),
    "integrity.verify_consistency": lambda c: c.integrity.verify_consistency(c.head()),
    "leases.list": lambda c: c.leases.list(),
    "lineage": lambda c: c.lineage("a"),
    "list_agents": lambda c: c.list_agents(),
    "list_namespaces": lambda c: c.list_namespaces(),
    "rerun": lambda c: c.rerun([1], lambda tx, _: tx.get("a", "k")),
    "retention.list": lambda c: c.retention.list(),
    "retention.preview": lambda c: c.retention.preview(versions=1),
    "watch": lambda c: c.watch("a"),
}

# In an order in which each succeeds.
WRITES = {
    "revert": lambda c, given: c.revert("a", given.second),
    "merge": lambda c, _: c.merge("branch", "a"),
    "put": lambda c, _: c.put("a", "k", 0),
    "delete": lambda c, _: c.delete("a", "k"),
    "append": lambda c, _: c.append("a", "log/", 0),
    "create": lambda c, _: c.create("a", "created", 0),
    "increment": lambda c, _: c.increment("a", "count"),
    "set_attributes": lambda c, _: c.set_attributes("a", {"user": "ann"}),
    "begin_transaction": lambda c, _: commit(c.begin_transaction(namespace=c.namespace)),
    "transact": lambda c, _: transact(c, lambda tx: tx.put("a", "k", 0)),
    "rollback": lambda c, given: c.rollback("a", given.second - 1, prefix="k"),
    "tooling.apply_rollback": lambda c, given: c.tooling.apply_rollback(given.plan),
    "backfill_embeddings": lambda c, _: c.backfill_embeddings("branch", EMBEDDER),
    "tooling.attach": lambda c, _: c.tooling.attach("a", [(c.get_state("a", "k"), b"note")]),
    "touch": lambda c, _: c.touch("a", "k"),
    "fork": lambda c, _: c.fork("a", "new"),
    "labels.set": lambda c, _: c.labels.set("a", "new"),
    "labels.delete": lambda c, _: c.labels.delete("a", "old"),
    "subscribe": subscribe_and_ack,
    "cursors.delete": lambda c, _: c.cursors.delete("old"),
    "lease": lambda c, _: hold(c.lease("a", "new")),
    "claim": lambda c, _: write_under(c.claim("b")),
    "leases.revoke": lambda c, _: c.leases.revoke("a", "old"),
    "effect": lambda c, _: c.effect("a", "run", "new", lambda: 0),
    "effects.resolve": lambda c, given: c.effects.resolve("a", given.effect, result=0),
    "retention.set": lambda c, _: c.retention.set(agents="new"),
    "retention.delete": lambda c, _: c.retention.delete(agents="old"),
    "erase": lambda c, _: c.erase("a", key="k", forks=True, timeout=0),
    "remove_agent": lambda c, _: c.remove_agent("branch"),
}

# These would turn on access control in the shared node, so they are only run to be rejected.
ACCESS_CHANGES = {
    "auth.create_token": lambda c, _: c.auth.create_token("user"),
    "auth.remove_role": lambda c, _: c.auth.remove_role("role"),
    "auth.remove_user": lambda c, _: c.auth.remove_user("user"),
    "auth.revoke_certificate": lambda c, _: c.auth.revoke_certificate("1f"),
    "auth.revoke_certificates_before": lambda c, _: c.auth.revoke_certificates_before(
        "user", datetime.now(UTC)
    ),
    "auth.revoke_token": lambda c, _: c.auth.revoke_token("token"),
    "auth.set_role": lambda c, _: c.auth.set_role("role", []),
    "auth.set_user": lambda c, _: c.auth.set_user("user", []),
    "auth.unrevoke_certificate": lambda c, _: c.auth.unrevoke_certificate("1f"),
    "auth.unrevoke_certificates_before": lambda c, _: c.auth.unrevoke_certificates_before("user"),
}

CLUSTER_CHANGES = {
    "cluster.add_member": lambda c, _: c.cluster.add_member("127.0.0.1:1"),
    "cluster.commit_no_op": lambda c, _: c.cluster.commit_no_op(),
    "cluster.initialize": lambda c, _: c.cluster.initialize(),
    "cluster.record_backup": lambda c, _: c.cluster.record_backup(),
    "cluster.record_erasure_export": lambda c, _: c.cluster.record_erasure_export(),
    "cluster.record_thread_expiry": lambda c, _: c.cluster.record_thread_expiry(),
    "cluster.remove_member": lambda c, _: c.cluster.remove_member("node"),
    "cluster.transfer_leadership": lambda c, _: c.cluster.transfer_leadership(),
    "cluster.update_member": lambda c, _: c.cluster.update_member("127.0.0.1:1"),
}

ABOUT_THE_CONNECTION = {
    "auth.export_credentials",
    "close",
    "cluster.load",
    "cluster.status",
    "health",
    "version",
}


@pytest.fixture(params=["blocking", "asyncio"])
def root(request, statehouse_server):
    if request.param == "blocking":
        with statehouse_server.client() as client:
            yield client
    else:
        url = statehouse_server.url
        with asyncio.Runner() as runner, Blocking(AsyncStatehouse(url), runner) as client:
            yield client


@pytest.fixture
def client(root, agent_id):
    return root.with_options(namespace=agent_id)


@pytest.fixture
def given(client):
    """Everything that the methods in WRITES act on."""
    client.put("a", "mistake", 1)
    plan = client.tooling.plan_rollback("a", 0, prefix="mistake")
    client.put("a", "k", "water")
    second = client.put("a", "k", "more water")
    client.fork("a", "branch")
    client.put("branch", "idea", "dig")
    client.labels.set("a", "old")
    client.subscribe("old")
    client.retention.set(agents="old")
    lease = client.lease("a", "old", ttl=600)
    lease.acquire()
    effect = unknown_effect(client)
    yield SimpleNamespace(second=second, effect=effect, plan=plan)
    with suppress(StatehouseError):
        lease.release()


@pytest.fixture
def sent(monkeypatch):
    """The encoded fields of each commit, except the renewals in the background."""
    requests, initialize = [], PendingCommit.__init__

    def record(pending, session, fields):
        operations = CommitRequest.FromString(b"".join(fields)).operations
        if not any(operation.system_change.lease.renew for operation in operations):
            requests.append(fields)
        initialize(pending, session, fields)

    monkeypatch.setattr(PendingCommit, "__init__", record)
    return requests


def error_of(call, *arguments):
    try:
        if isinstance(result := call(*arguments), Iterator):
            next(result)
    except StatehouseError as error:
        return error
    return None


@pytest.mark.parametrize("kind", [Statehouse, AsyncStatehouse])
def test_the_tables_cover_every_public_method(kind):
    tables = READS_AT_A_POINT, READS_OF_THE_PRESENT, WRITES, ACCESS_CHANGES, CLUSTER_CHANGES
    names = [name for table in (*tables, ABOUT_THE_CONNECTION) for name in table]
    assert sorted(names) == sorted(public_methods(kind()))


def test_pinned_client_reads_its_point_and_rejects_everything_else(client, given):
    pinned = client.as_of(None)
    expected = {name: read(client) for name, read in READS_AT_A_POINT.items()}
    client.put("a", "k", "no water")
    client.put("a", "later", 1, ttl=3600)
    transact(client, lambda tx: tx.own("a", Ownership("chat", ["turn/*"])))
    client.set_attributes("a", {"user": "ann"})
    client.labels.set("a", "old")
    head = client.head()
    for name, read in READS_AT_A_POINT.items():
        assert read(pinned) == expected[name] != read(client), name
    errors = {name: error_of(read, pinned) for name, read in READS_OF_THE_PRESENT.items()}
    for name, write in (WRITES | ACCESS_CHANGES | CLUSTER_CHANGES).items():
        errors[name] = error_of(write, pinned, given)
    for name, error in errors.items():
        assert isinstance(error, InvalidRequestError), name
        assert f"pinned to commit {pinned.commit_ts}" in str(error), name
    assert_nothing_written(client, after=head.commit_ts)
    assert pinned.health() == "ok"


def test_every_commit_of_a_claimed_client_requires_the_claim(client, given, sent):
    # No write touches this agent, so the node would not ask for the claim by itself.
    with client.claim("owned", ttl=600) as claim:
        scoped = claim.client.with_options(namespace=client.namespace, stale=True)
        for name, write in WRITES.items():
            sent.clear()
            write(scoped, given)
            unfenced = [fields for fields in sent if commits.expects_lease(claim) not in fields]
            # Releasing a lease must work even after the claim is lost.
            releases = name in ("lease", "claim")
            assert len(sent) > len(unfenced) == releases, name
        for name, change in CLUSTER_CHANGES.items():
            assert "cannot require the claim" in str(error_of(change, scoped, given)), name
        for name, read in READS_AT_A_POINT.items():
            assert error_of(read, claim.client) is None, name


def test_client_of_a_lost_claim_writes_nothing(client, given):
    claim = client.claim("owned", ttl=600)
    claim.acquire()
    revoked_at = client.leases.revoke("owned")
    for name, write in WRITES.items():
        assert isinstance(error_of(write, claim.client, given), StaleOwnerError), name
    # These name users that do not exist, and would report that until the client learns of the loss.
    # The call of `health` lets the renewal run on the asyncio client's loop.
    eventually(lambda: client.health() and error_of(claim.check), description="the claim's loss")
    for name, write in ACCESS_CHANGES.items():
        assert isinstance(error_of(write, claim.client, given), StaleOwnerError), name
    assert_nothing_written(client, after=revoked_at)
    with pytest.raises(StaleOwnerError):
        claim.release()


# The agent that each method of WRITES writes to, if it is not "a". None if no lease fences it.
WRITTEN_AGENTS = {
    "backfill_embeddings": "branch",
    "claim": "b",
    "cursors.delete": None,
    "effects.resolve": None,  # An effect's outcome is a fact, whoever holds the lease.
    "fork": "new",
    "remove_agent": "branch",
    "retention.delete": None,
    "retention.set": None,
    "subscribe": None,
}


@contextmanager
def block_of_lost_lease(client, agent_id):
    """Yield the commit that has revoked the lease."""
    lost = pytest.raises(LeaseLostError, match="What the block has committed stays")
    with lost, client.lease(agent_id, "fence", ttl=600):
        yield client.leases.revoke(agent_id, "fence")


@pytest.mark.parametrize("name", [name for name in WRITES if WRITTEN_AGENTS.get(name, "a")])
def test_block_of_a_lost_lease_writes_nothing_to_its_agent(client, given, name):
    with block_of_lost_lease(client, WRITTEN_AGENTS.get(name, "a")) as revoked_at:
        assert isinstance(error_of(WRITES[name], client, given), LeaseLostError)
    assert_nothing_written(client, after=revoked_at)


def test_block_of_a_lease_can_use_every_write(client, given):
    with client.lease("a", "fence", ttl=600):
        for name, write in WRITES.items():
            assert error_of(write, client, given) is None, name


def test_block_of_a_lost_lease_spares_other_agents(client, given):
    with block_of_lost_lease(client, "other"):
        for name, write in WRITES.items():
            assert error_of(write, client, given) is None, name


def test_transaction_does_not_outlive_the_acquisition_in_which_it_began(client):
    claim = client.claim("owned", ttl=600)
    with claim:
        scoped = claim.client
        tx = scoped.begin_transaction()
    with claim:
        assert isinstance(error_of(commit, tx), StaleOwnerError)
        assert commit(scoped.begin_transaction()) > claim.commit_ts


def test_pinned_client_cannot_name_a_later_point(client):
    first = client.put("a", "k", 1)
    pinned = client.as_of(client.put("a", "k", 2))
    later = client.put("a", "k", 3)
    client.labels.set("a", "later")
    for read in (
        lambda at: pinned.get("a", "k", at=at),
        lambda at: pinned.get_state("a", "k", client.namespace, at=at).value,
        lambda at: pinned.read(Get("a", "k", at=at))[0].value,
        lambda at: pinned.as_of(at, "a").get("a", "k"),
        lambda at: pinned.search("a", "k", at=at)[0].record.value,
        lambda at: pinned.diff("a", 0, at).keys[0].after.value,
    ):
        assert (read(first), read(pinned.committed_at)) == (1, 2)
        for at in (later, pinned.committed_at + timedelta(microseconds=1)):
            with pytest.raises(PointOutOfRangeError, match="pinned"):
                read(at)
        with pytest.raises(InvalidRequestError, match="pinned"):
            read("later")
    with pytest.raises(InvalidRequestError, match="pinned"):
        pinned.replay("a", follow=True)
    for read in (pinned.replay, partial(pinned.history, key="k"), pinned.activity.histogram):
        assert "may have moved" in str(error_of(partial(read, start_ts="later"), "a"))
    assert (client.commit_ts, client.as_of(0).commit_ts) == (None, 0)
    assert client.as_of(0).get("a", "k") is None


def test_a_missing_tenant_does_not_select_the_clients_namespace(client):
    with pytest.raises(InvalidRequestError, match="namespace is None"):
        client.with_options(namespace=None)


def test_derived_client_keeps_the_options_that_are_omitted(client):
    client.put("a", "k", 1)
    forged = replace(client.head(), chain_hash=bytes(32))
    scoped = client.with_options(verified=forged).with_options(stale=False)
    assert scoped.namespace == client.namespace
    for read in (
        lambda: scoped.get("a", "k"),
        lambda: scoped.scan_prefix("a", "", client.namespace),
        lambda: scoped.search("a", "k"),
        lambda: list(scoped.history("a", "k")),
        lambda: scoped.as_of(None).snapshot("a"),
        lambda: transact(scoped, lambda tx: tx.get("a", "k")),
    ):
        with pytest.raises(HistoryRewrittenError):
            read()
    assert scoped.get("a", "k", verified=False) == 1
    assert client.with_options(namespace=f"{client.namespace}-2").get("a", "k") is None


def test_closing_a_derived_client_leaves_the_connections_open(root):
    with root:
        with root.with_options(stale=True) as derived:
            derived.as_of(None).close()
        assert derived.health() == root.health() == "ok"
    with pytest.raises(StatehouseError, match="closed"):
        derived.get("a", "k")


def test_unknown_and_unsupported_options_are_rejected(client):
    for call in (
        lambda **options: client.get("a", "k", **options),
        lambda **options: client.labels.list("a", **options),
        lambda **options: client.watch("a", **options),
        lambda **options: client.put("a", "k", 1, **options),
        lambda **options: client.transact(commit, **options),
        lambda **options: client.fork("a", "b", **options),
    ):
        for name in ("stail", "namespace"):
            with pytest.raises(TypeError, match=name):
                call(**{name: "x"})
    with pytest.raises(InvalidRequestError, match="does not support verified"):
        client.blame("a", verified=Head(1, bytes(32)))
    for options in ({"namespace": ""}, {"stale": "no"}, {"verified": 1}):
        with pytest.raises(InvalidRequestError):
            client.with_options(**options)
