"""`find_runs` gives each run of a session its own metadata, tokens and failures."""

from google.adk.events import Event
from google.genai import types
from pydantic_ai import Agent, ModelRetry
from pydantic_ai.conversation import Conversation
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.usage import RequestUsage
from statehouse.conversations import find_runs
from statehouse.integrations.claude import StatehouseSessionStore
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

from tests.fixtures import clients

client = clients.async_beside_statehouse


async def test_pydantic_ai(client):
    def answer(messages, _):
        asks_to_fail = messages[-1].parts[-1].content == "fail"
        part = ToolCallPart("fail", {}) if asks_to_fail else TextPart("Done.")
        return ModelResponse([part], usage=RequestUsage(input_tokens=990, output_tokens=10))

    def fail() -> str:
        raise ModelRetry("No.")

    agent, store = Agent(FunctionModel(answer), tools=[fail]), StatehouseConversationStore(client)
    conversation = Conversation(conversation_id="t")
    for text in ("hello", "fail"):
        await store.save(await agent.run(text, conversation=conversation))
        conversation = await store.load("t")
    assert [(run.status, run.input_tokens, run.tool_calls) for run in await find_runs(client)] == [
        ("completed", 990, ()),
        ("completed", 1980, (("fail", True),)),
    ]


async def test_claude(client):
    question = {"type": "user", "message": {"role": "user", "content": "Hello"}}
    usage = {"input_tokens": 1000, "output_tokens": 40}
    body = {"id": "a", "model": "m", "content": "Hi", "stop_reason": "end_turn", "usage": usage}
    error = {"id": "b", "content": [{"type": "text", "text": "API Error: 529 Overloaded"}]}
    for reply in ({"message": body}, {"message": error, "isApiErrorMessage": True}):
        entries = [question, {"type": "assistant", **reply}]
        await StatehouseSessionStore(client).append(
            {"project_key": "p", "session_id": "t"}, entries
        )
    assert [(run.status, run.error_type, run.output_tokens) for run in await find_runs(client)] == [
        ("completed", None, 40),
        ("failed", "API Error: 529", None),
    ]
    (tokens,) = (await find_runs(client))[0].to_dict()["tokens"]
    assert (tokens["input_tokens"], tokens["cache_read_tokens"]) == (1000, None)


async def test_google_adk(client):
    service = StatehouseSessionService(client)
    session = await service.create_session(app_name="shop", user_id="ada")
    text = types.Content(parts=[types.Part(text="Hello")])
    usage = types.GenerateContentResponseUsageMetadata(prompt_token_count=30)
    for name, metadata, reply in [
        ("1", {"release": "r1"}, {"content": text, "usage_metadata": usage}),
        ("2", None, {"error_code": "SAFETY", "error_message": "Ada said so"}),
    ]:
        run = {"invocation_id": name, "custom_metadata": metadata}
        await service.append_event(session, Event(author="user", content=text, **run))
        await service.append_event(session, Event(author="clerk", **reply, **run))
    runs = await find_runs(client)
    assert [(run.metadata, run.users, run.error_type, run.input_tokens) for run in runs] == [
        ({"release": "r1"}, ("ada",), None, 30),
        ({}, ("ada",), "SAFETY", None),
    ]
