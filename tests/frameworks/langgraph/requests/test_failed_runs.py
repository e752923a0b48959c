"""What a run that fails or is cancelled stores: its model calls, and no key from a URL."""

import asyncio
import socket
import urllib.request
from contextlib import suppress

import httpx
import pytest
import requests
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessageChunk
from langchain_core.outputs import ChatGenerationChunk
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._decoder.requests import read_step_record

from statehouse import AsyncStatehouse, conversations
from tests.frameworks.support.model_requests_support import config_of

KEY = "madeupkey4f9c2b7e"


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


@pytest.fixture
def closed_url():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{unused.getsockname()[1]}/send"


def unavailable(url):
    transport = httpx.MockTransport(lambda _: httpx.Response(503))
    with httpx.Client(transport=transport) as http:
        http.get(url).raise_for_status()


def with_requests(url):
    with requests.Session() as session:
        session.trust_env = False
        session.get(url)


def quoted(url):
    try:
        unavailable(url)
    except httpx.HTTPError as error:
        raise RuntimeError(f'"send" failed: {error!r}') from None


def in_a_group(url):
    errors = []
    try:
        unavailable(url)
    except httpx.HTTPError as error:
        errors.append(error)
    raise ExceptionGroup(f"could not send: {errors[0]}", errors)


FAILURES = {
    "query": lambda url: unavailable(f"{url}?api_key={KEY}"),
    "password": lambda url: unavailable(url.replace("//", f"//ada:{KEY}@")),
    "apostrophe": lambda url: quoted(f"{url}?text=it's&key={KEY}"),
    "no connection": lambda url: with_requests(f"{url}?key={KEY}"),
    "no scheme": lambda _: with_requests(f"sms.invalid/send?key={KEY}"),
    "space": lambda url: urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        f"{url}?text=hello to you&key={KEY}"
    ),
    "group": lambda url: in_a_group(f"{url}?key={KEY}"),
}


@pytest.mark.parametrize("failure", FAILURES.values(), ids=FAILURES)
@pytest.mark.parametrize("caller", ["effect", "invoke", "ainvoke"])
def test_the_key_in_a_failed_url_is_not_stored(statehouse, closed_url, failure, caller):
    def fail(_):
        failure(closed_url)

    with StatehouseSaver(statehouse) as saver:
        graph, arguments = graph_of(fail).compile(saver), ({"messages": ["Hi"]}, config_of())
        calls = {
            "effect": lambda: statehouse.effect("sms", "run", "send", fail),
            "invoke": lambda: graph.invoke(*arguments),
            "ainvoke": lambda: asyncio.run(graph.ainvoke(*arguments)),
        }
        with pytest.raises(Exception, match=KEY):
            calls[caller]()
    assert is_stored(statehouse, "/send")
    assert not is_stored(statehouse, KEY)


def test_other_text_of_an_error_stays(statehouse):
    advice = "Why? See https://help.example.com/declines?code=51, or ask ada@example.com"

    def send():
        try:
            unavailable(f"https://sms.example.com/send?key={KEY}")
        except httpx.HTTPError as error:
            raise ValueError(f"({error.request.url}) failed. {advice}") from error

    with suppress(ValueError):
        statehouse.effect("sms", "run", "send", send)
    (effect,) = statehouse.effects.list_unknown("sms")
    assert effect.error == f"ValueError: (https://sms.example.com/send?<redacted>) failed. {advice}"
