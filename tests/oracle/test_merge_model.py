"""Random forks and merges against a model that has copies and objects, not labels and names."""

import time
from dataclasses import dataclass, field
from itertools import product
from random import Random

import pytest
from statehouse._client.algorithms.merge import steps as merge_steps
from statehouse.errors import TrimmedError, UnrelatedAgentsError

from statehouse import AsyncStatehouse
from tests.helpers.failure_context import failure_context
from tests.helpers.seeds import seeds_of
from tests.helpers.served_node import run, serving

KEYS = ("a1", "a2", "b1", "b2")
NAMES = ("0", "1", "2", "3")
HISTORIES, STEPS = 12, 30


@dataclass(eq=False)
class Agent:
    """One use of a name. A missing key has the value None."""

    values: dict
    parent: "Agent | None" = None
    offered: dict = field(default_factory=dict)
    """For each key, the commit_ts and the value of this fork that the parent last saw."""
    past: dict = field(default_factory=dict)
    """Earlier values, by commit_ts."""


class History:
    """One random history, applied to both the product and the model."""

    def __init__(self, client, seed):
        self.client = client
        self.random = Random(seed)
        self.agents = {"0": Agent(dict.fromkeys(KEYS))}
        self.last_write_ts = 0
        self.merges = self.conflicts = 0

    async def step(self):
        steps = [self.write] * 8 + [self.fork] * 3 + [self.merge] * 6
        await self.random.choice([*steps, self.merge_in_another_direction, self.remove])()

    async def write(self):
        name, agent = self.random.choice([*self.agents.items()])
        async with self.client.begin_transaction() as tx:
            for key in self.random.sample(KEYS, 2):
                # Few values, so that both sides often make the same change, or undo one.
                value = agent.values[key] = self.random.choice([None, None, 1, 2, 3, 4])
                tx.delete(name, key) if value is None else tx.write(name, key, value)
        agent.past[tx.commit_ts] = dict(agent.values)
        self.last_write_ts = tx.commit_ts

    def random_point(self, agent):
        """Returns a commit_ts, or None for now, and the agent's values at that point."""
        if agent.past and self.random.random() < 0.25:
            return self.random.choice([*agent.past.items()])
        return None, agent.values

    async def fork(self):
        if unused := [name for name in NAMES if name not in self.agents]:
            parent_name, parent = self.random.choice([*self.agents.items()])
            at, values = self.random_point(parent)
            await self.client.fork(parent_name, unused[0], at)
            offered = {key: (0, value) for key, value in values.items()}
            self.agents[unused[0]] = Agent(dict(values), parent, offered)

    async def remove(self):
        """Removes a random agent; a later fork reuses its name."""
        if len(self.agents) > 2:
            name = self.random.choice([*self.agents])
            await self.client.remove_agent(name)
            del self.agents[name]

    def forks_and_parents(self):
        return [
            (source, target)
            for source, target in product(self.agents, repeat=2)
            if self.agents[source].parent is self.agents[target]
        ]

    async def merge_in_another_direction(self):
        others = sorted({*product(NAMES, repeat=2)} - {*self.forks_and_parents()})
        with pytest.raises(UnrelatedAgentsError):
            await self.client.merge(*self.random.choice(others), strategy="source")

    async def merge(self):
        if not (pairs := self.forks_and_parents()):
            return
        names = self.random.choice(pairs)
        fork, parent = (self.agents[name] for name in names)
        at, values = self.random_point(fork)
        point = at or self.last_write_ts + 0.5  # Now is after every point in `past`.
        prefix, fork_wins = self.random.choice(["", "", "a", "b"]), self.random.random() < 0.5
        bases = {
            key: value
            for key, (offered_at, value) in fork.offered.items()
            if key.startswith(prefix) and offered_at <= point
        }
        changed = [key for key in bases if values[key] != bases[key]]
        conflicts = [key for key in changed if parent.values[key] not in (bases[key], values[key])]
        resolved = set()

        def resolve(key, base, ours, theirs):
            resolved.add(key)
            return theirs if fork_wins else ours

        atomic = self.random.random() < 0.5
        await self.client.merge(
            *names, resolve=resolve, prefix=prefix, partial_names=True, source_at=at, atomic=atomic
        )
        assert sorted(resolved) == conflicts
        for key in changed:
            if fork_wins or key not in conflicts:
                parent.values[key] = values[key]
        if changed:
            fork.offered |= {key: (point, values[key]) for key in bases}
        self.merges += 1
        self.conflicts += bool(conflicts)

    async def check(self):
        for name, agent in self.agents.items():
            state = await self.client.snapshot(name)
            actual = {key: record.value for key, record in state.records.items()}
            assert dict.fromkeys(KEYS) | actual == agent.values, name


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
            await served_node.trim_step()
            while self._is_sweeping(served_node):
                await served_node.trim_step()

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
                for agent in history.agents.values():
                    agent.past.clear()
            await history.check()
        return history.merges, history.conflicts


@pytest.mark.slow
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
@pytest.mark.slow
def test_retention_changes_no_merge(tmp_path, seed):
    async def scenario():
        await compare(tmp_path, seed, steps=100, trim_every=15)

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


def test_a_merge_of_a_trimmed_state_writes_nothing(tmp_path):
    async def scenario():
        clock = Clock()
        async with (
            serving(tmp_path, clock) as served_node,
            AsyncStatehouse(served_node.address) as client,
        ):
            await client.put("main", "k", 0)
            await client.fork("main", "branch")
            point = await client.put("branch", "k", 1)
            await client.put("branch", "k", 2)
            await client.retention.set(versions=1)
            await clock.trim(served_node, client)
            with pytest.raises(TrimmedError, match=r"nothing was merged.*source_at"):
                await client.merge("branch", "main", source_at=point)
            assert await client.get("main", "k") == 0

    run(scenario)
