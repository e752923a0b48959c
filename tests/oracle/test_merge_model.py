"""Random forks and merges, also through third agents, against a model without merge bases."""

import time
from random import Random

import pytest
from statehouse._merge import steps as merge_steps
from statehouse.errors import TrimmedError, UnrelatedAgentsError
from statehouse_server.core.model import Submission

from statehouse import AsyncStatehouse
from tests.helpers.failure_context import failure_context
from tests.helpers.seeds import seeds_of
from tests.helpers.served_node import run, serving
from tests.oracle.merge_model import (
    DELETED,
    Agent,
    KeyState,
    is_conflict,
    latest_common_values,
    merge,
    newer,
)

pytestmark = pytest.mark.cpu_bound

KEYS = ("a1", "a2", "b1", "b2")
HISTORIES, STEPS, AGENTS = 12, 30, 6
TRIM = Submission(0, 0, b"", trims=True)


class History:
    """One random history, applied to both the product and the model."""

    def __init__(self, client, seed):
        self.client = client
        self.random = Random(seed)
        self.agents = {"0": Agent()}
        self.past = {}
        """Earlier states of the agents, by name and commit_ts."""
        self.changes = 0
        self.key_states = {0: KeyState()}
        """The result of each write and merge of a key, by its number."""
        self.merges = self.conflicts = 0

    async def step(self):
        write, fork, merge = self.write, self.fork, self.merge
        await self.random.choice([write] * 6 + [fork] * 3 + [merge] * 4 + [self.remove])()

    async def write(self):
        name, keys = self.random.choice([*self.agents]), self.random.sample(KEYS, 2)
        async with self.client.begin_transaction() as tx:
            for key in keys:
                self.changes += 1
                if self.random.random() < 0.35:
                    tx.delete(name, key)
                    self.agents[name].write(key, self.changes, DELETED)
                else:
                    tx.write(name, key, self.changes)
                    self.agents[name].write(key, self.changes, self.changes)
                self.key_states[self.changes] = self.agents[name].key_state(key)
        self.past[name, tx.commit_ts] = self.agents[name].copy()

    async def fork(self):
        if len(self.agents) < AGENTS:
            parent = self.random.choice([*self.agents])
            name = self.random.choice([str(n) for n in range(AGENTS) if str(n) not in self.agents])
            points = [ts for agent, ts in self.past if agent == parent]
            if points and self.random.random() < 0.3:
                at = self.random.choice(points)
                await self.client.fork(parent, name, at)
                self.agents[name] = self.past[parent, at].copy()
            else:
                await self.client.fork(parent, name)
                self.agents[name] = self.agents[parent].copy()

    async def remove(self):
        """Removes a random agent; a later fork may reuse its name."""
        if len(self.agents) > 2:
            name = self.random.choice([*self.agents])
            await self.client.remove_agent(name)
            del self.agents[name]
            self.past = {point: agent for point, agent in self.past.items() if point[0] != name}

    async def merge(self):
        if len(self.agents) < 2:
            return
        names = self.random.sample([*self.agents], 2)
        source, target = (self.agents[name] for name in names)
        options = {
            "prefix": self.random.choice(["", "", "a", "b"]),
            "atomic": self.random.random() < 0.5,
        }
        points = [ts for name, ts in self.past if name == names[0]]
        if points and self.random.random() < 0.2:
            options["source_at"] = self.random.choice(points)
            source = self.past[names[0], options["source_at"]]
        keys = [key for key in KEYS if key.startswith(options["prefix"])]
        preview = await self.client.merge(*names, dry_run=True, **options)
        conflict_keys = {conflict.key for conflict in preview.conflicts}
        for key in keys:
            key_state, other = source.key_state(key), target.key_state(key)
            if is_conflict(key_state, other) and key not in conflict_keys:
                assert self.was_created_then_deleted(key_state, other), (
                    f"{key} of {names}: no conflict was raised"
                )
        decision = self.random.choice(["source", "target"])
        await self.client.merge(*names, strategy=decision, **options)
        for key in keys:
            self.changes += 1
            key_state, other = source.key_state(key), target.key_state(key)
            resolution = decision if key in conflict_keys else None
            if resolution is None and self.was_created_then_deleted(key_state, other):
                # The side that has a value made the only change, even if the deletion is newer.
                changed = key_state if other.value is DELETED else other
                if changed.value is not DELETED and newer(key_state, other) is not changed:
                    resolution = "source" if changed is key_state else "target"
            target.key_states[key] = merge(key_state, other, resolution, self.changes)
            self.key_states[self.changes] = target.key_state(key)
        self.merges += 1
        self.conflicts += bool(conflict_keys)

    def was_created_then_deleted(self, key_state, other):
        """Whether a side lacks a key that the bases lack too, which is no change."""
        common = latest_common_values(key_state, other, self.key_states)
        return set(common) == {DELETED} and DELETED in (key_state.value, other.value)

    async def check(self):
        for name, agent in self.agents.items():
            state = await self.client.snapshot(name)
            actual = {key: record.value for key, record in state.records.items()}
            assert actual == agent.values(), name


class Clock:
    """The time of a node, which a test advances to let retention trim."""

    def __init__(self):
        self.ahead_us = 0

    def __call__(self):
        return time.time_ns() // 1000 + self.ahead_us

    async def trim(self, served_node, client, hours=2):
        """Advances the clock, and trims everything older than one hour."""
        self.ahead_us += hours * 3_600_000_000
        await client.put("clock", "now", 1)
        for _ in range(2):
            await served_node.node.commit(TRIM)
            while self._is_sweeping(served_node):
                await served_node.node.commit(TRIM)

    def _is_sweeping(self, served_node):
        with served_node.files.store.view() as view:
            return view.sweep.through > 0


async def compare(directory, seed, *, steps=STEPS, trim_every=0):
    """Runs one history; returns the number of merges, and of those with conflicts."""
    clock = Clock()
    async with (
        serving(directory, clock) as served_node,
        AsyncStatehouse(served_node.address, namespace=f"n{seed}") as client,
    ):
        history = History(client, seed)
        await history.write()
        if trim_every:
            await client.retention.set(versions=1)
        for step in range(1, steps + 1):
            await history.step()
            if trim_every and step % trim_every == 0:
                await clock.trim(served_node, client)
                history.past.clear()
            await history.check()
        return history.merges, history.conflicts


def test_no_merge_undoes_what_its_target_did(tmp_path, monkeypatch):
    # Small batches of keys, so that merges take several commits.
    monkeypatch.setattr(merge_steps, "_STEP_BYTES_MAX", 1)
    counts = []

    async def scenario(seed):
        counts.append(await compare(tmp_path / str(seed), seed))

    for seed in range(HISTORIES):
        with failure_context(f"seed {seed}"):
            run(scenario, seed)
    merges, conflicts = map(sum, zip(*counts, strict=True))
    assert merges > 60
    assert 0.02 < conflicts / merges < 0.8


@pytest.mark.seeded
@pytest.mark.parametrize("seed", seeds_of("test_retention_changes_no_merge", fresh=20))
def test_retention_changes_no_merge(tmp_path, seed):
    async def scenario():
        await compare(tmp_path, seed, steps=100, trim_every=15)

    run(scenario)


@pytest.mark.parametrize("decision", ["source", "target"])
@pytest.mark.parametrize(("earlier", "later"), [(DELETED, 2), (1, DELETED)])
def test_the_winner_of_a_conflict_is_the_base_of_later_forks(tmp_path, earlier, later, decision):
    winner = earlier if decision == "source" else later
    changes = [KeyState()]
    agents = {"main": Agent()}

    async def write(client, name, value):
        await (client.delete(name, "k") if value is DELETED else client.put(name, "k", value))
        agents[name].write("k", len(changes), value)
        changes.append(agents[name].key_state("k"))

    async def fork(client, name):
        await client.fork("main", name)
        agents[name] = agents["main"].copy()

    async def scenario():
        async with serving(tmp_path) as served_node, AsyncStatehouse(served_node.address) as client:
            await write(client, "main", 0)
            await fork(client, "first")
            await write(client, "first", earlier)
            await write(client, "main", later)
            await client.merge("first", "main", strategy=decision)
            changes.append(merge(changes[-2], changes[-1], decision, len(changes)))
            agents["main"].key_states["k"] = changes[-1]

            await fork(client, "second")
            await write(client, "second", 3)
            await write(client, "second", DELETED)
            await write(client, "main", 4)
            preview = await client.merge("second", "main", dry_run=True)
            bases = [conflict.base for conflict in preview.conflicts]
            assert bases == ([] if winner is DELETED else [winner])
            assert not preview.written
            assert latest_common_values(changes[-2], changes[-1], changes) == [winner]

    run(scenario)


def test_deleting_a_missing_key_does_not_reopen_a_conflict(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node, AsyncStatehouse(served_node.address) as client:
            await client.put("main", "k", 0)
            await client.fork("main", "branch")
            await client.put("main", "k", 1)
            await client.delete("branch", "k")
            await client.merge("branch", "main", strategy="target")
            await client.delete("branch", "k")
            await client.merge("branch", "main")
            assert await client.get("main", "k") == 1

    run(scenario)


def test_branch_with_a_reused_name_reverts_nothing(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node, AsyncStatehouse(served_node.address) as client:
            first = await client.put("main", "k", "old")
            await client.put("main", "k", "new")
            await client.fork("main", "branch")
            await client.put("branch", "merged", 1)
            await client.merge("branch", "main")
            await client.remove_agent("branch")
            await client.fork("main", "branch", first)
            await client.put("branch", "later", 2)
            await client.merge("branch", "main")
            actual = (await client.snapshot("main")).records
            assert {key: record.value for key, record in actual.items()} == {
                "k": "new",
                "merged": 1,
                "later": 2,
            }
            await client.remove_agent("branch")
            await client.put("branch", "own", 3)
            with pytest.raises(UnrelatedAgentsError):
                await client.merge("branch", "main")

    run(scenario)


@pytest.mark.parametrize("is_trimmed", [False, True])
def test_key_merged_through_a_third_agent_stays_deleted_after_name_reuse(tmp_path, is_trimmed):
    async def scenario():
        clock = Clock()
        async with (
            serving(tmp_path, clock) as served_node,
            AsyncStatehouse(served_node.address) as client,
        ):
            await client.put("main", "k", 0)
            for name in ("branch", "third", "source", "target"):
                await client.fork("main", name)
            await client.put("branch", "merged", 1)
            await client.merge("branch", "target")
            await client.merge("branch", "third")
            await client.labels.set("third", "draft")
            await client.remove_agent("branch")
            await client.fork("third", "branch")
            await client.put("branch", "later", 2)
            await client.merge("branch", "third")
            await client.merge("third", "source")
            await client.delete("target", "merged")
            if is_trimmed:
                await client.labels.set("third", "draft")
                await client.retention.set(versions=1)
                await clock.trim(served_node, client)
            merge = await client.merge("source", "target")
            assert [change.key for change in merge.written] == ["later"]

    run(scenario)


def test_a_merge_whose_base_was_trimmed_writes_nothing(tmp_path):
    async def scenario():
        clock = Clock()
        async with (
            serving(tmp_path, clock) as served_node,
            AsyncStatehouse(served_node.address) as client,
        ):
            await client.put("main", "k", 0)
            for name in ("branch", "source", "target"):
                await client.fork("main", name)
            # Source and target merge two generations of "branch"; labels pin only the second.
            for key in ("first", "second"):
                await client.put("branch", key, 1)
                await client.merge("branch", "source")
                if key == "first":
                    await client.merge("branch", "target")
                await client.remove_agent("branch")
                await client.fork("main", "branch")
            await client.put("branch", "third", 1)
            await client.merge("branch", "target")
            await client.delete("target", "first")
            await client.retention.set(versions=1)
            await clock.trim(served_node, client)
            with pytest.raises(TrimmedError, match=r"nothing was merged.*merge base"):
                await client.merge("source", "target")
            assert await client.get("target", "first") is None

    run(scenario)
