"""In every framework, a total is what the model reported, or is marked as a lower bound."""

import re

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import SummarizationMiddleware
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import Agent, DeferredToolRequests, ModelRetry, RunContext
from pydantic_ai.conversation import Conversation
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.usage import RequestUsage
from statehouse.conversations._threads.outlining import OutlineMemo, read_outline
from statehouse.integrations.claude import StatehouseSessionStore
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

from tests.fixtures import clients
from tests.helpers.console import Browser, get, running_console, text_of
from tests.helpers.outlines import check_outline

USAGE = {"input_tokens": 990, "output_tokens": 10, "total_tokens": 1000}
THREAD = {"configurable": {"thread_id": "t"}}
SESSION = {"project_key": "p", "session_id": "t"}


client = clients.async_beside_statehouse


def tokens_of(outline):
    return [(task.totals.tokens, task.totals.lacks_calls) for task in outline.tasks]


@pytest.mark.parametrize(
    ("message", "lacks_calls"),
    [
        (AIMessage("A fixed text"), False),
        (AIMessage("Streamed", response_metadata={"model_name": "gpt-5"}), True),
        (ToolMessage("Of a subagent without a saver", name="task", tool_call_id="1"), True),
    ],
)
def test_a_langgraph_message_without_usage(statehouse, message, lacks_calls):
    update = {"messages": [AIMessage("Plan", usage_metadata=USAGE), message]}
    builder = StateGraph(MessagesState).add_node("work", lambda _: update).add_edge(START, "work")
    builder.compile(StatehouseSaver(statehouse)).invoke({"messages": ["Work."]}, THREAD)
    assert tokens_of(check_outline(statehouse, "t")) == [(1000, lacks_calls)]


def test_the_call_that_writes_a_summary_is_missing(statehouse):
    model = GenericFakeChatModel(messages=(AIMessage("Ok", usage_metadata=USAGE) for _ in range(3)))
    summaries = SummarizationMiddleware(model, trigger=("messages", 3), keep=("messages", 1))
    agent = create_agent(model, middleware=[summaries], checkpointer=StatehouseSaver(statehouse))
    for question in ("First", "Second"):
        agent.invoke({"messages": [question]}, THREAD)
    assert tokens_of(check_outline(statehouse, "t")) == [(1000, False), (1000, True)]


async def test_pydantic_ai_tasks_are_whole_on_every_page(statehouse, client):
    def answer(messages, _):
        text = messages[-1].parts[-1].content
        part = ToolCallPart(text, {}) if text in ("delegate", "pay", "fail") else TextPart("Done.")
        return ModelResponse([part], usage=RequestUsage(input_tokens=990, output_tokens=10))

    async def delegate(context: RunContext) -> str:
        return (await Agent(FunctionModel(answer)).run("Help.", usage=context.usage)).output

    def fail() -> str:
        raise ModelRetry("No.")

    outputs = [str, DeferredToolRequests]
    agent = Agent(FunctionModel(answer), tools=[delegate, fail], output_type=outputs)
    agent.tool_plain(name="pay", requires_approval=True)(lambda: "paid")
    store, conversation = StatehouseConversationStore(client), Conversation(conversation_id="t")
    for text in ["fail", "delegate", *["pay"] * 11, "delegate", "pay"]:
        result = await agent.run(text, conversation=conversation)
        await store.save(result)
        if text == "pay":
            approval = result.output.build_results(approve_all=True)
            conversation = await store.load("t")
            await store.save(
                await agent.run(conversation=conversation, deferred_tool_results=approval)
            )
        conversation = await store.load("t")

    whole = check_outline(statehouse, "pydantic-ai/t")
    assert tokens_of(whole) == [(2000, index in (1, 13)) for index in range(15)]
    assert len(whole.failures) == 1
    paged, before = [], None
    while before or not paged:
        page = read_outline(
            statehouse, "pydantic-ai/t", whole.page.commit_ts, limit=2, before=before
        )
        paged, before = tokens_of(page) + paged, page.page.earlier
    assert paged == tokens_of(whole)


def prompt(content, **fields):
    return {"type": "user", "message": {"role": "user", "content": content}, **fields}


def claude_response(name, block=None):
    """Return the entries of a response of 5,000 tokens. The first has a provisional count."""
    parts = [
        ({"type": "thinking", "thinking": "Hm."}, 9, None),
        (block or {"type": "text", "text": "Done."}, 4000, "tool_use" if block else "end_turn"),
    ]
    entries = []
    for content, count, reason in parts:
        body = {"id": name, "model": "claude-opus-4-6", "content": [content], "stop_reason": reason}
        usage = {"input_tokens": 1000, "output_tokens": count}
        entries.append({"type": "assistant", "message": body | {"usage": usage}})
    return entries


async def test_a_claude_session_is_a_lower_bound_until_all_usage_is_stored(statehouse, client):
    store, memo = StatehouseSessionStore(client), OutlineMemo()

    async def tokens_after(*entries, **key):
        await store.append(SESSION | key, list(entries))
        return tokens_of(check_outline(statehouse, "claude/p/t", memo=memo))[0]

    first, last = claude_response("a")
    assert await tokens_after(prompt("Work."), first) == (1009, True)
    assert await tokens_after(last) == (5000, False)
    call = {"type": "tool_use", "id": "1", "name": "Agent", "input": {}}
    assert await tokens_after(*claude_response("b", call)) == (10_000, True)
    result = prompt([{"type": "tool_result", "tool_use_id": "1"}], toolUseResult={"agentId": "x"})
    assert await tokens_after(result) == (10_000, True)
    assert await tokens_after(*claude_response("c"), subpath="subagents/agent-x") == (15_000, False)
    await tokens_after(*claude_response("e"), *[prompt("Is it done?")] * 60)
    assert await tokens_after(*claude_response("d"), subpath="subagents/agent-x") == (25_000, False)


async def test_a_session_in_one_commit_has_its_picture(statehouse_server, client):
    entries = []
    for turn, length in enumerate((60, 9, 9, 1)):
        entries.append(prompt("Go on."))
        for number in range(length):
            entries += claude_response(f"{turn}-{number}")
    await StatehouseSessionStore(client).append(SESSION, entries)
    with running_console(statehouse_server.url) as address:
        page = get(Browser(address), f"/agent?id=claude/p/t&ns={client.namespace}")
    assert 'class="picture"' in page
    assert re.search(r"162 steps 395,000 tokens \$[\d.]+ estimated from list prices", text_of(page))
