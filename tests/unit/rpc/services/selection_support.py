"""Shared by the tests of selections and skims."""

import asyncio
import json
import math
import struct
from itertools import islice
from random import Random

import msgspec
from statehouse_proto.v2.state_pb2 import ScanRequest
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.pages import Scope
from statehouse_server.node.pool_filler import PoolFiller
from statehouse_server.rpc.auth.authorization import UNRESTRICTED
from statehouse_server.rpc.services.selections.source import Source
from statehouse_server.storage.integrity.verified_agents import VerifiedAgents

from tests.helpers.served_node import fork, operation, rule, run, serving

AGENTS = ["s/a", "s/ab", "s/b", "s/c", "t"]
KEYS = [f"{path}:{n}" for path in ("", "x/", "x/y/", "z/") for n in range(5)] + ["x", "x/", "é"]
TEXTS = [
    "running dogs",
    "a dog-ran, C++",
    "Café cafe",
    "我喜欢喝绿茶",
    "मुझे चाय पसंद है",
    "hotdog dog dog",
]
FIELD_VALUES = [None, True, 0, 1, 2.5, -3, "", "a", "ab", "é", [1], [1, 2], {"x": 1}]


def packed(*vectors):
    return b"".join(struct.pack(f"<{len(vector)}h", *vector) for vector in vectors)


def on_a_node(scenario):
    def test(tmp_path):
        async def serve():
            async with serving(tmp_path) as served:
                await scenario(served)

        run(serve)

    return test


def cosine(first, second):
    product = sum(a * b for a, b in zip(first, second, strict=True))
    return product / (math.hypot(*first) * math.hypot(*second) or 1)


def change(agent_id, **kind):
    return {"namespace": "ns", "agent_id": agent_id, "system_change": kind}


async def erase(served, agent_id, **erasure):
    await served.commit(change(agent_id, erasure=erasure))
    while served.files.store.head.erasures:
        await asyncio.sleep(0.005)


async def trim(served, clock):
    """A later commit lets the results of the earlier ones expire, and with them their history."""
    clock.append(clock[-1] + 2 * 3600 * 10**6)
    await served.commit(operation("other", "k", "1", namespace="other"))
    for _ in range(4):
        await served.trim_step()


class RandomStore:
    """Changes a store at random."""

    def __init__(self, served, seed, clock):
        self.served, self.random = served, Random(seed)
        self.paused, self.clock = [], clock
        self.agents_at = {0: set()}
        """The agents that existed at each commit_ts."""

    async def change(self):
        random, served, last = self.random, self.served, max(self.agents_at)
        agent_id, existing, roll = random.choice(AGENTS), set(self.agents_at[last]), random.random()
        if len(self.agents_at) % 12 == 0:
            await served.commit(rule("s/", versions=random.choice([1, 2])))
            await trim(served, self.clock)
        elif roll < 0.7 or not existing:
            keys = random.sample(KEYS, random.choice([1, 1, 2, 12]))
            agents = [random.choice([agent_id, agent_id, random.choice(AGENTS)]) for _ in keys]
            await served.commit(*map(self._write, agents, keys))
            existing.update(agents)
        elif agent_id not in existing:
            await served.commit(fork(agent_id, random.choice(sorted(existing)), last))
            existing.add(agent_id)
        elif roll < 0.85:
            await served.commit(change(agent_id, removal={}))
            existing.remove(agent_id)
        else:
            erasures = [{"prefix": "x/"}, {"key": ":1"}, {"prefix": "z/", "before": last // 2}]
            await erase(served, agent_id, **random.choice(erasures))
        self.agents_at[served.files.store.head.commit_ts] = existing

    def _write(self, agent_id, key):
        random = self.random
        fields = {"n": random.choice(FIELD_VALUES), "text": random.choice(TEXTS)}
        value = random.choice([fields] * 8 + [{}, 7, "a dog"])
        if random.random() < 0.2:
            return operation(agent_id, key, None)
        attachment = {"embedding": ["m", 2, packed([random.randint(-9, 9), random.randint(1, 9)])]}
        if random.random() < 0.3:
            attachment["langgraph"] = '{"updated_at": "2001-01-01T00:00:00+00:00"}'
        content = {"json": json.dumps(value).encode()}
        content["attachment"] = msgspec.msgpack.encode(attachment)
        return operation(agent_id, key, None) | {"value": content}

    def disturb_the_pool(self):
        """Does what a node does by itself: it fills the pool, and forgets its checks."""
        store, agent_id = self.served.files.store, self.random.choice(AGENTS)
        if self.random.random() < 0.2:
            store.verified_agents = VerifiedAgents()
        list(PoolFiller(store, None)._steps([Scope("ns", agent_id)]))

    def advance_paused_reads(self):
        """Reads that began before some of the changes must not leave outdated pages."""
        view = self.served.files.store.view()
        scope = self.random.choice([Scope("ns", "s/", is_agent_prefix=True), Scope("ns", "s/a")])
        request = ScanRequest(namespace="ns", agent_id=scope.agent_id)
        request.selection.is_agent_prefix = scope.is_agent_prefix
        self.paused.append((view, Source(view, request, view.commit_ts, UNRESTRICTED).spans()))
        for view, spans in self.paused[:]:
            steps = self.random.randrange(1, 15)
            try:
                has_ended = len(list(islice(spans, steps))) < steps
            except RequestError as error:
                has_ended = error.reason is Reason.TRIMMED
                assert has_ended
            if has_ended:
                self.paused.remove((view, spans))
                view.close()
