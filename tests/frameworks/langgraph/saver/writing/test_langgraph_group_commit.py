"""With asyncio, a checkpoint commits the results of the tasks that it applies."""

import asyncio
from uuid import uuid4

import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.base import create_checkpoint, empty_checkpoint
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._saver.writing import writer

from statehouse import StaleOwnerError, Statehouse, conversations

THREAD = {"configurable": {"thread_id": "t", "checkpoint_ns": ""}}


@pytest.fixture
def client(url):
    with Statehouse(url, namespace=f"test-{uuid4()}") as client:
        yield client


@pytest.fixture
async def saver(client):
    async with StatehouseSaver(client) as saver:
        yield saver


@pytest.fixture
async def parent(saver):
    return await put(saver, THREAD, "input")


def put(saver, config, source="loop"):
    checkpoint = create_checkpoint(empty_checkpoint(), None, 0)
    return saver.aput(config, checkpoint, {"source": source, "step": 0}, {})


def put_writes(saver, config, node="a", writes=(("log", 1),)):
    return saver.aput_writes(config, writes, f"task-{node}", f"~__pregel_pull, {node}")


def reasons(client):
    return [event.metadata.reason for event in client.replay("t")]


def node_replying(text):
    async def node(_state):
        return {"messages": [AIMessage(text)]}

    return node


async def test_a_reason_has_no_text_from_the_metadata(client, saver):
    """The saver's reasons outlast an erasure."""
    config = THREAD | {"metadata": {"source": "mail from Ada", "step": "her refund"}}
    await saver.aput(config, create_checkpoint(empty_checkpoint(), None, 0), {}, {})
    assert reasons(client) == ["checkpoint"]


async def test_a_step_is_one_commit_with_the_same_history(client, saver):
    graph = StateGraph(MessagesState).add_edge(START, "plan")
    graph.add_sequence([("plan", node_replying("plan")), ("answer", node_replying("answer"))])
    app = graph.compile(checkpointer=saver)
    await app.ainvoke({"messages": ["question"]}, THREAD, durability="sync")
    assert reasons(client) == [
        "input step -1",
        "node __start__ completed; loop step 0, next: plan",
        "node plan completed; loop step 1, next: answer",
        "node answer completed; loop step 2",
    ]
    history = [state async for state in app.aget_state_history(THREAD)]
    assert [len(state.values["messages"]) for state in history] == [3, 2, 1, 0]
    results = [task.result["messages"] for state in history[1:3] for task in state.tasks]
    assert [message.text for (message,) in results] == ["answer", "plan"]
    for step in conversations.read(client, "t").steps:
        # A fork at a step's commit has its message, and no later one.
        client.fork("t", step.id, at=step.commit_ts)
        state = await app.aget_state({"configurable": {"thread_id": step.id}})
        assert [state.values["messages"][-1].text] == [message.text for message in step.messages]


async def test_a_commit_decodes_to_all_the_steps_that_it_applies(client, saver):
    graph = StateGraph(MessagesState)
    for name in "ab":
        graph.add_node(name, node_replying(name)).add_edge(START, name)
    await graph.compile(checkpointer=saver).ainvoke({"messages": []}, THREAD, durability="sync")
    *_, last = events = list(client.replay("t"))
    assert "completed; loop step 1" in last.metadata.reason
    steps = conversations.decode_commits(client, "t", events)[last.commit_ts].steps
    assert [(step.name, step.messages[0].text) for step in steps] == [("a", "a"), ("b", "b")]


async def test_a_step_that_used_the_store_keeps_its_own_commit(client, saver):
    async def recall(_state, *, store):
        await store.aget(("ada",), "key")
        return {"messages": ["recalled"]}

    graph = StateGraph(MessagesState).add_node(recall).add_edge(START, "recall")
    async with StatehouseStore(client) as store:
        await store.aput(("ada",), "key", {})
        app = graph.compile(checkpointer=saver, store=store)
        await app.ainvoke({"messages": []}, THREAD, durability="sync")
    assert sorted(reasons(client)[-2:]) == ["loop step 1", "node recall completed"]


@pytest.mark.parametrize(
    ("writes", "source"),
    [
        ([("log", 1), ("__interrupt__", "why")], "loop"),
        ([("log", b"x" * 300_000)], "loop"),
        ([("log", 1)], "update"),
    ],
    ids=["interrupt", "large", "not applied"],
)
async def test_other_writes_keep_their_own_commit(client, saver, parent, writes, source):
    await asyncio.gather(put_writes(saver, parent, writes=writes), put(saver, parent, source))
    assert len(reasons(client)) == 3
    pending_writes = (await saver.aget_tuple(parent)).pending_writes
    assert {channel: value for _, channel, value in pending_writes} == dict(writes)


async def test_results_beyond_the_limits_of_a_transaction_are_all_stored(saver, parent):
    small = [put_writes(saver, parent, f"small{number}") for number in range(1100)]
    large = [put_writes(saver, parent, number, [("log", b"x" * 200_000)]) for number in range(20)]
    await asyncio.gather(*large, *small, put(saver, parent))
    assert len((await saver.aget_tuple(parent)).pending_writes) == 1120


async def test_the_first_result_of_a_task_wins(saver, parent):
    results = [put_writes(saver, parent, writes=[("log", value)]) for value in (1, 2)]
    await asyncio.gather(*results, put(saver, parent))
    assert (await saver.aget_tuple(parent)).pending_writes == [("task-a", "log", 1)]


async def test_a_run_that_resumes_at_once_sees_the_results_of_a_cancelled_one(saver, parent):
    """LangGraph does not wait for a result that it submits while the run is being cancelled."""
    _, saved = await asyncio.gather(put_writes(saver, parent), saver.aget_tuple(THREAD))
    assert saved.pending_writes == [("task-a", "log", 1)]


async def test_a_conflicting_checkpoint_is_retried_with_its_results(client, saver, parent):
    async with StatehouseSaver(client) as other:
        await put(other, parent)
    await asyncio.gather(put_writes(saver, parent), put(saver, parent))
    assert reasons(client)[2:] == ["node a completed; loop step 0"]
    assert (await saver.aget_tuple(parent)).pending_writes == [("task-a", "log", 1)]


@pytest.mark.parametrize("error", [RuntimeError, asyncio.CancelledError])
async def test_results_are_stored_if_their_checkpoint_is_not(saver, parent, monkeypatch, error):
    async def failing_commit(_client, _plan, begin, *_):
        _, results = begin()
        assert results
        await asyncio.sleep(0)
        raise error

    monkeypatch.setattr(writer, "commit", failing_commit)
    calls = put_writes(saver, parent), put(saver, parent)
    writes_result, failure = await asyncio.gather(*calls, return_exceptions=True)
    assert writes_result is None
    assert isinstance(failure, error)
    assert (await saver.aget_tuple(THREAD)).pending_writes == [("task-a", "log", 1)]


async def test_the_owner_of_a_thread_does_not_commit_the_results_of_others(saver, parent):
    async with saver.aclaim("t") as owner:
        calls = put_writes(saver, parent), put(owner, parent)
        error, _ = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(error, StaleOwnerError)
    assert (await saver.aget_tuple(parent)).pending_writes == []


async def test_waiting_results_are_sent_when_a_subgraph_starts(saver, parent, monkeypatch):
    """The conversation view assigns a subgraph's commits to its calls by their order."""
    monkeypatch.setattr(writer, "commit", lambda *_: asyncio.Event().wait())
    blocked_put = asyncio.create_task(put(saver, parent))
    result = asyncio.create_task(put_writes(saver, parent))
    await asyncio.sleep(0)
    await saver.aget_tuple({"configurable": {"thread_id": "t", "checkpoint_ns": "inner"}})
    await result
    blocked_put.cancel()
    assert (await saver.aget_tuple(parent)).pending_writes == [("task-a", "log", 1)]
