"""A saver with a cache stores and returns the same as one without, and does less work."""

import asyncio
import gc
import os
import random
import shutil
import sys
import time
from contextlib import AsyncExitStack, suppress
from datetime import date
from enum import StrEnum
from typing import Annotated, TypedDict
from uuid import uuid4

import pytest
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, MessagesState, StateGraph
from statehouse._client.session import downloads
from statehouse.integrations.langgraph import LostValueError, StatehouseSaver
from statehouse.integrations.langgraph._format.chunks import SHORT_CHUNKS_MAX
from statehouse.integrations.langgraph._format.layout import (
    CHANNELS,
    CHECKPOINTS,
    THREAD_KEYS,
    WRITES,
    GraphKeys,
)
from statehouse.integrations.langgraph._saver import message_lists
from statehouse.integrations.langgraph._saver.loading import deltas
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.models import Grant
from statehouse.testing import LocalCluster
from statehouse_server.node import clock_jumps, retention

from statehouse import (
    AsyncStatehouse,
    InvalidRequestError,
    PermissionDeniedError,
    Statehouse,
    StatehouseError,
    conversations,
)
from tests.frameworks.support.listing_support import record_reads
from tests.helpers import forking
from tests.helpers.daemon import DAEMON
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


def python_calls(function):
    """Return a function's result, and how many calls of Python functions it made."""
    events = []
    gc.disable()  # Its callbacks would count.
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        return function(), events.count("call")
    finally:
        sys.setprofile(None)
        gc.enable()


@pytest.mark.parametrize("dropped", [0, 2], ids=["growing", "dropping the oldest"])
def test_known_messages_cost_no_function_calls(dropped):
    codec = Codec(SERDE)

    def calls_of_turn(length):
        stored = SERDE.dumps_typed([AIMessage(str(n), id=str(n)) for n in range(length)])
        _, known = message_lists.loads(codec, *stored, {})

        def turn():
            messages, loaded = message_lists.loads(codec, *stored, known)
            message_lists.dumps(codec, [*messages[dropped:], AIMessage("new", id="new")], loaded)

        return python_calls(turn)[1]

    calls_of_turn(20)
    assert calls_of_turn(400) == calls_of_turn(20)


def test_messages_are_deserialized_if_pydantic_has_other_state(monkeypatch, request):
    message_lists._has_known_state.cache_clear()
    request.addfinalizer(message_lists._has_known_state.cache_clear)
    get_state = AIMessage.__getstate__
    monkeypatch.setattr(AIMessage, "__getstate__", lambda self: get_state(self) | {"new": id(self)})
    messages = [AIMessage("other"), HumanMessage("known")]
    _, known = message_lists.loads(Codec(SERDE), *SERDE.dumps_typed(messages), {})
    assert [entry.restored_by for entry in known.values()] == [None, SERDE]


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


class Clock:
    """A node's clock, which jumps ahead so that retention applies."""

    ahead_us = 0

    def now_us(self):
        return time.time_ns() // 1000 + self.ahead_us

    async def trim(self, clients):
        for client in clients:
            await client.retention.set(versions=1)
        self.ahead_us += 2 * DAY_US
        for client in clients:
            await client.put("other", "key", 1)
            while (await client.retention.preview(versions=1)).versions:
                await asyncio.sleep(0.02)


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(retention, "_POLL_S", 0.01)
    monkeypatch.setattr(clock_jumps, "_DISTRUST_US", 0)
    return Clock()


class RestorableNode:
    """A node that can go back to a backup, at the same address, while its clients keep running."""

    def __init__(self, directory, clock):
        self.directory, self.clock = directory / "node", clock
        self.backup = directory / "backup"
        self.running, self.port = AsyncExitStack(), 0

    async def __aenter__(self):
        served = serving(self.directory, now_us=self.clock.now_us, port=self.port)
        self.served = await self.running.enter_async_context(served)
        self.address = self.served.address
        self.port = int(self.address.rpartition(":")[2])
        return self

    async def __aexit__(self, *_):
        await self.running.aclose()

    def back_up(self):
        (database,) = self.directory.glob("data/state/db-*[0-9]")
        shutil.copytree(self.directory, self.backup, ignore=shutil.ignore_patterns(database.name))
        self.served.files.store.checkpoint(self.backup / database.relative_to(self.directory))

    async def restore(self):
        await self.running.aclose()
        # RocksDB may use the old directory until it is garbage collected.
        self.directory = shutil.copytree(self.backup, self.directory.with_name(uuid4().hex))
        await self.__aenter__()


@pytest.mark.parametrize(("seed", "cache_bytes"), [(0, 10**8), (1, 10**8), (2, 60_000)])
@pytest.mark.slow
def test_cached_and_uncached_savers_store_and_return_the_same(seed, cache_bytes, tmp_path, clock):
    async def scenario():
        async with AsyncExitStack() as stack:
            node, applications = (
                await stack.enter_async_context(RestorableNode(tmp_path, clock)),
                [],
            )
            for size in (cache_bytes, 0):
                client = AsyncStatehouse(node.address, namespace=f"cache-{size}")
                await stack.enter_async_context(client)
                savers = [StatehouseSaver(client, cache_bytes=size) for _ in range(2)]
                applications.append(Application(client, savers, seed))
            cached, uncached = applications
            for number in range(120):
                if number == 20:
                    node.back_up()
                if number in (26, 45):
                    await node.restore()
                if number == 60:
                    await clock.trim([cached.client, uncached.client])
                await cached.step()
                await uncached.step()
                assert cached.results[-2:] == uncached.results[-2:]
                assert await cached.stored() == await uncached.stored()

    run(scenario)


def add_batches(values, batches):
    return values + [value for batch in batches for value in batch]


class DeltaState(TypedDict):
    messages: Annotated[list, DeltaChannel(add_batches, snapshot_frequency=5)]
    notes: Annotated[list, DeltaChannel(add_batches, snapshot_frequency=7)]


class DeltaApplication:
    """Two workers that run a graph with delta channels, while others interfere."""

    def __init__(self, client, seed):
        self.client, self.rng = client, random.Random(seed)
        self.savers = [StatehouseSaver(client) for _ in range(2)]
        self.uncached = StatehouseSaver(client, cache_bytes=0)
        builder = StateGraph(DeltaState).add_node(self.answer).add_edge(START, "answer")
        self.graphs = [builder.compile(saver) for saver in self.savers]

    async def answer(self, _state):
        messages = [new_message(self.rng)]
        edit(self.rng, messages)
        return {"messages": messages, "notes": [self.rng.random()]}

    async def configs(self):
        """Return those of the last few checkpoints, newest first."""
        keys = await self.client.list_keys("t", prefix=f"{CHECKPOINTS}/", reverse=True, limit=8)
        ids = [{"checkpoint_id": key.rpartition("/")[2]} for key in keys] or [{}]
        return [{"configurable": THREAD["configurable"] | fields} for fields in ids]

    async def step(self):
        weights = {self.turn: 12, self.branch: 2, self.write_late: 2, self.erase: 2}
        weights |= {self.delete_row: 1, self.prune: 1, self.replace_by_copy: 1}
        with suppress(LostValueError):
            await self.rng.choices(list(weights), weights.values())[0]()
        configs = await self.configs()
        expected = await self.compare(self.savers[0], configs[0])
        await self.compare(self.rng.choice(self.savers), self.rng.choice(configs))
        if expected is None:
            await self.savers[1].adelete_thread("t")

    async def compare(self, saver, config):
        expected = await self.history(self.uncached, config)
        assert await self.history(saver, config) == expected
        return expected

    async def history(self, saver, config):
        try:
            latest = await saver.aget_tuple(THREAD)
            channels = await saver.aget_delta_channel_history(
                config=config, channels=["messages", "notes"]
            )
        except LostValueError:
            return None
        history = channels["messages"]
        lists = [value for _, _, value in history["writes"]]
        lists += [history["seed"].value] if "seed" in history else []
        result = repr(latest), repr(channels), list(map(exactly, lists))
        for messages in filter(None, lists):  # The caller owns what it gets.
            messages[0].additional_kwargs["changed"] = True
            messages.clear()
        return result

    async def turn(self, config=THREAD):
        graph = self.rng.choices(self.graphs, [3, 1])[0]
        await graph.ainvoke({"messages": [new_message(self.rng)]}, config)

    async def branch(self):
        await self.turn(self.rng.choice(await self.configs()))

    async def write_late(self):
        config = self.rng.choice(await self.configs())
        if "checkpoint_id" in config["configurable"]:
            await self.savers[1].aput_writes(config, [("notes", [1])], uuid4().hex)

    async def some_key(self, *prefixes):
        keys = await self.client.list_keys("t", prefix=self.rng.choice(prefixes))
        return self.rng.choice(keys[-8:] or ["none"])

    async def erase(self):
        if key := await self.client.get_state("t", await self.some_key(CHANNELS, CHECKPOINTS)):
            await self.client.erase("t", key=key.key, timeout=0)

    async def delete_row(self):
        await self.client.delete("t", await self.some_key(WRITES))

    async def prune(self):
        await self.savers[1].aprune(["t"])

    async def replace_by_copy(self):
        for source, target in ("tu", "ut"):
            await self.uncached.adelete_thread(target)
            await self.uncached.acopy_thread(source, target)


@pytest.mark.parametrize("seed", [0, 1])
@pytest.mark.slow
def test_the_history_of_delta_channels_does_not_depend_on_the_cache(seed, tmp_path, clock):
    async def scenario():
        async with (
            RestorableNode(tmp_path, clock) as node,
            AsyncStatehouse(node.address) as client,
        ):
            application = DeltaApplication(client, seed)
            for number in range(36):
                if number == 6:
                    node.back_up()
                if number in (8, 13):
                    await node.restore()
                if number == 18:
                    await clock.trim([client])
                await application.step()

    run(scenario)


def test_the_latest_history_is_that_of_one_checkpoint_while_turns_overtake_the_load(
    tmp_path, monkeypatch
):
    async def scenario():
        async with serving(tmp_path) as node, AsyncStatehouse(node.address) as client:
            application, latest_key = DeltaApplication(client, 0), deltas._latest_key
            saver, other = application.savers[0], application.graphs[1]

            async def overtaken(*arguments):
                monkeypatch.setattr(deltas, "_latest_key", latest_key)
                await other.ainvoke({"messages": [HumanMessage("second")]}, THREAD)
                key = await latest_key(*arguments)
                await other.ainvoke({"messages": [HumanMessage("third")]}, THREAD)
                query["config"] = GraphKeys("t", "").config(key.rpartition("/")[2])
                return key

            await other.ainvoke({"messages": [HumanMessage("first")]}, THREAD)
            await application.history(saver, THREAD)
            monkeypatch.setattr(deltas, "_latest_key", overtaken)
            query = {"config": THREAD, "channels": ["notes"]}
            history = await saver.aget_delta_channel_history(**query)
            assert len(history["notes"]["writes"]) == 2
            assert history == await application.uncached.aget_delta_channel_history(**query)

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
    held, pending = {}, [saver._parts.cache._complete._cache._entries]
    while pending:
        item = pending.pop()
        if id(item) not in held and not isinstance(item, type):
            held[id(item)] = sys.getsizeof(item)
            pending += gc.get_referents(item)
    assert 0.6 * cache_bytes < sum(held.values()) < 1.1 * cache_bytes


def test_a_cached_document_is_not_downloaded(statehouse, monkeypatch):
    class State(MessagesState):
        document: bytes

    saver, document, downloads_made = StatehouseSaver(statehouse), os.urandom(4_000_000), []
    builder = StateGraph(State).add_node("bot", lambda _: {"messages": [AIMessage("noted")]})
    graph = builder.add_edge(START, "bot").compile(saver)
    graph.invoke({"document": document}, THREAD)
    reads = record_reads(monkeypatch)
    monkeypatch.setattr(downloads, "_download", lambda *arguments: downloads_made.append(arguments))
    for _ in range(2):
        assert graph.invoke({"messages": ["and page 2?"]}, THREAD)["document"] == document
    assert 0 < sum(reads) < 10_000
    assert not downloads_made


def test_a_turn_with_delta_channels_reads_only_what_is_new(statehouse, monkeypatch):
    def messages():
        return {"messages": [AIMessage(uuid4().hex * 100)]}

    class State(TypedDict):
        messages: Annotated[list, DeltaChannel(add_batches, snapshot_frequency=14)]

    builder = StateGraph(State).add_node("bot", lambda _: messages()).add_edge(START, "bot")
    graph = builder.compile(StatehouseSaver(statehouse))
    for _ in range(12):
        graph.invoke(messages(), THREAD)
    reads = record_reads(monkeypatch)
    state = graph.invoke(messages(), THREAD)
    assert len(reads) == 3  # The latest checkpoint, its ancestors, and their writes.
    assert sum(reads) < 15_000
    assert state == builder.compile(StatehouseSaver(statehouse)).get_state(THREAD).values
    assert len(state["messages"]) == 26


def test_a_turn_handles_only_its_new_messages(statehouse, monkeypatch):
    saver, other, turns = StatehouseSaver(statehouse), StatehouseSaver(statehouse), 20
    for _ in range(turns):
        ask(saver)
    ask(other)
    sizes = {"dumps_typed": 0, "loads_typed": 0}

    def count(name, data_of):
        function = getattr(JsonPlusSerializer, name)

        def counting(self, argument):
            result = function(self, argument)
            sizes[name] += len(data_of(argument, result))
            return result

        monkeypatch.setattr(JsonPlusSerializer, name, counting)

    reads = record_reads(monkeypatch)
    count("dumps_typed", lambda _, result: result[1])
    count("loads_typed", lambda argument, _: argument[1])
    messages = ask(saver)
    assert len(messages) == 2 * (turns + 2)
    assert all(0 < size < 30_000 for size in (*sizes.values(), *reads)), (sizes, reads)
    assert len(reads) == 1
    assert (
        messages == StatehouseSaver(statehouse).get_tuple(THREAD)[1]["channel_values"]["messages"]
    )


def test_a_listing_deserializes_each_message_about_once(statehouse, monkeypatch):
    saver = StatehouseSaver(statehouse)
    for _ in range(10):
        messages = ask(saver)
    sizes, loads_typed = [], JsonPlusSerializer.loads_typed

    def counting(self, value):
        sizes.append(len(value[1]))
        return loads_typed(self, value)

    monkeypatch.setattr(JsonPlusSerializer, "loads_typed", counting)
    assert len(list(saver.list(THREAD))) == 30
    # A message is also in a pending write, and a question in the run's input too.
    assert sum(sizes) < 3 * len(saver.serde.dumps_typed(messages)[1])


def test_editing_a_listed_checkpoint_changes_no_other(statehouse):
    rng, saver, expected = random.Random(0), StatehouseSaver(statehouse), []
    graph = chat(saver)
    for _ in range(10):
        graph.invoke({"messages": [new_message(rng) for _ in range(3)]}, THREAD)
    for saved in saver.list(THREAD):
        alone = saver.get_tuple(saved.config).checkpoint["channel_values"]
        expected.append(exactly(alone.get("messages", [])))
    for saved, original in zip(saver.list(THREAD), expected, strict=True):
        messages = saved.checkpoint["channel_values"].get("messages", [])
        assert exactly(messages) == original
        for _ in range(3 * len(messages)):
            edit(rng, messages)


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


def test_a_revoked_permission_applies_to_a_cached_thread(secure_cluster):
    with secure_cluster.client() as admin:
        secure_cluster.create_user("revoked", Grant.on("revocation/t", "read", "write"))
        url = secure_cluster.nodes[0].client_address
        credentials = secure_cluster.directory / "certs/revoked.toml"
        with StatehouseSaver(url, namespace="revocation", credentials=credentials) as saver:
            ask(saver)
            admin.auth.set_user("revoked", [])
            with pytest.raises(PermissionDeniedError):
                saver.get_tuple(THREAD)


@pytest.mark.slow
def test_a_run_that_outlives_a_recovery_reuses_no_chunk_of_the_old_cluster(tmp_path):
    def graph_of(saver, meanwhile):
        def answer(_):
            meanwhile()
            return {"messages": [AIMessage("answer")]}

        builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
        return builder.compile(saver)

    def recover():
        cluster.stop()
        shutil.rmtree(node.data)
        command = [*DAEMON, "recover", "--from", backup, "--new-cluster", "--data", node.data]
        command += ["--listen", node.client_address, "--peer-listen", node.peer_address]
        forking.run(command, check=True)
        cluster.start()
        # Another worker takes the thread to the same version, with other chunks.
        with StatehouseSaver(cluster.endpoints) as other:
            graph_of(other, list).invoke(
                {"messages": ["them" * 1000]}, THREAD, durability="sync", interrupt_before="*"
            )
        saver.close()  # Its client would refuse the new cluster. The next call opens another.

    with LocalCluster(tmp_path / "cluster", nodes=1) as cluster:
        node, backup = cluster.node(1), tmp_path / "backup"
        cluster.stop()
        shutil.copytree(node.data, backup)
        cluster.start()
        with cluster.client() as client:
            for number in range(5):  # So that the other worker's commits seem to be older.
                client.put("other", "key", number)
        with StatehouseSaver(cluster.endpoints) as saver:
            graph = graph_of(saver, recover)
            state = graph.invoke({"messages": ["ours" * 1000]}, THREAD, durability="sync")
        with StatehouseSaver(cluster.endpoints) as saver:
            assert graph_of(saver, list).get_state(THREAD).values == state


def test_a_restored_cluster_that_reuses_commit_numbers_is_not_mistaken(tmp_path):
    def put(saver, text):
        first = saver.put(THREAD, checkpoint_of("0", {"notes": [text]}), {}, {})
        saver.put_writes(first, [("notes", text)], "task")
        saver.put(first, checkpoint_of("1", {"text": text * 100}), {}, {})
        with Statehouse(cluster.endpoints) as client:
            return [(row.key, row.commit_ts) for row in client.scan_prefix("t", "")]

    def history(saver):
        config = {"configurable": THREAD["configurable"] | {"checkpoint_id": "1"}}
        return saver.get_delta_channel_history(config=config, channels=["notes"])["notes"]

    data, backup = tmp_path / "cluster/n1/data", tmp_path / "backup"
    with LocalCluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.stop()
        shutil.copytree(data, backup)
        cluster.start()
        with StatehouseSaver(cluster.endpoints) as saver:
            commits = put(saver, "lost")
            assert history(saver) == {"seed": ["lost"], "writes": [("task", "notes", "lost")]}
            cluster.stop()
            shutil.rmtree(data)
            backup.rename(data)
            cluster.start()
            with StatehouseSaver(cluster.endpoints) as other:
                assert put(other, "kept") == commits
            assert saver.get_tuple(THREAD).checkpoint["channel_values"] == {"text": "kept" * 100}
            assert history(saver) == {"seed": ["kept"], "writes": [("task", "notes", "kept")]}


@pytest.mark.parametrize("cache_bytes", [-1, "1 MiB", None])
def test_an_invalid_cache_size_is_rejected(url, cache_bytes):
    with pytest.raises(InvalidRequestError, match="cache_bytes"):
        StatehouseSaver(url, cache_bytes=cache_bytes)
