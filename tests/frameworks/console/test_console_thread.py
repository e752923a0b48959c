"""Finding a thread in the console and the CLI: the list, the search box, text search, the inbox."""

import asyncio
import json
import os
import re
import threading
from contextlib import suppress
from datetime import UTC, date, datetime
from urllib.parse import urlencode

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from langchain_core.messages import AIMessage
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from starlette.requests import Request
from statehouse._toolkit.both_clients import for_both_clients
from statehouse.cli.main import run
from statehouse.console import totals
from statehouse.console.app import PAGES
from statehouse.console.nodes import Nodes
from statehouse.console.pages import text_search
from statehouse.console.queries import NamespaceView
from statehouse.console.request_context import Console, RequestContext
from statehouse.conversations import find_threads
from statehouse.conversations._threads import overview
from statehouse.conversations._threads.text_search import (
    TextQuery,
    search_thread,
)
from statehouse.conversations._threads.threads import scan_threads
from statehouse.conversations.model import Message
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.memories.store_layout import item_address
from statehouse.models import Grant

from statehouse import AsyncStatehouse, conversations
from tests.fixtures import clients, consoles
from tests.frameworks.console.console_thread_support import code_in, execute, ids_in
from tests.frameworks.support import support_bot as bot
from tests.helpers.console import Browser, get, link_in, running_console, text_of, unwrapped
from tests.helpers.secure_cluster import SecureCluster

COUNT = 32
HOSTILE = "\"'><script>alert(1)</script>\\'); import os #\u202e"


browser = consoles.browser


@pytest.fixture(scope="module")
def generated(statehouse_server):
    """The support bot's threads, in the default namespace. Tests do not change them."""
    return bot.generate(statehouse_server.url, COUNT)


client = clients.in_new_namespace
async_client = clients.async_beside_client
page = consoles.page


def find(browser, query):
    return get(browser, browser.get(f"/find?{urlencode({'q': query})}").headers["location"])


def answer(state):
    text = state["messages"][-1].text
    if "crash" in text:
        raise ConnectionError(text)
    return {"messages": [("ai", f"{interrupt(text)}" if "approve" in text else "ok")]}


def graph_of(client, *nodes):
    builder = StateGraph(MessagesState)
    for number, node in enumerate(nodes or [answer]):
        builder.add_node(f"node{number}", node).add_edge(START, f"node{number}")
    return builder.compile(checkpointer=StatehouseSaver(client))


def say(graph, thread_id, text, durability=None, **metadata):
    config = {"configurable": {"thread_id": thread_id}, "metadata": metadata}
    with suppress(ConnectionError):
        graph.invoke({"messages": [text]}, config, durability=durability)


@pytest.mark.slow
def test_the_start_page_lists_every_thread_once(browser, generated):
    first = get(browser, "/")
    second = get(browser, link_in(first, "Older"))
    assert sorted(ids_in(first) + ids_in(second)) == sorted(generated.all)
    assert link_in(second, "Older") is None
    assert all(f"Threads {COUNT} threads" in text_of(page) for page in (first, second))
    assert "store/memories" in get(browser, "/agents?prefix=store/")


def test_a_user_id_leads_to_the_users_threads_and_their_pages_name_the_user(browser, generated):
    listing = find(browser, bot.CUSTOMER)
    assert ids_in(listing) == [*generated.wrong[::-1], generated.gift, generated.correct]
    assert link_in(listing, "Forget") == f"/forget?where=user_id%3D{bot.CUSTOMER}"
    thread = get(browser, link_in(listing, bot.DELIVERY_QUESTION))
    assert f"user_id {bot.CUSTOMER}" in text_of(thread)
    assert "tag support" in text_of(thread)
    assert ids_in(find(browser, f"user_id={bot.CUSTOMER}")) == ids_in(listing)
    heading = re.search("<h1.*</h1>", find(browser, generated.gift))[0]
    assert text_of(heading) == f"{bot.CUSTOMER} {bot.GIFT_REQUEST}"


def test_a_thread_has_the_user_of_its_tracer(browser, client, page):
    graph = graph_of(client)
    for name, metadata in {"traced": {"langfuse_user_id": "ada"}, "anonymous": {}}.items():
        config = {"configurable": {"thread_id": name}, "metadata": metadata}
        graph.invoke({"messages": ["approve"]}, config)
    for listing in (page("/threads"), page("/inbox")):
        assert "1 thread here has no user" in text_of(listing)
        adas = get(browser, link_in(listing, 'class="user"'))
        assert ids_in(adas) == ["traced"]
        assert "no user" not in adas
    found = browser.get(f"/find?q=ada&ns={client.namespace}").headers["location"]
    assert "where=langfuse_user_id%3Dada" in found


def test_filters_apply_before_pagination(browser, generated):
    for status, expected in (("failed", generated.failed), ("waiting", generated.waiting)):
        for path in ("/threads", "/inbox"):
            listing = get(browser, f"{path}?status={status}&tag=support&since=1d+ago")
            assert sorted(ids_in(listing)) == sorted(expected)
    assert ids_in(get(browser, "/threads?until=1d+ago")) == []
    assert ids_in(get(browser, "/threads?framework=google-adk")) == []
    for query in ("where=u217", "since=soon", "status=done", "cursor=x", "q=%22%22"):
        assert browser.get(f"/threads?{query}").status == 400


def test_a_number_is_searched_as_text_and_a_commit_is_only_offered(
    statehouse_server, browser, generated
):
    results = find(browser, "5521")
    assert ids_in(results) == generated.wrong[1:]
    assert f"Found in 1 of {COUNT} threads." in results
    assert "I will send it to" in text_of(get(browser, link_in(results, "<mark>5521</mark>")))
    with statehouse_server.client() as client:
        commit_ts = next(iter(client.replay(generated.wrong[0]))).commit_ts
    offer = link_in(find(browser, str(commit_ts)), f"Open commit {commit_ts}")
    assert browser.get(offer).headers["location"].endswith(f"&at={commit_ts}")


class Cipher:
    def encrypt(self, plaintext):
        nonce = os.urandom(12)
        return "aes", nonce + AESGCM(bytes(32)).encrypt(nonce, plaintext, None)

    def decrypt(self, _name, data):
        return AESGCM(bytes(32)).decrypt(data[:12], data[12:], None)


def search(client, text):
    """Returns the threads with hits, those that were not read in full, and those decoded."""
    query, found, partial, decoded = TextQuery(text), set(), set(), set()

    @for_both_clients
    async def listed(client):
        return [thread async for thread, _ in scan_threads(client, query.terms) if thread]

    for thread in listed(client):
        matches = search_thread(client, thread, query, 1)
        decoded.add(thread.agent_id)
        if matches.hits:
            found.add(thread.agent_id)
        if matches.is_partial:
            partial.add(thread.agent_id)
    return found, partial, decoded


def test_the_nodes_search_rules_out_only_threads_without_a_hit(client):
    arguments = {"count": 7, "id": 918273, "price": 49.99, "day": date(2031, 1, 5), "rush": True}
    call = {"id": "c", "name": "refund", "args": arguments}
    nested = json.dumps({"note": "Grüße aus\nKöln"})
    threads = {
        "markdown": (["The un**believ**able [offer](https://a.example)"], "unbelievable"),
        "unicode": (["Visit MALMO\u0308 or İzmir"], "malmö izmir"),
        "numbers": (
            [AIMessage("", tool_calls=[call])],
            '"count: 7" 1827 49.9 2031-01-05 true',
        ),
        "nested": (
            [AIMessage("", invalid_tool_calls=[{"id": "c", "name": "f", "args": nested}])],
            '"grüße aus köln"',
        ),
        "chunks": (["." * 959_900 + "seam" * 100], "seam" * 16),
    }
    graph = graph_of(client)
    for name, (messages, _) in threads.items():
        graph.invoke({"messages": messages}, {"configurable": {"thread_id": name}})
    for name, (_, text) in threads.items():
        assert search(client, text) == ({name}, set(), {name})
    client.fork("markdown", "fork")
    assert search(client, "believable")[0] == {"markdown", "fork"}
    assert search(client, "unicode")[0] == {"unicode"}
    serde = EncryptedSerializer(Cipher())
    graph.checkpointer = StatehouseSaver(client, serde=serde)
    say(graph, "encrypted", "zebra")
    assert search(client, "zebra") == (set(), {"encrypted"}, {"encrypted"})


def test_search_covers_the_current_memories(statehouse_server, client, page, capsys):
    store = StatehouseStore(client)
    for key, email in (("ada", "Ada@example.com"), ("bob", "ada@example.com"), ("bob", "none")):
        store.put(("profiles",), key, {"email": email})
    results = page("/threads", q="ada@example.com")
    assert "profiles/ada email: Ada@example.com" in text_of(results)
    assert "Also found in 1 memory." in results
    where = ["--url", statehouse_server.url, "--namespace", client.namespace]
    assert run([*where, "threads", "--search", "ada@example.com", "-o", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["memory"] == "profiles/ada"


def test_search_finds_tool_calls_results_errors_and_questions_once(browser, generated):
    def sources(thread_id, query):
        results = get(browser, f"/search?{urlencode({'id': thread_id, 'q': query})}")
        return re.findall(r'class="role">(\w+)', results)

    assert sources(generated.failed[0], "90001") == ["error", "assistant", "user"]
    assert sources(generated.approved[0], "10004") == [
        *("assistant", "tool", "question", "assistant", "user")
    ]
    results = get(browser, f"/threads?q=lisbon&where=user_id={bot.CUSTOMER}")
    assert ids_in(results) == [*generated.wrong[::-1], generated.gift]
    assert "Found in 3 of 4 threads." in results


async def respond(url, query, is_last, path="/threads"):
    """Serve a search in this process, and disconnect once `is_last` accepts a part of it."""
    parts, has_left = [], asyncio.Event()

    async def receive():
        await has_left.wait()
        return {"type": "http.disconnect"}

    async def send(message):
        parts.append(message.get("body", b"").decode())
        if is_last(parts[-1]):
            has_left.set()

    scope = {"type": "http", "path": path, "query_string": query.encode(), "headers": []}
    async with AsyncStatehouse(url) as client:
        now = lambda: datetime.now(UTC)  # noqa: E731
        console = Console(client=client, nodes=Nodes(client, now), feeds={}, now=now)
        response = await PAGES[path](RequestContext(console, Request(scope)))
        await response(scope, receive, send)
    return unwrapped("".join(parts))


@pytest.mark.slow
@pytest.mark.parametrize(
    "address",
    [
        "/threads?",
        "/threads?q=parcel",
        "/inbox?",
        "/agent?id=t",
        "/search?id=t&q=parcel",
        "/compare?id=t",
        "/impact?{memory}",
        "/key?{memory}",
    ],
)
async def test_no_page_decodes_a_message_on_the_event_loop(
    statehouse_server, client, monkeypatch, address
):
    store = StatehouseStore(client)
    agent_id, key = item_address(("notes",), "parcel")

    def remember(state):
        store.put(("notes",), "parcel", {"text": "It is lost."})
        store.get(("notes",), "parcel")
        return answer(state)

    graph = graph_of(client, remember, lambda _: interrupt("Refund?"))
    await asyncio.to_thread(say, graph, "t", "Where is my parcel?")
    decoding_threads, create = set(), Message.__init__

    def record_thread(message, *arguments, **fields):
        decoding_threads.add(threading.current_thread())
        create(message, *arguments, **fields)

    monkeypatch.setattr(Message, "__init__", record_thread)
    path, _, query = address.format(memory=urlencode({"id": agent_id, "key": key})).partition("?")
    await respond(statehouse_server.url, f"{query}&ns={client.namespace}", lambda _: False, path)
    assert decoding_threads
    assert threading.current_thread() not in decoding_threads


@pytest.mark.parametrize(
    ("path", "query"), [("/threads", "q=parcel"), ("/search", "id=t&q=parcel")]
)
async def test_a_search_does_not_match_texts_on_the_event_loop(
    statehouse_server, client, monkeypatch, path, query
):
    await asyncio.to_thread(say, graph_of(client, answer), "t", "Where is my parcel?")
    matching_threads, excerpt = set(), TextQuery.excerpt

    def record_thread(text_query, text, **options):
        matching_threads.add(threading.current_thread())
        return excerpt(text_query, text, **options)

    monkeypatch.setattr(TextQuery, "excerpt", record_thread)
    page = await respond(
        statehouse_server.url, f"{query}&ns={client.namespace}", lambda _: False, path
    )
    assert "<mark>parcel</mark>" in page
    assert matching_threads
    assert threading.current_thread() not in matching_threads


async def test_a_search_sends_its_first_hit_early_and_stops_when_the_page_is_left(
    statehouse_server, generated, monkeypatch
):
    searched, decode = [], NamespaceView.decode

    async def search_only_the_first(view, function, *arguments):
        if function is search_thread:
            searched.append(asyncio.current_task())
            if len(searched) > 1:
                await asyncio.Event().wait()
        return await decode(view, function, *arguments)

    monkeypatch.setattr(NamespaceView, "decode", search_only_the_first)
    assert (
        len(ids_in(await respond(statehouse_server.url, "q=order", lambda part: "<mark>" in part)))
        == 1
    )
    await asyncio.wait(searched)
    assert all(task.cancelled() for task in searched[1:])
    assert len(searched) < COUNT


@pytest.mark.slow
async def test_a_full_page_of_results_continues_where_it_stopped(
    statehouse_server, generated, monkeypatch
):
    monkeypatch.setattr(text_search, "THREADS_SHOWN", 20)
    first = await respond(statehouse_server.url, "q=order", lambda _: False)
    query = link_in(first, "Search older").partition("?")[2]
    second = await respond(statehouse_server.url, query, lambda _: False)
    assert sorted(ids_in(first) + ids_in(second)) == sorted(generated.all)


async def test_a_long_list_is_counted_in_full_only_on_request(
    statehouse_server, generated, monkeypatch
):
    monkeypatch.setattr(totals, "COUNTED_MAX", 30)
    first = await respond(statehouse_server.url, "tag=support", lambda _: False)
    assert "More than 30 threads" in first
    query = link_in(first, "Count all").partition("?")[2]
    assert f"> {COUNT} threads <" in await respond(statehouse_server.url, query, lambda _: False)


async def test_a_scan_covers_a_thread_that_becomes_active_meanwhile(client, async_client):
    # The node lists these in several streams, each with a new view of the index.
    names = [f"t{number:03}" for number in range(120)]
    with client.begin_transaction() as tx:
        for name in reversed(names):
            since = datetime.fromtimestamp(1000 - int(name[1:]), UTC)
            conversations.tag_thread(tx, name, "own", last_activity=since)
    scan = (thread.agent_id async for thread, _ in scan_threads(async_client) if thread)
    assert await anext(scan) == names[0]
    with client.begin_transaction() as tx:
        for name in (names[0], names[-2]):
            conversations.tag_thread(tx, name, "own", last_activity=datetime.now(UTC))
    assert [name async for name in scan] == [*names[1:-2], names[-1], names[-2]]


@pytest.mark.slow
def test_the_cli_lists_searches_and_shows_the_inbox(statehouse_server, generated, capsys):
    def ctl(*arguments):
        assert run(["--url", statehouse_server.url, *arguments]) == 0
        return capsys.readouterr()

    first = ctl("threads", f"user_id={bot.CUSTOMER}", "--limit", "3")
    shown_id = first.out.splitlines()[1].split()[0]
    assert bot.DELIVERY_QUESTION in ctl("replay", shown_id).out
    cursor = first.err.split()[-1]
    rest = ctl("threads", f"user_id={bot.CUSTOMER}", "--cursor", cursor, "-o", "json")
    assert [(item["agent_id"], item["title"]) for item in json.loads(rest.out)] == [
        (generated.correct, "Please ship order 5310 to my home address.")
    ]
    found = ctl("threads", "--search", "5521")
    assert (found.out.split()[0], found.err) == (shown_id, f"Found in 1 of {COUNT} threads.\n")
    assert (
        "user: Order **5521** arrived" in ctl("threads", "--search=5521", "--thread", shown_id).out
    )
    inbox = json.loads(ctl("threads", "--inbox", "-o", "json").out)
    assert sorted(item["agent_id"] for item in inbox) == sorted(
        generated.failed + generated.waiting
    )
    text = ctl("threads", "--inbox").out
    assert "did not answer for order 90001" in text
    assert "Refund order 10002?" in text


async def test_the_inboxs_code_resumes_hostile_threads_and_empties_the_inbox(client, page):
    graph = graph_of(client)
    say(graph, HOSTILE, f"approve {HOSTILE}", user_id=HOSTILE, seats=7, **{f"={HOSTILE}": "\n"})
    inbox = page("/inbox")
    for shown in (inbox, page("/"), page("/agent", id=HOSTILE), page("/threads", q=HOSTILE)):
        assert "alert(1)" in shown
        assert "<script>alert" not in shown
    assert len(ids_in(page("/threads", where=f"user_id={HOSTILE}"))) == 1
    names = await execute(code_in(inbox), graph=graph, Command=Command, answer="granted")
    assert names["config"]["metadata"] == {"user_id": HOSTILE, "seats": 7, f"={HOSTILE}": "\n"}
    assert conversations.read(client, HOSTILE).messages[-1].text == "granted"
    assert ids_in(page("/inbox")) == []


async def test_the_code_answers_parallel_questions_and_retries_a_failure(client, page):
    outages = ["first outage", "second outage"]

    def flaky(state):
        if outages:
            raise ConnectionError(outages.pop(0))

    graph = graph_of(client, answer, answer)
    say(graph, "parallel", "approve")
    await execute(code_in(page("/inbox")), graph=graph, Command=Command, answer1=1, answer2=2)
    assert {item.text for item in conversations.read(client, "parallel").messages[1:]} == {"1", "2"}
    graph = graph_of(client, flaky)
    say(graph, "flaky", "hello")
    with pytest.raises(ConnectionError):
        await execute(code_in(page("/inbox")), graph=graph)
    inbox = page("/inbox")
    assert re.findall(r"\w+ outage", inbox) == ["second outage"]
    await execute(code_in(inbox), graph=graph)
    assert ids_in(page("/inbox")) == []


def test_forks_are_listed_and_erased_text_is_neither_shown_nor_found(client, page):
    say(graph_of(client), "original", "approve my secret", user_id="ada")
    client.fork("original", "copy")
    assert sorted(ids_in(page("/threads", q="secret"))) == ["copy", "original"]
    assert page("/inbox").count("approve my secret") == 4
    client.erase("original", prefix="langgraph/", reason="asked to")
    for shown in (page("/"), page("/inbox"), page("/threads", q="approve")):
        assert "secret" not in shown
    assert "Found in 0 of 2 threads. </p>" in page("/threads", q="secret")
    for name in ("original", "copy"):
        assert "Some messages could not be read" in page("/search", id=name, q="approve")
    client.erase("original", everything=True, reason="asked to")
    assert ids_in(page("/threads", where="user_id=ada")) == []


def test_a_limited_user_sees_only_their_own_threads(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster:
        grants = Grant.on("default/ada-*", "read"), Grant.on("default/ada-own", "write")
        cluster.create_user("ada", *grants)
        with cluster.client() as admin:
            for name in ("ada-1", "bob-1"):
                say(graph_of(admin), name, "crash", user_id="shared")
        url, credentials = cluster.nodes[0].client_address, str(tmp_path / "certs/ada.toml")
        with running_console(url, credentials=credentials) as address:
            browser = Browser(address)
            for path in ("/", "/inbox", "/threads?q=crash"):
                assert ids_in(get(browser, path)) == ["ada-1"]
            assert ids_in(find(browser, "shared")) == ["ada-1"]
            assert ids_in(find(browser, "bob-1")) == []
            assert "crash" not in browser.get("/search?id=bob-1&q=CRASH").text
            for path in (
                "/agent?id=ada-1",
                "/agent?id=ada-1&raw=1",
                "/threads?where=user_id=shared",
            ):
                assert not re.search("… ?</a>", get(browser, path)), "a button for a change"
            with cluster.client() as admin:
                admin.put("ada-own", "note", 1)
            buttons = re.findall(r"> ?(\w+)… ?</a>", get(browser, "/key?id=ada-own&key=note"))
            assert buttons == ["Write", "Delete"]


@pytest.mark.slow
@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_a_row_reads_no_more_of_a_long_thread_than_of_a_short_one(client, monkeypatch, durability):
    graph, rows, read = graph_of(client), [], AsyncStatehouse.read

    async def counting_read(self, *queries, **options):
        results = await read(self, *queries, **options)
        rows.extend(len(result) if isinstance(result, list) else 1 for result in results)
        return results

    def cost_after(turns):
        for number in turns:
            say(graph, "t", f"turn {number} " + "x" * 3000, durability)
        say(graph, "t", "crash", durability)
        (thread,), at = find_threads(client), client.head().commit_ts
        rows.clear()
        (card,) = overview.inbox_cards(client, [thread], at)
        assert card.title.startswith("turn 0 ")
        assert card.stop.errors == ("ConnectionError('crash')",)
        return sum(rows)

    monkeypatch.setattr(AsyncStatehouse, "read", counting_read)
    short = cost_after(range(12))
    # The number of chunks that hold the last steps varies with their boundaries.
    assert cost_after(range(12, 60)) < 2 * short
