"""Chats with the objects of the providers' SDKs, with the documented recipes, and with `forget`."""

import ast
from datetime import UTC, datetime
from inspect import CO_COROUTINE
from pathlib import Path

import anthropic
import openai
import pytest
from agents import Agent, ModelResponse, RunContextWrapper, Runner, Usage, function_tool
from agents.tracing import set_tracing_disabled
from openai.types.responses import ResponseFunctionToolCall
from statehouse._forget.model import Request
from statehouse._forget.procedure import forget, preview
from statehouse.conversations.filters import ThreadFilter
from statehouse.integrations.chat import AsyncChat, Chat
from statehouse.integrations.openai_agents import StatehouseSession

from statehouse import AsyncStatehouse, conversations
from tests.frameworks.quickstarts import OpenAIModel
from tests.helpers import markdown
from tests.helpers.chat_messages import FORMATS

DOCS = Path(__file__).parents[2] / "docs"


@pytest.fixture
async def client(statehouse):
    async with AsyncStatehouse() as client:
        yield client


async def run_recipe(page, marker, **names):
    """Run the example of a page that contains the marker, and return its variables."""
    snippets = markdown.snippets(page, (DOCS / page).read_text("utf-8"))
    (source,) = [snippet.code for snippet in snippets if marker in snippet.code]
    code = compile(source, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    result = eval(code, names)
    if code.co_flags & CO_COROUTINE:
        await result
    return names


def test_the_objects_of_the_sdks_are_stored_as_the_provider_sent_them(statehouse):
    completions, claude = FORMATS["openai-completions"][1], FORMATS["anthropic"][1]
    item = FORMATS["openai-responses"][2]
    blocks = anthropic.types.Message.construct(**claude).content
    assert isinstance(blocks[1], anthropic.types.ToolUseBlock)
    chat = Chat("ben", statehouse)
    chat.append(
        openai.types.chat.ChatCompletionMessage.model_validate(completions),
        ResponseFunctionToolCall.model_validate(item),
        {"role": "assistant", "content": blocks},
    )
    assert chat.messages() == [completions, item, claude]


async def test_the_step_of_an_openai_session_records_what_its_tools_read(client):
    class LooksFirst(OpenAIModel):
        async def get_response(self, system_instructions, input, *_, **options):
            if len(input) > 1:
                return await super().get_response(system_instructions, input[:1])
            fields = {"type": "function_call", "name": "look", "arguments": "{}", "call_id": "1"}
            return ModelResponse([ResponseFunctionToolCall(**fields)], Usage(), "r")

    @function_tool
    async def look(context: RunContextWrapper) -> str:
        return await context.context.get("map", "water")

    set_tracing_disabled(True)
    await client.put("map", "water", "north")
    session, agent = (
        StatehouseSession("s", client),
        Agent("Scout", tools=[look], model=LooksFirst()),
    )
    names = {"session": session, "agent": agent, "Runner": Runner}
    names = await run_recipe("integrations/openai-agents.md", "session.step()", **names)
    assert await session.get_items() == names["result"].to_input_list()
    (reader,) = (await conversations.impact(client, "map", "water")).readers
    assert (reader.agent_id, reader.steps[-1].tools) == ("openai-agents/s", ("look",))
    assert reader.answer.text == names["result"].final_output


@pytest.mark.parametrize("kind", [AsyncChat, StatehouseSession])
async def test_forget_erases_a_chat_and_reports_what_it_wrote(statehouse, client, kind):
    for user in ("u1", "u2"):
        async with kind(user, client, metadata={"user_id": user}).step() as step:
            step.put("notes", user, "a note")
            step.append({"role": "user", "content": f"secret of {user}"})
    request, now = Request(ThreadFilter(where=("user_id=u1",)), ()), datetime.now(UTC)
    confirmed = (await preview(client, request, now, lambda _: None)).threads
    options = {"confirmed": confirmed, "wait_s": 60, "actor": "test", "reason": "request"}
    report = await forget(client, request, now, lambda _: None, **options)
    assert [item.name for item in report.remaining] == ["notes/u1"]
    stored = str([event.to_dict() for event in statehouse.replay()])
    assert ("secret of u1" in stored, "secret of u2" in stored) == (False, True)
