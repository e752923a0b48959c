"""Tests the recorder with the OpenAI, Anthropic and Google SDKs, against a fake provider."""

import asyncio
import json
import os
import socket
import subprocess
import sys
import time
from contextvars import copy_context
from pathlib import Path
from uuid import uuid4

import agents
import anthropic
import langchain_core.tools
import openai
import pydantic_ai
import pytest
from google import genai
from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableConfig
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, ToolRuntime
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from statehouse.recorder import DivergenceError, Run, fork, record, replay, tool, wrap
from statehouse.testing.processes import free_base_port

from tests.frameworks.provider import LARGE, Provider
from tests.helpers import markdown
from tests.helpers.waiting import eventually

KEY = "secret-key"
ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def provider():
    with Provider() as provider:
        yield provider


class OpenAI:
    def __init__(self, url):
        self.client = wrap(openai.OpenAI(api_key=KEY, base_url=f"{url}/v1"))
        self.async_client = wrap(openai.AsyncOpenAI(api_key=KEY, base_url=f"{url}/v1"))

    def arguments(self, prompt, model="m", **options):
        return {"model": model, "messages": [{"role": "user", "content": prompt}], **options}

    def ask(self, prompt, **options):
        response = self.client.chat.completions.create(**self.arguments(prompt, **options))
        return response.choices[0].message.content

    def stream(self, prompt):
        chunks = self.client.chat.completions.create(**self.arguments(prompt, stream=True))
        return "".join(chunk.choices[0].delta.content for chunk in chunks if chunk.choices)

    async def ask_async(self, prompt):
        response = await self.async_client.chat.completions.create(**self.arguments(prompt))
        return response.choices[0].message.content

    async def stream_async(self, prompt):
        chunks = await self.async_client.chat.completions.create(
            **self.arguments(prompt, stream=True)
        )
        return "".join([chunk.choices[0].delta.content async for chunk in chunks if chunk.choices])


class OpenAIResponses(OpenAI):
    def ask(self, prompt):
        return self.client.responses.create(model="m", input=prompt).output_text

    def stream(self, prompt):
        with self.client.responses.stream(model="m", input=prompt) as stream:
            return "".join(
                event.delta for event in stream if event.type == "response.output_text.delta"
            )

    async def ask_async(self, prompt):
        return (await self.async_client.responses.create(model="m", input=prompt)).output_text

    async def stream_async(self, prompt):
        async with self.async_client.responses.stream(model="m", input=prompt) as stream:
            return (await stream.get_final_response()).output_text


class Anthropic:
    def __init__(self, url):
        self.client = wrap(anthropic.Anthropic(api_key=KEY, base_url=url))
        self.async_client = wrap(anthropic.AsyncAnthropic(api_key=KEY, base_url=url))

    def arguments(self, prompt):
        return {"model": "m", "max_tokens": 9, "messages": [{"role": "user", "content": prompt}]}

    def ask(self, prompt):
        return self.client.messages.create(**self.arguments(prompt)).content[0].text

    def stream(self, prompt):
        with self.client.messages.stream(**self.arguments(prompt)) as stream:
            return "".join(stream.text_stream)

    async def ask_async(self, prompt):
        return (await self.async_client.messages.create(**self.arguments(prompt))).content[0].text

    async def stream_async(self, prompt):
        async with self.async_client.messages.stream(**self.arguments(prompt)) as stream:
            return "".join([text async for text in stream.text_stream])


class Google:
    def __init__(self, url):
        self.client = wrap(genai.Client(api_key=KEY, http_options={"base_url": url}))

    def ask(self, prompt):
        return self.client.models.generate_content(model="m", contents=prompt).text

    def stream(self, prompt):
        chunks = self.client.models.generate_content_stream(model="m", contents=prompt)
        return "".join(chunk.text for chunk in chunks)

    async def ask_async(self, prompt):
        return (await self.client.aio.models.generate_content(model="m", contents=prompt)).text

    async def stream_async(self, prompt):
        chunks = await self.client.aio.models.generate_content_stream(model="m", contents=prompt)
        return "".join([chunk.text async for chunk in chunks])


@pytest.fixture(params=[OpenAI, OpenAIResponses, Anthropic, Google], ids=lambda kind: kind.__name__)
def agent(request, provider):
    agent = request.param(provider.url)
    # An asynchronous client keeps its connections on one event loop.
    with asyncio.Runner() as runner:
        # A runner reuses its first run's context, which predates any `record` or `replay` block.
        agent.run = lambda work: runner.run(work, context=copy_context())
        yield agent


@pytest.fixture
def no_sleep(monkeypatch):
    """Fail the test if an SDK sleeps before a retry."""
    return lambda: monkeypatch.setattr(time, "sleep", lambda seconds: pytest.fail("the SDK slept"))


def call_in_every_mode(agent, prompt):
    async def run_async():
        return [await agent.ask_async(prompt), await agent.stream_async(prompt)]

    return [agent.ask(prompt), agent.stream(prompt), *agent.run(run_async())]


def test_replay_needs_no_provider(agent, provider, statehouse):
    assert call_in_every_mode(agent, "hello") == ["m: HELLO"] * 4
    with record("scout", "trip", client=statehouse, prices={"m": {"input": 1, "output": 2}}):
        first = call_in_every_mode(agent, "hello")
    run = Run.load("scout", "trip", statehouse)
    request_count = len(provider.requests)
    with replay(run):
        assert call_in_every_mode(agent, "hello") == first == ["m: HELLO"] * 4
    assert len(provider.requests) == request_count
    for call in run.calls:
        assert call.info["tokens"] == {"input": 10, "output": 5}
        assert (call.info["asked"], call.info["answered"]) == ("hello", "m: HELLO")
    assert run.cost() == pytest.approx(4 * 20e-6)


def test_no_secret_is_stored(agent, provider, statehouse):
    with record("scout", "trip", client=statehouse):
        agent.ask("hello")
    assert KEY in json.dumps(provider.requests[-1])
    stored = "".join(str(event.operations) for event in statehouse.replay("scout"))
    assert "hello" in stored
    assert "secret" not in stored


def test_replay_stops_an_application_that_catches_all_errors(agent, statehouse, no_sleep):
    with record("scout", "trip", client=statehouse):
        agent.ask("hello")

    def catch_all():
        try:
            agent.ask("good bye")
        except Exception:
            agent.ask("hello")

    replayed_application = replay(Run.load("scout", "trip", statehouse))(catch_all)
    no_sleep()
    with pytest.raises(DivergenceError, match="hello"):
        replayed_application()


def test_fork_uses_another_model(agent, statehouse):
    with record("scout", "trip", client=statehouse):
        agent.ask("one")
        agent.ask("two")
    run = Run.load("scout", "trip", statehouse)
    with fork(run, 2, "scout-b", model="small", client=statehouse):
        assert [agent.ask("one"), agent.ask("two"), agent.stream("three")] == [
            "m: ONE",
            "small: TWO",
            "small: THREE",
        ]
    assert [call.info["name"] for call in Run.load("scout-b", "trip", statehouse).calls] == [
        "m",
        "small",
        "small",
    ]


@pytest.mark.parametrize("kind", [OpenAI, Anthropic])
def test_rate_limited_calls(kind, provider, statehouse, no_sleep):
    agent = kind(provider.url)
    errors = (openai.RateLimitError, anthropic.RateLimitError)

    def application():
        try:
            agent.ask(f"busy 3 {kind.__name__}")
        except errors as error:
            return type(error), error.status_code, agent.ask(f"busy 1 {kind.__name__}")

    with record("scout", "trip", client=statehouse):
        first = application()
    run = Run.load("scout", "trip", statehouse)
    assert [call.info["status"] for call in run.calls] == [429, 429, 429, 429, 200]
    assert run.calls[0].info["error"] == "429 too many requests"
    no_sleep()
    with replay(run):
        assert application() == first


def test_connection_that_breaks_mid_response(agent, statehouse):
    def application():
        try:
            return agent.stream("break")
        except Exception as error:
            return type(error).__name__

    with record("scout", "trip", client=statehouse):
        first = application()
    run = Run.load("scout", "trip", statehouse)
    assert run.calls[0].info["state"] == "failed"
    with replay(run):
        assert application() == first


def test_large_response(agent, statehouse):
    with record("scout", "trip", client=statehouse):
        assert agent.ask("large") == LARGE
    with replay(Run.load("scout", "trip", statehouse)):
        assert agent.ask("large") == LARGE


def test_concurrent_calls(agent, statehouse):
    async def application():
        return await asyncio.gather(*(agent.ask_async(str(number)) for number in range(10)))

    with record("scout", "trip", client=statehouse):
        first = agent.run(application())
    with replay(Run.load("scout", "trip", statehouse)):
        assert agent.run(application()) == first


def test_abandoned_stream(provider, statehouse):
    agent = OpenAI(provider.url)

    def application():
        with agent.client.chat.completions.create(
            **agent.arguments("hello", stream=True)
        ) as chunks:
            return next(iter(chunks)).choices[0].delta.content

    with record("scout", "trip", client=statehouse):
        first = application()
    with replay(Run.load("scout", "trip", statehouse)):
        assert application() == first


def test_cancelled_stream(provider, statehouse):
    """The application continues with the part that had arrived."""
    agent = OpenAI(provider.url)

    async def application():
        started, received = asyncio.Event(), []

        async def listen():
            arguments = agent.arguments("stall", stream=True)
            async for chunk in await agent.async_client.chat.completions.create(**arguments):
                received.append(chunk.choices[0].delta.content)
                started.set()

        task = asyncio.create_task(listen())
        await asyncio.wait_for(started.wait(), 30)
        task.cancel()
        await asyncio.wait([task])
        return await agent.ask_async("".join(received))

    with record("scout", "trip", client=statehouse):
        first = asyncio.run(application())
    with replay(Run.load("scout", "trip", statehouse)):
        assert asyncio.run(application()) == first


def test_call_is_repeated_if_the_application_failed_mid_response(provider, statehouse):
    agent, disk_errors = OpenAI(provider.url), ["full"]

    def application():
        text = ""
        for chunk in agent.client.chat.completions.create(**agent.arguments("hello", stream=True)):
            text += chunk.choices[0].delta.content if chunk.choices else ""
            if disk_errors:
                raise OSError(disk_errors.pop())
        return text

    with pytest.raises(OSError, match="full"), record("scout", "trip", client=statehouse):
        application()
    request_count = len(provider.requests)
    with record("scout", "trip", client=statehouse):
        assert application() == "m: HELLO"
    assert len(provider.requests) == request_count + 1


def with_agents_sdk(client):
    model = agents.OpenAIChatCompletionsModel("m", openai_client=client)
    return agents.Runner.run_sync(agents.Agent(name="Scout", model=model), "hello").final_output


def with_pydantic_ai(client):
    model = OpenAIChatModel("m", provider=OpenAIProvider(openai_client=client))
    return pydantic_ai.Agent(model).run_sync("hello").output


@pytest.mark.parametrize("application", [with_agents_sdk, with_pydantic_ai])
def test_frameworks_accept_the_wrapped_client(application, provider, statehouse):
    agents.set_tracing_disabled(True)
    client = openai.AsyncOpenAI(api_key=KEY, base_url=f"{provider.url}/v1")
    with record("scout", "trip", client=statehouse):
        assert application(wrap(client)) == "m: HELLO"
    client = openai.AsyncOpenAI(api_key=KEY, base_url="http://127.0.0.1:9")
    with replay(Run.load("scout", "trip", statehouse)):
        assert application(wrap(client)) == "m: HELLO"


def test_a_tool_is_not_called_again_for_another_context(statehouse):
    """Frameworks pass tools a context object whose ids differ on every run."""
    call_ids = []

    @langchain_core.tools.tool
    @tool
    def pay(sum: int, runtime: ToolRuntime, config: RunnableConfig) -> str:
        """Pay an amount."""
        call_ids.append(runtime.tool_call_id)
        return f"paid {sum}"

    graph = StateGraph(MessagesState)
    graph.add_node("tools", ToolNode([pay]))
    graph.add_edge(START, "tools")
    tool_request = AIMessage("", tool_calls=[{"name": "pay", "args": {"sum": 7}, "id": "1"}])

    def application(fails):
        answer = graph.compile().invoke({"messages": [tool_request]})["messages"][-1].content
        if fails:
            raise OSError("gone")
        return answer

    with pytest.raises(OSError, match="gone"), record("scout", "trip", client=statehouse):
        application(fails=True)
    with record("scout", "trip", client=statehouse):
        assert application(fails=False) == "paid 7"
    assert call_ids == ["1"]


def test_run_recorded_with_older_sdk_versions():
    """This code recorded tests/data/recorded_run.json, with the SDK versions listed in it."""
    run = ROOT / "tests" / "data" / "recorded_run.json"
    with replay(run):
        for kind in (OpenAI, Anthropic, Google):
            agent = kind("http://127.0.0.1:9")
            assert (agent.ask("hello"), agent.stream("hello")) == ("m: HELLO", "m: HELLO")
    with pytest.raises(DivergenceError, match=r"recorded with .*openai 1\.55\.3, now"), replay(run):
        OpenAI("http://127.0.0.1:9").ask("good bye")


def test_wrapping_twice_records_once(provider, statehouse):
    agent = OpenAI(provider.url)
    agent.client = wrap(agent.client).with_options(timeout=5)
    with record("scout", "trip", client=statehouse):
        agent.ask("hello")
    assert len(Run.load("scout", "trip", statehouse).calls) == 1


@pytest.fixture
def reader(statehouse_server, tmp_path, monkeypatch):
    """Run the snippets of a page in an empty directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STATEHOUSE_URL", statehouse_server.url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", f"page-{uuid4()}")
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    bin_directory = tmp_path / "bin"
    bin_directory.mkdir()
    for name, module in (("pytest", "pytest"), ("python", "")):
        start = f"{sys.executable} {module and '-m ' + module}"
        (bin_directory / name).write_text(f'#!/bin/sh\nexec {start} "$@"\n')
        (bin_directory / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(bin_directory), prepend=os.pathsep)
    # The page's own snippet does not print the details that this test needs.
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)

    def read(page, url):
        monkeypatch.setenv("OPENAI_BASE_URL", url)
        snippets = markdown.snippets(page, (ROOT / page).read_text("utf-8"))
        return markdown.run(snippets, directory=tmp_path, environment=os.environ, replacements={})

    return read


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_the_guide_works_as_shown(reader, provider):
    assert reader("docs/recorder.md", f"{provider.url}/v1") == 2


def test_the_tutorial_works_as_shown(reader, tmp_path):
    port = str(free_base_port(1))
    page = "docs/tutorials/flight-recorder.md"
    files = {
        snippet.file: snippet.code
        for snippet in markdown.snippets(page, (ROOT / page).read_text("utf-8"))
    }
    (tmp_path / "model_here.py").write_text(files["model.py"].replace("8123", port))
    with subprocess.Popen([sys.executable, "model_here.py"], cwd=tmp_path) as model:
        try:
            eventually(lambda: is_listening(int(port)))
            assert reader(page, f"http://127.0.0.1:{port}") == 8
        finally:
            model.kill()
