"""Forks and merges on a real cluster, with both the blocking and the asyncio client."""

import pytest
from statehouse._client.calls import reads
from statehouse.errors import (
    AgentExistsError,
    AgentNotFoundError,
    MergeConflictError,
    UnrelatedAgentsError,
)
from statehouse.models import ABSENT
from statehouse_proto.v2 import history_pb2

from statehouse import Statehouse
from tests.fixtures import clients
from tests.helpers.agents import put, values_of

client = clients.of_cluster_in_both_kinds


def test_only_lineage_lists_all_the_forks_of_an_agent(cluster, agent_id, monkeypatch):
    read_one, listings = reads.read_one, []

    async def noting_listings(session, request):
        if isinstance(request, history_pb2.LineageRequest) and not request.without_forks:
            listings.append(request.agent_id)
        return await read_one(session, request)

    monkeypatch.setattr(reads, "read_one", noting_listings)
    fork = f"{agent_id}-fork"
    with Statehouse(cluster.endpoints) as client:
        client.put(agent_id, "plan", 1)
        client.fork(agent_id, fork)
        client.put(fork, "plan", 2)
        client.merge(fork, agent_id)
        assert client.lineage(agent_id, forks=False).forks == ()
        assert [point.agent_id for point in client.lineage(agent_id).forks] == [fork]
    assert listings == [agent_id]


class TestForksAndMerges:
    @pytest.fixture
    def forked(self, client, agent_id):
        """Create a fork, change both it and its parent, and return the fork's ID."""
        with client.begin_transaction() as tx:
            for key in ("same", "ours", "theirs", "both", "gone"):
                tx.write(agent_id, key, ["base"])
        fork = f"{agent_id}-fork"
        point = client.fork(agent_id, fork, actor="x", reason="what if")
        assert (point.parent_id, point.commit_ts) == (agent_id, tx.commit_ts)
        with client.begin_transaction() as tx:
            tx.write(agent_id, "ours", ["ours"])
            tx.write(agent_id, "both", ["base", "ours"])
        with client.begin_transaction() as tx:
            tx.write(fork, "theirs", ["theirs"])
            tx.write(fork, "both", ["base", "theirs"])
            tx.write(fork, "new", {"a": 1})
            tx.delete(fork, "gone")
        return fork

    def test_fork_and_parent_diverge_independently(self, client, agent_id, forked):
        assert values_of(client, agent_id)["both"] == ["base", "ours"]
        assert values_of(client, forked)["ours"] == ["base"]
        assert [version.version for version in client.history(forked, "both")] == [1, 2]
        assert [version.agent_id for version in client.history(forked, "both")] == [
            agent_id,
            forked,
        ]
        assert client.lineage(forked).ancestry[0].parent_id == agent_id
        assert [fork.agent_id for fork in client.lineage(agent_id).forks] == [forked]
        assert {change.key for change in client.diff(agent_id, other=forked).keys} == {
            "ours",
            "theirs",
            "both",
            "new",
            "gone",
        }

    def test_conflict_aborts_the_merge_without_writing(self, client, agent_id, forked):
        before = values_of(client, agent_id)
        with pytest.raises(MergeConflictError) as raised:
            client.merge(forked, agent_id)
        (conflict,) = raised.value.conflicts
        assert (conflict.key, conflict.base, conflict.source, conflict.target) == (
            "both",
            ["base"],
            ["base", "theirs"],
            ["base", "ours"],
        )
        assert values_of(client, agent_id) == before
        preview = client.merge(forked, agent_id, dry_run=True)
        assert (preview.conflicts, preview.commit_ts) == (raised.value.conflicts, None)
        assert values_of(client, agent_id) == before

    @pytest.mark.parametrize(
        ("options", "both"),
        [
            ({"strategy": "source"}, ["base", "theirs"]),
            ({"strategy": {"": "error", "both": "target"}}, ["base", "ours"]),
            ({"strategy": {"both": "union"}}, ["base", "ours", "theirs"]),
            ({"resolve": lambda key, base, ours, theirs: [key]}, ["both"]),
            ({"resolve": lambda *_: ABSENT}, None),
        ],
    )
    def test_conflict_is_resolved_by_strategy_or_callback(
        self, client, agent_id, forked, options, both
    ):
        merge = client.merge(forked, agent_id, actor="merger", **options)
        expected = {
            "same": ["base"],
            "ours": ["ours"],
            "theirs": ["theirs"],
            "new": {"a": 1},
            "both": both,
        }
        assert values_of(client, agent_id) == {
            key: value for key, value in expected.items() if value is not None
        }
        (event,) = client.replay(agent_id, merge.commit_ts, merge.commit_ts)
        assert event.metadata.actor == "merger"
        assert event.metadata.extra["merge.source"] == forked

    def test_second_merge_applies_only_newer_changes(self, client, agent_id, forked):
        first = client.merge(forked, agent_id, strategy="target")
        second_merge = client.merge(forked, agent_id)
        assert (second_merge.written, second_merge.commit_ts) == ((), None)
        assert (second_merge.base_agent_id, second_merge.base_ts) == (forked, first.source_ts)
        put(client, forked, "both", ["later"])
        put(client, agent_id, "same", ["mine"])
        with pytest.raises(MergeConflictError):
            client.merge(forked, agent_id)
        put(client, forked, "theirs", ["later"])
        client.merge(forked, agent_id, strategy="source")
        assert values_of(client, agent_id)["both"] == ["later"]
        assert values_of(client, agent_id)["same"] == ["mine"]

    def test_concurrent_write_makes_the_merge_retry(self, client, agent_id, forked):
        calls: list[object] = []

        def resolve(key, base, ours, theirs):
            if not calls:
                with Statehouse(client._config.endpoints) as other:
                    put(other, agent_id, "both", ["moved"])
            calls.append(ours)
            return [*ours, "merged"]

        client.merge(forked, agent_id, resolve=resolve)
        assert calls == [["base", "ours"], ["moved"]]
        assert values_of(client, agent_id)["both"] == ["moved", "merged"]

    def test_invalid_forks_and_merges_are_rejected(self, client, agent_id, forked):
        with pytest.raises(AgentExistsError):
            client.fork(agent_id, forked)
        with pytest.raises(AgentNotFoundError):
            client.fork(f"{agent_id}-missing", f"{agent_id}-new")
        put(client, f"{agent_id}-unrelated", "k", 1)
        with pytest.raises(UnrelatedAgentsError):
            client.merge(f"{agent_id}-unrelated", agent_id)
        with pytest.raises(UnrelatedAgentsError):
            client.merge(agent_id, forked)
