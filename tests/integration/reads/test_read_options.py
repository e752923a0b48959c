"""The options of reads that only the tools use: generations, prefixes of agents, a key's blame."""

import asyncio
from copy import copy

import pytest
from statehouse._client.session.session import Session
from statehouse._toolkit.reading import blame_fields, replay_generation
from statehouse.conversations._threads.generations import commits_by_generation, replay_generations
from statehouse.errors import ProtocolError
from statehouse.models import Grant

from statehouse import AsyncStatehouse, InvalidRequestError, PermissionDeniedError
from tests.helpers.secure_cluster import SecureCluster

NEW_FIELDS = {"removed_at", "agent_prefix", "with_ttls", "key", "versions_max", "bytes_max"}


@pytest.fixture
def client(cluster):
    with cluster.client() as client:
        yield client


@pytest.fixture
def run(cluster):
    """Call a function with an asyncio client."""

    async def call(function):
        async with AsyncStatehouse(cluster.endpoints) as other:
            return await function(other)

    return lambda function: asyncio.run(call(function))


async def commits_of(events):
    return [event.commit_ts async for event in events]


def test_each_generation_is_replayed_with_the_erasures_after_its_removal(client, run, agent_id):
    parent = f"{agent_id}-parent"
    inherited = client.put(parent, "k", "template")
    first = [client.put(agent_id, "k", "secret"), client.remove_agent(agent_id)]
    client.erase(agent_id, everything=True, reason="asked", timeout=0)
    (erasure,) = client.replay(agent_id, last=1)
    client.fork(parent, agent_id)
    second = [inherited, client.lineage(agent_id).ancestry[0].forked_at]
    second.append(client.remove_agent(agent_id))
    third = [client.put(agent_id, "k", "new")]

    every = [*first, erasure.commit_ts, *second, *third]
    assert run(lambda other: commits_of(replay_generations(other, agent_id))) == every
    earlier = run(lambda other: commits_of(replay_generations(other, agent_id, second[1])))
    assert earlier == every[:-2]
    generations = run(lambda other: commits_by_generation(other, agent_id))
    assert [[each.commit_ts for each in events] for events in generations] == [first, second, third]
    assert generations[0][0].operations[0].erased

    for commit_ts in (first[0], third[0], third[0] + 10**6):
        with pytest.raises(InvalidRequestError, match="did not remove"):
            run(
                lambda other, at=commit_ts: commits_of(replay_generation(other, agent_id, at, None))
            )


@pytest.fixture
def origins(client, run, agent_id):
    """Return the version that each field of key k is blamed on, and whether that is certain."""

    def blame(versions_max=500, bytes_max=10**7):
        at, bounds = client.head().commit_ts, {"versions_max": versions_max, "bytes_max": bytes_max}
        fields = run(lambda other: blame_fields(other, agent_id, "k", at, **bounds))
        return {name: (field.version, not field.is_uncertain) for name, field in fields.items()}

    return blame


def test_a_keys_blame_has_no_other_key_and_crosses_no_delete(client, agent_id, origins):
    client.put(agent_id, "k2", {"other": 1})
    assert origins() == {}
    for value in ({"a": 1, "b": 1}, {"a": 2, "b": 1}, {"a": 1, "b": 1, "c": None}):
        client.put(agent_id, "k", value)
    assert origins() == {"a": (3, True), "b": (1, True), "c": (3, True)}
    client.delete(agent_id, "k")
    assert origins() == {}
    client.put(agent_id, "k", {"a": 1})
    assert origins() == {"a": (5, True)}


def test_blame_names_nobody_beyond_its_bounds(client, agent_id, origins):
    for number in range(4):
        client.put(agent_id, "k", {"fixed": "x" * 1000, "count": number})
    assert origins(versions_max=4) == {"fixed": (1, True), "count": (4, True)}
    assert origins(versions_max=3) == {"fixed": (2, False), "count": (4, True)}
    assert origins(bytes_max=2500) == {"fixed": (3, False), "count": (4, True)}


@pytest.mark.parametrize("loss", ["erased", "large"])
def test_blame_names_nobody_after_a_version_that_it_cannot_compare(client, agent_id, origins, loss):
    client.put(agent_id, "k", {"a": 1, "text": "x" * (2**21 if loss == "large" else 1)})
    second = client.put(agent_id, "k", {"a": 1})
    client.put(agent_id, "k", {"a": 1, "b": 1})
    if loss == "erased":
        client.erase(agent_id, key="k", before=second, reason="asked", timeout=0)
    assert origins() == {"a": (2, False), "b": (3, True)}


def test_effects_in_doubt_are_listed_with_permission_for_their_prefix(tmp_path):
    def time_out():
        raise TimeoutError

    with SecureCluster(tmp_path, nodes=1) as cluster, cluster.client() as admin:
        cluster.create_user("clerk", Grant.on("default/claim/*", "read"))
        for name in ("claim/1", "claims-secret"):
            with pytest.raises(TimeoutError):
                admin.effect(name, "run", "pay", time_out, arguments=5, on_unknown="retry")
        with cluster.client("clerk") as clerk:
            (effect,) = clerk.effects.list_unknown(prefix="claim/")
            assert effect.agent_id == "claim/1"
            # A list of only some would look like all.
            with pytest.raises(PermissionDeniedError, match=r"read default/claim\*"):
                clerk.effects.list_unknown(prefix="claim")

            # With so many, a user who may read the namespace lists all its leases at once.
            agents = [f"claim/{number}" for number in range(1, 10)]
            for name in agents[1:]:
                with pytest.raises(TimeoutError):
                    admin.effect(name, "run", "pay", time_out, arguments=5, on_unknown="retry")

            def list_as_each():
                lists = [each.effects.list_unknown(prefix="claim/") for each in (admin, clerk)]
                return [[effect.agent_id for effect in effects] for effects in lists]

            assert admin.effect("claim/running", "run", "pay", list_as_each) == [agents, agents]


def test_a_node_that_ignores_an_option_is_refused(client, run, agent_id, origins, monkeypatch):
    first = client.put(agent_id, "k", {"a": 1})
    client.remove_agent(agent_id)
    client.put(agent_id, "k", {"a": 2})
    client.fork(agent_id, f"{agent_id}-fork")
    stream = Session.stream

    def as_an_old_node(session, method, route, request, *arguments, **options):
        request = copy(request)
        for name in NEW_FIELDS.intersection(request.DESCRIPTOR.fields_by_name):
            request.ClearField(name)
        return stream(session, method, route, request, *arguments, **options)

    monkeypatch.setattr(Session, "stream", as_an_old_node)
    for call in (
        lambda: run(lambda other: commits_of(replay_generations(other, agent_id))),
        lambda: client.effects.list_unknown(prefix=agent_id),
        lambda: client.rollback(agent_id, first),
        lambda: client.merge(f"{agent_id}-fork", agent_id),
        origins,
    ):
        with pytest.raises(ProtocolError, match="upgrade all nodes"):
            call()
