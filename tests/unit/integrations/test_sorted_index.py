"""An index equals a fresh scan after anything that can change an agent."""

import random
from contextlib import suppress
from dataclasses import dataclass

import pytest
from statehouse.integrations._base import sorted_index
from statehouse.integrations._base.clients import Clients
from statehouse.integrations._base.sorted_index import Entry, Indexes, Source
from statehouse.testing import Server

from statehouse import (
    Grant,
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    Statehouse,
    StatehouseError,
)
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.shifted_node import ShiftedNode
from tests.helpers.waiting import eventually

AGENTS = ["a", "b", "c"]


@dataclass(frozen=True)
class ByValue(Source):
    async def entries(self, client, agent_id, rows):
        return [Entry(0, row.value, agent_id, row.key) for row in rows]


@dataclass(frozen=True)
class Ranges(ByValue):
    is_summary = True


@dataclass(frozen=True)
class OfForks(ByValue):
    agent_prefix = "fork"


def index_entries(client, indexes, source):
    return Clients(client).run(indexes.current, source).ordered


def scan_entries(client, agents):
    return sorted(
        Entry(0, row.value, agent, row.key)
        for agent in agents
        for row in client.scan_prefix(agent, "item/")
    )


@pytest.fixture(autouse=True)
def _update_small_indexes(monkeypatch):
    monkeypatch.setattr(sorted_index, "_SMALL_SCAN_ROWS", 0)


@pytest.fixture
def builds(monkeypatch):
    """The sources that were scanned in full."""
    sources, build = [], sorted_index._build

    def recording(client, source, head):
        sources.append(source)
        return build(client, source, head)

    monkeypatch.setattr(sorted_index, "_build", recording)
    return sources


def change(client, rng):
    (agent, other), key = rng.sample(AGENTS, 2), f"item/{rng.randint(0, 5)}"
    earlier_ts = max(client.head().commit_ts - rng.randint(0, 4), 1)

    def reuse_name():
        client.remove_agent(agent)
        client.put(agent, key, rng.randint(0, 99))

    def replace_with_fork():
        with suppress(NotFoundError):
            client.remove_agent(agent)
        client.fork(other, agent)

    changes = [
        *[lambda: client.put(agent, key, rng.randint(0, 99))] * 8,
        lambda: client.put(agent, "other", 1),
        lambda: client.delete(agent, key),
        lambda: client.remove_agent(agent),
        reuse_name,
        replace_with_fork,
        replace_with_fork,
        lambda: client.merge(other, agent),
        lambda: client.rollback(agent, earlier_ts),
        lambda: client.erase(agent, key=key, timeout=0),
    ]
    # Such as a merge of unrelated agents, or the removal of a missing one.
    with suppress(StatehouseError):
        rng.choice(changes)()


@pytest.mark.slow
def test_random_changes(statehouse, builds):
    rng, indexes, steps = random.Random(3), Indexes(), 60
    for _ in range(steps):
        for _ in range(rng.randint(0, 3)):
            change(statehouse, rng)
        expected = scan_entries(statehouse, AGENTS)
        assert index_entries(statehouse, indexes, ByValue(None, "item/")) == expected
        for agent in AGENTS:
            agent_entries = [entry for entry in expected if entry.agent_id == agent]
            assert index_entries(statehouse, indexes, ByValue(agent, "item/")) == agent_entries
        ranges = {
            entry.agent_id: entry
            for entry in index_entries(statehouse, indexes, Ranges(None, "item/"))
        }
        for entry in expected:
            assert ranges[entry.agent_id].detail <= entry.rank <= ranges[entry.agent_id].rank
    assert builds.count(Ranges(None, "item/")) == 1
    assert len(builds) < steps


def test_an_erasure_of_the_parent_and_an_expiry_remove_entries(statehouse):
    indexes = Indexes()
    sources = [ByValue("fork", "item/"), ByValue(None, "item/"), OfForks(None, "item/")]
    statehouse.put("parent", "item/erased", 1)
    statehouse.fork("parent", "fork")
    assert all(index_entries(statehouse, indexes, source) for source in sources)
    statehouse.erase("parent", key="item/erased", timeout=0)
    statehouse.put("fork", "item/expires", 2, ttl=1)
    for source in sources:
        assert "item/erased" not in [
            entry.key for entry in index_entries(statehouse, indexes, source)
        ]
    eventually(lambda: not statehouse.list_keys("fork"))
    assert [index_entries(statehouse, indexes, source) for source in sources] == [[], [], []]


@pytest.mark.slow
def test_a_different_history_is_scanned_again():
    """As after a restore, the latest commit is the same, a later one, or an earlier one."""
    indexes, source = Indexes(), ByValue("a", "item/")
    with Server() as first, Server() as second:
        for number, (server, writes) in enumerate(
            [(first, 1), (second, 1), (first, 2), (second, 1)]
        ):
            with Statehouse(server.url) as client:
                for write in range(writes):
                    client.put("a", f"item/{number}-{write}", number)
                assert index_entries(client, indexes, source) == scan_entries(client, ["a"])


@pytest.mark.slow
def test_index_follows_retention_and_a_restore(tmp_path):
    indexes, sources = Indexes(), [ByValue("a", "item/"), ByValue(None, "item/")]

    def check(client):
        for source in sources:
            assert index_entries(client, indexes, source) == scan_entries(
                client, source.agent_id or AGENTS
            )

    with ShiftedNode(tmp_path) as node:
        node.start()
        with Statehouse(node.url) as client:
            client.retention.set(versions=1)
            for agent in "ab":
                client.put(agent, "item/deleted", 1)
            node.ctl("backup", "backup")
            check(client)
            for value in range(3):
                client.put("a", "item/rewritten", value)
            client.delete("a", "item/deleted")
            client.remove_agent("b")
        node.kill()
        node.clock_offset_s = 25 * 3600
        node.start()
        with Statehouse(node.url) as client:

            def is_trimmed():
                client.put("clock", "tick", 1)
                return all(version.value != 1 for version in client.history("a", "item/rewritten"))

            eventually(is_trimmed, timeout_s=60)
            check(client)
            latest = client.head().commit_ts
        node.kill()
        node.restore("backup", "restored", "--no-erasures")
        node.start()
        with Statehouse(node.url) as client:
            while client.put("a", "item/restored", 1) <= latest:
                pass
            check(client)


def test_index_is_rebuilt_only_if_that_is_cheaper_than_a_replay(statehouse, builds, monkeypatch):
    monkeypatch.setattr(sorted_index, "_EVENTS_MIN", 3)
    indexes, source = Indexes(), ByValue("a", "item/")
    for agent, expected_builds in [("a", 1), ("b", 1), ("a", 2)]:
        for number in range(10):
            statehouse.put(agent, "item/1", number)
        assert index_entries(statehouse, indexes, source) == scan_entries(statehouse, ["a"])
        assert len(builds) == expected_builds


def test_an_empty_agent_id_does_not_mean_all_agents(statehouse):
    with pytest.raises(InvalidRequestError):
        index_entries(statehouse, Indexes(), ByValue("", "item/"))


def test_the_least_recently_used_indexes_are_dropped(statehouse, monkeypatch):
    monkeypatch.setattr(sorted_index, "CACHED_ENTRIES_MAX", 120)
    indexes = Indexes()
    for agent in "abac":
        index_entries(statehouse, indexes, ByValue(agent, ""))
    assert [ByValue(agent, "") in indexes for agent in "abc"] == [True, False, True]


@pytest.mark.slow
def test_index_follows_the_users_permissions(tmp_path):
    indexes, all_agents, one_agent = Indexes(), ByValue(None, "item/"), ByValue("b", "item/")
    with SecureCluster(tmp_path, nodes=1) as cluster, cluster.client() as admin:
        for agent in AGENTS:
            admin.put(agent, "item/1", 1)
        cluster.create_user("reader", Grant.on("default/a", "read"))
        with cluster.client("reader") as reader:
            assert index_entries(reader, indexes, all_agents) == scan_entries(admin, ["a"])
            admin.auth.set_role("of-reader", [Grant.on("default/*", "read")])
            assert index_entries(reader, indexes, all_agents) == scan_entries(admin, AGENTS)
            assert index_entries(reader, indexes, one_agent) == scan_entries(admin, ["b"])
            admin.auth.set_role("of-reader", [Grant.on("default/c", "read")])
            assert index_entries(reader, indexes, all_agents) == scan_entries(admin, ["c"])
            with pytest.raises(PermissionDeniedError):
                index_entries(reader, indexes, one_agent)
    assert one_agent not in indexes
