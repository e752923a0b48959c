"""Forgetting a customer, in the CLI and the console."""

import asyncio
import itertools
import json
import time
from contextlib import suppress
from datetime import UTC, datetime
from secrets import token_hex
from urllib.parse import urlencode
from uuid import uuid4

import pytest
from google.adk.events import Event, EventActions
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai.conversation import Conversation
from statehouse._calls import erasure
from statehouse._forget.model import Request
from statehouse._forget.procedure import forget, preview
from statehouse.cli.main import run
from statehouse.conversations import find_threads
from statehouse.conversations.filters import ThreadFilter
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.pydantic_ai import StatehouseConversationStore
from statehouse.testing import LocalCluster
from statehouse_server.node import retention

from statehouse import (
    AsyncStatehouse,
    Grant,
    InvalidRequestError,
    NotFoundError,
    Statehouse,
    TransactionAbortedError,
)
from statehouse import _memories as memories
from tests.helpers.console import Browser, fields_in, get, link_in, running_console, submit, text_of
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.served_node import serving

U1 = Request(ThreadFilter(where=("user_id=u1",)), ("memories", "u1"))
NOW = datetime(2026, 1, 1, tzinfo=UTC)
BOTH = ("user_id=u1", "--memories", "memories/u1")
CONFIRMED = ("--yes", "--reason", "request 4711")


@pytest.fixture
def client(url):
    with Statehouse(url, namespace=uuid4().hex) as client:
        yield client


@pytest.fixture
def ctl(url, client, capsys):
    def output(*arguments, code=0):
        assert run(["--url", url, "--namespace", client.namespace, "forget", *arguments]) == code
        captured = capsys.readouterr()
        return json.loads(captured.out) if "json" in arguments else "".join(captured)

    return output


def chat(client, thread, user, text="hello", elsewhere=None, **options):
    """Run a turn that saves its text as a memory of the user, and optionally as another."""

    def remember(state, store):
        store.put(("memories", user), "note", {"text": text})
        if elsewhere:
            store.put(("tips",), elsewhere, {"text": text})

    graph = StateGraph(MessagesState).add_node(remember).add_edge(START, "remember")
    graph.compile(StatehouseSaver(client), store=StatehouseStore(client)).invoke(
        {"messages": [text]},
        {"configurable": {"thread_id": thread}, "metadata": {"user_id": user}},
        **options,
    )


def threads_in(client):
    return sorted(thread.agent_id for thread in find_threads(client))


def ignore(_):
    pass


def forget_now(client, request=U1, progress=ignore, confirmed=None, wait_s=60):
    if confirmed is None:
        confirmed = preview(client, request, NOW, ignore).threads
    options = {"wait_s": wait_s, "actor": "test", "reason": "request"}
    return forget(client, request, NOW, progress, confirmed=confirmed, **options)


def remaining(report):
    return sorted((item.kind, item.name) for item in report.remaining)


def test_no_file_has_the_customers_text_afterwards(tmp_path, capsys):
    secret, other = token_hex(24), token_hex(24)

    def files_with(text):
        found = []
        for path in filter(lambda path: path.is_file(), tmp_path.rglob("*")):
            with suppress(FileNotFoundError):
                found += [path] if text.encode() in path.read_bytes() else []
        return found

    with LocalCluster(tmp_path, nodes=1) as cluster, cluster.client() as client:
        for thread in ("first", "deleted"):
            chat(client, thread, "u1", secret)
        StatehouseSaver(client).delete_thread("deleted")
        client.fork("first", "what-if")
        chat(client, "what-if", "u1", secret)
        store = StatehouseStore(client)
        store.put(("memories", "u1", "orders"), "last", {"text": secret})
        store.delete(("memories", "u1", "orders"), "last")
        client.fork("store/memories", "experiment")
        client.put("experiment", "u1/:note", {"text": secret})
        chat(client, "neighbour", "u10", other)
        store.put(("memories",), "u1", {"text": other})
        assert files_with(secret)

        assert run(["--url", cluster.endpoints, "forget", *BOTH, *CONFIRMED]) == 0
        assert "erased and verified: 3 thread(s) and the memories" in capsys.readouterr().out
        assert files_with(secret) == []
        assert files_with(other)
        assert threads_in(client) == ["neighbour"]
        assert client.list_keys("store/memories") == [":u1", "u10/:note"]


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("user_id=",),
        ("--framework", "langgraph"),
        ("--since", "1w ago", "--memories", "memories/u1"),
        ("user_id=u1", "--memories", ""),
        ("user_id=u1", "--memories", "memories/"),
        ("user_id=u1", "--memories", "memories/" + "long" * 300),
    ],
)
def test_a_request_that_names_nobody_is_rejected(ctl, arguments):
    ctl(*arguments, *CONFIRMED, code=2)


def test_nothing_is_erased_after_a_typo_or_without_confirmation(ctl, client):
    chat(client, "t", "u1")
    head = client.head()
    assert "no memory namespace" in ctl("user_id=u1", "--memories=memories/u", *CONFIRMED, code=1)
    assert "No thread matches" in ctl("user_id=u", *CONFIRMED, code=1)
    assert "--yes" in ctl(*BOTH, "--reason=r", code=2)
    assert "would erase 1 thread(s)\n  t\nwould erase 1 memories" in ctl(*BOTH, "--dry-run")
    assert client.diff("t", head.commit_ts).keys == ()
    assert client.list_keys("store/memories") == ["u1/:note"]


def test_the_namespace_of_all_customers_is_not_erased_with_one_of_them(client):
    chat(client, "t", "u1")
    chat(client, "other", "u2")
    request = Request(U1.filter, ("memories",))
    for confirmed in (None, ["t"]):
        with pytest.raises(InvalidRequestError, match="choose memories/u1"):
            forget_now(client, request, confirmed=confirmed)
    assert threads_in(client) == ["other", "t"]
    assert client.list_keys("store/memories") == ["u1/:note", "u2/:note"]


class InterruptionError(Exception):
    pass


def test_a_repeated_request_finishes_after_an_interruption_at_any_commit(client, monkeypatch):
    commit = erasure._commit
    for allowed in itertools.count():
        scoped = client.with_options(namespace=uuid4().hex)
        chat(scoped, "a", "u1", elsewhere="from-a", durability="exit")
        chat(scoped, "b", "u1")
        scoped.fork("a", "fork")
        chat(scoped, "fork", "u1", elsewhere="from-fork")
        commits = itertools.count()

        async def interrupted(*arguments, commits=commits, allowed=allowed):
            commit_ts = await commit(*arguments)
            if next(commits) == allowed:
                raise InterruptionError
            return commit_ts

        with monkeypatch.context() as patch, suppress(InterruptionError):
            patch.setattr(erasure, "_commit", interrupted)
            forget_now(scoped)
            break
        report = forget_now(scoped)
        assert report.is_erased
        assert sorted(report.erased) == ["a", "b", "fork"]
        assert remaining(report) == [("memory", "tips/from-a"), ("memory", "tips/from-fork")]
    assert allowed >= 4

    scoped.erase("store/tips", key=":from-a", timeout=0)
    assert remaining(forget_now(scoped)) == [("memory", "tips/from-fork")]


def test_shared_threads_and_other_users_forks_are_kept_unless_included(ctl, client):
    for thread, user in (("own", "u1"), ("group", "u1"), ("group", "u2"), ("template", "u1")):
        chat(client, thread, user)
    client.fork("template", "theirs")
    chat(client, "theirs", "u2")

    report = ctl(*BOTH, *CONFIRMED, "-o", "json", code=1)
    assert (report["erased"], report["is_erased"]) == (["own"], False)
    kept = sorted(item["name"] for item in report["remaining"] if item["kind"] == "thread")
    assert kept == threads_in(client) == ["group", "template", "theirs"]

    report = ctl(*BOTH, *CONFIRMED, "--include-shared", "-o", "json")
    assert threads_in(client) == []
    assert [item["name"] for item in report["remaining"]] == ["memories/u2/note"]


def test_a_thread_that_changed_after_the_preview_is_kept_and_reported(client):
    for thread in ("previewed", "joined"):
        chat(client, thread, "u1")
    confirmed = preview(client, U1, NOW, ignore).threads
    chat(client, "new", "u1")
    chat(client, "joined", "u2")
    report = forget_now(client, confirmed=confirmed)
    assert (report.erased, report.is_erased) == (("previewed",), False)
    assert {("thread", "joined"), ("thread", "new")} <= set(remaining(report))
    assert threads_in(client) == ["joined", "new"]


def test_a_write_during_the_erasure_is_not_reported_as_erased(client):
    chat(client, "t", "u1")
    late = [("t", "draft", "text"), ("store/memories", "u1/:late", {})]

    def write(step):
        while step.startswith("Verifying") and late:
            client.put(*late.pop())

    report = forget_now(client, progress=write)
    assert (report.erased, report.memory_count, report.is_erased) == ((), 1, False)


def test_a_reused_id_is_not_erased_again_and_an_ancestor_is_reported(client):
    client.put("origin", "key", "value")
    client.fork("origin", "t")
    chat(client, "t", "u1")
    assert remaining(forget_now(client)) == [("copy", "origin")]
    chat(client, "t", "u2")
    assert forget_now(client).is_erased
    assert threads_in(client) == ["t"]


def test_other_frameworks_report_what_they_keep_elsewhere(url, client):
    async def write():
        async with AsyncStatehouse(url, namespace=client.namespace) as connected:
            service = StatehouseSessionService(connected)
            session = await service.create_session(app_name="app", user_id="u1", session_id="s")
            actions = EventActions(state_delta={"user:phone": "555-0199"})
            await service.append_event(session, Event(author="user", actions=actions))
            conversation = Conversation(conversation_id="c")
            await StatehouseConversationStore(connected).save(conversation, scope="u1")

    asyncio.run(write())
    report = forget_now(client, Request(U1.filter))
    assert (len(report.erased), report.is_erased) == (1, True)
    values = [client.get(item.agent_id, item.key) for item in report.remaining if item.key]
    assert "555-0199" in values
    report = forget_now(client, Request(ThreadFilter(where=("scope=u1",))))
    assert (report.is_erased, remaining(report)) == (False, [("thread", "pydantic-ai")])

    async def erase_as_documented():
        async with AsyncStatehouse(url, namespace=client.namespace) as connected:
            store = StatehouseConversationStore(connected, erase_on_delete=True)
            for record in await store.read_records(scope="u1"):
                await store.delete(record.conversation_id, scope="u1")

    asyncio.run(erase_as_documented())
    assert next(client.history("pydantic-ai", "record/c")).erased
    assert remaining(forget_now(client, Request(ThreadFilter(where=("scope=u1",))))) == []


def test_a_limited_user_is_told_what_they_could_not_erase_or_repair(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster:
        readable = [Grant.on(f"default/{prefix}*", "read") for prefix in ("web-", "store/")]
        cluster.create_user("ada", *readable, Grant.on("default/web-own*", "erase"))
        with cluster.client() as admin, cluster.client("ada") as ada:
            for thread in ("web-own", "web-other", "hidden"):
                chat(admin, thread, "u1")
            report = forget_now(ada)
            assert (report.erased, report.is_erased) == (("web-own",), False)
            assert remaining(report) == [("memory", "store/memories"), ("thread", "web-other")]
            assert all("ada" in item.advice for item in report.remaining)

            repair = memories.plan_edit(ada, ("store/memories", "u1/:note"), {"text": "new"})
            with pytest.raises(TransactionAbortedError, match="ada may not write"):
                memories.commit(ada, repair)
            assert threads_in(admin) == ["hidden", "web-other"]


async def test_retention_limits_a_restore_but_not_the_report(tmp_path, monkeypatch):
    for name, value in (("_POLL_S", 0.01), ("_PAUSE_AFTER_JUMP_S", 0.0)):
        monkeypatch.setattr(retention, name, value)
    ahead_us = 0
    async with (
        serving(tmp_path, now_us=lambda: time.time_ns() // 1000 + ahead_us) as node,
        AsyncStatehouse(node.address) as client,
        asyncio.timeout(100),
    ):

        def write():
            with Statehouse(node.address) as blocking:
                chat(blocking, "t", "u1", "first", elsewhere="tip")
                chat(blocking, "t", "u1", "second")

        await client.retention.set(versions=1)
        await asyncio.to_thread(write)
        ahead_us = 2 * 24 * 3600 * 10**6
        await client.put("other", "key", 1)
        while (await client.retention.preview(versions=1)).versions:
            await asyncio.sleep(0.02)
        with pytest.raises(NotFoundError, match="removed by retention"):
            await memories.plan_restore(client, ("store/memories", "u1/:note"))
        report = await forget_now(client, confirmed=["t"], wait_s=0)
        assert (report.erased, report.memory_count) == (("t",), 0)
        assert remaining(report) == [("memory", "tips/tip")]


def test_the_console_previews_erases_and_reports(url, client):
    user = "<script>u/1"
    chat(client, "<b>mine", user, elsewhere="<i>tip")
    chat(client, "theirs", user + "0")
    query = urlencode({"ns": client.namespace, "where": f"user_id={user}"})
    with running_console(url) as address:
        browser = Browser(address)
        for refused in ("/forget", "/forget?where=", f"/forget?{query}&channel=web"):
            assert submit(browser, refused, threads='["theirs"]', understood="on").status == 400
        page = get(browser, link_in(get(browser, f"/threads?{query}"), "Forget…"))
        form = link_in(page, "Erase them too")
        page = get(browser, form)
        assert "1 thread , with all history <b>mine 1 memory" in text_of(page)
        assert submit(browser, form, **fields_in(page)).status == 409
        assert len(threads_in(client)) == 2

        forged = json.dumps(["<b>mine", "theirs"])
        result = submit(browser, form, threads=forged, understood="on").text
        assert "Erased and verified 1 thread and the memories" in text_of(result)
        assert "memory tips/<i>tip" in text_of(result)
        assert not any(tag in page + result for tag in ("<script>u", "<b>mine", "<i>tip"))
    assert threads_in(client) == ["theirs"]
    assert len(client.list_keys("store/memories")) == 1


def test_a_read_only_console_neither_offers_nor_makes_changes(url, client):
    for text in ("first", "second"):
        chat(client, "t", "u1", text)
    ns, note = f"ns={client.namespace}", "id=store/memories&key=u1/:note"
    fields = {"threads": '["t"]', "understood": "on", "version": 2}
    with running_console(url, "--read-only") as address:
        browser = Browser(address)
        for path in (f"/key?{note}", "/memories?in=memories/u1", f"/impact?{note}"):
            assert link_in(get(browser, f"{path}&{ns}"), "/repair") is None
            assert link_in(get(browser, f"{path}&{ns}"), "/forget") is None
        for form in ("/forget?where=user_id=u1", f"/repair?do=restore&{note}"):
            assert "button strong" not in get(browser, f"{form}&{ns}")
            response = submit(browser, f"{form}&{ns}", served_at=client.head().commit_ts, **fields)
            assert "--read-only" in response.text
    assert (threads_in(client), client.get_state("store/memories", "u1/:note").version) == (
        ["t"],
        2,
    )
