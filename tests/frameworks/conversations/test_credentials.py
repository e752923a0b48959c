"""No command or page shows a credential that a run was given, but the framework still has it."""

import base64
import html
import io
import re
import sys
from urllib.parse import parse_qs, urlencode, urlsplit
from uuid import uuid4

import pytest
from google.adk.events.event import Event
from google.genai import types
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from pydantic_ai import Agent
from pydantic_ai.conversation import Conversation
from pydantic_ai.models.test import TestModel as PydanticModel
from statehouse.cli.main import run
from statehouse.conversations import find_threads
from statehouse.conversations._decoding.tagging import tag_thread
from statehouse.conversations._threads import overview
from statehouse.integrations.chat import Chat
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

from statehouse import AsyncStatehouse
from tests.fixtures import clients, consoles
from tests.helpers.selection import slow

SECRET = "hunter2" * 3
FORMS = [
    SECRET[:7],
    SECRET[:7].encode().hex(" "),
    *(base64.b64encode(SECRET[shift:][:12].encode()).decode() for shift in range(3)),
]
METADATA = {"api_key": SECRET, "user_id": "ada", "max_tokens": 4321}
NESTED = {"tools": [{"headers": {"Authorization": SECRET}}]}


browser = consoles.browser
client = clients.in_new_namespace


def run_graph(client, **metadata):
    builder = StateGraph(MessagesState).add_node("ask", lambda state: interrupt("Approve?"))
    saver = StatehouseSaver(client)
    graph = builder.add_edge(START, "ask").compile(checkpointer=saver)
    config = {"configurable": {"thread_id": "ticket", **METADATA}}
    graph.invoke({"messages": ["Refund my order"]}, config)
    # Unlike a run, this stores metadata that is not scalar.
    latest = saver.get_tuple(config)
    saver.put(latest.parent_config, latest.checkpoint, latest.metadata | NESTED | metadata, {})
    stored = graph.get_state(config).metadata
    assert (stored["api_key"], stored["tools"]) == (SECRET, NESTED["tools"])
    return saver


async def langgraph(client, url):
    saver = run_graph(client)
    assert "api_key" not in client.get_attributes("ticket")
    assert len(list(saver.list(None, filter={"api_key": SECRET}))) == 2


async def langgraph_with_a_credential_in_its_attributes(client, url):
    run_graph(client)
    with client.begin_transaction() as tx:
        tx.update_attributes("ticket", add={"api_key": SECRET})


async def langgraph_with_metadata_that_is_not_json(client, url):
    run_graph(client, customer=uuid4())


async def langgraph_with_large_metadata(client, url):
    run_graph(client, manual="page " * 60_000)


async def chat(client, url):
    Chat("ticket", client, metadata=METADATA).append({"role": "user", "content": "Refund my order"})
    assert "api_key" not in client.get_attributes("chat/ticket")


async def google_adk(client, url):
    async with AsyncStatehouse(url, client.namespace) as async_client:
        service = StatehouseSessionService(async_client)
        session = await service.create_session(app_name="shop", user_id="ada", session_id="ticket")
        content = types.UserContent("Refund my order")
        event = Event(author="user", content=content, custom_metadata=METADATA | NESTED)
        await service.append_event(session, event)


async def pydantic_ai(client, url):
    async with AsyncStatehouse(url, client.namespace) as async_client:
        store = StatehouseConversationStore(async_client)
        conversation = Conversation(conversation_id="ticket")
        await store.save(await Agent(PydanticModel()).run("Refund", conversation=conversation))
        await store.update("ticket", metadata=METADATA | NESTED)


def keys_with_metadata(client, agent):
    records = client.snapshot(agent).records.values()
    return [
        record.key for record in records if "hunter2" in str(record) or "serialized" in str(record)
    ]


def commands(client, agent):
    first = next(client.replay(agent)).commit_ts
    keys = keys_with_metadata(client, agent)
    yield from (["threads"], ["threads", "--inbox"], ["threads", "--search", "Refund"], ["find"])
    yield from (["replay", agent, *flag] for flag in ([], ["--step"], ["--with-before"]))
    yield from (["replay", agent, "--raw", "--verbose"], ["replay", agent, "--preview-bytes=900"])
    yield from ([name, agent] for name in ("tail", "inspect", "blame"))
    yield from (["diff", agent, str(first), "--raw"], ["search", agent, "ada"])
    yield ["watch", agent, "--after=0", "--limit=1", "--verbose"]
    yield ["query", agent, "--export"]
    yield from ([name, agent, key] for name in ("get", "history", "explain") for key in keys)


def pages(browser, client, agent):
    """Yield the pages of the thread and of its keys, and one of each other kind that they link."""
    queries = {
        **{path: {} for path in ("/threads", "/inbox", "/agents", "/runs")},
        "/search": {"id": agent, "q": "ada", "raw": 1},
        "/compare": {"id": agent, "a": next(client.replay(agent)).commit_ts, "raw": 1},
    }
    pending = list(queries.items())
    pending += [
        ("/agent", {"id": agent, "raw": 1, "at": e.commit_ts}) for e in client.replay(agent)
    ]
    for key in keys_with_metadata(client, agent):
        pending += [(path, {"id": agent, "key": key}) for path in ("/key", "/value", "/impact")]
        pending.append(("/change", {"id": agent, "key": key, "do": "write"}))
    visited = {path for path, _ in pending} - {"/agent"}
    for path, query in pending:
        response = browser.get(f"{path}?{urlencode(query | {'ns': client.namespace}, doseq=True)}")
        assert response.status < 400, (path, query, response.text)
        yield path, html.unescape(response.text)
        for link in re.findall(r'<a [^>]*href="(/[^"]*)"', response.text):
            address = urlsplit(html.unescape(link))
            if address.path not in visited:
                visited.add(address.path)
                pending.append((address.path, parse_qs(address.query)))


@pytest.mark.parametrize(
    "write",
    [
        langgraph,
        chat,
        google_adk,
        pydantic_ai,
        *slow([langgraph_with_a_credential_in_its_attributes, langgraph_with_large_metadata]),
        *slow([langgraph_with_metadata_that_is_not_json]),
    ],
)
async def test_no_reader_shows_a_credential(
    write, client, statehouse_server, browser, capsys, monkeypatch
):
    await write(client, statehouse_server.url)
    (thread,) = find_threads(client, metadata={"api_key": SECRET})
    assert thread.metadata["api_key"] == ("<redacted>",)
    assert find_threads(client, metadata={"api_key": "<redacted>"}) == []
    outputs = list(pages(browser, client, thread.agent_id))
    connection = ["--url", statehouse_server.url, "--namespace", client.namespace]
    for command in commands(client, thread.agent_id):
        for output in ("table", "json"):
            monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"n\nn\nn\nn\ns\n")))
            assert run([*connection, *command, "-o", output]) == 0, command
            outputs.append((command, "".join(capsys.readouterr())))
    assert [source for source, text in outputs if any(form in text for form in FORMS)] == []
    for expected in ("<redacted>", "4321"):
        assert {type(source) for source, text in outputs if expected in text} == {str, list}


def test_a_merge_shows_no_credential(client, statehouse_server, browser, capsys):
    client.put("ticket", "note", "before the fork")
    client.fork("ticket", "copy")
    # Unlike a framework's own keys, a thread's labels may be merged.
    for agent in ("ticket", "copy"):
        with client.begin_transaction() as tx:
            tag_thread(tx, agent, "custom", metadata=METADATA | {"plan": agent})
    query = urlencode({"source": "copy", "target": "ticket", "ns": client.namespace})
    outputs = [html.unescape(browser.get(f"/merge?{query}").text)]
    connection = ["--url", statehouse_server.url, "--namespace", client.namespace]
    for options in ([], ["--dry-run"], ["--strategy", "source"]):
        run([*connection, "merge", "copy", "ticket", *options, "-o", "json"])
        outputs.append(capsys.readouterr().out)
    assert all("<redacted>" in text and SECRET[:7] not in text for text in outputs)


def test_the_inbox_says_which_credentials_to_pass_again(client):
    run_graph(client)
    (thread,) = find_threads(client)
    code = overview.inbox_cards(client, [thread], client.head().commit_ts)[0].stop.code
    assert code.startswith("""# Add the run's credentials: {"api_key": "<redacted>"}\n""")
    assert code.count("api_key") == 1


def test_an_applications_own_records_are_shown_unchanged(client, statehouse_server, capsys):
    client.put("app", "record/42", {"metadata": METADATA})
    client.set_attributes("app", {"shard_key": "north"})
    connection = ["--url", statehouse_server.url, "--namespace", client.namespace]
    assert run([*connection, "get", "app", "record/42"]) == run([*connection, "find"]) == 0
    assert "redacted" not in capsys.readouterr().out
