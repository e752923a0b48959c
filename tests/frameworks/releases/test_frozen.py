"""The frameworks resume the threads that every release stored."""

from subprocess import CalledProcessError

import agents
import pydantic_ai
import pytest
from claude_agent_sdk import query
from google.adk.agents import LlmAgent
from google.adk.runners import Runner as GoogleRunner
from google.genai import types
from langgraph.types import Command
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel
from statehouse.cli.main import run as statehousectl
from statehouse.errors import TrimmedError
from statehouse.integrations.anthropic_memory import StatehouseMemoryTool
from statehouse.integrations.chat import Chat
from statehouse.integrations.google_adk import StatehouseMemoryService, StatehouseSessionService
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.mcp_server.graph import Graph
from statehouse.integrations.mcp_server.memory import Memory
from statehouse.integrations.openai_agents import StatehouseSession
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

from statehouse import (
    AsyncStatehouse,
    Statehouse,
    ThreadDeletedError,
    conversations,
    forgetting,
    provenance,
)
from tests.compat import frozen
from tests.frameworks.releases import frozen_support as support
from tests.frameworks.releases import frozen_threads as threads
from tests.frameworks.releases import upgrade_run
from tests.frameworks.support import conversation_data as data
from tests.frameworks.support import session_data
from tests.frameworks.support.model_requests_support import (
    RULES,
    recorded,
    recorded_replies,
    say,
    texts_of,
)
from tests.frameworks.support.official_databases import Target

REFUND = ["parcel is lost", "", "paid", "refund granted"]


@pytest.fixture(scope="module", params=frozen.releases_since("0.4.0"))
def url(request, tmp_path_factory):
    copy = frozen.Frozen(request.param, tmp_path_factory.mktemp("frozen"))
    directory = str(copy.path / "embedded")
    with pytest.MonkeyPatch.context() as patches:
        copy.set_clock(patches)
        # An open client keeps the node running.
        with Statehouse(directory) as client:
            client.health()
            yield directory


@pytest.fixture
def langgraph(url):
    with Statehouse(url, "langgraph") as client:
        yield client


def texts(state):
    return [message.text for message in state["messages"]]


async def stored_texts(client, agent_id):
    return [message.text for message in (await conversations.read(client, agent_id)).messages]


@pytest.mark.parametrize("channel", data.CHANNELS)
def test_langgraph_resumes_an_interrupt(langgraph, channel):
    graph = data.refund_graph(StatehouseSaver(langgraph), channel)
    config = data.config(f"waiting-{channel}")
    assert [item.value for item in graph.get_state(config).interrupts] == [
        {"approve": {"amount": 80}}
    ]
    with pytest.raises(RuntimeError, match="bank is closed"):
        graph.invoke(Command(resume=True), config)
    assert texts(graph.invoke(None, config)) == REFUND
    history = list(graph.get_state_history(data.config(f"refund-{channel}")))
    assert [texts(state.values) for state in history[:2]] == [["", "paid", "refund sent"], REFUND]


@pytest.mark.parametrize(
    ("thread", "channel", "count"),
    [
        ("chat-delta", "delta", 12),
        (threads.LONG_NAME, "list", 2),
        ("large", "list", 2),
        ("store/memories", "list", 2),
    ],
    ids=["delta", "long name", "large", "reserved name"],
)
def test_langgraph_continues_a_chat(langgraph, thread, channel, count):
    graph = data.chat_graph(StatehouseSaver(langgraph), channel)
    messages = texts(graph.invoke({"messages": ["more"]}, data.config(thread)))
    assert messages[1] == f"answer to {messages[0]}"
    assert messages[count:] == ["more", "answer to more"]


def test_langgraph_continues_an_encrypted_chat(langgraph):
    graph = data.chat_graph(threads.encrypting_saver(langgraph))
    assert texts(graph.invoke({"messages": ["more"]}, data.config("encrypted")))[2] == "more"


def test_langgraph_store_keeps_its_items_and_their_provenance(langgraph):
    store = StatehouseStore(langgraph, index=threads.INDEX)
    assert store.get(threads.MEMORIES, threads.LONG_NAME).value == {"text": "allergic to peanuts"}
    assert store.list_namespaces() == [threads.MEMORIES]
    writer = conversations.written_by(langgraph, "store/memories", "ada/:asked", 1)
    assert writer.agent_id == "remembering"
    readers = conversations.impact(langgraph, "store/memories", "ada/:pet", 1)
    assert "remembering" in str(readers)
    (found,) = conversations.find_threads(langgraph, metadata={"user_id": "ada"}, tags=["support"])
    assert found.agent_id == "remembering"
    state = threads.memory_graph(langgraph).invoke({"messages": ["?"]}, data.config("remembering"))
    assert texts(state) == ["any pets?", "walks her dog", "?", "walks her dog"]


@pytest.mark.parametrize("url", frozen.releases_since("0.9.0"), indirect=True)
def test_a_deep_agent_continues_with_its_files(url):
    count = threads.NOTES + 1
    with Statehouse(url, "deepagents") as client:
        agent = upgrade_run.build(client, lambda written: written == count)
        state = agent.invoke(upgrade_run.TASK, upgrade_run.config_of("ada"))
    assert f"I have written {threads.NOTES} notes." in texts(state)
    assert upgrade_run.contents(state)["files"] == upgrade_run.notes(count)


@pytest.mark.parametrize("url", frozen.releases_since("0.11.0"), indirect=True)
def test_recorded_requests_are_read_and_continued(url, capsys):
    with Statehouse(url, "requests") as client:
        assert statehousectl(["--url", url, "--namespace", "requests", "explain", "t"]) == 0
        say(threads.recording_bot(client, "Sunday"), "And to drink?")
        requests = recorded(client)
    assert "not sent  user: I am allergic to peanuts." in capsys.readouterr().out
    assert list(map(texts_of, requests)) == [
        [f"It is Monday.\n{RULES}", "I am allergic to peanuts."],
        [f"It is Friday.\n{RULES}", "Which dessert?"],
        [f"It is Sunday.\n{RULES}", "And to drink?"],
    ]


@pytest.mark.parametrize("url", frozen.releases_since("0.14.0"), indirect=True)
def test_recorded_replies_are_the_answers_that_the_bot_gave(url):
    with Statehouse(url, "requests") as client:
        state = threads.recording_bot(client, "Sunday").get_state(data.config("t"))
        answers = [message.text for message in state.values["messages"][1::2]]
        assert len(answers) >= 2
        assert [reply.message.text for reply in recorded_replies(client)] == answers


@pytest.mark.parametrize("url", frozen.releases_since("0.15.0"), indirect=True)
def test_a_failed_call_and_a_partial_reply_are_shown(url, capsys):
    options = "--url", url, "--namespace", "requests"
    assert statehousectl([*options, "explain", "unlucky", "--request"]) == 0
    shown = capsys.readouterr().out
    assert "[the call failed with FakeListChatModelError]" in shown
    assert "Half" in shown.partition("[partial reply")[2]


@pytest.mark.parametrize("url", frozen.releases_since("0.12.0"), indirect=True)
def test_a_copy_continues_after_retention_has_trimmed_its_original(url):
    with Statehouse(url, "retained") as client:
        (label,) = client.labels.list("original")
        with pytest.raises(TrimmedError):
            client.scan_prefix("original", "langgraph/channel/", at=label.commit_ts)
        graph = data.chat_graph(StatehouseSaver(client))
        messages = texts(graph.invoke({"messages": ["more"]}, data.config("copy")))
    assert [text.rstrip(".") for text in messages[::2]] == ["question 0", "question 1", "more"]


@pytest.mark.parametrize("url", frozen.releases_since("0.13.0"), indirect=True)
def test_a_copy_continues_after_its_original_was_erased(url):
    with Statehouse(url, "langgraph") as client:
        graph = data.chat_graph(StatehouseSaver(client), "delta")
        messages = texts(graph.invoke({"messages": ["more"]}, data.config("detached")))
    assert [text.rstrip(".") for text in messages[::2]] == ["question 0", "question 1", "more"]


@pytest.mark.parametrize("url", frozen.releases_since("0.16.0"), indirect=True)
def test_a_thread_keeps_an_inherited_channel_and_the_user_of_its_context(url):
    with Statehouse(url, "runs") as client:
        StatehouseSaver(client).prune(["filing"])
        graph = threads.filing_graph(client, has_files=True)
        state = graph.invoke({"files": ["done.md"]}, data.config("filing"))
        assert state == {"log": ["no files"], "files": ["plan.md", "done.md"]}
        # A copy gets its users from the checkpoints.
        StatehouseSaver(client).copy_thread("context", "copy")
        found = conversations.find_threads(client, metadata={"user_id": "cy"})
        assert {thread.agent_id for thread in found} == {"context", "copy"}


since_0_17_0 = pytest.mark.parametrize("url", frozen.releases_since("0.17.0"), indirect=True)


@since_0_17_0
def test_memories_and_threads_keep_their_tenants(url):
    with Statehouse(url, "tenants") as client:
        (memory,) = forgetting.forget(client, metadata=threads.GLOBEX_USER, dry_run=True).proposed
        assert (memory.name, memory.other_writers) == ("notes/7/home", ("tenant=acme",))
        second_user = {"tenant": "acme", "user_id": "di"}
        (thread,) = forgetting.forget(client, metadata=second_user, dry_run=True).shared
        assert thread.name == "shared"


@since_0_17_0
def test_a_request_can_be_repeated_although_only_a_namesake_is_left(url):
    with Statehouse(url, "namesakes") as client:
        assert threads.forget_acme_user(client).problems == ()


@since_0_17_0
def test_a_step_is_run_again_on_the_messages_that_it_saw(url):
    with Statehouse(url, "steps") as client:
        chat = Chat("overtaken", client)
        assert [message["content"] for message in chat.messages()[2:]] == ["I see 1."]
        (run,) = chat.rerun(
            client.replay(run_id="count"), lambda step, _: threads.count_messages(chat, step)
        )
        assert not run.diffs


@since_0_17_0
async def test_a_changed_event_replaces_an_adk_memory_that_was_loaded(url, tmp_path):
    """A dump has no history, so only the memory's checksum shows that nobody has corrected it."""
    agent_id, dump = "google-adk-memory/shop/ben", tmp_path / "dump.json"
    support.run("statehouse.cli", url, "dump", agent_id, "-o", dump, namespace="google_adk")
    support.run("statehouse.cli", url, "load", agent_id, dump, namespace="loaded")
    async with AsyncStatehouse(url, "loaded") as client:
        await threads.remember_event(client, "my PIN is masked")
        memory = StatehouseMemoryService(client)
        found = await memory.search_memory(app_name="shop", user_id="ben", query="PIN")
    assert [item.content.parts[0].text for item in found.memories] == ["my PIN is masked"]


def test_chat(url):
    with Statehouse(url, "chat") as client:
        chat = Chat("ben", client, metadata={"user_id": "ben"}, tags=["support"])
        more = {"role": "user", "content": "more"}
        chat.append(threads.CHAT[0], idempotency_key="message-1")
        chat.append(more)
        assert chat.messages() == [*threads.CHAT, more]
        assert Chat(threads.LONG_NAME, client).messages()[0]["content"] == threads.LARGE_MESSAGE
        assert conversations.written_by(client, "orders", "1043").agent_id == "chat/ben"
        (found,) = conversations.find_threads(client, metadata={"user_id": "ben"})
        assert found.agent_id == "chat/ben"


async def test_openai_agents(url):
    async with AsyncStatehouse(url, "openai_agents") as client:
        session = StatehouseSession("refund", client)
        agent = agents.Agent(
            "desk", model=session_data.OpenAIModel(), tools=[agents.function_tool(session_data.pay)]
        )
        result = await agents.Runner.run(agent, "more", session=session)
        assert result.input[0]["content"] == "parcel is lost"
        assert (await stored_texts(client, "openai-agents/refund"))[8:] == ["more", *REFUND[1:]]


async def test_google_adk(url):
    names = {"user_id": "ada", "session_id": "refund"}
    async with AsyncStatehouse(url, "google_adk") as client:
        sessions = StatehouseSessionService(client)
        before = await sessions.get_session(app_name="shop", **names)
        assert (before.state["user:tier"], before.state["reply"]) == ("gold", "refund granted")
        agent = LlmAgent(
            name="desk", model=session_data.GoogleModel(model="m"), tools=[session_data.pay]
        )
        runner = GoogleRunner(app_name="shop", agent=agent, session_service=sessions)
        async for _ in runner.run_async(new_message=types.UserContent("parcel is lost"), **names):
            pass
        after = await sessions.get_session(app_name="shop", **names)
        assert after.events[:-4] == before.events != []
        memory = StatehouseMemoryService(client)
        found = await memory.search_memory(app_name="shop", user_id="ada", query="dog")
        assert [item.content.parts[0].text for item in found.memories] == ["walks her dog"]


async def test_pydantic_ai(url):
    async with AsyncStatehouse(url, "pydantic_ai") as client:
        store = StatehouseConversationStore(client)
        conversation = await store.load("refund")
        (call,) = conversation.messages[-1].tool_calls
        agent = pydantic_ai.Agent(
            FunctionModel(lambda *_: ModelResponse([TextPart("approved")])),
            tools=[pydantic_ai.Tool(session_data.ask_manager, requires_approval=True)],
        )
        approval = pydantic_ai.DeferredToolResults(approvals={call.tool_call_id: True})
        await store.save(await agent.run(conversation=conversation, deferred_tool_results=approval))
        messages = await stored_texts(client, "pydantic-ai/refund")
        assert (messages[:4], messages[-1]) == (REFUND, "approved")


class FixedSession(session_data.FixedSession):
    async def load(self, key):
        return await super().load(key | {"project_key": "shop", "session_id": "refund"})


async def test_claude(url):
    async with AsyncStatehouse(url, "claude") as client:
        store = FixedSession(client)
        session_id = (await store.load({}))[0]["sessionId"]
        before = await stored_texts(client, "claude/shop/refund")
        with session_data.claude_options() as options:
            resumed = options(session_store=store, resume=session_id)
            async for _ in query(prompt="more", options=resumed):
                pass
        assert before[0] == "parcel is lost"
        # The model calls no tool, because it has seen the earlier result.
        assert await stored_texts(client, "claude/shop/refund") == [*before, "more", REFUND[-1]]


def test_anthropic_memory_tool(url):
    with Statehouse(url, "anthropic_memory") as client:
        tool, path = StatehouseMemoryTool(client), "/memories/trip.md"
        tool.call({"command": "str_replace", "path": path, "old_str": "north", "new_str": "east"})
        assert "Water: east" in tool.call({"command": "view", "path": path})


async def test_mcp_server(url):
    async with AsyncStatehouse(url, "mcp_server") as client:
        memory, graph = Memory(client, "facts"), Graph(client, "graph")
        await memory.remember("user/name", "Ada L.")
        assert [fact["value"] for fact in await memory.recall()] == ["Ada L."]
        assert len(await memory.history("user/name")) == 2
        await graph.add_observations([{"entityName": "A", "contents": ["has a dog"]}])
        stored = await graph.read_graph()
        assert stored["entities"][0]["observations"] == ["a customer", "has a dog"]
        assert stored["relations"] == [{"from": "A", "to": "B", "relationType": "knows"}]


# -- The namespace `support`

since_0_5_0 = pytest.mark.parametrize("url", frozen.releases_since("0.5.0"), indirect=True)


@pytest.fixture
def support_client(url):
    with Statehouse(url, support.NAMESPACE) as client:
        yield client


@since_0_5_0
def test_threads_keep_the_users_from_their_state(support_client):
    threads = conversations.find_threads(support_client)
    users = {thread.agent_id: [user.id for user in thread.users] for thread in threads}
    assert users == {"ticket-eve": ["eve"], "ticket-ada": ["ada"]}


@since_0_5_0
def test_a_trace_uses_the_answer_tools_and_ignores_the_verdicts_of_0_5_0(support_client):
    trace = provenance.trace(support_client, support.WRONG_WORDS, thread="ticket-ada")
    if support_client.scan_prefix(".statehouse/settings", "verdicts/"):
        assert trace.decided == ()
        trace = support.decide_all(support_client)
    assert [origin.users for origin in trace.origins] == [("eve",)]
    assert [customer.user for customer in trace.customers if customer.exposure == "told"] == ["ada"]
    verdicts = {sentence.text: (sentence.by, sentence.states) for sentence in trace.decided}
    assert verdicts[support.RUMOR] == ("judge", True)
    assert verdicts["No receipt is needed."] == ("person", True)
    assert verdicts["Labels are free."] == ("person", False)


@since_0_5_0
def test_a_repair_can_be_reverted(support_client):
    store = StatehouseStore(support_client)
    assert store.get(("faq",), "refunds").value == {"text": "Bring the receipt. Labels are free."}
    provenance.revert_repair(support_client, support_client.get("facts", "repair"), reason="test")
    assert store.get(("faq",), "refunds").value == {"text": support.WRONG_NOTE}


@since_0_5_0
def test_imported_vectors_keep_their_fields(url, tmp_path, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", support.NAMESPACE)
    target = Target(tmp_path / "export.db", is_sqlite=True)
    with target.store(support.INDEX) as official:
        _, output = target.export("--url", url)
        fields = target.rows("SELECT key, field_name FROM store_vectors")
        assert fields == [("pets", "text")], output
        (item,) = official.search(("policies",), query="dog")
    assert item.score > 0


@since_0_5_0
def test_a_forgotten_customer_stays_forgotten(support_client, url):
    address = config_after(support_client.get("facts", "last checkpoint of fay"))
    with pytest.raises(ThreadDeletedError):
        StatehouseSaver(support_client).put_writes(address, [("messages", support.ADDRESS)], "task")
    reasons = [erasure.reason for erasure in support_client.cluster.export_erasures().erasures]
    assert any("accepted without examination: lost-link=1" in reason for reason in reasons)
    # A repeat succeeds only if it recognizes the erasures of the first attempt.
    assert statehousectl(["--url", url, "--namespace", support.NAMESPACE, *support.FORGET]) == 0


@pytest.mark.parametrize("url", frozen.releases_since("0.6.0"), indirect=True)
@pytest.mark.slow
def test_an_import_of_another_database_keeps_an_imported_thread(url, capfd):
    with pytest.raises(CalledProcessError):
        support.import_thread(url, "hal")
    assert "a copy of another database" in capfd.readouterr().err
    with Statehouse(url, support.IMPORTED) as client:
        history = conversations.chat_history(client, "ticket-gus")
    assert [message.text for message in history.messages] == ["Hello", "Hi"]


def config_after(checkpoint_id):
    names = {"thread_id": "ticket-fay", "checkpoint_ns": "", "checkpoint_id": checkpoint_id}
    return {"configurable": names}
