"""Retention and the expiry of idle threads, compared with the frameworks' own state."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Annotated, TypedDict
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import pytest
from langchain_core.messages import HumanMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.message import add_messages
from langgraph.store.sqlite import SqliteStore
from langgraph.types import interrupt
from statehouse._client.session.session import Session
from statehouse.conversations import find_threads, read
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.forgetting import _expiry
from statehouse.forgetting._customer import procedure
from statehouse.forgetting._customer.request import Request
from statehouse.integrations._base.database import open_sqlite
from statehouse.integrations._base.importing import erasures
from statehouse.integrations._base.migration import Migration, RefusedError
from statehouse.integrations.importers.progress import with_progress
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._saver.writing import current
from statehouse.integrations.langgraph._transfer.importer.procedure import import_all
from statehouse.integrations.langgraph._transfer.importer.store import ItemImporter
from statehouse.integrations.langgraph._transfer.importer.threads import ThreadImporter

from statehouse import AsyncStatehouse, Statehouse
from tests.frameworks.support.conversation_data import ReversingCipher
from tests.frameworks.support.expiry_support import (
    Plain,
    ask,
    bot,
    config_of,
    expire,
    retention_runner,
)
from tests.helpers.waiting import TIMEOUT_S


def add_all(messages, writes):
    return add_messages(messages or [], [message for write in writes for message in write])


class Deltas(TypedDict):
    messages: Annotated[list, DeltaChannel(add_all, snapshot_frequency=7)]


def nested(state_type, saver):
    """A subgraph that keeps its own messages between calls."""
    inner = bot(state_type, True)

    async def call(state):
        result = await inner.ainvoke({"messages": state["messages"][-1:]})
        return {"messages": result["messages"][-1:]}

    builder = StateGraph(state_type).add_node("call", call, input_schema=state_type)
    return builder.add_edge(START, "call").compile(checkpointer=saver)


async def history_of(app, thread):
    return [state async for state in app.aget_state_history(config_of(thread))]


async def edit(app, thread):
    await ask(app, (await history_of(app, thread))[6].config, "edited")
    return thread


async def edit_and_return(app, thread):
    abandoned = (await history_of(app, thread))[0].config
    await edit(app, thread)
    for number in range(4):
        await ask(app, config_of(thread), f"branch {number}")
    await ask(app, abandoned, "back")
    return thread


async def regenerate(app, thread):
    await app.ainvoke(None, (await history_of(app, thread))[1].config)
    return thread


async def edit_a_copy(app, thread):
    await app.checkpointer.acopy_thread(thread, f"{thread} copy")
    await app.checkpointer.adelete_thread(thread)
    return await edit(app, f"{thread} copy")


async def copy_an_edit(app, thread):
    await edit(app, thread)
    await app.checkpointer.acopy_thread(thread, f"{thread} copy")
    await app.checkpointer.adelete_thread(thread)
    return f"{thread} copy"


async def roll_back(app, thread):
    await app.checkpointer.adelete_for_runs([f"{thread} 6"])
    return thread


async def edit_and_prune(app, thread):
    await edit(app, thread)
    await app.checkpointer.aprune([thread])
    return thread


async def lose_a_race(app, thread):
    """A concurrent run commits last, but its checkpoint's id is not the latest."""
    late = empty_checkpoint() | {"channel_values": {"messages": [HumanMessage("late")]}}
    parent = (await history_of(app, thread))[0].config
    await ask(app, config_of(thread), "winner")
    await app.checkpointer.aput(parent, late, {"source": "loop", "step": 99}, {})
    return thread


CASES = [
    *[(bot, Plain, change) for change in (regenerate, roll_back, lose_a_race)],
    *[(bot, Deltas, change) for change in (edit, edit_and_return, edit_a_copy, edit_and_prune)],
    *[(bot, Deltas, change) for change in (copy_an_edit, roll_back)],
    (nested, Deltas, edit),
]


@pytest.fixture
def with_retention(tmp_path, monkeypatch):
    return retention_runner(tmp_path, monkeypatch)


@pytest.mark.parametrize("protected_by", ["the saver", "the node alone"])
@pytest.mark.slow
def test_retention_keeps_the_latest_state_and_its_messages(
    with_retention, monkeypatch, protected_by
):
    if protected_by == "the node alone":  # The saver stores no seed again.
        monkeypatch.setattr(current, "seeds_of", AsyncMock(return_value=current.Seeds()))

    async def scenario(client, trim):
        expected = {}
        for build, kind, change in CASES:
            saver = StatehouseSaver(client, erase_on_delete=change is copy_an_edit)
            app, thread = build(kind, saver), f"{build.__name__} {kind.__name__} {change.__name__}"
            for turn in range(7):
                await ask(app, config_of(thread, run_id=f"{thread} {turn}"), f"question {turn}")
            thread = await change(app, thread)
            state = await app.aget_state(config_of(thread))
            expected[thread] = build, kind, [item.text for item in state.values["messages"]]
        await trim()
        for thread, (build, kind, texts) in expected.items():
            shown = (await read(client, thread)).messages
            assert [message.text for message in shown] == texts, thread
            app = build(kind, StatehouseSaver(client))
            assert (await ask(app, config_of(thread), "next"))[:-2] == texts, thread

    with_retention(scenario)


def test_retention_still_trims_what_no_latest_state_needs(with_retention):
    async def has_old_values(client, thread):
        events = client.replay(thread, prefix="langgraph/channel/")
        stored = [item.key async for event in events for item in event.operations if item.value]
        return len(stored) > len(await client.list_keys(thread, prefix="langgraph/channel/"))

    async def scenario(client, trim):
        saver = StatehouseSaver(client)
        for thread, kind in (("plain", Plain), ("pruned", Deltas), ("deleted", Deltas)):
            for turn in range(8):
                await ask(bot(kind, saver), config_of(thread), f"question {turn}")
        await saver.aprune(["pruned"])
        await saver.adelete_thread("deleted")
        assert await has_old_values(client, "pruned")
        await trim()
        for thread in ("plain", "pruned", "deleted"):
            assert not await has_old_values(client, thread), thread

    with_retention(scenario)


async def import_threads(client, file, importer=ThreadImporter, **options):
    with open_sqlite(file) as database:
        migration = Migration(database, with_progress, print, print, **options)
        await import_all(client, migration, [importer])
    (counts,) = migration.results
    assert not counts.skipped
    return counts


def test_an_import_is_repeated_after_retention(with_retention, tmp_path, monkeypatch):
    """Retention removes the erased versions, and the old values that a repeat would compare."""
    file = tmp_path / "bot.db"

    async def scenario(client, trim):
        with SqliteStore.from_conn_string(str(file)) as store:
            store.setup()
            for namespace in (("ada",), ("memories", "ada"), ("memories", "ben")):
                store.put(namespace, "card", {"number": 1})
        async with AsyncSqliteSaver.from_conn_string(str(file)) as official:
            for thread in ("erased", "grows", "grows"):
                await ask(bot(Plain, official), config_of(thread), "question")
            await import_threads(client, file)
            await import_threads(client, file, ItemImporter)
            for agent_id in ("erased", "store/ada"):
                await client.erase(agent_id, everything=True, remove=True, timeout=0)
            await client.erase("store/memories", prefix="ada/", timeout=0)
            await client.delete("store/memories", "ben/:card")
            switched = client.with_options(namespace="switched")
            await import_threads(switched, file)
            await ask(bot(Plain, StatehouseSaver(switched)), config_of("new"), "question")
            await switched.retention.set(versions=1)
            await trim()
            await ask(bot(Plain, official), config_of("grows"), "another")
            expected = await official.aget_tuple(config_of("grows"))
        threads = await import_threads(client, file)
        replays = Mock(wraps=erasures.replay_generations)
        monkeypatch.setattr(erasures, "replay_generations", replays)
        items = await import_threads(client, file, ItemImporter)
        replayed = [call.args[1] for call in replays.call_args_list]
        assert sorted(replayed) == ["store/ada", "store/memories"]
        assert (threads.erased, threads.deleted, items.erased, items.new) == (1, 0, 2, 1)
        assert await client.list_keys("erased") == await client.list_keys("store/ada") == []
        assert await client.list_keys("store/memories") == ["ben/:card"]
        assert await StatehouseSaver(client).aget_tuple(config_of("grows")) == expected
        with pytest.raises(RefusedError, match="an application has written"):
            await import_threads(switched, file)

    with_retention(scenario)


def test_retention_keeps_encrypted_imported_threads(with_retention, tmp_path):
    serde, file = EncryptedSerializer(ReversingCipher()), tmp_path / "checkpoints.db"

    async def scenario(client, trim):
        expected = {}
        async with AsyncSqliteSaver.from_conn_string(str(file)) as official:
            official.serde = serde
            for thread in ("linear", "edited", "continued"):
                for turn in range(5):
                    await ask(bot(Deltas, official), config_of(thread), f"question {turn}")
                if thread == "edited":
                    await edit(bot(Deltas, official), thread)
                expected[thread] = (await history_of(bot(Deltas, official), thread))[0].values
        await import_threads(client, file)
        app = bot(Deltas, StatehouseSaver(client, serde=serde))
        more = {"messages": [HumanMessage("more", id="more")]}
        expected["continued"] = await app.ainvoke(more, config_of("continued"))
        await trim()
        app = bot(Deltas, StatehouseSaver(client, serde=serde))
        for thread, values in expected.items():
            assert (await app.aget_state(config_of(thread))).values == values, thread

    with_retention(scenario)


async def test_imported_thread_is_idle_since_its_last_checkpoint(url, tmp_path):
    file = tmp_path / "checkpoints.db"
    async with AsyncSqliteSaver.from_conn_string(str(file)) as official:
        for thread in ("idle", "recent", "continued", "annotated"):
            await ask(bot(Plain, official), config_of(thread), "first")
        cutoff = datetime.now(UTC)
        await ask(bot(Plain, official), config_of("recent"), "second")
    async with AsyncStatehouse(url, namespace=uuid4().hex) as client:
        await client.put("annotated", "note", "written before the import")
        await import_threads(client, file)
        await ask(bot(Plain, StatehouseSaver(client)), config_of("continued"), "second")
        plan = await _expiry.preview(client, cutoff, ThreadFilter(), print, now=cutoff)
        spared = {thread.thread_id: reason for thread, reason in plan.spared}
        assert (plan.threads, spared) == ([], {"idle": "importing", "annotated": "active"})
        later = datetime.now(UTC) + timedelta(minutes=1)
        plan = await _expiry.preview(client, cutoff, ThreadFilter(), print, now=later)
        assert await expire(client, plan) == {"idle"}


async def test_a_thread_at_a_breakpoint_is_spared(url):
    async with AsyncStatehouse(url, namespace=uuid4().hex) as client:
        saver = StatehouseSaver(client)
        app = bot(Plain, saver)
        for name in ("done", "pruned", "resumed", "paused"):
            await ask(app, config_of(name), "first")
        for name in ("resumed", "paused"):
            await app.ainvoke({"messages": ["refund"]}, config_of(name), interrupt_before=["model"])
        await app.ainvoke(None, config_of("resumed"))
        await saver.aprune(["pruned"])
        cutoff = datetime.now(UTC)
        plan = await _expiry.preview(client, cutoff, ThreadFilter(), print)
        assert await expire(client, plan) == {"done", "pruned", "resumed"}
        assert (await app.aget_state(config_of("paused"))).next == ("model",)
        plan = await _expiry.preview(client, cutoff, ThreadFilter(), print, include_waiting=True)
        assert await expire(client, plan) == {"paused"}


async def test_a_filter_selects_the_same_threads_as_for_forget(url):
    runs = {
        "free": [{"user_id": "u1", "plan": "free"}],
        "upgraded": [{"user_id": "u2", "plan": "free"}, {"plan": "pro"}, {}],
        "other-name": [{"langfuse_user_id": "u1", "plan": "pro"}],
        "shared": [{"user_id": "u1", "plan": "free"}, {"user_id": "u3"}],
        "unreadable": [{"user_id": "u4", "plan": "free"}, {"plan": "pro"}],
    }
    async with AsyncStatehouse(url, namespace=uuid4().hex) as client:
        app = bot(Plain, StatehouseSaver(client))
        for thread, all_metadata in runs.items():
            for metadata in all_metadata:
                await ask(app, config_of(thread, **metadata), "Hi")
        await client.erase("unreadable", prefix="langgraph/", timeout=0)
        now = datetime.now(UTC)
        for condition, expiring, spared in [
            ("plan=free", {"free", "shared"}, {"unreadable": "uncertain"}),
            ("plan=pro", {"upgraded", "other-name"}, {"unreadable": "uncertain"}),
            ("user_id=u1", {"free", "other-name"}, {"shared": "shared"}),
        ]:
            thread_filter = ThreadFilter(where=(condition,))
            plan = await _expiry.preview(client, now, thread_filter, print, erase=True)
            assert {thread.agent_id for thread in plan.threads} == expiring
            assert {thread.agent_id: why for thread, why in plan.spared} == spared
            report = await procedure.preview(client, Request(thread_filter), now, print)
            assert {item.name for item in report.items} == {*expiring, *spared}


@pytest.mark.parametrize("is_nested", [False, True])
async def test_an_approval_beside_a_failed_task_is_spared(url, is_nested):
    def approve(state):
        if state["messages"][-1].text == "refund":
            interrupt("Refund?")

    async def fail(_):
        # An error cancels the other tasks, so it must come after the question.
        await asked.wait()
        raise RuntimeError("outage")

    def has_interrupt(state):
        inner = [task.state for task in state.tasks if task.state]
        return bool(state.interrupts) or any(map(has_interrupt, inner))

    class Saver(StatehouseSaver):
        async def aput_writes(self, config, writes, task_id, task_path=""):
            await super().aput_writes(config, writes, task_id, task_path)
            if "approve" in task_path:
                asked.set()

    builder = StateGraph(Plain).add_node(approve).add_node(fail)
    builder.add_edge(START, "approve").add_edge(START, "fail")
    if is_nested:
        builder = StateGraph(Plain).add_node("inner", builder.compile()).add_edge(START, "inner")
    async with AsyncStatehouse(url, namespace=uuid4().hex) as client, asyncio.timeout(TIMEOUT_S):
        app = builder.compile(checkpointer=Saver(client))
        for thread in ("refund", "hello"):
            asked = asyncio.Event()
            with pytest.raises(RuntimeError, match="outage"):
                await ask(app, config_of(thread), thread)
            state = await app.aget_state(config_of(thread), subgraphs=True)
            assert has_interrupt(state) == (thread == "refund")
        assert {thread.status for thread in await find_threads(client)} == {"failed"}

        cutoff = datetime.now(UTC)
        plan = await _expiry.preview(client, cutoff, ThreadFilter(), print)
        assert [(thread.agent_id, why) for thread, why in plan.spared] == [("refund", "waiting")]
        assert await expire(client, plan) == {"hello"}
        plan = await _expiry.preview(client, cutoff, ThreadFilter(), print, include_waiting=True)
        assert await expire(client, plan) == {"refund"}


def test_an_erasing_expiry_makes_two_calls_for_each_thread(url, monkeypatch):
    with Statehouse(url, namespace=uuid4().hex) as client:
        builder = StateGraph(MessagesState).add_node("bot", lambda _: None).add_edge(START, "bot")
        graph = builder.compile(StatehouseSaver(client))
        for number in range(30):
            graph.invoke({"messages": ["Hi"]}, {"configurable": {"thread_id": f"t{number}"}})
        calls, retry_state = [], Session.retry_state

        def counting(session, name, **options):
            calls.append(name)
            return retry_state(session, name, **options)

        monkeypatch.setattr(Session, "retry_state", counting)
        plan = _expiry.preview(client, datetime.now(UTC), ThreadFilter(), len, erase=True)
        _expiry.expire(client, plan, len, wait_s=0, actor="test", reason="idle")
        assert 60 < len(calls) < 90  # One looks for the application's own keys, and one erases.
        assert client.list_agents() == []
