"""The code that a resume point suggests continues the fork right after that step."""

import ast
import threading

import agents
import pydantic_ai
import pytest
from claude_agent_sdk import query
from google.adk.agents import LlmAgent
from google.adk.runners import Runner as GoogleRunner
from google.genai import types
from langchain_core.messages import AIMessage
from langgraph.graph import START, StateGraph
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel
from statehouse.integrations.claude import StatehouseSessionStore
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.openai_agents import StatehouseSession
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

from statehouse import conversations
from tests.fixtures import clients
from tests.frameworks.support import conversation_data as data
from tests.frameworks.support import session_data
from tests.helpers.waiting import TIMEOUT_S

FORK_NAME = "second try"


client = clients.async_beside_statehouse


def fork(statehouse, agent_id, step):
    """Fork after a step. Return the code, and a function that reads the fork's messages."""
    point = conversations.read(statehouse, agent_id).steps[step].resume
    fork_id = point.agent_id(FORK_NAME)
    statehouse.fork(agent_id, fork_id, at=point.commit_ts)
    code = compile(point.code(FORK_NAME), "resume", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    return code, lambda: [
        message.text for message in conversations.read(statehouse, fork_id).messages
    ]


async def run_once(code, names):
    """Run the code, and check that a second run stops at its start."""
    await eval(code, names)
    with pytest.raises(RuntimeError, match="has changed since"):
        await eval(code, names)


class SlowCheckpoints(StatehouseSaver):
    """Commits the result of the node `reply` before the checkpoint that started it."""

    def __init__(self, client):
        super().__init__(client)
        self.has_result = threading.Event()

    def put(self, config, checkpoint, metadata, new_versions):
        if metadata["step"] == 0:
            assert self.has_result.wait(TIMEOUT_S)
        return super().put(config, checkpoint, metadata, new_versions)

    def put_writes(self, config, writes, task_id, task_path=""):
        super().put_writes(config, writes, task_id, task_path)
        if task_path.endswith("reply"):
            self.has_result.set()


@pytest.mark.parametrize("channel", data.CHANNELS)
def test_langgraph_runs_the_next_node_again_even_if_the_fork_has_its_result(statehouse, channel):
    answers = iter(["wrong", "right"])
    builder = StateGraph(data.state_of(channel)).add_edge(START, "reply")
    builder.add_node("reply", lambda _: {"messages": [AIMessage(next(answers))]})
    graph = builder.compile(SlowCheckpoints(statehouse))
    graph.invoke({"messages": [("user", "question")]}, data.config("t"))
    code, messages = fork(statehouse, "t", 0)
    eval(code, {"graph": graph})
    assert messages() == ["question", "right"]
    assert [
        item.text for item in graph.get_state(data.config(FORK_NAME)).values["messages"]
    ] == messages()


async def test_openai_agents(statehouse, client):
    await session_data.write_openai(client)
    code, messages = fork(statehouse, "openai-agents/refund", 3)
    agent = agents.Agent(
        "desk", model=session_data.OpenAIModel(), tools=[agents.function_tool(session_data.pay)]
    )
    names = {"Runner": agents.Runner, "StatehouseSession": StatehouseSession, "client": client}
    await run_once(code, names | {"agent": agent, "new_input": "more"})
    assert messages()[3:] == ["refund granted", "more", "", "paid", "refund granted"]


async def test_google_adk(statehouse, client):
    await session_data.write_google(client)
    code, messages = fork(statehouse, "google-adk/shop/ada/refund", 3)
    agent = LlmAgent(
        name="desk", model=session_data.GoogleModel(model="m"), tools=[session_data.pay]
    )
    sessions = StatehouseSessionService(client)
    runner = GoogleRunner(app_name="shop", agent=agent, session_service=sessions)
    names = {"runner": runner, "new_input": types.UserContent("parcel is lost")}
    await run_once(code, names | {"client": client})
    assert messages() == ["parcel is lost", "", '{"result": "paid"}', "refund granted"] * 2


@pytest.mark.parametrize(
    ("step", "kept"),
    [(0, ["parcel is lost"]), (3, ["parcel is lost", "", "paid", "refund granted"])],
)
async def test_pydantic_ai_leaves_out_the_rest_of_the_run(statehouse, client, step, kept):
    await session_data.write_pydantic(client)
    code, messages = fork(statehouse, "pydantic-ai/refund", step)
    names = {"StatehouseConversationStore": StatehouseConversationStore, "client": client}
    await eval(code, names)
    agent = pydantic_ai.Agent(FunctionModel(lambda *_: ModelResponse([TextPart("done")])))
    result = await agent.run("more", conversation=names["conversation"])
    await names["store"].save(result)
    with pytest.raises(RuntimeError, match="has changed since"):
        await eval(code, names)
    assert messages() == [*kept, "more", "done"]


async def test_claude_accepts_any_name_and_leaves_out_the_rest_of_the_run(statehouse, client):
    store = StatehouseSessionStore(client)
    with session_data.claude_options() as options:
        async for _ in query(prompt="parcel is lost", options=options(session_store=store)):
            pass
        (agent_id,) = (
            name for name in statehouse.list_agents() if conversations.list_paths(statehouse, name)
        )
        code, messages = fork(statehouse, agent_id, 0)
        names = {"query": query, "ClaudeAgentOptions": options, "store": store, "new_input": "more"}
        await run_once(code, names | {"client": client})
    assert messages()[:2] == ["parcel is lost", "more"]
