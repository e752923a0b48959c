"""Forgetting a customer, in the CLI and the console."""

import asyncio
import io
import itertools
import json
import os
import shlex
import time
from binascii import hexlify
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from secrets import token_hex
from urllib.parse import urlencode
from uuid import uuid4

import pytest
from click.testing import CliRunner
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import START, MessagesState, StateGraph
from starlette.requests import Request as HttpRequest
from statehouse._client.calls import erasure, text_search
from statehouse.cli.main import run
from statehouse.console.pages import forget as forget_page
from statehouse.console.request_context import Console, RequestContext
from statehouse.conversations import find_threads
from statehouse.conversations._decoding.tagging import Labels, attribute_value, grouped
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.conversations.model import CALLING_THREAD
from statehouse.forgetting._customer.procedure import forget, preview
from statehouse.forgetting._customer.request import Request
from statehouse.integrations.chat import Chat
from statehouse.integrations.importers.cli import main as import_command
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._saver.deleting import retagging
from statehouse.memories import editing
from statehouse.models import Grant
from statehouse.testing import LocalCluster
from statehouse_server.node import clock_jumps, retention

from statehouse import (
    AsyncStatehouse,
    InvalidRequestError,
    NotFoundError,
    Statehouse,
    StatehouseError,
    TransactionAbortedError,
)
from tests.fixtures import clients
from tests.frameworks.support.forget_support import CONFIRMED, EMAIL, JSON, history_of, names
from tests.helpers.console import Browser, fields_in, get, link_in, running_console, submit, text_of
from tests.helpers.markers import contains_marker, random_letters
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.served_node import serving
from tests.helpers.waiting import TIMEOUT_S

U1 = Request(ThreadFilter(where=("user_id=u1",)), ("memories/u1",))
NOW = datetime(2026, 1, 1, tzinfo=UTC)
BOTH = ("user_id=u1", "--memories", "memories/u1")


client = clients.in_new_namespace


def chat(client, thread, user, text="hello", elsewhere=None, is_named=True, **options):
    """Run a turn that saves its text as a memory of the user, and optionally as another."""

    def remember(state, store):
        store.put(("memories", user), "note", {"text": text})
        if elsewhere:
            store.put(("tips",), elsewhere, {"text": text})

    graph = StateGraph(MessagesState).add_node(remember).add_edge(START, "remember")
    graph.compile(StatehouseSaver(client), store=StatehouseStore(client)).invoke(
        {"messages": [text]},
        {"configurable": {"thread_id": thread}, "metadata": {"user_id": user} if is_named else {}},
        **options,
    )


def talk(client, thread, *runs):
    """Run one turn with each of these metadata."""
    graph = StateGraph(MessagesState).add_node("bot", ignore).add_edge(START, "bot")
    for metadata in runs:
        config = {"configurable": {"thread_id": thread}, "metadata": metadata}
        graph.compile(StatehouseSaver(client)).invoke(
            {"messages": ["Hi"]}, config, durability="exit"
        )


def plan_of(client, *conditions):
    return preview(client, Request(ThreadFilter(where=conditions)), NOW, ignore)


def threads_in(client):
    return sorted(thread.agent_id for thread in find_threads(client))


def ignore(_):
    pass


def forget_now(client, request=U1, progress=ignore, confirmed=None, wait_s=0):
    if confirmed is None:
        confirmed = names(preview(client, request, NOW, ignore), "selected")
    options = {"wait_s": wait_s, "actor": "test", "reason": "request"}
    return forget(client, request, NOW, progress, confirmed=confirmed, **options)


def choices_in(page):
    return [list(names) for names in json.loads(fields_in(page)["choices"])]


def gaps_in(report):
    return {gap["kind"]: gap["names"] for gap in report["gaps"]}


def acceptances_in(client):
    reasons = [event.metadata.reason for event in client.replay()]
    return [reason for reason in reasons if "accepted" in reason]


@pytest.mark.extended
def test_no_file_has_the_customers_text_afterwards(tmp_path, capsys):
    secret, other = random_letters(48).upper(), token_hex(24)

    def files_with(text):
        found = []
        for path in filter(lambda path: path.is_file(), tmp_path.rglob("*")):
            with suppress(FileNotFoundError):
                found += [path] if contains_marker(path.read_bytes(), text) else []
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
        # A search saves the folded text of the threads.
        assert any(page.agents for page in client.tooling.find_agents_with_text(secret))
        assert files_with(secret.lower())

        options = [*BOTH, *CONFIRMED, "--keep=memories/u1", f"--check={secret}"]
        assert run(["--url", cluster.endpoints, "forget", *options]) == 0
        assert "Searched all history: not found." in capsys.readouterr().out
        assert files_with(secret) == files_with(secret.lower()) == []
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
        ("user_id=u1", "--check", ""),
        ("user_id=u1", "--check", "47-11"),
        ("user_id=u1", "--erase", "t", "--keep", "t"),
        ("user_id=u1", "--accept", "no-user"),
        ("user_id=u1", "--accept", "everything=1"),
    ],
)
def test_an_unsafe_request_is_rejected(ctl, arguments):
    ctl(*arguments, *CONFIRMED, code=2)


def test_nothing_is_erased_after_a_typo_or_without_confirmation(ctl, client):
    chat(client, "t", "u1")
    head = client.head()
    assert "no memory or" in ctl(
        "--memories=memories/u1", "--memories=memories/u", *CONFIRMED, code=1
    )
    assert "too long" in ctl(*BOTH, "--memories=memories/" + "long" * 300, *CONFIRMED, code=1)
    assert "no thread matches" in ctl("userid=u1", *CONFIRMED, code=1)
    assert "found nothing to erase" in ctl("user_id=u", *CONFIRMED)
    assert "is not proposed" in ctl(*BOTH, "--erase=other", *CONFIRMED, code=1)
    for selected in ("t", "memories/u1/note"):
        assert "cannot be kept" in ctl(*BOTH, f"--keep={selected}", *CONFIRMED, code=1)
    assert "--yes" in ctl(*BOTH, "--reason=r", code=2)
    assert "would erase:\n  thread t\n  memory memories/u1 (1 item(s))" in ctl(*BOTH, "--dry-run")
    assert client.diff("t", head.commit_ts).keys == ()
    assert client.list_keys("store/memories") == ["u1/:note"]


@pytest.mark.extended
@pytest.mark.parametrize("conditions", ["userid=u1", "user_id=u7", "user_id=u1 plan=fre"])
def test_named_memories_and_a_clean_check_do_not_hide_a_mistyped_filter(ctl, client, conditions):
    talk(client, "t", {"user_id": "u1", "plan": "free"})
    StatehouseStore(client).put(("memories", "u1"), "note", {"text": "imported"})
    options = ["--memories=memories/u1", "--check=ada@example.com", *CONFIRMED]
    for _ in range(2):
        assert "no thread matches" in ctl(*conditions.split(), *options, code=1)
    assert threads_in(client) == ["t"]


@pytest.mark.extended
def test_a_customer_without_threads_can_be_forgotten(ctl, client):
    StatehouseStore(client).put(("memories", "u1"), "note", {"text": "ada@example.com"})
    for _ in range(2):
        ctl(*BOTH, "--check=ada@example.com", *CONFIRMED)
    assert "ada@example.com" not in history_of(client)


def test_a_proposal_says_that_other_threads_wrote_the_memory_too(client):
    chat(client, "t", "u1", elsewhere="shared")
    chat(client, "t2", "u1", elsewhere="own")
    chat(client, "other", "u2", elsewhere="shared")
    chat(client, "t3", "u1", elsewhere="unclear")
    chat(client, "anonymous", "u3", elsewhere="unclear", is_named=False)
    proposed = plan_of(client, "user_id=u1").having("proposed")
    assert {item.name: item.why.partition("; it also has ")[2] for item in proposed} == {
        "memories/u1/note": "",
        "tips/own": "",
        "tips/shared": "versions of user_id=u2",
        "tips/unclear": "versions of 1 other thread(s)",
    }


@pytest.mark.slow
def test_a_forgotten_threads_id_works_after_a_restart(tmp_path):
    with LocalCluster(tmp_path / "node", nodes=1) as cluster, cluster.client() as client:
        chat(client, "t", "u1", "before")
        forget_now(client, Request(U1.filter))
        cluster.stop()  # A node checks an agent's versions only at its first verified read.
        cluster.start()
        chat(client, "t", "u1", "after")
        checkpoint = StatehouseSaver(client).get({"configurable": {"thread_id": "t"}})
    assert [message.text for message in checkpoint["channel_values"]["messages"]] == ["after"]


def test_the_namespace_of_all_customers_is_not_erased_with_one_of_them(client):
    chat(client, "t", "u1")
    chat(client, "other", "u2")
    request = Request(U1.filter, ("memories",))
    for confirmed in (None, ["t"]):
        with pytest.raises(InvalidRequestError, match="choose memories/u1"):
            forget_now(client, request, confirmed=confirmed)
    assert threads_in(client) == ["other", "t"]
    assert client.list_keys("store/memories") == ["u1/:note", "u2/:note"]


@pytest.mark.extended
def test_memories_are_proposed_and_erased_only_by_name(ctl, client):
    chat(client, "t", "u1", elsewhere="tip")
    store = StatehouseStore(client)
    for user in ("u1", "u10"):
        store.put(("profiles",), user, {"name": user})
        store.put((user, "orders"), "1", {"name": user})
        store.put(("a", "b", user, "c"), "deleted", {"name": user})
        store.delete(("a", "b", user, "c"), "deleted")
        client.set_attributes(f"account-{user}", {"user_id": user})
    found = ["a/b/u1/c/deleted", "account-u1", "memories/u1/note", "profiles/u1", "tips/tip"]
    for _ in range(2):
        report = ctl("user_id=u1", *JSON, code=1)
        assert names(report, "erased") == ["t"]
        assert names(report, "proposed") == [*found, "u1/orders/1"]
        assert store.get(("profiles",), "u1")

    options = ["--memories=profiles/u1", "--memories=u1", "--memories=a/b/u1", "--keep=tips/tip"]
    options += ["--erase=memories/u1", "--erase=account-u1"]
    for _ in range(2):
        assert "No text was searched." in ctl("user_id=u1", *options, *CONFIRMED)
    assert (history_of(client).count("'u1'"), history_of(client).count("'u10'")) == (0, 4)
    assert store.get(("tips",), "tip")


@pytest.mark.extended
def test_the_threads_that_wrote_the_memories_are_proposed_until_they_are_decided(ctl, client):
    chat(client, "unnamed", "u1", elsewhere="tip", is_named=False)
    for _ in range(2):
        assert names(ctl(*BOTH, *JSON, code=1), "proposed") == ["unnamed"]
    assert names(ctl(*BOTH, *JSON, "--erase=unnamed", code=1), "proposed") == ["tips/tip"]
    report = ctl(*BOTH, *JSON, "--erase=unnamed", "--erase=tips/tip")
    assert (report["problems"], report["is_complete"]) == ([], False)  # Nothing was checked.
    assert "hello" not in history_of(client)


@pytest.mark.extended
def test_earlier_generations_of_an_id_are_followed(client):
    for number in range(3):
        with Chat("t", client, metadata={"user_id": "u1"}).step() as step:
            step.append({"role": "user", "content": "hello"})
            step.put("notes", f"{number}", "text")
        Chat("t", client).delete()
        StatehouseStore(client).put(("u1",), f"{number}", {})
        chat(client, f"writer{number}", "u1", elsewhere=f"{number}", is_named=False)
        for agent_id in ("store/u1", "store/memories", "store/tips"):
            client.remove_agent(agent_id)
    plan = preview(client, replace(U1, erase=frozenset(["writer0"])), NOW, ignore)
    assert names(plan, "proposed") == [
        *("notes/0", "notes/1", "notes/2", "tips/0"),
        *("u1/0", "u1/1", "u1/2", "writer1", "writer2"),
    ]


@pytest.mark.extended
def test_a_terminal_asks_about_each_proposal(ctl, client, monkeypatch):
    chat(client, "t", "u1", elsewhere="tip")
    chat(client, "unnamed", "u1", is_named=False)
    terminal = io.StringIO("y\nn\n\ny\ny\n")
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stdin", terminal)
    output = ctl("user_id=u1", "--reason=request")
    assert "kept:\n  memory tips/tip" in output
    assert (threads_in(client), client.list_keys("store/memories")) == ([], [])
    assert client.list_keys("store/tips") == [":tip"]


def test_a_declined_confirmation_erases_nothing(ctl, client, monkeypatch):
    chat(client, "t", "u1", elsewhere="tip")
    before = history_of(client)
    terminal = io.StringIO("y\nn\n")  # Yes to the proposed memory, but no to the erasure.
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stdin", terminal)
    assert "Erase permanently?" in ctl(*BOTH, "--reason=request", code=130)
    assert history_of(client) == before


def test_deleted_threads_are_erased_and_those_of_similar_ids_are_not(client):
    users = ["u1", "u10", "U1", "xu1"]
    for user in users:
        chat(client, f"t-{user}", user, f"secret of {user}.")
        StatehouseSaver(client).delete_thread(f"t-{user}")
    assert names(forget_now(client), "erased") == ["memories/u1", "t-u1"]
    for user in users:
        pages = client.find_text(f"secret of {user}.", history=True)
        places = {match.agent_id for page in pages for match in page.matches}
        assert (f"t-{user}" in places) == (user != "u1")
    assert client.list_keys("store/memories") == ["U1/:note", "u10/:note", "xu1/:note"]


@pytest.mark.extended
def test_only_the_user_and_their_tenant_match_past_values(ctl, client):
    for name, plans in (("upgraded", ["free", "pro"]), ("free", ["free"]), ("deleted", ["free"])):
        for plan in plans:
            session = Chat(name, client, metadata={"langfuse_user_id": "u1", "plan": plan})
            session.append({"role": "user", "content": "hello"})
    session.delete()
    for conditions, shared in (([], []), (["user_id=u1"], ["chat/upgraded"])):
        plan = ctl(*conditions, "plan=free", "--dry-run", "-o", "json")
        assert names(plan, "selected") == ["chat/deleted", "chat/free"]
        assert names(plan, "shared") == shared
    assert len(ctl("user_id=u1", *JSON)["erased"]) == 3


def test_a_past_user_is_found_under_the_name_that_only_the_writer_knew(client, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("STATEHOUSE_USER_METADATA", "customer")
        for user in ("ada", "bob"):
            Chat("t", client, metadata={"customer": user}).append({"role": "user", "content": "Hi"})
    plan = preview(client, Request(ThreadFilter(where=("customer=ada",))), NOW, ignore)
    assert names(plan, "shared") == ["chat/t"]


def test_a_thread_is_shared_under_the_name_that_only_the_writer_knew(client, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("STATEHOUSE_USER_METADATA", "customer")
        for user in ("ada", "bob"):
            metadata = {"customer": user, "ticket": 7}
            Chat("t", client, metadata=metadata).append({"role": "user", "content": "Hi"})
    plan = preview(client, Request(ThreadFilter(where=("ticket=7",))), NOW, ignore)
    assert names(plan, "shared") == ["chat/t"]


@pytest.mark.extended
@pytest.mark.parametrize("condition", ["user_id=bob", "user_id=ada", "langfuse_user_id=ada"])
def test_a_thread_with_ids_under_two_names_is_shared(ctl, client, condition):
    talk(client, "t", {"langfuse_user_id": "ada"}, {"user_id": "bob"})
    assert names(ctl(condition, *JSON, code=1), "shared") == threads_in(client) == ["t"]
    assert names(ctl("user_id=bob", "langfuse_user_id=ada", *JSON), "erased") == ["t"]


@pytest.mark.extended
def test_the_writers_name_for_the_user_selects_too(client, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("STATEHOUSE_USER_METADATA", "customer")
        talk(client, "deleted", {"customer": "ada"})
        talk(client, "shared", {"customer": "ada"}, {"customer": "bob"})
        talk(client, "other", {"customer": "bob", "friend": "ada"})
    StatehouseSaver(client).delete_thread("deleted")
    for condition in ("user_id=ada", "customer=ada"):
        plan = plan_of(client, condition)
        assert (names(plan, "selected"), names(plan, "shared")) == (["deleted"], ["shared"])


@pytest.mark.extended
@pytest.mark.parametrize("name", ["user_id", "ticket"])
def test_deleted_threads_are_found_by_a_long_id(client, name):
    for thread, value in (("mine", "é" * 200), ("other", "é" * 200 + "0")):
        talk(client, thread * 100, {name: value})
        StatehouseSaver(client).delete_thread(thread * 100)
        Chat(thread, client, metadata={name: value}).append({"role": "user", "content": "Hi"})
        Chat(thread, client).delete()
    plan = plan_of(client, f"{name}={'é' * 200}")
    assert names(plan, "selected", "proposed") == ["chat/mine", "mine" * 100]


@pytest.mark.extended
@pytest.mark.parametrize("user", ["ada", "a" * 400])
def test_a_user_that_the_attributes_lack_is_found(client, monkeypatch, user):
    def attributes(labels):
        pairs = sorted(labels.indexed_pairs(), key=lambda pair: pair[0] == "langfuse_user_id")
        return grouped(pairs[:26]) | ({"overflow": ["true"]} if pairs[26:] else {})

    fields = {f"field{number}": "x" for number in range(50)}
    with monkeypatch.context() as patch:
        patch.setattr(Labels, "attributes", attributes)
        for thread in ("deleted", "pruned"):
            talk(client, thread, fields | {"langfuse_user_id": user}, {})
        talk(client, "other", fields | {"langfuse_user_id": f"{user}m"})
        Chat("c", client, metadata=fields | {"langfuse_user_id": user}).append(
            {"role": "user", "content": "Hi"}
        )
    assert not client.tooling.attribute_history({"langfuse_user_id": attribute_value(user)})
    Chat("c", client).delete()
    StatehouseSaver(client).delete_thread("deleted")
    StatehouseSaver(client, erase_on_delete=True).prune(["pruned"])
    assert names(plan_of(client, f"user_id={user}"), "selected") == ["chat/c", "deleted", "pruned"]


@pytest.mark.parametrize("name", ["user_id", "customer"])
def test_an_independent_copy_has_every_past_user(client, monkeypatch, name):
    """The process that copies does not know that `customer` names a user."""
    monkeypatch.setattr(retagging, "_COPIES_PER_COMMIT", 2)
    users = [f"u{number}" for number in range(80)]
    with monkeypatch.context() as writer:
        writer.setenv("STATEHOUSE_USER_METADATA", name)
        talk(client, "t", {name: users[0]})
        with client.begin_transaction() as tx:
            for user in users:
                tx.update_attributes("t", add={name: user})
        talk(client, "t", {})
    StatehouseSaver(client, erase_on_delete=True).copy_thread("t", "copy")
    (thread,) = client.tooling.attribute_history(agent_id="copy", names=[name])
    assert sorted(thread.values[name]) == sorted(users)


def test_a_thread_is_found_under_any_of_the_names_for_a_user(client):
    talk(client, "other-name", {"langfuse_user_id": "u1"})
    talk(client, "other-user", {"langfuse_user_id": "u2"})
    talk(client, "by-ticket", {"ticket": "7"})
    assert names(plan_of(client, "user_id=u1"), "selected") == ["other-name"]
    assert names(plan_of(client, "ticket=7"), "selected") == ["by-ticket"]


@pytest.mark.extended
def test_other_filters_match_only_the_latest_run_of_a_graph(client):
    for thread in ("upgraded", "upgraded and deleted"):
        talk(client, thread, {"user_id": "u1", "plan": "free"}, {"plan": "pro"}, {})
    talk(client, "returned", {"user_id": "u1", "plan": "free"}, {"plan": "pro"}, {"plan": "free"})
    StatehouseSaver(client).delete_thread("upgraded and deleted")
    assert [item.name for item in plan_of(client, "plan=free").items] == ["returned"]
    assert [item.name for item in plan_of(client, "plan=pro").items] == [
        "upgraded",
        "upgraded and deleted",
    ]
    # Beside a user it may be a tenant, and each of these has had two.
    assert len(names(plan_of(client, "user_id=u1", "plan=pro"), "shared")) == 3

    client.erase("upgraded", prefix="langgraph/", timeout=0)
    assert names(plan_of(client, "plan=free"), "proposed") == ["upgraded"]


@pytest.mark.extended
def test_generations_before_a_fork_with_the_same_id_are_followed(client):
    talk(client, "origin", {})
    for number in range(3):
        with Chat("t", client, metadata={"user_id": "u1"}).step() as step:
            step.append({"role": "user", "content": "hello"})
            step.put("notes", f"{number}", "text")
        client.remove_agent("chat/t")
        client.fork("origin", "chat/t")
    # The agent is a LangGraph thread by now, to which the keys of the earlier chats are foreign.
    assert names(plan_of(client, "user_id=u1"), "proposed") == ["chat/t/*", "origin"]
    request = Request(ThreadFilter(where=("user_id=u1",)), erase=frozenset(["own-keys"]))
    plan = preview(client, request, NOW, ignore)
    assert names(plan, "proposed") == ["notes/0", "notes/1", "notes/2", "origin"]


def test_the_write_of_a_subagent_is_its_callers_too(client):
    talk(client, "t", {"user_id": "u1"})
    client.put("store/tips", ":tip", {}, extra={"thread_id": "helper", CALLING_THREAD: "t"})
    assert names(plan_of(client, "user_id=u1"), "proposed") == ["tips/tip"]
    plan = preview(client, Request(ThreadFilter(), ("tips",)), NOW, ignore)
    assert names(plan, "proposed") == ["t"]


@pytest.mark.extended
def test_a_checked_user_id_enters_no_hash(ctl, client, url, capsys):
    talk(client, "t", {"user_id": EMAIL})
    head, command = client.head().commit_ts, (f"user_id={EMAIL}", f"--check={EMAIL.upper()}", *JSON)
    assert names(ctl(*command), "erased") == ["t"]
    assert {event.metadata.run_id for event in client.replay(start_ts=head + 1)} == {""}
    assert ctl(*command)["is_complete"]
    (problem,) = ctl(f"email={EMAIL}", *command[1:], code=1)["problems"]
    assert "cannot be told from a mistyped filter" in problem
    assert run(["--url", url, *problem.split("`")[1].split()[1:]]) == 0
    listed = json.loads(capsys.readouterr().out.splitlines()[0])["erasures"]
    assert "t" in [row["agent"] for row in listed if row["namespace"] == client.namespace]


@pytest.mark.parametrize("kind", ["js:json+aes", "sealed"])
def test_only_known_types_count_as_searched(client, kind):
    class Serializer:
        def dumps_typed(self, _):
            return kind, token_hex(20).encode()

        def loads_typed(self, _):
            raise NotImplementedError

    saver = StatehouseSaver(client, serde=Serializer())
    checkpoint = empty_checkpoint() | {"channel_values": {"a": 1}, "channel_versions": {"a": 1}}
    config = {"configurable": {"thread_id": "t", "checkpoint_ns": ""}}
    config = saver.put(config, checkpoint, {}, {"a": 1})
    saver.put_writes(config, [("a", EMAIL), ("__error__", EMAIL)], "task")
    talk(client, "plain", {"user_id": "u1"})
    rows = [row for page in client.find_text(EMAIL, history=True) for row in page.unsearchable]
    assert sorted((row.agent_id, row.key.split("/")[1], row.reason) for row in rows) == [
        ("t", part, "opaque") for part in ("checkpoint", "write", "write")
    ]


@pytest.mark.extended
def test_the_check_lists_where_a_text_remains_and_stores_it_nowhere(ctl, client):
    chat(client, "t", "u1", EMAIL)
    chat(client, "colleague", "u2", f"Ask {EMAIL.upper()}")
    chat(client, "+15550199", "u1")
    client.put("crm", "note", 1, reason="call (555) 0199")
    checks = (f"--check={EMAIL}", "--check=555-0199")
    expected = [
        ("+15550199", [2]),
        ("colleague", [1]),
        ("crm", [2]),
        ("store/memories", [2]),
        ("memories/u2/note", [1]),
    ]
    for options, code in ((("--dry-run", "-o", "json"), 0), (JSON, 1)):
        report = ctl(*BOTH, *checks, *options, code=code)
        assert [(item["name"], item["texts"]) for item in report["check"]["findings"]] == expected
    assert EMAIL not in ctl(*BOTH, *checks, *CONFIRMED, code=1)
    erasures = [event for event in client.replay() if event.metadata.reason == "request 4711"]
    assert {event.metadata.run_id for event in erasures} == {U1.run_id}


@pytest.mark.extended
@pytest.mark.parametrize("encode", [bytes, hexlify])
def test_a_check_that_meets_encrypted_threads_names_them_until_they_are_accepted(
    ctl, client, encode
):
    class Cipher:
        def encrypt(self, plaintext):
            return "aes", encode(os.urandom(32 + len(plaintext)))

    graph = StateGraph(MessagesState).add_node("bot", ignore).add_edge(START, "bot")
    saver = StatehouseSaver(client, serde=EncryptedSerializer(Cipher()))
    config = {"configurable": {"thread_id": "other"}, "metadata": {"user_id": "u2"}}
    graph.compile(saver).invoke({"messages": [EMAIL]}, config, durability="exit")
    chat(client, "t", "u1", EMAIL)
    report = ctl(*BOTH, f"--check={EMAIL}", *JSON, code=1)
    assert (gaps_in(report), len(report["problems"])) == ({"unsearched": ["other"]}, 1)
    assert "\n  other\n" in ctl(*BOTH, f"--check={EMAIL}", *CONFIRMED, code=1)
    assert ctl(*BOTH, f"--check={EMAIL}", "--accept=unsearched=1", *JSON)["is_complete"]
    assert acceptances_in(client) == ["request 4711 (accepted without examination: unsearched=1)"]


@pytest.mark.extended
def test_threads_without_a_user_fail_the_request_until_as_many_are_accepted(
    ctl, client, url, capsys
):
    talk(client, "t", {}, {"user_id": "u1"})
    talk(client, "other", {"langfuse_user_id": "u2"})
    for thread in ("anonymous", "deleted"):
        talk(client, thread, {})
    StatehouseSaver(client).delete_thread("deleted")
    client.set_attributes("no-thread", {"kind": "account"})
    command = ("user_id=u1", f"--check={EMAIL}")

    output = ctl(*command, *CONFIRMED, code=1)
    assert "2 thread(s) have no user" in output
    assert "--assign-users FIELD" in output
    assert "--accept no-user=2" in output
    assert threads_in(client) == ["anonymous", "other"]

    talk(client, "late", {"user_id": ""})
    report = ctl(*command, "--accept=no-user=2", "--accept=unsearched=9", *JSON, code=1)
    assert gaps_in(report) == {"no-user": ["anonymous", "deleted", "late"]}
    assert "only 2 were accepted" in report["problems"][0]
    ctl(*command, "--accept=no-user=3", "--dry-run")
    assert acceptances_in(client) == []

    assert "not examined, and accepted: 3" in ctl(*command, "--accept=no-user=5", *CONFIRMED)
    record = "request 4711 (accepted without examination: no-user=3)"
    assert acceptances_in(client) == [record]
    assert run(["--url", url, "erasures"]) == 0
    assert record in capsys.readouterr().out
    assert threads_in(client) == ["anonymous", "late", "other"]


def test_a_thread_with_another_value_of_the_filters_name_is_attributed(client):
    for thread, metadata in (("t", {"account": 7}), ("other", {"account": 8}), ("unknown", {})):
        talk(client, thread, metadata)
    assert [gap.names for gap in plan_of(client, "account=7").gaps] == [("unknown",)]


def test_an_acceptance_is_not_recorded_if_nothing_was_erased(ctl, client):
    talk(client, "anonymous", {})
    assert "found nothing to erase" in ctl("user_id=u1", "--accept=no-user=1", *CONFIRMED)
    assert acceptances_in(client) == []


@pytest.mark.extended
def test_a_terminal_asks_about_what_the_check_found_and_about_each_gap(ctl, client, monkeypatch):
    talk(client, "t", {"user_id": "u1"})
    talk(client, "anonymous", {})
    Chat("imported", client).append({"role": "user", "content": EMAIL})
    terminal = io.StringIO("y\ny\ny\n")
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stdin", terminal)
    ctl("user_id=u1", f"--check={EMAIL}", "--reason=request")
    assert threads_in(client) == ["anonymous"]
    assert acceptances_in(client) == ["request (accepted without examination: no-user=1)"]


@pytest.mark.slow
def test_memories_whose_thread_was_erased_are_counted(ctl, client):
    for thread, user in (("expired", "u1"), ("t", "u1"), ("other" * 100, "u2")):
        talk(client, thread, {"user_id": user})
        chat(client, thread, user, elsewhere=thread[:7], is_named=False)
    chat(client, "named", "u3", elsewhere="named")
    StatehouseStore(client).put(("tips",), "by a script", {})
    for thread in ("expired", "named"):
        client.erase(thread, everything=True, remove=True, timeout=0)  # As `expire --erase` does.

    command = (*BOTH, "--erase=tips/t", f"--check={EMAIL}", *JSON)
    for _ in range(2):
        assert gaps_in(ctl(*command, code=1)) == {"lost-link": ["tips/expired"]}
    assert ctl(*command, "--accept=lost-link=1")["is_complete"]
    assert gaps_in(ctl(*command, "--memories=tips/expired")) == {}


def test_what_adk_stores_for_the_customer_is_proposed_even_if_it_was_removed(client):
    state, memory = "google-adk/shop/u1", "google-adk-memory/shop/u1"
    for agent_id in (state, memory, "google-adk/shop/u11", "google-adk/u1"):
        client.put(agent_id, "address", EMAIL)
    client.delete(memory, "address")
    client.remove_agent(memory)
    assert sorted(names(plan_of(client, "user_id=u1"), "proposed")) == [memory, state]


def test_a_memory_that_lost_its_link_is_a_gap_and_that_of_a_script_is_not(client):
    talk(client, "t", {"user_id": "u1"})
    chat(client, "expired", "u1", elsewhere="old", is_named=False)
    client.erase("expired", everything=True, remove=True, timeout=0)
    StatehouseStore(client).put(("tips",), "policy", {})
    plan = plan_of(client, "user_id=u1")
    assert [(gap.kind, gap.names) for gap in plan.gaps] == [("lost-link", ("tips/old",))]
    assert (plan.unlinked, plan.imported_for_others) == (("tips/policy",), 0)


@pytest.mark.extended
@pytest.mark.parametrize("remove", [True, False])
@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_a_new_thread_with_the_same_id_does_not_restore_a_lost_link(client, remove, durability):
    for thread in ("reused", "deleted", "live"):
        chat(client, thread, thread, elsewhere=thread, is_named=False, durability=durability)
        talk(client, thread, {"user_id": "u1" if thread == "reused" else "u3"})
    client.erase("reused", everything=True, remove=remove, timeout=0)
    StatehouseSaver(client).delete_thread("deleted")
    for thread in ("reused", "deleted"):
        chat(client, thread, "u2", elsewhere=f"new-{thread}", is_named=False, durability=durability)
        talk(client, thread, {"user_id": "u2"})
    lost = [("lost-link", ("memories/reused/note", "tips/reused"))]
    assert [(gap.kind, gap.names) for gap in plan_of(client, "user_id=u1").gaps] == lost
    StatehouseSaver(client).delete_thread("reused")
    assert [(gap.kind, gap.names) for gap in plan_of(client, "user_id=u1").gaps] == lost


@pytest.mark.extended
def test_a_deleted_thread_without_a_user_is_counted_after_its_id_is_reused(ctl, client):
    talk(client, "t", {"user_id": "u1"})
    talk(client, "reused", {})
    StatehouseSaver(client).delete_thread("reused")
    talk(client, "reused", {"user_id": "u2"})
    assert gaps_in(ctl("user_id=u1", *JSON, code=1)) == {"no-user": ["reused"]}


@pytest.mark.extended
def test_memories_of_scripts_are_reported_as_not_attributed(ctl, client):
    talk(client, "t", {"user_id": "u1"})
    for namespace in (("cases",), ("memories", "u1")):
        StatehouseStore(client).put(namespace, "17", {"text": EMAIL})
    assert ctl(*BOTH, *JSON)["unlinked"] == ["cases/17"]
    assert "1 memory item(s) were written outside any thread" in ctl(*BOTH, *CONFIRMED)


@pytest.mark.all_frameworks
def test_imported_memories_are_counted(ctl, client, url, tmp_path):
    from langgraph.store.sqlite import SqliteStore

    source = str(tmp_path / "store.db")
    with SqliteStore.from_conn_string(source) as official:
        official.setup()
        official.put(("cases",), "17", {"text": EMAIL})
        official.put(("memories", "u1"), "note", {"text": EMAIL})
        official.put(("memories", "17"), "note", {"text": "of another customer"})
    environment = {"STATEHOUSE_URL": url, "STATEHOUSE_NAMESPACE": client.namespace}
    assert CliRunner(env=environment).invoke(import_command, [source]).exit_code == 0
    talk(client, "t", {"user_id": "u1"})
    assert gaps_in(ctl(*BOTH, *JSON, code=1)) == {"lost-link": ["cases/17", "memories/17/note"]}
    talk(client, "other", {"user_id": "17", "account": "7"})
    assert gaps_in(ctl(*BOTH, *JSON, code=1)) == {"lost-link": ["cases/17"]}
    output = ctl(*BOTH, "--memories=cases/17", *CONFIRMED)
    assert "1 imported memory item(s) are taken to be other users'" in output
    assert EMAIL not in history_of(client)
    # This filter does not say that the user 17 is someone else.
    assert gaps_in(ctl("account=7", "--dry-run", *JSON)) == {"lost-link": ["memories/17/note"]}


@pytest.fixture
def searched(client, monkeypatch):
    """Store 1,000 memories of others, and collect how many versions each search examines."""
    with client.begin_transaction() as tx:
        for number in range(1000):
            tx.write("store/memories", f"other{number}/:note", "hello")
    counts, new_items = [], text_search._SearchPosition.new_items

    def counting(position, response):
        counts.append(response.searched)
        return new_items(position, response)

    monkeypatch.setattr(text_search._SearchPosition, "new_items", counting)
    return counts


@pytest.mark.extended
def test_history_is_searched_only_for_a_check_and_only_once(ctl, client, searched, monkeypatch):
    chat(client, "t", "u1", EMAIL)
    ctl(*BOTH, "--dry-run")
    assert not searched
    answers = io.StringIO("y\ny\n")
    answers.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", answers)
    output = ctl("user_id=u1", f"--check={EMAIL}", "--reason=request")
    assert "found nowhere else" in output
    assert "Searched all history: not found." in output
    assert 1000 < sum(searched) < 1500


@pytest.mark.extended
async def test_the_consoles_previews_share_a_search(url, client, searched):
    request = Request(U1.filter, checks=(EMAIL,))
    async with AsyncStatehouse(url, namespace=client.namespace) as connected:
        console = Console(client=connected, nodes=None, feeds={}, now=lambda: NOW)
        for _ in range(2):
            page = HttpRequest({"type": "http", "query_string": b""})
            await forget_page._preview(RequestContext(console, page), request)
    assert 1000 < sum(searched) < 1500


@pytest.mark.slow
def test_the_console_finds_what_was_written_since_its_preview(url, client):
    chat(client, "t", "u1", EMAIL)
    client.put("before", "key", EMAIL)
    form = f"/forget?ns={client.namespace}&where=user_id=u1&memories=memories/u1"
    with running_console(url) as address:
        browser = Browser(address)
        page = submit(browser, form, checks=EMAIL, preview="1").text
        client.put("store/memories", "other7/:note", EMAIL)
        client.put("store/memories", "other7/:note", "replaced")
        client.put("reason", "key", 1, reason=EMAIL)
        fields = fields_in(page) | {"checks": EMAIL, "understood": "on"}
        assert "found in 3 place(s)" in text_of(submit(browser, form, **fields).text)

        submit(browser, form, checks="nowhere", preview="1")
        assert "found in 3 place(s)" in text_of(submit(browser, form, **fields).text)


@pytest.mark.extended
def test_the_thread_is_erased_before_the_memories_that_its_run_could_write_again(client):
    chat(client, "t", "u1")
    forget_now(client)
    kinds = [event.metadata.extra.get("forget") for event in client.replay(run_id=U1.run_id)]
    assert kinds[:2] == ["thread", "memory"]


@pytest.mark.extended
def test_a_customer_whose_only_thread_is_shared_and_kept_was_found(ctl, client):
    talk(client, "t", {"user_id": "u1"}, {"user_id": "u2"})
    talk(client, "anonymous", {})
    report = ctl("user_id=u1", "--keep=t", "--accept=no-user=1", *JSON)
    assert (names(report, "kept"), len(acceptances_in(client))) == (["t"], 1)
    assert len(StatehouseSaver(client).get({"configurable": {"thread_id": "t"}})["channel_values"])
    assert "no thread matches" in ctl("userid=u1", "--keep=t", *CONFIRMED, code=1)


@pytest.mark.parametrize("text", ["30", "-7", "days: 30", '{"days": 30}', "phone=5550199"])
def test_a_check_that_would_miss_a_number_in_the_state_is_rejected(ctl, client, text):
    talk(client, "t", {"user_id": "u1"})
    assert "would miss" in ctl("user_id=u1", f"--check={text}", *CONFIRMED, code=2)
    assert threads_in(client) == ["t"]


def test_a_check_may_have_numbers():
    Request(U1.filter, checks=("128", "7 Elm Road", "Hauptstr. 12", "Tel: 555-0199", "12:30"))


@pytest.mark.extended
def test_what_the_check_finds_is_proposed_and_erased_by_the_same_command(ctl, client):
    talk(client, "t", {"user_id": "u1"})
    chat(client, "imported", "x", EMAIL, elsewhere="tip", is_named=False)
    client.fork("imported", "what-if")
    Chat("colleague", client, metadata={"user_id": "u2"}).append({"role": "user", "content": EMAIL})
    StatehouseStore(client).put(("tips",), "other", {"text": "stays"})
    client.put("crm", "ada", EMAIL)
    client.put("crm", "bob", "stays")
    client.set_attributes("account", {"email": EMAIL})
    command = ("user_id=u1", f"--check={EMAIL}", *JSON)

    found = ["account", "chat/colleague", "crm/ada", "imported", "memories/x/note", "tips/tip"]
    assert names(ctl(*command, "--dry-run"), "proposed") == found
    report = ctl(*command, code=1)
    assert (names(report, "erased"), names(report, "proposed")) == (["t"], found)
    assert "text 1 is in a value, and it has user_id=u2" in [x["why"] for x in report["proposed"]]

    decisions = [f"--erase={name}" for name in found if name != "chat/colleague"]
    report = ctl(*command, *decisions, "--keep=chat/colleague", code=1)
    assert (report["problems"], threads_in(client)) == (
        ["a checked text remains"],
        ["chat/colleague"],
    )
    for _ in range(2):
        assert ctl(*command, *decisions, "--erase=chat/colleague")["is_complete"]
    assert (history_of(client).count(EMAIL), history_of(client).count("stays")) == (0, 2)


@pytest.mark.extended
def test_the_transcript_of_the_erasure_page(ctl, client):
    chat(client, "ticket-1", "u217", EMAIL)
    Chat("old-7", client).append({"role": "user", "content": EMAIL})
    for number in (8, 9):
        Chat(f"old-{number}", client).append({"role": "user", "content": "Hi"})
    page = (Path(__file__).parents[3] / "docs/sdk/erasure.md").read_text("utf-8")
    section = page.partition("### In a script")[2]
    transcript = section.split("```console\n")[1].split("```")[0].replace("\\\n", "")
    _, *steps = transcript.split("$ statehousectl forget ")
    for step, code in zip(steps, (1, 0), strict=True):
        command, _, expected = step.partition("\n")
        # The page assumes the default cluster and namespace.
        printed = ctl(*shlex.split(command), code=code).strip()
        target = client.tooling.target.command("threads")
        assert printed == expected.strip().replace("statehousectl threads", target)


@pytest.mark.extended
def test_other_customers_data_costs_no_calls(client, monkeypatch):
    calls = []

    def counted(name, method):
        return lambda *arguments, **options: calls.append(name) or method(*arguments, **options)

    def calls_to_forget(user):
        chat(client, user, user, elsewhere=f"tip-{user}")
        calls.clear()
        forget_now(client, Request(ThreadFilter(where=(f"user_id={user}",)), (f"memories/{user}",)))
        return sorted(calls)

    for name, method in vars(AsyncStatehouse).copy().items():
        if callable(method) and not name.startswith("_"):
            monkeypatch.setattr(AsyncStatehouse, name, counted(name, method))
    alone = calls_to_forget("1")
    assert alone
    graph = StateGraph(MessagesState).add_edge(START, "bot")
    graph.add_node("bot", lambda state, store: store.put((state["messages"][0].text,), "k", {}))
    for other in ("20", "21", "22"):
        config = {"configurable": {"thread_id": other}, "metadata": {"user_id": other}}
        compiled = graph.compile(StatehouseSaver(client), store=StatehouseStore(client))
        compiled.invoke({"messages": [other]}, config)
        StatehouseSaver(client).delete_thread(other)
        talk(client, f"anonymous-{other}", {})
    assert calls_to_forget("2") == alone


@pytest.mark.parametrize(
    ("confirmed", "message"), [([], "^no leader$"), (["a"], "^erased a; then .*no leader")]
)
def test_an_error_says_what_was_erased_before_it(client, confirmed, message):
    def fail_while_verifying(step):
        if step.startswith("Verifying"):
            raise StatehouseError("no leader")

    chat(client, "a", "u1")
    with pytest.raises(StatehouseError, match=message):
        forget_now(client, progress=fail_while_verifying, confirmed=confirmed)


def test_a_removed_thread_with_a_name_like_the_customers_memories_is_not_passed_over(client):
    talk(client, "mine", {"user_id": "u1"})
    talk(client, "chats/u1", {"user_id": "u2"})
    StatehouseSaver(client).delete_thread("chats/u1")
    with pytest.raises(InvalidRequestError, match="chats/u1 is not proposed"):
        forget_now(client, replace(U1, erase=frozenset({"chats/u1"})))
    assert threads_in(client) == ["mine"]


class InterruptionError(Exception):
    pass


@pytest.mark.slow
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
        assert names(report, "erased") == ["a", "b", "fork", "memories/u1"]
        assert names(report, "proposed") == ["tips/from-a", "tips/from-fork"]
        assert len(report.items) == 6
    assert allowed >= 4

    scoped.erase("store/tips", key=":from-a", timeout=0)
    assert names(forget_now(scoped), "proposed") == ["tips/from-fork"]


@pytest.mark.extended
def test_shared_threads_and_other_users_forks_are_kept_unless_included(ctl, client):
    for thread, user in (("own", "u1"), ("group", "u1"), ("group", "u2"), ("template", "u1")):
        chat(client, thread, user)
    client.fork("template", "theirs")
    chat(client, "theirs", "u2")

    options = (*BOTH, *JSON, "--keep=memories/u2/note")
    report = ctl(*options, code=1)
    assert (names(report, "erased"), report["is_complete"]) == (["memories/u1", "own"], False)
    assert names(report, "shared") == threads_in(client) == ["group", "template", "theirs"]
    assert ctl(*options, "--keep=group", "--keep=template", "--keep=theirs")["problems"] == []
    assert "cannot be kept" in ctl(*BOTH, *CONFIRMED, "--include-shared", "--keep=theirs", code=1)
    assert len(threads_in(client)) == 3

    assert names(ctl(*options, "--include-shared"), "kept") == ["memories/u2/note"]
    assert threads_in(client) == []


def test_a_thread_that_changed_after_the_preview_is_kept_and_reported(client):
    for thread in ("previewed", "joined"):
        chat(client, thread, "u1")
    confirmed = names(preview(client, U1, NOW, ignore), "selected")
    chat(client, "new", "u1")
    chat(client, "joined", "u2")
    report = forget_now(client, confirmed=confirmed)
    assert names(report, "erased") == ["memories/u1", "previewed"]
    assert (names(report, "selected"), names(report, "shared")) == (["new"], ["joined"])
    assert "written after the preview" in report.problems[0]
    assert threads_in(client) == ["joined", "new"]


def test_a_write_during_the_erasure_is_not_reported_as_erased(client):
    chat(client, "t", "u1")
    late = [("t", "draft", "text"), ("store/memories", "u1/:late", {})]

    def write(step):
        while step.startswith("Verifying") and late:
            client.put(*late.pop())

    report = forget_now(client, progress=write)
    assert (names(report, "erased"), names(report, "proposed")) == ([], ["t"])
    assert names(report, "selected") == ["memories/u1"]


@pytest.mark.extended
def test_a_reused_id_is_not_erased_again_and_an_ancestor_is_proposed(client):
    client.put("origin", "key", "value")
    client.fork("origin", "t")
    chat(client, "t", "u1")
    assert names(forget_now(client, replace(U1, erase=frozenset(["t/*"]))), "proposed") == [
        "origin"
    ]
    chat(client, "t", "u2")
    report = forget_now(client, replace(U1, keep=frozenset(["origin"])), wait_s=60)
    assert report.problems == []
    assert [item.name for item in report.having("erased") if "written" in item.why] == ["t"]
    assert threads_in(client) == ["t"]


@pytest.mark.extended
def test_a_limited_user_is_told_what_they_could_not_erase_or_repair(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster:
        readable = [Grant.on(f"default/{prefix}*", "read") for prefix in ("web-", "store/")]
        cluster.create_user("ada", *readable, Grant.on("default/web-own*", "erase"))
        with cluster.client() as admin, cluster.client("ada") as ada:
            for thread in ("web-own", "web-other", "hidden"):
                chat(admin, thread, "u1", EMAIL)
            report = forget_now(ada, replace(U1, checks=(EMAIL,)))
            assert names(report, "erased") == ["web-own"]
            assert names(report, "failed") == ["memories/u1", "web-other"]
            assert all("ada" in item.why for item in report.having("failed"))
            assert report.check.is_limited
            assert "you may not read every agent" in report.problems[-1]
            assert "hidden" not in json.dumps([report.to_dict(), report.problems])

            repair = editing.plan_edit(ada, ("store/memories", "u1/:note"), {"text": "new"})
            with pytest.raises(TransactionAbortedError, match="ada may not write"):
                editing.commit(ada, repair)
            assert threads_in(admin) == ["hidden", "web-other"]


@pytest.mark.extended
async def test_retention_limits_a_restore_but_not_the_report(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "_POLL_S", 0.01)
    monkeypatch.setattr(clock_jumps, "_DISTRUST_US", 0)
    ahead_us = 0
    async with (
        serving(tmp_path, now_us=lambda: time.time_ns() // 1000 + ahead_us) as node,
        AsyncStatehouse(node.address) as client,
        asyncio.timeout(TIMEOUT_S),
    ):

        def write():
            with Statehouse(node.address) as blocking:
                chat(blocking, "t", "u1", "first", elsewhere="tip")
                chat(blocking, "t", "u1", "second")
                chat(blocking, "expired", "u1", elsewhere="old")
                chat(blocking, "expired", "u1", elsewhere="unnamed", is_named=False)
                chat(blocking, "other", "U1", elsewhere="other")
                StatehouseSaver(blocking).delete_thread("expired")

        await client.retention.set(versions=1)
        await asyncio.to_thread(write)
        ahead_us = 2 * 24 * 3600 * 10**6
        await client.put("other", "key", 1)
        while (await client.retention.preview(versions=1)).versions:
            await asyncio.sleep(0.02)
        with pytest.raises(NotFoundError, match="removed by retention"):
            await editing.plan_restore(client, ("store/memories", "u1/:note"))
        report = await forget_now(client, confirmed=["t", "memories/u1"])
        assert names(report, "erased") == ["memories/u1", "t"]
        assert not await client.tooling.attribute_history(agent_id="expired")
        assert names(report, "proposed") == ["tips/old", "tips/tip"]
        assert [(gap.kind, gap.names) for gap in report.gaps] == [("lost-link", ("tips/unnamed",))]
        await client.erase("store/tips", key=":unnamed", timeout=0)
        assert (await preview(client, U1, NOW, ignore)).gaps == ()


@pytest.mark.extended
def test_the_console_previews_erases_and_reports(url, client):
    user = "<script>u/1"
    chat(client, "<b>mine", user, EMAIL, elsewhere="<i>tip")
    chat(client, "theirs", user + "0")
    query = urlencode({"ns": client.namespace, "where": f"user_id={user}"})
    with running_console(url) as address:
        browser = Browser(address)
        for refused in ("/forget", "/forget?where=", f"/forget?{query}&channel=web"):
            assert submit(browser, refused, confirmed='["theirs"]', understood="on").status == 400
        form = link_in(get(browser, f"/threads?{query}"), "Forget…")
        page = submit(browser, form, checks=EMAIL, preview="1").text
        assert "1 item with all history thread <b>mine" in text_of(page)
        fields = fields_in(page) | {"checks": f"{EMAIL}\r\n", "decision-0": "erase"}
        assert choices_in(page) == [["memories/<script>u%2F1/note"], ["tips/<i>tip"]]
        assert submit(browser, form, **fields).status == 409
        assert submit(browser, form, **fields, understood="on", reason=EMAIL).status == 409
        assert "2 items with all" in text_of(submit(browser, form, **fields, preview="1").text)
        assert len(threads_in(client)) == 2

        fields["confirmed"] = json.dumps([*json.loads(fields["confirmed"]), "theirs"])
        result = submit(browser, form, **fields, understood="on").text
        assert "Not complete" in text_of(result)
        assert "Where the texts remain tips/<i>tip" in text_of(result)
        assert "Undecided memory tips/<i>tip" in text_of(result)
        assert not any(tag in page + result for tag in ("<script>u", "<b>mine", "<i>tip"))

        page = submit(browser, form, **fields_in(result), preview="1").text
        fields = fields_in(page) | {"checks": EMAIL, "decision-0": "erase"}
        result = text_of(submit(browser, form, **fields, understood="on").text)
        assert "Complete All that was selected is erased" in result
        assert "Searched all history: not found." in result

        client.put(EMAIL, "key", 1)
        fields = fields_in(submit(browser, form, checks=EMAIL, preview="1").text)
        result = submit(browser, form, **fields, checks=EMAIL, understood="on").text
        assert f"{EMAIL} Text 1 is in its name" in text_of(result)
        assert link_in(result, "example.com") is None
    assert threads_in(client) == ["theirs"]
    assert len(client.list_keys("store/memories")) == 1


@pytest.mark.slow
def test_the_console_accepts_a_gap_and_erases_what_the_check_found(url, client):
    talk(client, "t", {"user_id": "u1"})
    talk(client, "<b>anonymous", {})
    Chat("imported", client).append({"role": "user", "content": EMAIL})
    form = f"/forget?ns={client.namespace}&where=user_id=u1"
    with running_console(url) as address:
        browser = Browser(address)
        page = get(browser, form)
        assert "2 thread(s) have no user" in text_of(page)
        assert "<b>anonymous" not in page
        result = text_of(submit(browser, form, **fields_in(page), understood="on").text)
        assert "Not complete 2 thread(s) have no user" in result

        accepted = {"accept-no-user": "on", "count-no-user": "2", "understood": "on"}
        result = text_of(submit(browser, form, **fields_in(page), **accepted).text)
        assert "Erased, but not checked" in result
        nobody = form.replace("user_id=u1", "user_id=u7")
        fields = fields_in(get(browser, nobody)) | accepted
        assert "Nothing found" in text_of(submit(browser, nobody, **fields).text)

        page = submit(browser, form, checks=EMAIL, preview="1").text
        assert choices_in(page) == [["chat/imported"]]
        fields = fields_in(page) | accepted | {"checks": EMAIL, "decision-0": "erase"}
        result = text_of(submit(browser, form, **fields).text)
        assert "Complete All that" in result
        assert "Accepted without examination: 1 thread(s) have no user" in result
    assert (threads_in(client), len(acceptances_in(client))) == (["<b>anonymous"], 2)


@pytest.mark.extended
def test_a_read_only_console_neither_offers_nor_makes_changes(url, client):
    for text in ("first", "second"):
        chat(client, "t", "u1", text)
    ns, note = f"ns={client.namespace}", "id=store/memories&key=u1/:note"
    fields = {"confirmed": '["t"]', "understood": "on", "version": 2}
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
