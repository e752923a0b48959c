"""A saver with a cache stores and returns the same as one without, and does less work."""

import asyncio
import gc
import random
import shutil
import sys
import time
from contextlib import AsyncExitStack
from datetime import date
from enum import StrEnum
from uuid import uuid4

import pytest
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import LostValueError, StatehouseSaver, message_lists
from statehouse.integrations.langgraph.chunks import SHORT_CHUNKS_MAX
from statehouse.integrations.langgraph.layout import CHANNELS, CHECKPOINTS, THREAD_KEYS
from statehouse.integrations.langgraph.records import Codec
from statehouse.testing import LocalCluster
from statehouse_server.node import retention

from statehouse import (
    AsyncStatehouse,
    Grant,
    InvalidRequestError,
    PermissionDeniedError,
    Statehouse,
    StatehouseError,
    conversations,
)
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.served_node import run, serving

SERDE = JsonPlusSerializer()
THREAD = {"configurable": {"thread_id": "t", "checkpoint_ns": ""}}
DAY_US = 24 * 60 * 60 * 10**6


class Color(StrEnum):
    RED = "red"


class SignedMessage(HumanMessage):
    signature: str = "s"


def lookalikes():
    """Values of which many are equal, or are packed alike, although they differ."""
    return [
        *(1, True, 1.0, 0, False, 0.0, -0.0, None, "red", Color.RED, b"red", "\ud800"),
        *([1], [True], (1,), {1}, [[1.0]], [[1]], date(2020, 1, 2), "2020-01-02"),
        *({"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": [1]}, {"a": [True]}, {1: 1}, {"1": 1}),
    ]


def new_message(rng):
    text, id_ = rng.randbytes(rng.choice([4, 700, 1200])).hex(), str(rng.random())
    call = {"name": "tool", "args": {"n": 1}, "id": id_}
    return rng.choice(
        [
            HumanMessage(text, id=id_),
            HumanMessage([{"type": "text", "text": text}], id=id_),
            AIMessage(text, id=id_, tool_calls=[call]),
            ToolMessage(text, id=id_, tool_call_id=id_, artifact=[1]),
            SignedMessage(text, id=id_),
        ]
    )


def edit(rng, messages):
    """Change a list or one of its messages in place."""
    message, value = rng.choice(messages), rng.choice(lookalikes())
    match rng.randrange(10):
        case 0:
            message.content = rng.randbytes(4).hex()
        case 1:
            message.response_metadata.setdefault("nested", [{}])[0]["value"] = value
        case 2:
            message.extra_field = value
        case 3 if getattr(message, "tool_calls", None):
            message.tool_calls[0]["args"]["n"] = value
        case 4 if getattr(message, "tool_calls", None):
            message.tool_calls[0].pop("type", None)  # A validator adds it again.
        case 5 if len(messages) > 1:
            del messages[rng.randrange(len(messages))]
        case 6:
            messages.insert(0, messages.pop())
        case _:
            message.additional_kwargs["value"] = value


def exactly(messages):
    """What distinguishes messages, which `==` does not."""
    return [
        (type(item), repr(vars(item)), repr(item.model_extra), item.model_fields_set)
        for item in messages
    ]


@pytest.mark.parametrize("seed", range(5))
def test_message_lists_match_the_serializer(seed):
    rng, codec, known = random.Random(seed), Codec(SERDE), {}
    messages = [new_message(rng)]
    for _ in range(150):
        if rng.random() < 0.2:
            messages.append(new_message(rng))
        edit(rng, messages)
        kind, data, known = message_lists.dumps(codec, messages, known)
        assert (kind, data) == SERDE.dumps_typed(messages)
        for _ in range(rng.randrange(3)):
            messages, known = message_lists.loads(codec, kind, data, known)
            assert exactly(messages) == exactly(SERDE.loads_typed((kind, data)))
            edit(rng, messages)


def test_every_replacement_of_a_value_is_noticed():
    codec, message = Codec(SERDE), AIMessage("text", id="1")
    for before in lookalikes():
        message.additional_kwargs["value"] = before
        known = message_lists.dumps(codec, [message], {})[2]
        for after in lookalikes():
            message.additional_kwargs["value"] = after
            assert message_lists.dumps(codec, [message], known)[:2] == SERDE.dumps_typed([message])


class Application:
    """Two savers in one namespace, which make the calls that a seed chooses."""

    def __init__(self, client, savers, seed):
        self.client, self.savers, self.rng = client, savers, random.Random(seed)
        self.count, self.runs, self.results = 0, {}, []

    async def step(self):
        rng = self.rng
        saver, thread = rng.choices(self.savers, [4, 1])[0], rng.choices("tu", [4, 1])[0]
        weights = {self.load: 8, self.put: 14, self.turn: 14, self.put_writes: 2}
        weights |= {self.erase: 2, self.expire: 1, self.delete: 1, self.fork: 2, self.prune: 1}
        action = rng.choices(list(weights), weights.values())[0]
        try:
            await action(saver, thread)
        except StatehouseError as error:
            self.results.append((action.__name__, type(error)))
            if isinstance(error, LostValueError) and rng.random() < 0.5:
                self.runs.pop((saver, thread), None)
                await self.put(saver, thread)

    async def load(self, saver, thread):
        saved = await saver.aget_tuple(config_of(thread))
        if saved is None:
            self.results.append(None)
            self.runs.pop((saver, thread), None)
            return
        values = saved.checkpoint["channel_values"]
        self.results.append((repr(saved), exactly(values["messages"])))
        self.runs[saver, thread] = saved.config, values
        # The caller owns what it gets.
        saved.metadata["tags"].append("changed")
        saved.checkpoint["channel_versions"].clear()
        values["notes"].append(1)
        if self.rng.random() < 0.3:
            edit(self.rng, values["messages"])

    async def put(self, saver, thread):
        empty = {"messages": [new_message(self.rng)], "notes": ["note" * 30]}
        config, values = self.runs.get((saver, thread), (config_of(thread), empty))
        if self.rng.random() < 0.3:
            edit(self.rng, values["messages"])
        values["messages"] += [new_message(self.rng) for _ in range(self.rng.randrange(3))]
        self.count += 1
        metadata = {"source": "loop", "step": self.count, "tags": []}
        checkpoint = checkpoint_of(f"{self.count:06}", values)
        self.runs[saver, thread] = await saver.aput(config, checkpoint, metadata, {}), values
        metadata["tags"].append("changed")

    async def turn(self, saver, thread):
        await self.load(saver, thread)
        await self.put(saver, thread)

    async def put_writes(self, saver, thread):
        if (saver, thread) in self.runs:
            await saver.aput_writes(self.runs[saver, thread][0], [("notes", self.count)], "task")

    async def erase(self, _saver, thread):
        keys = await self.client.list_keys(thread, prefix=self.rng.choice([CHANNELS, CHECKPOINTS]))
        if keys:
            key = await self.client.get_state(thread, self.rng.choice(keys[-4:]))
            old_versions = {"prefix": THREAD_KEYS, "before": key.commit_ts}
            scope = self.rng.choice([{"key": key.key}, old_versions, {"everything": True}])
            await self.client.erase(thread, timeout=0, **scope)

    async def expire(self, _saver, thread):
        for row in await self.client.scan_prefix(thread, CHANNELS, limit=1):
            await self.client.put(thread, row.key, row.value, ttl=0.001)
            while await self.client.get_state(thread, row.key):
                await asyncio.sleep(0.01)

    async def delete(self, saver, thread):
        await saver.adelete_thread(thread)

    async def fork(self, saver, thread):
        target = "u" if thread == "t" else "t"
        await self.savers[1].adelete_thread(target)
        await saver.acopy_thread(thread, target)

    async def prune(self, saver, thread):
        await saver.aprune([thread])

    async def stored(self):
        rows = [row for thread in "tu" for row in await self.client.scan_prefix(thread, "")]
        return [(row.key, row.value) for row in rows]


def config_of(thread):
    return {"configurable": {"thread_id": thread, "checkpoint_ns": ""}}


def checkpoint_of(checkpoint_id, values):
    fields = {"id": checkpoint_id, "ts": "", "channel_versions": dict.fromkeys(values, 1)}
    return empty_checkpoint() | fields | {"channel_values": values}


@pytest.mark.parametrize(("seed", "cache_bytes"), [(0, 10**8), (1, 10**8), (2, 60_000)])
def test_cached_and_uncached_savers_store_and_return_the_same(
    seed, cache_bytes, tmp_path, monkeypatch
):
    for name, value in (("_POLL_S", 0.01), ("_PAUSE_AFTER_JUMP_S", 0.0)):
        monkeypatch.setattr(retention, name, value)
    ahead_us = 0

    async def trim(applications):
        nonlocal ahead_us
        for application in applications:
            await application.client.retention.set(versions=1)
        ahead_us += 2 * DAY_US
        for application in applications:
            await application.client.put("other", "key", 1)
            while (await application.client.retention.preview(versions=1)).versions:
                await asyncio.sleep(0.02)

    async def scenario():
        async with AsyncExitStack() as stack:
            served = serving(tmp_path, now_us=lambda: time.time_ns() // 1000 + ahead_us)
            node, applications = await stack.enter_async_context(served), []
            for size in (cache_bytes, 0):
                client = AsyncStatehouse(node.address, namespace=f"cache-{size}")
                await stack.enter_async_context(client)
                savers = [StatehouseSaver(client, cache_bytes=size) for _ in range(2)]
                applications.append(Application(client, savers, seed))
            cached, uncached = applications
            for number in range(120):
                if number == 60:
                    await trim(applications)
                await cached.step()
                await uncached.step()
                assert cached.results[-2:] == uncached.results[-2:]
                assert await cached.stored() == await uncached.stored()

    run(scenario)


def chat(saver):
    def answer(_state):
        return {"messages": [AIMessage(uuid4().hex * 48)]}

    graph = StateGraph(MessagesState).add_node(answer)
    return graph.add_edge(START, "answer").compile(checkpointer=saver)


def ask(saver):
    return chat(saver).invoke({"messages": [HumanMessage(uuid4().hex * 48)]}, THREAD)["messages"]


@pytest.mark.parametrize("suffix", ["", "\N{SMILING FACE WITH SUNGLASSES}"], ids=["ascii", "emoji"])
def test_the_cache_stays_within_its_size(statehouse, suffix):
    cache_bytes = 2_000_000
    saver = StatehouseSaver(statehouse, cache_bytes=cache_bytes)
    for thread in range(12):
        messages = [AIMessage(uuid4().hex * 100 + suffix) for _ in range(30)]
        checkpoint = empty_checkpoint() | {"channel_values": {"messages": messages}}
        saver.put({"configurable": {"thread_id": thread, "checkpoint_ns": ""}}, checkpoint, {}, {})
    held, pending = {}, [saver._cache._complete._cache._entries]
    while pending:
        item = pending.pop()
        if id(item) not in held and not isinstance(item, type):
            held[id(item)] = sys.getsizeof(item)
            pending += gc.get_referents(item)
    assert 0.6 * cache_bytes < sum(held.values()) < 1.1 * cache_bytes


def test_a_turn_handles_only_its_new_messages(statehouse, monkeypatch):
    saver, other, turns = StatehouseSaver(statehouse), StatehouseSaver(statehouse), 20
    for _ in range(turns):
        ask(saver)
    ask(other)
    sizes, read = {"read": 0, "dumps_typed": 0, "loads_typed": 0}, AsyncStatehouse.read

    async def counting_read(*arguments, **options):
        results = await read(*arguments, **options)
        sizes["read"] += len(repr(results))
        return results

    def count(name, data_of):
        function = getattr(JsonPlusSerializer, name)

        def counting(self, argument):
            result = function(self, argument)
            sizes[name] += len(data_of(argument, result))
            return result

        monkeypatch.setattr(JsonPlusSerializer, name, counting)

    monkeypatch.setattr(AsyncStatehouse, "read", counting_read)
    count("dumps_typed", lambda _, result: result[1])
    count("loads_typed", lambda argument, _: argument[1])
    messages = ask(saver)
    assert len(messages) == 2 * (turns + 2)
    assert all(0 < size < 30_000 for size in sizes.values()), sizes
    assert (
        messages == StatehouseSaver(statehouse).get_tuple(THREAD)[1]["channel_values"]["messages"]
    )


def test_merged_chunks_leave_each_message_in_its_step(statehouse):
    saver = StatehouseSaver(statehouse)
    for _ in range(SHORT_CHUNKS_MAX + 2):
        messages = ask(saver)
    assert len(statehouse.list_keys("t", prefix=f"{CHANNELS}/messages/")) <= 3
    steps = conversations.read(statehouse, "t").steps
    assert [[message.text for message in step.messages] for step in steps] == [
        [message.content] for message in messages
    ]


@pytest.mark.parametrize("scope", [{"key": f"{CHANNELS}/messages/000000"}, {"prefix": CHANNELS}])
def test_erased_text_is_not_served(statehouse, scope):
    saver = StatehouseSaver(statehouse)
    for _ in range(3):
        ask(saver)
    statehouse.erase("t", timeout=0, **scope)
    with pytest.raises(LostValueError):
        saver.get_tuple(THREAD)


def test_a_revoked_permission_applies_to_a_cached_thread(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster, cluster.client() as admin:
        cluster.create_user("bot", Grant.on("default/t", "read", "write"))
        url = cluster.nodes[0].client_address
        with StatehouseSaver(url, credentials=tmp_path / "certs/bot.toml") as saver:
            ask(saver)
            admin.auth.set_user("bot", [])
            with pytest.raises(PermissionDeniedError):
                saver.get_tuple(THREAD)


def test_a_restored_cluster_that_reuses_commit_numbers_is_not_mistaken(tmp_path):
    def put(saver, text):
        saver.put(THREAD, checkpoint_of("1", {"text": text * 100}), {}, {})
        with Statehouse(cluster.endpoints) as client:
            return [(row.key, row.commit_ts) for row in client.scan_prefix("t", "")]

    data, backup = tmp_path / "cluster/n1/data", tmp_path / "backup"
    with LocalCluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.stop()
        shutil.copytree(data, backup)
        cluster.start()
        with StatehouseSaver(cluster.endpoints) as saver:
            commits = put(saver, "lost")
            cluster.stop()
            shutil.rmtree(data)
            backup.rename(data)
            cluster.start()
            with StatehouseSaver(cluster.endpoints) as other:
                assert put(other, "kept") == commits
            assert saver.get_tuple(THREAD).checkpoint["channel_values"] == {"text": "kept" * 100}


@pytest.mark.parametrize("cache_bytes", [-1, "1 MiB", None])
def test_an_invalid_cache_size_is_rejected(url, cache_bytes):
    with pytest.raises(InvalidRequestError, match="cache_bytes"):
        StatehouseSaver(url, cache_bytes=cache_bytes)
