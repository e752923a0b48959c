"""Every integration supports values and names that exceed the server's size limits."""

from types import SimpleNamespace

import pytest
from google.adk.events.event import Event
from google.adk.events.event_actions import EventActions
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import Agent
from pydantic_ai.conversation import Conversation
from statehouse.integrations.anthropic_memory import StatehouseMemoryTool
from statehouse.integrations.claude import StatehouseSessionStore
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.openai_agents import StatehouseSession
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

from statehouse import TooLargeError, conversations

MIB = 1024 * 1024
LARGE_TEXT = "secret " * 200_000
LONG_NAME = "記/\n" * 400


@pytest.mark.slow
def test_store_item_of_64_mib(statehouse):
    value = {"text": "x" * (64 * MIB - 100)}
    with StatehouseStore(statehouse) as store:
        store.put(("files",), "log", value)
        assert store.get(("files",), "log").value == value
        with pytest.raises(TooLargeError):
            store.put(("files",), "log", {"text": "x" * 64 * MIB})
        store.delete(("files",), "log")
    assert statehouse.list_agents(live=True) == []


def test_large_store_item_is_searched_renewed_and_erased(statehouse):
    namespace, value = (LONG_NAME, LONG_NAME), {"text": LARGE_TEXT, "kind": "log"}
    with StatehouseStore(statehouse, erase_on_delete=True) as store:
        store.put(namespace, LONG_NAME, {"text": LARGE_TEXT}, ttl=60)
        created_at = store.get(namespace, LONG_NAME).created_at
        store.put(namespace, LONG_NAME, value, ttl=60)
        (item,) = store.search((), filter={"kind": "log"})
        assert (item.namespace, item.key, item.created_at) == (namespace, LONG_NAME, created_at)
        assert (item.value, store.list_namespaces()) == (value, [namespace])
        store.delete(namespace, LONG_NAME)
    assert not any(op.value for event in statehouse.replay() for op in event.operations)


def nested_graph(saver, name, levels):
    graph = StateGraph(MessagesState).add_node(name, lambda _: {"messages": [("ai", "done")]})
    graph.add_edge(START, name)
    for _ in range(levels):
        graph = StateGraph(MessagesState).add_node(name, graph.compile()).add_edge(START, name)
    return graph.compile(saver)


@pytest.mark.parametrize(
    ("name", "levels"), [("агент_проверки_документов", 7), ("記" * 120, 1)], ids=["nested", "long"]
)
def test_long_names_of_threads_subgraphs_and_nodes(statehouse, name, levels):
    config = {"configurable": {"thread_id": LONG_NAME}}
    with StatehouseSaver(statehouse, erase_on_delete=True) as saver:
        graph = nested_graph(saver, name, levels)
        graph.invoke({"messages": ["hi"]}, config)
        checkpoints = list(saver.list(None))
        names = [checkpoint.config["configurable"] for checkpoint in checkpoints]
        assert {name["thread_id"] for name in names} == {LONG_NAME}
        paths = {name["checkpoint_ns"] for name in names}
        assert sorted(path.count(name) for path in paths) == list(range(levels + 1))
        assert [saver.get_tuple(checkpoint.config) for checkpoint in checkpoints] == checkpoints
        graph.invoke({"messages": ["again"]}, config)
        (agent_id,) = statehouse.list_agents()
        assert (
            max(path.count(name) for path in conversations.list_paths(statehouse, agent_id))
            == levels
        )
        step = conversations.read(statehouse, agent_id).steps[-1]
        for _ in range(levels):
            step = step.subgraphs[0].steps[-1]
        assert step.messages[-1].text == "done"
        saver.prune([LONG_NAME])
        (latest,) = saver.list(None)
        assert latest.config["configurable"]["thread_id"] == LONG_NAME
        saver.delete_thread(LONG_NAME)
    assert statehouse.list_agents() == []


def test_large_metadata_is_stored_once_and_can_be_filtered(statehouse):
    config = {"configurable": {"thread_id": "thread", "document": LARGE_TEXT, "user": "ada"}}
    with StatehouseSaver(statehouse) as saver:
        graph = nested_graph(saver, "answer", 0)
        graph.invoke({"messages": ["hi"]}, config)
        state = graph.get_state(config)
        assert (state.metadata["document"], list(state.values)) == (LARGE_TEXT, ["messages"])
        assert len(list(saver.list(config, filter={"user": "ada", "source": "loop"}))) == 2
    values = [op.value for event in statehouse.replay() for op in event.operations]
    assert sum(len(value) for value in values if isinstance(value, bytes)) < 1.5 * len(LARGE_TEXT)


async def test_adk(statehouse):
    names = {"app_name": LONG_NAME, "user_id": LONG_NAME, "session_id": f"{LONG_NAME}1"}
    state = {LONG_NAME: LARGE_TEXT, "user:document": LARGE_TEXT}
    async with StatehouseSessionService() as service:
        session = await service.create_session(**names, state=state)
        (listed_session,) = (await service.list_sessions(app_name=LONG_NAME)).sessions
        assert (listed_session.id, listed_session.user_id, listed_session.state) == (
            session.id,
            LONG_NAME,
            state,
        )
        assert (
            conversations.read(
                statehouse, max(statehouse.list_agents(), key=lambda agent: agent.count("/"))
            ).state
            == state
        )
        actions = EventActions(state_delta=dict.fromkeys(state, "small"))
        await service.append_event(session, Event(author="user", actions=actions))


async def test_openai_agents(statehouse):
    item = {"role": "user", "content": LARGE_TEXT}
    async with StatehouseSession(LONG_NAME) as session:
        await session.add_items([item])
        assert (
            conversations.read(statehouse, *statehouse.list_agents()).messages[0].text == LARGE_TEXT
        )
        assert await session.pop_item() == item


async def test_claude(statehouse):
    key = {"project_key": LONG_NAME, "session_id": LONG_NAME}
    subagent = key | {"subpath": LONG_NAME}
    entry = {"type": "user", "uuid": LONG_NAME, "message": {"role": "user", "content": LARGE_TEXT}}
    async with StatehouseSessionStore(erase_on_delete=True) as store:
        await store.append(key, [{"type": "custom-title", "customTitle": "title " * 200_000}])
        for _ in range(2):
            await store.append(subagent, [entry])
        assert (await store.load(subagent), await store.list_subkeys(key)) == ([entry], [LONG_NAME])
        (summary,) = await store.list_session_summaries(LONG_NAME)
        assert (summary["session_id"], len(str(summary["data"])) > MIB) == (LONG_NAME, True)
        (message,) = conversations.read(
            statehouse, *statehouse.list_agents(), path=LONG_NAME
        ).messages
        assert message.text == LARGE_TEXT
        await store.delete(subagent)
    assert not any("secret" in str(op.value) for e in statehouse.replay() for op in e.operations)


async def test_pydantic_ai(statehouse):
    async with StatehouseConversationStore(erase_on_delete=True) as store:
        await store.save(
            await Agent("test").run(
                LARGE_TEXT, conversation=Conversation(conversation_id=LONG_NAME)
            )
        )
        assert (await store.load(LONG_NAME)).messages[0].parts[0].content == LARGE_TEXT
        (thread,) = conversations.find_threads(statehouse)
        assert conversations.read(statehouse, thread.agent_id).messages[0].text == LARGE_TEXT
        assert [item.conversation_id for item in await store.list_conversations()] == [LONG_NAME]
        await store.delete(LONG_NAME)


def test_anthropic_memory(statehouse):
    path = "/memories/log"
    with StatehouseMemoryTool(statehouse) as tool:
        tool.create(SimpleNamespace(command="create", path=path, file_text=LARGE_TEXT))
        assert LARGE_TEXT in tool.view(SimpleNamespace(command="view", path=path, view_range=None))
        tool.delete(SimpleNamespace(command="delete", path=path))
