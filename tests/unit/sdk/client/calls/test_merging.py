"""Merges against a real node: what is committed, rejected and retried."""

from datetime import timedelta
from itertools import product

import pytest
from statehouse._client.calls import merging, reads
from statehouse._client.wire import requests
from statehouse.errors import MergeConflictError, UnrelatedAgentsError
from statehouse.models.events import LabelChange
from statehouse_proto.v2.state_pb2 import GetManyRequest

from statehouse import AsyncStatehouse, ConflictError, TooLargeError
from tests.helpers.served_node import run, serving


@pytest.fixture
def merge_on(tmp_path):
    """Runs a scenario with a client, where `s` is a fork of `t`, which holds a, b and c."""

    def start(scenario):
        async def run_scenario():
            async with serving(tmp_path) as node, AsyncStatehouse(node.address) as client:
                await write(client, "t", a=0, b=0, c=0)
                await client.fork("t", "s")
                await scenario(client)

        run(run_scenario)

    return start


async def write(client, agent_id, **values):
    async with client.begin_transaction() as tx:
        for key, value in values.items():
            tx.delete(agent_id, key) if value is None else tx.write(agent_id, key, value)
    return tx.commit_ts


async def state_of(client, agent_id):
    records = (await client.snapshot(agent_id)).records
    return {key: record.value for key, record in records.items()}


def test_a_key_that_the_target_deleted_stays_deleted(merge_on):
    async def scenario(client):
        await write(client, "s", wrong=1)
        await client.fork("s", "s2")
        await client.merge("s", "t")
        await write(client, "t", wrong=None)
        await write(client, "s2", result=42)
        await client.merge("s2", "s")
        merge = await client.merge("s", "t")
        assert [write.key for write in merge.written] == ["result"]
        assert (merge.base_agent_id, merge.base_ts) == ("s", 4)
        assert [label.name for label in await client.labels.list("t")] == ["merged/s"]
        assert "wrong" not in await state_of(client, "t")

    merge_on(scenario)


def test_merged_values_keep_their_ttl(merge_on):
    async def scenario(client):
        await client.put("s", "token", "abc", ttl=60)
        await client.put("s", "a", 1)
        await client.merge("s", "t")
        fields = {"namespace": "default", "agent_id": "t", "keys": ["token", "a"]}
        request = requests.build(GetManyRequest, with_ttl=True, **fields)
        ttls = await client._session.run(reads.get_ttls, request)
        assert ttls == {"token": timedelta(seconds=60)}

    merge_on(scenario)


def test_a_change_of_only_the_ttl_is_merged(merge_on):
    keys = ["kept", "limited", "retimed", "rewritten", "untouched"]

    async def minutes(client):
        ttls = await client.tooling.get_ttls("t", keys)
        return {key: ttl // timedelta(minutes=1) for key, ttl in ttls.items()}

    async def scenario(client):
        for key in keys:
            await client.put("t", key, 0, ttl=None if key == "limited" else 600)
        await client.fork("t", "f")
        await write(client, "f", kept=0, retimed=0, rewritten=0, a=0)
        await client.put("f", "limited", 0, ttl=120)
        await client.put("t", "retimed", 0, ttl=180)
        await client.put("t", "rewritten", 1, ttl=600)
        merge = await client.merge("f", "t")
        assert [write.key for write in merge.written] == ["kept", "limited"]
        others = {"retimed": 3, "rewritten": 10, "untouched": 10}
        assert await minutes(client) == others | {"limited": 2}
        assert (await client.merge("f", "t")).commit_ts is None
        await write(client, "f", limited=0)
        await client.merge("f", "t")
        assert await minutes(client) == others

    merge_on(scenario)


def test_only_written_keys_have_preconditions(merge_on):
    async def scenario(client):
        await write(client, "s", a=1, b=1)
        await write(client, "t", b=2)
        merge = await client.merge("s", "t", strategy="target", actor="x", extra={"mine": "1"})
        (event,) = [event async for event in client.replay("t", start_ts=merge.commit_ts)]
        assert event.metadata.extra == {
            "statehouse.keep": "merge.source merge.source_ts merge.base merge.base_ts",
            "mine": "1",
            "merge.source": "s",
            "merge.source_ts": "4",
            "merge.base": "t",
            "merge.base_ts": "1",
        }
        assert [
            operation.key for operation in event.operations if operation.system_change is None
        ] == ["a"]

    merge_on(scenario)


def test_prefix_merge_followed_by_a_full_merge(merge_on):
    async def scenario(client):
        await write(client, "s", a=1, b=1)
        await client.merge("s", "t", prefix="a")
        assert await state_of(client, "t") == {"a": 1, "b": 0, "c": 0}
        await write(client, "t", a=0)
        merge = await client.merge("s", "t")
        assert [write.key for write in merge.written] == ["b"]
        assert await state_of(client, "t") == {"a": 0, "b": 1, "c": 0}
        assert [label.name for label in await client.labels.list("t")] == ["merged/s"]

    merge_on(scenario)


def test_source_at_merges_a_past_state(merge_on):
    async def scenario(client):
        point = await write(client, "s", a=1)
        await write(client, "s", a=2, b=2)
        assert (await client.merge("s", "t", source_at=point)).source_ts == point
        assert await state_of(client, "t") == {"a": 1, "b": 0, "c": 0}
        assert (await client.merge("s", "t", source_at=point)).commit_ts is None
        await client.merge("s", "t")
        assert await state_of(client, "t") == {"a": 2, "b": 2, "c": 0}

    merge_on(scenario)


def test_non_atomic_merge_resumes_after_an_interruption(merge_on, monkeypatch):
    async def scenario(client):
        for batch in range(3):
            await write(client, "s", **{f"k{batch}{number:03}": 1 for number in range(1000)})
        commit, commits = merging.committed, []

        async def commit_or_interrupt(*arguments):
            if len(commits) == 2:
                raise KeyboardInterrupt
            commits.append(await commit(*arguments))
            return commits[-1]

        with monkeypatch.context() as patched:
            patched.setattr(merging, "committed", commit_or_interrupt)
            with pytest.raises(KeyboardInterrupt):
                await client.merge("s", "t", atomic=False)
        assert 2000 < len(await state_of(client, "t")) < 2100
        # The resumed merge must not restore a merged key that the target has since deleted.
        await write(client, "t", k0001=None)
        merge = await client.merge("s", "t", atomic=False)
        assert len(merge.written) < 1000
        assert len(await state_of(client, "t")) == 3002
        assert [label.name for label in await client.labels.list("t")] == ["merged/s"]

    merge_on(scenario)


def test_oversized_merge_error_gives_advice(merge_on, monkeypatch):
    monkeypatch.setattr("statehouse.limits.UPLOAD_BYTES_MAX", 900_000)

    async def scenario(client):
        for key in "abcd":
            await write(client, "s", **{key: "x" * 1_000_000})
        with pytest.raises(TooLargeError, match="atomic=False"):
            await client.merge("s", "t")
        assert len((await client.merge("s", "t", atomic=False)).written) == 4

    merge_on(scenario)


def test_agent_name_too_long_for_a_label_is_rejected(merge_on):
    async def scenario(client):
        name = "s" * 1024
        await client.fork("t", name)
        await write(client, name, a=1)
        with pytest.raises(TooLargeError) as raised:
            await client.merge(name, "t")
        assert raised.value.limit_name == "name_bytes_max"
        assert "atomic" not in str(raised.value)

    merge_on(scenario)


def test_merge_restarts_when_the_target_changes(merge_on, monkeypatch):
    async def scenario(client):
        await write(client, "s", a=1)
        commit, racing_commits = merging.committed, []

        async def commit_after_a_race(*arguments):
            if not racing_commits:
                racing_commits.append(await write(client, "t", a=5))
            return await commit(*arguments)

        monkeypatch.setattr(merging, "committed", commit_after_a_race)
        with pytest.raises(MergeConflictError, match="nothing was merged"):
            await client.merge("s", "t")
        assert await state_of(client, "t") == {"a": 5, "b": 0, "c": 0}

    merge_on(scenario)


def test_concurrent_merges_keep_the_later_label(merge_on, monkeypatch):
    async def scenario(client):
        await write(client, "s", a=1)
        commit, racing_commits = merging.committed, []

        async def commit_after_a_race(*arguments):
            if not racing_commits:
                racing_commits.append(0)
                await write(client, "s", b=1)
                await client.merge("s", "t")
            return await commit(*arguments)

        monkeypatch.setattr(merging, "committed", commit_after_a_race)
        assert (await client.merge("s", "t", prefix="a")).commit_ts is None
        (label,) = await client.labels.list("t")
        assert (label.name, label.commit_ts) == ("merged/s", 4)

    merge_on(scenario)


def test_a_fork_merges_only_into_its_parent(merge_on):
    async def scenario(client):
        await client.fork("t", "sibling")
        await client.fork("s", "grandchild")
        names = ("t", "s", "sibling", "grandchild", "unrelated")
        for name in names:
            last_ts = await write(client, name, a=name)
        allowed = {("s", "t"), ("sibling", "t"), ("grandchild", "s")}
        for source, target in {*product(names, repeat=2)} - allowed:
            with pytest.raises(UnrelatedAgentsError, match=r"nothing was merged.*diff.*new fork"):
                await client.merge(source, target, strategy="source")
        assert (await client.head()).commit_ts == last_ts

    merge_on(scenario)


def test_a_new_agent_with_the_name_of_the_parent_is_not_the_parent(merge_on):
    async def scenario(client):
        await write(client, "s", a=1)
        await client.remove_agent("t")
        await write(client, "t", a=0)
        with pytest.raises(UnrelatedAgentsError):
            await client.merge("s", "t")

    merge_on(scenario)


def test_a_point_before_the_fork_cannot_roll_the_parent_back(merge_on):
    async def scenario(client):
        await write(client, "t", a=1)
        await client.fork("t", "later")
        with pytest.raises(UnrelatedAgentsError, match="choose a later point"):
            await client.merge("later", "t", source_at=1)

    merge_on(scenario)


def test_deleted_merge_label_is_set_again(merge_on):
    async def scenario(client):
        await write(client, "s", a=1)
        await client.merge("s", "t")
        async with client.begin_transaction() as tx:
            tx._buffer_system_change("t", LabelChange("merged/s", 0))
        await write(client, "s", b=1)
        await client.merge("s", "t")
        assert [label.version for label in await client.labels.list("t")] == [3]

    merge_on(scenario)


def test_persistent_conflict_is_raised(merge_on, monkeypatch):
    async def scenario(client):
        await write(client, "s", a=1)

        async def always_conflict(*_):
            raise ConflictError("no")

        monkeypatch.setattr(merging, "committed", always_conflict)
        monkeypatch.setattr(merging, "TRANSACT_ATTEMPTS", 2)
        with pytest.raises(ConflictError):
            await client.merge("s", "t")

    merge_on(scenario)


@pytest.mark.parametrize("strategy", ["union", lambda key, base, ours, theirs: ours + theirs])
def test_a_resolved_conflict_keeps_a_ttl_that_both_sides_have(merge_on, strategy):
    async def scenario(client):
        ttls = {"both": (600, 900), "source": (600, None), "target": (None, 900)}
        for key, (in_source, in_target) in ttls.items():
            await client.put("s", key, ["s"], ttl=in_source)
            await client.put("t", key, ["t"], ttl=in_target)
        await client.merge("s", "t", strategy=strategy)
        assert await client.get("t", "both") == ["t", "s"]
        assert await client.tooling.get_ttls("t", ttls) == {"both": timedelta(seconds=600)}

    merge_on(scenario)
