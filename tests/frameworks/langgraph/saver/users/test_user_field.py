"""A thread's user comes from a field of its state: in the saver, the importer and afterwards."""

import json
import logging
from contextlib import redirect_stdout
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from io import StringIO
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pydantic
import pytest
from click.testing import CliRunner
from langchain_core.messages import AIMessage
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.func import entrypoint
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from statehouse.cli.main import run
from statehouse.conversations._decoding.tagging import attribute_value
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.forgetting import _expiry
from statehouse.integrations.importers.cli import main as import_command
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._format.user_field import UserField
from statehouse.integrations.langgraph._transfer import assignment
from statehouse.integrations.langgraph._transfer.user_table import UserTable

from statehouse import (
    AsyncStatehouse,
    InvalidRequestError,
    Statehouse,
    conversations,
    provenance,
)
from tests.frameworks.support.conversation_data import ReversingCipher
from tests.helpers.commits import assert_nothing_written

MARKER = "the moon is cheese"
SOME_UUID = UUID("0b9c2a1e-5d3f-4c7a-9e21-7f6a5b4c3d2e")


class State(MessagesState):
    customer: Any


class Account(pydantic.BaseModel):
    id: UUID


@dataclass
class Profile:
    account: Account


class Kiosk(Enum):
    LOBBY = "lobby"


@pytest.fixture
def client(url, monkeypatch):
    namespace = f"users-{uuid4().hex}"
    monkeypatch.setenv("STATEHOUSE_URL", url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", namespace)
    with Statehouse(url, namespace) as client:
        yield client


def reply(state, store):
    question = state["messages"][-1].text
    if question == "Any news?":
        return {"messages": [AIMessage(store.get(("news",), "today").value["text"])]}
    return {"messages": [AIMessage("Noted")]}


def graph_of(saver, store=None, node=reply):
    builder = StateGraph(State).add_node("reply", node).add_edge(START, "reply")
    return builder.compile(checkpointer=saver, store=store)


def config(thread_id, **values):
    return {"configurable": {"thread_id": thread_id, **values}}


def talk(graph, thread_id, *turns, **values):
    """Run turns, each of which is the fields that it sets."""
    for fields in turns:
        graph.invoke({"messages": ["Hello"], **fields}, config(thread_id, **values))


def users(client):
    threads = conversations.find_threads(client)
    return {thread.agent_id: sorted(user.id for user in thread.users) for thread in threads}


def ctl(*arguments):
    with redirect_stdout(StringIO()) as output:
        code = run([*arguments, "-o", "json"])
    return code, json.loads(output.getvalue() or "null")


def assign(*options, field="customer"):
    return ctl("threads", "--assign-users", field, *options)


@pytest.fixture(params=["saver", "importer", "afterwards"])
def record(request, client, tmp_path):
    """Run a function that takes a saver, so that its threads get their users in each way."""

    def record(field, function):
        if request.param == "saver":
            function(StatehouseSaver(client, user_field=field))
        elif request.param == "afterwards":
            function(StatehouseSaver(client))
            assert assign("--yes", field=field)[0] == 0
        else:
            with SqliteSaver.from_conn_string(str(tmp_path / "source.db")) as official:
                function(official)
            arguments = [str(tmp_path / "source.db"), "--user-field", field]
            assert CliRunner().invoke(import_command, arguments).exit_code == 0

    return record


def test_a_thread_has_every_id_that_the_field_has_had(client, record):
    threads = {
        "late": [{}, {}, {"customer": 7}],
        "text": [{"customer": "7"}],
        "uuid": [{"customer": SOME_UUID}],
        "enum": [{"customer": Kiosk.LOBBY}],
        "reset": [{"customer": 8}, {"customer": None}],
        "changed": [{"customer": 8}, {"customer": 9}],
        "never": [{}, {"customer": ""}, {"customer": False}, {"customer": [7]}],
    }

    def serve(saver):
        for thread_id, turns in threads.items():
            talk(graph_of(saver), thread_id, *turns)
        talk(graph_of(saver), "config", {}, user_id="ada")
        talk(graph_of(saver), "both", {"customer": 7}, user_id=7)

    record("customer", serve)
    assert users(client) == {
        "late": ["7"],
        "text": ["7"],
        "uuid": [str(SOME_UUID)],
        "enum": ["lobby"],
        "reset": ["8"],
        "changed": ["8", "9"],
        "never": [],
        "config": ["ada"],
        "both": ["7"],
    }
    found = conversations.find_threads(client, metadata={"user_id": 7})
    assert sorted(thread.agent_id for thread in found) == ["both", "late", "text"]
    # The application gets its own values back, and LangGraph's metadata is not changed.
    state = graph_of(StatehouseSaver(client)).get_state(config("uuid"))
    assert state.values["customer"] == SOME_UUID
    assert "user_id" not in state.metadata


def test_a_nested_field_in_a_pydantic_state_and_in_a_subgraph(client, record):
    class Typed(pydantic.BaseModel):
        question: str
        profile: Any = None

    def log_in(state):
        return {"profile": Profile(Account(id=SOME_UUID))}

    def serve(saver):
        typed = StateGraph(Typed).add_node(log_in).add_edge(START, "log_in")
        typed.compile(checkpointer=saver).invoke({"question": "Hi"}, config("typed"))
        inner = typed.compile()

        def call_subgraph(state):
            inner.invoke({"question": "Hi"})

        talk(graph_of(saver, node=call_subgraph), "private", {})
        plain = StateGraph(Typed).add_node("skip", lambda state: None).add_edge(START, "skip")
        graph = plain.compile(checkpointer=saver)
        graph.invoke({"question": "Hi", "profile": {"account": {"id": 5}}}, config("dict"))
        graph.invoke({"question": "Hi", "profile": {"account": None}}, config("partial"))

    record("profile.account.id", serve)
    assert users(client) == {
        "typed": [str(SOME_UUID)],
        "private": [str(SOME_UUID)],
        "dict": ["5"],
        "partial": [],
    }


def test_what_an_entrypoint_saves(client, record):
    def serve(saver):
        @entrypoint(checkpointer=saver)
        def workflow(question):
            return {"customer": 7}

        workflow.invoke("Hi", config("t"))

    record("__previous__.customer", serve)
    assert users(client) == {"t": ["7"]}


def test_an_input_that_the_graph_does_not_accept_names_nobody(client, record):
    def serve(saver):
        builder = StateGraph(State, input_schema=MessagesState).add_node(reply)
        talk(builder.add_edge(START, "reply").compile(checkpointer=saver), "t", {"customer": 7})

    record("customer", serve)
    assert users(client) == {"t": []}


@pytest.mark.parametrize("is_assigned_afterwards", [False, True])
def test_a_trace_names_the_customer_of_each_turn(client, is_assigned_afterwards):
    saver = StatehouseSaver(client, user_field=None if is_assigned_afterwards else "customer")
    graph = graph_of(saver, StatehouseStore(client))
    graph.store.put(("news",), "today", {"text": MARKER})
    news = {"messages": ["Any news?"]}
    talk(graph, "late", news, {}, {"customer": "late"})
    talk(graph, "deleted", news, {"customer": "deleted"})
    talk(graph, "first", news, {"customer": "first"}, {"customer": "not told 1"})
    talk(graph, "second", {"customer": "not told 2"}, {"customer": "second"} | news)
    talk(
        graph,
        "between",
        {"customer": "maybe 1"},
        {"customer": None} | news,
        {"customer": "maybe 2"},
    )
    if is_assigned_afterwards:
        assert assign("--yes")[0] == 0
    saver.delete_thread("deleted")
    customers = provenance.trace(client, MARKER, thread="late").customers
    assert {row.user for row in customers if row.exposure == "told"} == {
        "late",
        "deleted",
        "first",
        "second",
    }
    exposures = {row.user: row.exposure for row in customers}
    assert (exposures["maybe 1"], exposures["maybe 2"]) == ("unknown", "unknown")


def test_forget_erases_from_the_first_turn_with_forks_and_keeps_a_shared_thread(client, record):
    def serve(saver):
        talk(graph_of(saver), "late", {"messages": ["I live at 7 Elm Road"]}, {"customer": 7})
        talk(graph_of(saver), "shared", {"customer": 7}, {"customer": 8})
        talk(graph_of(saver), "other", {"customer": 70})

    record("customer", serve)
    first_answer = conversations.read(client, "late").runs[0].steps[-1]
    client.fork("late", "early-fork", at=first_answer.resume.commit_ts)
    client.fork("late", "late-fork")
    assert (users(client)["early-fork"], users(client)["late-fork"]) == (["7"], ["7"])
    code, _ = ctl("forget", "user_id=7", "--yes", "--reason", "request")
    assert (code, users(client)) == (1, {"shared": ["7", "8"], "other": ["70"]})
    pages = client.find_text(["Elm Road"], history=True)
    assert [match for page in pages for match in page.matches] == []


def test_a_fork_from_before_the_user_was_known_has_the_first_user(client):
    graph = graph_of(StatehouseSaver(client, user_field="customer"))
    threads = ["state", "config", "deleted", "removed", "anonymous"]
    for thread_id in threads:
        talk(graph, thread_id, {}, plan="gold")
    before_users = client.head().commit_ts
    graph.checkpointer.delete_thread("deleted")
    client.remove_agent("removed")
    talk(graph, "state", {}, {"customer": 7}, {"customer": 8})
    talk(graph, "config", {}, user_id="ada")
    for thread_id in ("deleted", "removed"):
        talk(graph, thread_id, {"customer": 9})
    for thread_id in threads:
        client.fork(thread_id, f"fork of {thread_id}", at=before_users)
    talk(graph, "fork of state", {})

    forks = {name: ids for name, ids in users(client).items() if name.startswith("fork") and ids}
    assert forks == {"fork of state": ["7"], "fork of config": ["ada"]}
    found = conversations.find_threads(client, metadata={"user_id": "ada", "plan": "gold"})
    assert {thread.agent_id for thread in found} == {"config", "fork of config"}
    assert assign("--yes")[1]["assigned"] == []
    assert ctl("verify")[0] == 0


def test_a_fork_that_was_made_before_the_user_was_known_can_be_assigned(client):
    graph = graph_of(StatehouseSaver(client))
    talk(graph, "parent", {})
    for parent, fork in (("parent", "fork"), ("fork", "second fork"), ("parent", "of another")):
        client.fork(parent, fork)
    talk(graph, "parent", {"customer": 7})
    talk(graph, "of another", {"customer": 8})
    assert assign("--yes")[0] == 0
    assert users(client) == {
        "parent": ["7"],
        "fork": ["7"],
        "second fork": ["7"],
        "of another": ["8"],
    }


def test_an_id_that_is_only_in_a_pending_write_counts(client, record):
    def serve(saver):
        builder = StateGraph(State).add_node("identify", lambda state: {"customer": 7})
        builder.add_node("approve", lambda state: interrupt("Refund?"))
        graph = builder.add_edge(START, "identify").add_edge(START, "approve").compile(saver)
        talk(graph, "waiting", {})
        talk(graph, "second customer", {"customer": 8})
        talk(graph, "abandoned", {})
        talk(graph_of(saver), "abandoned", {})
        assert graph.get_state(config("waiting")).values["customer"] == 7

    record("customer", serve)
    assert users(client) == {"waiting": ["7"], "second customer": ["7", "8"], "abandoned": ["7"]}


def test_the_advice_of_forget_about_threads_without_a_user_leads_to_success(client, capsys):
    def remember(state, store):
        store.put(("notes",), f"of-{state['customer']}", {"text": state["messages"][-1].text})

    graph = graph_of(StatehouseSaver(client), StatehouseStore(client), remember)
    talk(graph, "ada", {"messages": ["I live at 7 Elm Road"], "customer": 7})
    talk(graph, "bo", {"messages": ["I live at 9 Oak Lane"], "customer": 8})
    forget = ["forget", "user_id=7", "--yes", "--reason", "request"]
    assert run(forget) == 1
    _, advice, _ = capsys.readouterr().out.split("`")
    assert run([*advice.replace("FIELD", "customer").split()[1:], "--yes"]) == 0
    assert run(forget) == 1
    assert "notes/of-7: thread ada wrote it" in capsys.readouterr().out
    assert run([*forget, "--erase", "notes/of-7", "--check", "7 Elm Road"]) == 0
    history = str([event.to_dict() for event in client.replay()])
    assert ("Elm Road" in history, "Oak Lane" in history) == (False, True)
    assert users(client) == {"bo": ["8"]}


def test_a_memory_names_the_user_in_the_state_of_the_run_that_wrote_it(client):
    def remember(state, store):
        store.put(("notes",), state["messages"][-1].text, {"likes": "jazz"})

    inner = StateGraph(MessagesState).add_node(remember).add_edge(START, "remember").compile()
    saver, store = StatehouseSaver(client, user_field="customer"), StatehouseStore(client)
    talk(graph_of(saver, store, remember), "a", {"messages": ["direct"], "customer": 7})
    talk(graph_of(saver, store, inner), "b", {"messages": ["nested"], "customer": 7})
    talk(graph_of(saver, store, remember), "c", {"messages": ["other"], "customer": 8})
    for thread_id in "abc":
        client.erase(thread_id, everything=True, remove=True)
    _, report = ctl("forget", "user_id=7", "--dry-run")
    assert sorted(item["name"] for item in report["proposed"]) == ["notes/direct", "notes/nested"]


@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
async def test_the_asyncio_saver_with_encryption(client, url, durability):
    serde = EncryptedSerializer(ReversingCipher())
    options = {"namespace": client.namespace, "serde": serde, "user_field": "customer"}
    async with StatehouseSaver(url, **options) as saver:
        graph = graph_of(saver, node=lambda state: {"customer": "x" * 300})
        await graph.ainvoke({"messages": ["Hi"]}, config("t"), durability=durability)
    async with AsyncStatehouse(url, client.namespace) as reader:
        attributes = await reader.get_attributes("t")
    assert attributes["user_id"] == [attribute_value("x" * 300)]


def test_users_survive_pruning_the_deletion_of_a_run_and_an_overflow(client):
    saver = StatehouseSaver(client, user_field="customer")
    graph, run_id = graph_of(saver), str(uuid4())
    talk(graph, "t", {"customer": 7}, user_id="clerk")
    graph.invoke({"messages": ["Oops"]}, config("t") | {"metadata": {"run_id": run_id}})
    saver.delete_for_runs([run_id])
    assert users(client) == {"t": ["7", "clerk"]}
    talk(graph, "t", {"customer": None})
    saver.prune(["t"])
    assert users(client) == {"t": ["7", "clerk"]}
    assert client.get_attributes("t")["user_field"] == ["customer"]
    talk(graph, "t", {}, user_id="clerk", **{f"name{number}": number for number in range(40)})
    (thread,) = conversations.find_threads(client, metadata={"user_id": 7, "name39": 39})
    assert sorted(user.id for user in thread.users) == ["7", "clerk"]


def test_a_bad_field_is_rejected_and_a_value_that_is_no_id_is_logged_once(client, caplog):
    for field in ("", "customer.", 7, "x" * 300):
        with pytest.raises(InvalidRequestError, match="user field"):
            StatehouseSaver(client, user_field=field)
    assert assign("--yes", field="a..b")[0] == 2
    graph = graph_of(StatehouseSaver(client, user_field="customer"))
    with caplog.at_level(logging.WARNING, "statehouse"):
        talk(graph, "t", {"customer": {"id": "secret"}}, {})
    # asyncio reports an earlier test's abandoned task whenever that is collected.
    (message,) = [record.getMessage() for record in caplog.records if record.name != "asyncio"]
    assert "type dict" in message
    assert "secret" not in message


def test_the_importer_counts_threads_without_a_user_and_a_repeat_assigns_them(client, tmp_path):
    source = str(tmp_path / "source.db")
    with SqliteSaver.from_conn_string(source) as official:
        talk(graph_of(official), "known", {}, {"customer": 7})
        talk(graph_of(official), "other", {"customer": 8})
        talk(graph_of(official), "visitor", {})
        talk(graph_of(official), "config", {}, user_id="ada")
    result = CliRunner().invoke(import_command, [source])
    assert result.exit_code == 0
    assert "warning: 3 of 4 threads have no user" in result.stderr
    assert "--user-field" in result.stderr
    result = CliRunner().invoke(import_command, [source, "--user-field", "customer"])
    assert result.exit_code == 0
    assert "warning: 1 of 4 threads have no user" in result.stderr
    assert users(client) == {"known": ["7"], "other": ["8"], "visitor": [], "config": ["ada"]}


def test_a_file_names_the_users_of_imported_threads_that_stored_none(client, tmp_path):
    source, table = str(tmp_path / "source.db"), tmp_path / "users.csv"
    with SqliteSaver.from_conn_string(source) as official:
        for thread_id in ("ada-1", "ada-2", "ben-1", "family", "visitor"):
            talk(graph_of(official), thread_id, {})
    assert "--assign-users FILE.csv" in CliRunner().invoke(import_command, [source]).stderr
    rows = ["ada,ada-1,", "ada,ada-2,", "ben,ben-1,", "ben,family,", "cy,family,", ",visitor,"]
    table.write_text("\n".join(["user_id,thread_id,title", *rows]), encoding="utf-8-sig")

    code, report = assign("--yes", field=str(table))
    assert (code, report["without_user"]) == (0, ["visitor"])
    others = {"ben-1": ["ben"], "family": ["ben", "cy"], "visitor": []}
    assert users(client) == {"ada-1": ["ada"], "ada-2": ["ada"]} | others
    assert ctl("forget", "user_id=ada", "--yes", "--reason=test", "--accept=no-user=1")[0] == 0
    assert users(client) == others

    # The file is now out of date: one of Ada's threads is gone, and the other id is Dan's.
    talk(graph_of(StatehouseSaver(client)), "ada-2", {}, user_id="dan")
    code, report = assign("--yes", field=str(table))
    assert (code, report["not_found"], list(report["failed"])) == (1, ["ada-1"], ["ada-2"])
    assert users(client) == {"ada-2": ["dan"]} | others


def test_a_file_gives_no_user_to_a_thread_that_is_gone_after_the_preview(client):
    saver = StatehouseSaver(client)
    table = UserTable({"erased": ("ada",), "deleted": ("ada",)})
    previews = []
    for thread_id in table.users_by_thread:
        talk(graph_of(saver), thread_id, {})
        previews.append(assignment.examine(client, thread_id, table))
    client.erase("erased", everything=True, reason="test")
    saver.delete_thread("deleted")
    for preview in previews:
        assert preview.new_users == ("ada",)
        assert assignment.assign(client, preview, table, actor="test").new_users == ()
        assert "user_id" not in client.get_attributes(preview.agent_id)


def test_a_malformed_file_assigns_nothing(client, tmp_path):
    talk(graph_of(StatehouseSaver(client)), "t", {})
    table = tmp_path / "users.csv"
    assert assign("--yes", field=str(table))[0] == 2  # It does not exist.
    table.write_text("thread,user\nt,ada")
    assert assign("--yes", field=str(table))[0] == 2
    for last_line in (b"t", b"t,ada,ben", b",ada", b't,"ada', b"t,\xff"):
        table.write_bytes(b"thread_id,user_id\nt,ada\n" + last_line)
        assert assign("--yes", field=str(table))[0] == 2
    assert users(client) == {"t": []}


def test_the_preview_writes_nothing_and_says_what_it_could_not_read(client, capsys):
    graph = graph_of(StatehouseSaver(client))
    talk(graph, "known", {"customer": 7})
    talk(graph, "pruned", {"customer": 8}, {"customer": 9})
    graph.checkpointer.prune(["pruned"])
    talk(graph, "visitor", {})
    talk(graph, "config", {}, user_id="ada")
    serde = EncryptedSerializer(ReversingCipher())
    talk(graph_of(StatehouseSaver(client, serde=serde)), "encrypted", {"customer": 7})
    head, listed = client.head().commit_ts, conversations.find_threads(client)

    assert assign()[0] == 2  # There is no terminal to confirm on.
    assert assign("--yes", "--thread", "known")[0] == 2
    assert run(["threads", "--assign-users", "customer", "--dry-run"]) == 1
    assert capsys.readouterr().out.splitlines()[:3] == [
        "would assign a user to 2 threads",
        "  pruned  user_id=8 user_id=9  (shared)",
        "  known  user_id=7",
    ]
    _, preview = assign("--dry-run")
    assert [preview[name] for name in ("unchanged", "without_user", "unreadable")] == [
        ["config"],
        ["visitor"],
        ["encrypted"],
    ]
    assert_nothing_written(client, after=head)

    cutoff = datetime.now(UTC)
    assert assign("--yes") == (1, preview | {"dry_run": False})
    assert assign("--yes")[1]["assigned"] == []
    # An assignment is not activity.
    after = conversations.find_threads(client)
    assert [thread.last_activity for thread in after] == [thread.last_activity for thread in listed]
    plan = _expiry.preview(client, cutoff, ThreadFilter(), lambda step: None)
    assert (len(plan.threads), plan.spared) == (5, [])


def test_a_thread_that_changed_after_the_preview_is_examined_again(client):
    saver, field = StatehouseSaver(client), UserField("customer")
    for thread_id in ("erased", "reused", "claimed"):
        talk(graph_of(saver), thread_id, {"customer": 7})
    previews = [assignment.examine(client, thread_id, field) for thread_id in ("erased", "reused")]
    client.erase("erased", everything=True, remove=True)
    saver.delete_thread("reused")
    talk(graph_of(saver), "reused", {"customer": 8})
    added = [assignment.assign(client, item, field, actor="test").new_users for item in previews]
    assert added == [(), ("8",)]
    assert client.get_attributes("erased") == {}
    with saver.claim("claimed"):
        code, report = assign("--yes")
    assert (code, list(report["failed"])) == (1, ["claimed"])
    assert users(client) == {"reused": ["8"], "claimed": []}


def test_the_example_in_the_guide(client):
    page = (Path(__file__).parents[5] / "docs/sdk/users.md").read_text("utf-8")
    exec(page.partition("```python\n")[2].partition("```")[0], {})
    assert users(client) == {"visit-1": ["7"]}
