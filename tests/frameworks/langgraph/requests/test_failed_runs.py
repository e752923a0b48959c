"""What a run that fails or is cancelled stores of its model calls."""

import asyncio

import pytest
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessageChunk
from langchain_core.outputs import ChatGenerationChunk
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._decoder.requests import read_step_record

from statehouse import AsyncStatehouse, conversations
from tests.frameworks.support.model_requests_support import config_of


class Stalling(BaseChatModel):
    _llm_type = "stalling"

    def _generate(self, *_, **__):
        raise NotImplementedError

    async def _astream(self, *_, **__):
        yield ChatGenerationChunk(message=AIMessageChunk("Your refund is"))
        await asyncio.Event().wait()


def graph_of(node):
    return StateGraph(MessagesState).add_node("node", node).add_edge(START, "node")


def is_stored(client, text):
    return any(page.matches for page in client.find_text(text, history=True))


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_cancelled_run_that_commits_at_its_exit_keeps_its_call(statehouse, is_nested):
    async def answer(state, store):
        await store.aget(("policy",), "limit")
        return {"messages": [await Stalling().ainvoke(state["messages"])]}

    async def turn():
        options = {"stream_mode": "messages", "durability": "exit", "subgraphs": True}
        async for _ in graph.astream({"messages": ["Refund?"]}, config_of(), **options):
            has_streamed.set()

    has_streamed = asyncio.Event()
    async with AsyncStatehouse() as client:
        store = StatehouseStore(client)
        await store.aput(("policy",), "limit", {"amount": 100})
        builder = graph_of(graph_of(answer).compile() if is_nested else answer)
        graph = builder.compile(StatehouseSaver(client, record_requests=True), store=store)
        task = asyncio.create_task(turn())
        await has_streamed.wait()
        task.cancel()
        await asyncio.wait([task])
    assert is_stored(statehouse, "Your refund is")
    paths = conversations.list_paths(statehouse, "t")
    steps = [
        step for path in paths for step in conversations.read(statehouse, "t", path=path).steps
    ]
    calls = [call for step in steps for call in read_step_record(statehouse, "t", step).calls]
    assert [reply.message.text for call in calls for reply in call.replies()] == ["Your refund is"]
    # `forget` finds the requests that may quote a memory by its readers.
    readers = conversations.impact(statehouse, "store/policy", ":limit").readers
    assert {reader.agent_id for reader in readers} == {"t"}
