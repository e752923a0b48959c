"""What earlier releases pruned stays usable, and erasures of long threads report what happened."""

from dataclasses import replace
from datetime import UTC, datetime
from typing import Annotated, TypedDict
from unittest.mock import patch

import pytest
from langchain_core.messages import HumanMessage, RemoveMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.message import _messages_delta_reducer
from statehouse._client.calls import erasure
from statehouse.cli.main import run
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.errors import LostValueError
from statehouse.forgetting import _expiry
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._saver.writing import base, current
from statehouse_server.core.limits import ERASURE_ROWS_MAX

from statehouse import AsyncStatehouse, conversations
from tests.frameworks.support.expiry_support import config_of, expire, retention_runner
from tests.frameworks.support.official_databases import Target
from tests.frameworks.support.pruning_support import HookedSaver, old_erasing_prune

CHUNKS = "langgraph/channel//messages/"


class Deltas(TypedDict):
    messages: Annotated[list, DeltaChannel(_messages_delta_reducer, snapshot_frequency=3)]


class Thread:
    """A conversation in which each turn adds one message that fills a chunk."""

    def __init__(self, client, name="t", *, kind=Deltas, turns=6):
        self.client, self.name, self.config = client, name, config_of(name, user_id="ada")
        self.builder = StateGraph(kind).add_node("bot", lambda _: None).add_edge(START, "bot")
        self.saver, self.texts = HookedSaver(client), []
        for _ in range(turns):
            self.turn()

    def turn(self):
        self.texts.append(f"parcel {len(self.texts)}".ljust(2500, "."))
        update = {"messages": [HumanMessage(self.texts[-1], id=str(len(self.texts)))]}
        state = self.builder.compile(self.saver).invoke(update, self.config, durability="sync")
        assert [message.text for message in state["messages"]] == self.texts

    def loaded(self, saver=None, name=None):
        graph = self.builder.compile(saver or StatehouseSaver(self.client))
        return [
            item.text for item in graph.get_state(config_of(name or self.name)).values["messages"]
        ]

    def shown(self):
        return [message.text for message in conversations.read(self.client, self.name).messages]

    def chunks(self):
        return {row.key: row.value for row in self.client.scan_prefix(self.name, CHUNKS)}


@pytest.fixture
def eraser(statehouse):
    return StatehouseSaver(statehouse, erase_on_delete=True)


def store_a_copy_that_does_not_fit(thread):
    """Run a turn that stores the seed as it was cut before a prune, as 0.9.0 could."""
    old_chunks, read_seeds = thread.chunks(), base._read_seeds
    old_erasing_prune(thread.client, thread.name)
    assert len(thread.chunks()) < len(old_chunks)

    async def with_old_chunks(*arguments):
        seeds = await read_seeds(*arguments) or current.Seeds()
        return replace(seeds, restored={"messages"}, chunks=old_chunks)

    with patch.object(base, "_read_seeds", with_old_chunks):
        thread.turn()
    thread.saver = StatehouseSaver(thread.client)


def test_a_thread_with_a_copy_of_its_seed_that_does_not_fit_loads(statehouse, tmp_path):
    thread, target = Thread(statehouse), Target(tmp_path / "copy.db", is_sqlite=True)
    store_a_copy_that_does_not_fit(thread)
    assert thread.loaded() == thread.shown() == thread.texts
    assert target.export()[0] == 0
    with target.saver() as official:
        assert thread.loaded(official) == thread.texts
    for _ in range(3):
        thread.turn()


def test_a_seed_that_does_not_decode_is_reported(statehouse):
    thread = Thread(statehouse)
    store_a_copy_that_does_not_fit(thread)
    copied_at = min(
        row.commit_ts
        for row in statehouse.scan_prefix("t", "langgraph/checkpoint/")
        if "restored_seeds" in row.value
    )
    statehouse.erase("t", prefix=CHUNKS, before=copied_at, timeout=0)
    with pytest.raises(LostValueError, match=r"thread t: channel messages .* does not decode"):
        thread.loaded()


@pytest.mark.parametrize("kind", [Deltas, MessagesState])
def test_chunks_that_do_not_decode_give_a_typed_error(statehouse, kind):
    thread = Thread(statehouse, kind=kind, turns=3)
    records = statehouse.scan_prefix("t", "langgraph/checkpoint/")
    with statehouse.begin_transaction() as tx:
        for row in [*records, statehouse.get_state("t", "langgraph/newest/")]:
            tx.write("t", row.key, row.value)
        for key, chunk in thread.chunks().items():
            tx.write("t", key, chunk[:100])
    graph = thread.builder.compile(thread.saver)
    for point in ({}, {"checkpoint_id": records[-1].value["id"]}):
        with pytest.raises(LostValueError, match=r"thread t: channel messages .* does not decode"):
            graph.get_state({"configurable": {"thread_id": "t", **point}})


@pytest.mark.parametrize("kind", [Deltas, MessagesState])
def test_a_fork_from_a_step_of_a_pruned_thread_is_listed_and_found(statehouse, kind):
    thread = Thread(statehouse, kind=kind, turns=4)
    old_erasing_prune(statehouse, "t")
    statehouse.fork("t", "fork", at=conversations.read(statehouse, "t").steps[-1].commit_ts)
    assert thread.loaded(name="fork") == thread.texts
    assert statehouse.get_attributes("fork")["user_id"] == ["ada"]
    listed = {item.thread_id for item in conversations.find_threads(statehouse)}
    pages = statehouse.tooling.find_agents_with_text("parcel")
    assert listed == {agent.agent_id for page in pages for agent in page.agents} == {"t", "fork"}


def test_messages_are_shown_once_if_only_the_copy_of_a_seed_is_trimmed(tmp_path, monkeypatch):
    async def scenario(client, trim):
        builder = StateGraph(Deltas).add_node("bot", lambda _: None).add_edge(START, "bot")
        graph = builder.compile(StatehouseSaver(client))

        async def write(config, *updates):
            for update in updates:
                message = HumanMessage(update, id=update) if isinstance(update, str) else update
                await graph.ainvoke({"messages": [message]}, config)

        await write(config_of("t"), *"abcd")
        # The copy keeps retention from trimming the seed that it inherits.
        await graph.checkpointer.acopy_thread("t", "copy")
        early = (await graph.aget_state(config_of("copy"))).config
        await write(config_of("copy"), RemoveMessage("a"), "e")
        await write(early, "f")
        latest = await graph.aupdate_state(config_of("copy"), {"messages": [RemoveMessage("b")]})
        assert "messages" in (await graph.checkpointer.aget(latest))["channel_values"]
        await trim()
        shown = await conversations.read(client, "copy")
        assert [message.text for message in shown.messages] == list("acdf")

    retention_runner(tmp_path, monkeypatch)(scenario)


# -- Reports


@pytest.fixture
def long_copy(statehouse):
    """The thread "t", with a copy that takes many steps to erase."""
    thread = Thread(statehouse, turns=1)
    thread.saver.copy_thread("t", "copy")
    thread.config = config_of("copy", user_id="ada")
    thread.turn()
    with statehouse.begin_transaction() as tx:
        for number in range(7 * ERASURE_ROWS_MAX):
            tx.write("copy", f"langgraph/channel//log/{number:06}", b"\xa6parcel")


def has_text(client):
    return any(
        "parcel" in repr(item.value) for event in client.replay() for item in event.operations
    )


@pytest.mark.usefixtures("long_copy")
def test_a_thread_with_a_long_copy_is_deleted(statehouse, eraser):
    eraser.delete_thread("copy")
    eraser.delete_thread("t")
    assert not has_text(statehouse)
    assert statehouse.list_agents() == []


@pytest.mark.slow
@pytest.mark.usefixtures("long_copy")
@pytest.mark.parametrize("command", ["erase t --all --forks", "forget user_id=ada --yes"])
def test_a_command_reports_a_long_copy_as_erased(statehouse, capsys, command):
    code = run([*command.split(), "--reason", "test"])
    output = "".join(capsys.readouterr())
    assert code == 0, output
    assert "remains" not in output
    assert not has_text(statehouse)


@pytest.mark.usefixtures("long_copy")
async def test_expiry_reports_a_long_copy_as_erased():
    async with AsyncStatehouse() as client:
        plan = await _expiry.preview(client, datetime.now(UTC), ThreadFilter(), print, erase=True)
        assert await expire(client, plan) == {"t", "copy"}
        assert await client.list_agents() == []


@pytest.mark.usefixtures("long_copy")
def test_a_write_to_a_copy_during_the_erasure_is_reported(statehouse, monkeypatch):
    erase_agent = erasure._erase_agent

    async def written_afterwards(*arguments):
        erased = await erase_agent(*arguments)
        if erased.agent == "copy":
            statehouse.put("copy", f"{CHUNKS}000000", b"late")
        return erased

    monkeypatch.setattr(erasure, "_erase_agent", written_afterwards)
    (copy,) = statehouse.erase("t", everything=True, forks=True, timeout=0).remaining
    assert not has_text(statehouse)
    assert (copy.agent, copy.key_count) == ("copy", 1)
    assert "written again" in copy.advice
