"""Tests stream errors, uploads, list prices and forks of threads, with the providers' SDKs."""

import asyncio
import io
import json

import anthropic
import openai
import pytest
from google import genai
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.recorder import DivergenceError, Run, fork, record, replay, wrap

from statehouse import InvalidRequestError
from tests.frameworks import provider as fake
from tests.frameworks.recorder_tests import KEY, Anthropic, Google, OpenAI, OpenAIResponses

ERROR = {"code": 503, "message": "the model is busy"}
STREAM_ERROR_EVENTS = {
    OpenAI: f"data: {json.dumps({'error': ERROR, 'choices': []})}\n\ndata: [DONE]\n\n",
    OpenAIResponses: f"event: error\ndata: {json.dumps({'type': 'error', 'error': ERROR})}\n\n",
    Anthropic: f"event: error\ndata: {json.dumps({'type': 'error', 'error': ERROR})}\n\n",
    Google: json.dumps({"error": ERROR}, indent=2) + "\n",
}


class Handler(fake.Handler):
    """Adds uploads, and ends a stream early with each of the server's `endings`."""

    def do_POST(self):
        if "/files" not in self.path:
            return super().do_POST()
        content = self.rfile.read(int(self.headers["content-length"]))
        self.server.requests.append((self.path, dict(self.headers), content))
        command, number = self.headers["x-goog-upload-command"], len(self.server.requests)
        if command is None:
            return self.send(200, json.dumps({"id": f"file-{number}"}))
        if command == "start":
            url = f"{self.server.url}{self.path}?key={KEY}&upload_id=secret-{number}"
            headers = {"x-goog-upload-url": url, "x-goog-upload-status": "active"}
            return self.send(200, "", "text/plain", **headers)
        assert "upload_id=secret-" in self.path
        status = {"x-goog-upload-status": "final" if "finalize" in command else "active"}
        return self.send(200, json.dumps({"file": {"name": f"files/{number}"}}), **status)

    def send(self, status, text, content_type="application/json", **options):
        if "stream" in content_type and self.server.endings:
            text = text.partition("\n\n")[0] + "\n\n" + self.server.endings.pop()
        super().send(status, text, content_type, **options)


@pytest.fixture(scope="module")
def provider():
    with fake.Provider() as provider:
        provider.RequestHandlerClass, provider.endings = Handler, []
        yield provider


@pytest.mark.parametrize("kind", STREAM_ERROR_EVENTS)
def test_error_in_a_stream_is_replayed_and_then_retried(kind, provider, statehouse):
    agent = kind(provider.url)
    provider.endings.append(STREAM_ERROR_EVENTS[kind])
    errors = (openai.APIError, anthropic.APIError, genai.errors.APIError)
    with pytest.raises(errors, match="busy") as first, record("scout", "trip", client=statehouse):
        agent.stream("hello")
    run = Run.load("scout", "trip", statehouse)
    assert run.calls[0].info["error"] == "failed the model is busy"
    with replay(run), pytest.raises(first.type, match="busy"):
        agent.stream("hello")
    with record("scout", "trip", client=statehouse):
        assert agent.stream("hello") == "m: HELLO"


@pytest.mark.parametrize("kind", [OpenAIResponses, Anthropic])
def test_stream_without_its_last_event_has_failed(kind, provider, statehouse):
    provider.endings.append("")
    with record("scout", "trip", client=statehouse):
        assert kind(provider.url).stream("hello") == ""
    assert Run.load("scout", "trip", statehouse).calls[0].info["state"] == "failed"


def upload(kind, url, content):
    file, config = io.BytesIO(content), {"mime_type": "application/pdf"}
    if kind == "openai":
        return OpenAI(url).client.files.create(file=("a.pdf", file), purpose="user_data").id
    if kind == "anthropic":
        return Anthropic(url).client.beta.files.upload(file=("a.pdf", file)).id
    client = Google(url).client
    if kind == "google":
        return client.files.upload(file=file, config=config).name
    return asyncio.run(client.aio.files.upload(file=file, config=config)).name


@pytest.mark.parametrize("kind", ["openai", "anthropic", "google", "google, async"])
@pytest.mark.parametrize("content", [b"%PDF\xff secret", b'{"text": "secret"}'])
def test_upload_is_replayed_without_storing_the_file(kind, content, provider, statehouse):
    with record("scout", "trip", client=statehouse):
        name = upload(kind, provider.url, content)
    assert content in provider.requests[-1][2]
    assert "secret" not in "".join(str(event.operations) for event in statehouse.replay("scout"))
    run, request_count = Run.load("scout", "trip", statehouse), len(provider.requests)
    with replay(run):
        assert upload(kind, provider.url, content) == name
    with pytest.raises(DivergenceError), replay(run):
        upload(kind, provider.url, content.upper())
    assert len(provider.requests) == request_count


@pytest.mark.parametrize(
    ("first", "second", "is_reused"),
    [(b"ab", b"ab", True), (b"ab", b"xy", False), (b"abcd!", b"wxyz!", False)],
)
def test_resumed_upload(first, second, is_reused, provider, statehouse, monkeypatch):
    monkeypatch.setattr("google.genai._api_client.CHUNK_SIZE", 4)
    names = []

    @record("scout", "trip", client=statehouse)
    def application(content):
        names.append(upload("google", provider.url, content))
        if len(names) == 1:
            raise OSError("gone")

    with pytest.raises(OSError, match="gone"):
        application(first)
    application(second)
    assert (names[0] == names[1]) == is_reused
    run = Run.load("scout", "trip", statehouse)
    with replay(run):
        assert upload("google", provider.url, second) == names[1]


def test_fork_in_the_middle_of_an_upload_is_rejected(provider, statehouse):
    with record("scout", "trip", client=statehouse):
        upload("google", provider.url, b"map")
    forked = fork(Run.load("scout", "trip", statehouse), 2, "scout-b", client=statehouse)
    with pytest.raises(DivergenceError, match="starts the upload"), forked:
        upload("google", provider.url, b"map")


def test_list_prices_are_the_default_and_are_not_mixed(provider, statehouse, monkeypatch):
    chat = {"completions": lambda text: fake.chat(text) | {"model": "gpt-4o-2024-08-06"}}
    monkeypatch.setattr(fake, "RESPONSE_BUILDERS", chat)
    list_price = pytest.approx((10 * 2.5 + 5 * 10) / 1e6)
    for run_id, prices in (("default", None), ("own", {"other": {"input": 1, "output": 1}})):
        with record("scout", run_id, client=statehouse, prices=prices):
            OpenAI(provider.url).ask("hello", model="my-deployment")
    assert Run.load("scout", "default", statehouse).info["cost"] == list_price
    run = Run.load("scout", "own", statehouse)
    assert run.cost() is None
    assert run.reprice(client=statehouse).info["cost"] == list_price
    with record("scout", "euros", client=statehouse, prices={"m": {"input": 1, "output": 1}}):
        for prompt in ("one", "two"):
            OpenAI(provider.url).ask(prompt)
    with fork(Run.load("scout", "euros", statehouse), 2, "scout-b", client=statehouse):
        OpenAI(provider.url).ask("two")
    assert Run.load("scout-b", "euros", statehouse).info["unpriced_calls"] == 1


@pytest.fixture
def chat(provider, statehouse):
    """Runs a graph of three model calls, each of which sends the whole thread."""
    model = wrap(openai.OpenAI(api_key=KEY, base_url=f"{provider.url}/v1"))
    failures = []

    def respond(state):
        if failures and len(state["messages"]) == 2:
            raise failures.pop()
        messages = [{"role": "user", "content": message.content} for message in state["messages"]]
        response = model.chat.completions.create(model="m", messages=messages)
        return {"messages": [AIMessage(response.choices[0].message.content)]}

    builder = StateGraph(MessagesState).add_sequence([(name, respond) for name in "abc"])
    with StatehouseSaver(statehouse) as saver:
        graph = builder.add_edge(START, "a").compile(checkpointer=saver)

        def invoke(thread, text):
            config = {"configurable": {"thread_id": thread}}
            state = graph.invoke(text and {"messages": [text]}, config, durability="sync")
            return [message.content for message in state["messages"]]

        invoke.failures = failures
        yield invoke


@pytest.mark.parametrize("has_earlier_turn", [False, True])
@pytest.mark.parametrize(("state", "text"), [(None, "hi"), ("call", None)])
def test_fork_of_a_thread_has_the_input_once(
    state, text, has_earlier_turn, chat, provider, statehouse
):
    earlier = chat("thread", "before") if has_earlier_turn else []
    with record("thread", "turn", client=statehouse):
        chat("thread", "hi")
    run, request_count = Run.load("thread", "turn", statehouse), len(provider.requests)
    with fork(run, 3, "thread-b", model="small", state=state, client=statehouse) as recorder:
        messages = chat(recorder.agent_id, text)
    assert messages == [*earlier, "hi", "m: HI", "m: M: HI", "small: M: M: HI"]
    assert len(provider.requests) == request_count + 1
    assert Run.load("thread-b", "turn", statehouse).calls[:2] == run.calls[:2]


def test_fork_of_a_resumed_thread_its_fork_and_their_erasure(chat, provider, statehouse):
    chat.failures.append(OSError("gone"))
    with pytest.raises(OSError, match="gone"), record("thread", "turn", client=statehouse):
        chat("thread", "hi")
    with record("thread", "turn", client=statehouse):
        expected = chat("thread", None)
    for source, target in (("thread", "thread-b"), ("thread-b", "thread-c")):
        run, request_count = Run.load(source, "turn", statehouse), len(provider.requests)
        with fork(run, 3, target, client=statehouse):
            assert chat(target, "hi") == expected
        assert len(provider.requests) == request_count + 1
    with pytest.raises(InvalidRequestError, match="copied from agent 'thread'"):
        fork(run, 2, "thread-d", state="call", client=statehouse).__enter__()
    statehouse.erase("thread", prefix="runs/turn/", forks=True, timeout=0)
    for agent_id in ("thread-b", "thread-c"):
        assert Run.load(agent_id, "turn", statehouse).calls == ()
