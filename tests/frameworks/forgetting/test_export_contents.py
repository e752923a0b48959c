"""A customer's copy has every field of her messages, and her uploads as bytes."""

import base64
import json
from uuid import uuid4

import pytest
from google.adk.events import Event, EventActions
from google.genai import types
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, ToolMessage
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import messages as pydantic_messages
from statehouse.forgetting import export_customer
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import AsyncStatehouse
from tests.fixtures import clients

ADA = {"user_id": "ada"}


class Markers:
    """Makes values that occur nowhere else, and remembers the form that a copy must have."""

    def __init__(self):
        self.planted = {}

    def __call__(self, field):
        self.planted[field] = uuid4().hex
        return self.planted[field]

    def bytes(self, field, size=48):
        # Its base64 is the same in the alphabet for URLs, which some frameworks use.
        self.planted[field] = uuid4().hex * (size // 24)
        return base64.b64decode(self.planted[field])

    def base64(self, field, size=48):
        return base64.b64encode(self.bytes(field, size)).decode()


client = clients.in_new_namespace


@pytest.fixture
async def async_client(url, client):
    async with AsyncStatehouse(url, namespace=client.namespace) as async_client:
        yield async_client


@pytest.fixture
def mark():
    return Markers()


@pytest.fixture
def missing(async_client, mark, tmp_path):
    async def missing(metadata=ADA, **decisions):
        await export_customer(async_client, tmp_path / "copy", metadata=metadata, **decisions)
        copy = (tmp_path / "copy").read_text("utf-8")
        assert "foreign" not in copy
        return [field for field, marker in mark.planted.items() if marker not in copy]

    return missing


class State(MessagesState):
    scan: bytes


@pytest.mark.parametrize("durability", ["sync", "exit"])
async def test_langgraph(client, mark, missing, durability):
    def upload(name):
        return HumanMessage([{"type": "file", "base64": mark.base64(name)}], id="upload")

    question = HumanMessage(
        [
            {"type": "text", "text": mark("text"), "extras": {"note": mark("extras")}},
            {"type": "file", "base64": mark.base64("large file", 3_000_000)},
            {"type": "audio", "base64": mark.base64("audio"), "mime_type": mark("mime type")},
            {"type": "video", "url": mark("video")},
            {"type": "image", "base64": mark.base64("image"), "mime_type": "image/png"},
            {"type": "file", "file": {"filename": mark("filename"), "file_id": mark("file id")}},
            {"type": "media", "data": mark.bytes("raw bytes")},
        ],
        id=mark("id"),
        name=mark("name"),
        additional_kwargs={"form": {"address": mark("additional_kwargs")}},
        own_field=mark("own field"),
    )
    replies = [
        AIMessage(
            [{"type": "reasoning", "reasoning": mark("reasoning")}],
            tool_calls=[{"name": mark("tool"), "args": {"q": mark("args")}, "id": mark("call")}],
            invalid_tool_calls=[{"name": "f", "args": mark("bad args"), "error": mark("error")}],
            additional_kwargs={"audio": {"data": mark.base64("spoken answer")}},
            response_metadata={"note": mark("response_metadata")},
        ),
        ToolMessage(mark("result"), tool_call_id="1", artifact={"pdf": mark.bytes("artifact")}),
    ]
    builder = StateGraph(State).add_node("bot", lambda _: None).add_edge(START, "bot")
    graph = builder.compile(StatehouseSaver(client))
    for update in (
        {"messages": [question, *replies], "scan": mark.bytes("state")},
        {"messages": [upload("replaced upload")]},
        {"messages": [upload("removed upload")]},
        {"messages": [RemoveMessage("upload")]},
    ):
        graph.invoke(update, {"configurable": {"thread_id": "t", **ADA}}, durability=durability)
    assert await missing() == []


async def test_a_chat_in_the_formats_of_the_providers(client, mark, missing):
    def source(name):
        return {"type": "base64", "media_type": "application/pdf", "data": mark.base64(name)}

    completions = [
        {"type": "input_audio", "input_audio": {"data": mark.base64("audio"), "format": "wav"}},
        {"type": "file", "file": {"filename": mark("filename"), "file_data": mark.base64("file")}},
    ]
    anthropic = [
        {"type": "tool_result", "content": [{"type": "document", "source": source("result")}]},
        {"type": "document", "title": mark("title"), "source": source("document")},
    ]
    chat = Chat("t", client, metadata=ADA)
    chat.append(
        {"role": "user", "content": completions, "name": mark("name"), "rating": mark("extra")},
        {"role": "assistant", "content": mark("text"), "audio": {"data": mark.base64("spoken")}},
        {"role": "user", "content": anthropic},
        {"role": "user", "content": [{"video": {"source": {"bytes": mark.base64("Bedrock")}}}]},
        {"role": "user", "parts": [{"inlineData": {"data": mark.base64("Google")}}]},
        {"role": "user", "parts": [{"type": "file", "url": mark("AI SDK")}], "id": mark("id")},
    )
    chat.pop()
    with chat.step(reason=mark("reason")) as step:
        step.append({"role": "assistant", "content": "Refunded."})
    client.put("chat/t", "upload", mark.bytes("own key"))
    assert await missing() == []


async def test_openai_agents(async_client, mark, missing):
    from statehouse.integrations.openai_agents import StatehouseSession

    file = {"type": "input_file", "filename": mark("filename"), "file_data": mark.base64("file")}
    text = {"type": "output_text", "text": mark("text"), "annotations": [{"url": mark("cited")}]}
    await StatehouseSession("t", async_client, metadata=ADA).add_items(
        [
            {"role": "user", "content": [file]},
            {"type": "message", "role": "assistant", "id": mark("id"), "content": [text]},
            {"type": "image_generation_call", "result": mark.base64("image")},
            {"type": "mcp_approval_response", "approve": False, "reason": mark("reason")},
            {"type": "a_later_type", "value": mark("unknown item")},
        ]
    )
    assert await missing() == []


async def test_google_adk(async_client, mark, missing):
    from statehouse.integrations.google_adk import StatehouseSessionService

    service = StatehouseSessionService(async_client)
    state = {"city": mark("initial state"), "app:orders": "foreign"}
    session = await service.create_session(app_name="shop", user_id="ada", state=state)
    audio = types.Blob(mime_type="audio/wav", data=mark.bytes("audio"), display_name=mark("name"))
    parts = [
        types.Part(text=mark("text")),
        types.Part(inline_data=audio),
        types.Part(file_data=types.FileData(file_uri=mark("file"), mime_type="application/pdf")),
    ]
    event = Event(
        author="user",
        invocation_id=mark("invocation"),
        branch=mark("branch"),
        content=types.Content(role="user", parts=parts),
        custom_metadata={"form": {"address": mark("metadata")}, "api_key": "foreign"},
        actions=EventActions(
            state_delta={"city": mark("state"), "app:orders": "foreign"},
            artifact_delta={mark("artifact"): 1},
        ),
    )
    await service.append_event(session, event)
    assert await missing(omit=["google-adk/shop"]) == []


async def test_pydantic_ai(async_client, mark, missing):
    from pydantic_ai import Conversation
    from statehouse.integrations.pydantic_ai import StatehouseConversationStore

    def pdf(name):
        return pydantic_messages.BinaryContent(mark.bytes(name), media_type="application/pdf")

    content = [
        mark("text"),
        pdf("file"),
        pydantic_messages.AudioUrl(f"https://{mark('url')}/a.mp3"),
    ]
    result = pydantic_messages.ToolReturnPart("f", mark("result"), metadata=mark("tool metadata"))
    messages = [
        pydantic_messages.ModelRequest(
            [pydantic_messages.UserPromptPart(content), result],
            instructions=mark("instructions"),
            metadata={"address": mark("metadata"), "api_key": "foreign"},
        ),
        pydantic_messages.ModelResponse(
            [pydantic_messages.FilePart(pdf("generated file"))],
            provider_details={"note": mark("provider details")},
        ),
    ]
    store = StatehouseConversationStore(async_client)
    await store.save(Conversation(messages=messages, conversation_id="t"))
    await store.update("t", metadata=ADA)
    assert await missing() == []


async def test_claude(async_client, mark, missing):
    from statehouse.integrations.claude import StatehouseSessionStore

    document = {"type": "document", "source": {"type": "base64", "data": mark.base64("file")}}
    entry = {
        "type": "user",
        "uuid": mark("uuid"),
        "message": {"role": "user", "content": [document, {"type": "text", "text": mark("text")}]},
        "toolUseResult": {"file": mark("tool result")},
    }
    store = StatehouseSessionStore(async_client)
    await store.append({"project_key": "p", "session_id": str(uuid4())}, [entry])
    assert await missing({"project_key": "p"}) == []


def test_an_upload_is_not_repeated_in_each_line(client, mark, tmp_path):
    upload = {"role": "user", "content": [{"type": "file", "data": mark.base64("file")}]}
    Chat("t", client, metadata=ADA).append(upload)
    export_customer(client, tmp_path / "copy", metadata=ADA)
    lines = map(json.loads, (tmp_path / "copy").read_text("utf-8").splitlines())
    assert [line["messages"][0].get("stored") for line in lines] == [upload, None]
