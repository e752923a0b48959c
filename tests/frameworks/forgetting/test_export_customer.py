"""An access request gives all of a customer's data, and nobody else's."""

import json
import os
import stat
from uuid import uuid4

import pytest
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import HumanMessage, RemoveMessage
from langgraph.graph import START, MessagesState, StateGraph
from pydantic import SecretStr
from statehouse.cli.main import run
from statehouse.conversations import tag_thread
from statehouse.forgetting import ExportIncompleteError, export_customer
from statehouse.integrations._base.memory_files import MEMORY_FILES
from statehouse.integrations.chat import Chat
from statehouse.integrations.chat.decoder import ChatDecoder
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import AsyncStatehouse, InvalidRequestError, UnavailableError
from tests.fixtures import clients
from tests.frameworks.support.forget_support import history_of, write_in_run

ADA = {"metadata": {"user_id": "u217"}}


client = clients.in_new_namespace


def say(client, thread, text, **metadata):
    Chat(thread, client, metadata=metadata).append({"role": "user", "content": text})


def remember(client, namespace, text, key="note"):
    StatehouseStore(client).put(namespace, key, {"text": text})


def turn(client, thread, message, user="u217", node=lambda _: None, **options):
    builder = StateGraph(MessagesState).add_node("bot", node).add_edge(START, "bot")
    config = {"configurable": {"thread_id": thread, "user_id": user}}
    builder.compile(StatehouseSaver(client, **options)).invoke({"messages": [message]}, config)


def incomplete(client, file, **arguments):
    with pytest.raises(ExportIncompleteError) as raised:
        export_customer(client, file, **arguments)
    return raised.value.report


def names(items):
    return sorted(item.name for item in items)


def records(file, kind):
    lines = map(json.loads, file.read_text("utf-8").splitlines())
    return [record for record in lines if record["type"] == kind]


def test_the_copy_has_all_of_a_customers_data_and_nobody_elses(client, file):
    saver = StatehouseSaver(client)
    # The namespace of an organization whose id is also the customer's.
    write_in_run(client, "colleague", ("memories", "u217", "u2"), "foreign", user_id="u2")
    write_in_run(client, "colleague", ("memories", "u217"), "foreign", user_id="u2")
    turn(client, "-live", HumanMessage("long " * 200 + "own-removed", id="1"))
    turn(client, "-live", RemoveMessage("1"))
    client.fork("-live", "fork")
    turn(client, "fork", "own-fork")
    for text in ("own-first", "own-second"):
        turn(client, "reused", text)
        saver.delete_thread("reused")
    client.put("bank", "balance", "foreign")
    turn(client, "bank", "own-ended")
    saver.delete_thread("bank")
    turn(client, "bank", "own-hostile")
    turn(client, "emptied", "own-emptied")
    saver.delete_thread("emptied")
    client.put("emptied", "balance", "foreign")
    for text in ("own-chat", "own-popped"):
        say(client, "chat", text, user_id="u217")
    Chat("chat", client).pop()
    client.put("chat/chat", "profile", "own-profile")
    say(client, "cleared", "own-cleared", user_id="u217")
    Chat("cleared", client).delete()
    client.put("files", f"{MEMORY_FILES}a.md", "own-file")  # As Anthropic's memory tool does.
    client.set_attributes("files", ADA["metadata"])
    client.put("google-adk/shop/u217", "state/city", "own-adk")
    for text in ("own-replaced", "own-deleted"):
        remember(client, ("memories", "u217", "orders"), text)
    StatehouseStore(client).delete(("memories", "u217", "orders"), "note")
    for user in ("u217", "u2"):
        turn(client, "shared", "foreign", user)
    turn(client, "other", "foreign", "u2")
    remember(client, ("memories", "u2170"), "foreign")
    remember(client, ("orders",), "foreign", key="u217")
    remember(client, ("teams", "u217", "u2"), "foreign")
    for user in ({}, {"user_id": "u217"}):
        say(client, "kiosk", "foreign", **user)
        Chat("kiosk", client).delete()
    say(client, "anonymous", "foreign")
    before = history_of(client)

    report = incomplete(client, file, **ADA)
    copy = file.read_text("utf-8")
    own = "removed fork first second ended hostile emptied chat popped profile cleared file adk"
    assert [text for text in f"{own} replaced deleted".split() if f"own-{text}" not in copy] == []
    assert "foreign" not in copy
    proposed = ["bank/*", "emptied/*", "memories/u217/note", "memories/u217/u2/note"]
    proposed += ["orders/u217", "teams/u217/u2/note"]
    assert (names(report.proposed), names(report.shared)) == (proposed, ["chat/kiosk", "shared"])
    assert report.written_by_others == ()
    assert report.gaps == {"no-user": ("chat/anonymous",)}

    omit = [*proposed, "chat/kiosk", "shared"]
    report = export_customer(client, file, **ADA, omit=omit, accept={"no-user": 1})
    assert (names(report.omitted), file.read_text("utf-8")) == (sorted(omit), copy)
    assert history_of(client) == before


def test_the_lines_say_what_is_current_and_the_file_is_private(client, file):
    file.write_text("an earlier copy")
    file.chmod(0o644)
    say(client, "t", "Grüße", user_id="u217", plan="free")
    Chat("t", client).delete()
    for text in ("Oslo", "Bergen"):
        remember(client, ("memories", "u217"), text)
    export_customer(client, file, **ADA)

    (conversation,), (step,) = records(file, "conversation"), records(file, "step")
    assert conversation["messages"] == step["messages"] == [{"role": "user", "text": "Grüße"}]
    assert (conversation["is_deleted"], conversation["metadata"]["plan"]) == (True, ["free"])
    versions = [(line["value"]["text"], line["is_current"]) for line in records(file, "memory")]
    assert versions == [("Oslo", False), ("Bergen", True)]
    assert os.name == "nt" or stat.S_IMODE(file.stat().st_mode) == 0o600


def test_decisions_include_and_omit_exactly_what_they_name(client, file):
    client.put("both", "balance", "foreign")
    for user in ("u217", "u2"):
        turn(client, "both", "included-thread", user)
    write_in_run(client, "t", ("cases",), "included-memory", user_id="u217")
    say(client, "private", "foreign", user_id="u217")
    remember(client, ("memories", "u217"), "foreign")
    remember(client, ("memories", "u217"), "included-folder", key="home")
    omit = ["both/*", "chat/private", "memories/u217/note"]
    arguments = {"memories": ["memories/u217"], "include": ["both", "cases/note"], "omit": omit}
    export_customer(client, file, **ADA, **arguments)
    copy = file.read_text("utf-8")
    assert all(f"included-{kind}" in copy for kind in ("thread", "memory", "folder"))
    assert "foreign" not in copy


def test_one_tenants_customer_never_gets_anothers_data(client, file):
    for tenant in ("acme", "globex"):
        say(client, tenant, f"{tenant}-words", user_id="7", tenant=tenant)
        remember(client, (tenant, "7"), f"{tenant}-script")
        metadata = {"user_id": "7", "tenant": tenant}
        write_in_run(client, f"{tenant}-run", ("notes", "7"), f"{tenant}-run", tenant, **metadata)
    with pytest.raises(InvalidRequestError, match="tenant=acme, tenant=globex"):
        export_customer(client, file, metadata={"user_id": "7"})
    assert not file.exists()

    remember(client, ("memories", "7"), "globex-or-acme")
    for tenant in ("globex", "acme"):
        say(client, "both", "globex-and-acme", user_id="7", tenant=tenant)
    report = incomplete(client, file, metadata={"tenant": "acme", "user_id": "7"})
    copy = file.read_text("utf-8")
    assert all(f"acme-{kind}" in copy for kind in ("words", "script", "run"))
    assert "globex" not in copy
    assert names(report.shared) == ["chat/both"]


def test_a_folder_of_another_tenant_is_left_out_even_if_the_filter_names_none(client, file):
    say(client, "a", "own", user_id="u7", tenant="acme")
    say(client, "b", "foreign", user_id="u8", tenant="globex")
    for folder, text in (("acme", "own"), ("memories", "own"), ("globex", "foreign")):
        remember(client, (folder, "u7"), text)
    report = incomplete(client, file, metadata={"user_id": "u7"})
    assert names(report.included) == ["acme/u7/note", "chat/a", "memories/u7/note"]


def test_a_folder_inside_another_users_needs_a_decision(client, file):
    for user in ("7", "42"):
        say(client, user, "hello", user_id=user)
    remember(client, ("memories", "42", "orders", "7"), "foreign")
    write_in_run(client, "run", ("memories", "42", "7"), "own-run", user_id="7")
    report = incomplete(client, file, metadata={"user_id": "7"})
    copy = file.read_text("utf-8")
    assert ("foreign" in copy, "own-run" in copy) == (False, True)
    assert names(report.proposed) == ["memories/42/orders/7/note"]


@pytest.mark.parametrize("named", [{}, {"tenant": "42"}])
def test_a_tenant_may_have_the_id_of_another_user(client, file, named):
    for user in ("7", "42"):
        say(client, user, "hello", user_id=user, tenant="42")
    remember(client, ("42", "7"), "own")
    report = export_customer(client, file, metadata={"user_id": "7"} | named)
    assert names(report.included) == ["42/7/note", "chat/7"]


def test_including_a_thread_does_not_include_another_users_fork_of_it(client, file):
    turn(client, "mine", "own")
    client.fork("mine", "theirs")
    turn(client, "theirs", "foreign", "u2")
    assert names(incomplete(client, file, **ADA, include=["mine"]).shared) == ["theirs"]
    assert "foreign" not in file.read_text("utf-8")
    report = export_customer(client, file, **ADA, include=["mine"], omit=["theirs"])
    assert names(report.included) == ["mine"]
    assert "foreign" not in file.read_text("utf-8")
    export_customer(client, file, **ADA, include=["mine", "theirs"])
    assert "foreign" in file.read_text("utf-8")


def test_a_filter_that_selects_several_users_needs_a_decision(client, file):
    account = {"metadata": {"account": "7"}}
    for thread in ("a", "b"):
        say(client, thread, "own", user_id="u217", account="7")
    export_customer(client, file, **account)

    say(client, "c", "foreign", user_id="u2", account="7")
    assert names(incomplete(client, file, **account).shared) == ["chat/a", "chat/b", "chat/c"]
    assert not file.read_text("utf-8")
    report = export_customer(client, file, **account, omit=["chat/c"])
    assert names(report.included) == ["chat/a", "chat/b"]
    assert len(export_customer(client, file, **account, include_shared=True).included) == 3


def test_suggested_commands_name_the_clients_cluster_and_namespace(url, client, file):
    say(client, "anonymous", "foreign")
    target = f"--url {url} --namespace {client.namespace} threads --assign-users"
    with pytest.raises(InvalidRequestError, match=target):
        export_customer(client, file, **ADA, include=["chat/anonymous"])


def test_recorded_requests_are_never_copied(client, file):
    def answer(state):
        model = FakeListChatModel(responses=["own-answer"])
        return {"messages": [model.invoke([("system", "foreign"), *state["messages"]])]}

    turn(client, "t", "Hi", node=answer, record_requests=True)
    assert any(page.matches for page in client.find_text("foreign", history=True))
    export_customer(client, file, **ADA, include=["own-keys", "recorded-requests"])
    copy = file.read_text("utf-8")
    assert ("own-answer" in copy, "foreign" in copy) == (True, False)


def test_what_cannot_be_decoded_is_listed_until_it_is_accepted(client, file):
    class State(MessagesState):
        pin: SecretStr

    builder = StateGraph(State).add_node("bot", lambda _: None).add_edge(START, "bot")
    config = {"configurable": {"thread_id": "t", "user_id": "u217"}}
    builder.compile(StatehouseSaver(client)).invoke(
        {"messages": ["own"], "pin": SecretStr("1")}, config
    )
    with client.begin_transaction() as tx:
        tx.write("unknown", "log", "unread")
        tag_thread(tx, "unknown", "other-framework", **ADA)
    assert incomplete(client, file, **ADA).gaps == {"undecoded": ("t", "unknown")}
    export_customer(client, file, **ADA, accept={"undecoded": 2})
    assert records(file, "conversation")[0]["messages"][0]["text"] == "own"
    assert "unread" not in file.read_text("utf-8")


@pytest.mark.parametrize(
    "mistake",
    [
        {"metadata": {"user_id": "u217\r"}},
        {"metadata": {"user_id": ""}},
        {"metadata": None},
        {"include": ["chat/other"]},
        {"omit": "chat/t"},
        {"accept": {"unsearched": 1}},
    ],
    ids=ascii,
)
def test_a_bad_argument_leaves_the_file(client, file, mistake):
    say(client, "t", "own", user_id="u217")
    say(client, "other", "foreign", user_id="u2")
    file.write_text("an earlier copy")
    with pytest.raises(InvalidRequestError, match="nothing was written"):
        export_customer(client, file, **ADA | mistake)
    assert (os.listdir(file.parent), file.read_text()) == ([file.name], "an earlier copy")


def test_an_error_halfway_leaves_the_earlier_file(client, file, monkeypatch):
    def fail(*_arguments, **_options):
        raise UnavailableError("no leader")

    say(client, "t", "own", user_id="u217")
    file.write_text("an earlier copy")
    monkeypatch.setattr(ChatDecoder, "steps", fail)
    with pytest.raises(UnavailableError):
        export_customer(client, file, **ADA)
    assert (os.listdir(file.parent), file.read_text()) == ([file.name], "an earlier copy")


async def test_it_reads_only_the_namespace_of_its_client(url, client, file, monkeypatch):
    other = client.with_options(namespace=uuid4().hex)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", other.namespace)
    say(client, "t", "own", user_id="u217")
    say(other, "t", "foreign", user_id="u217")
    async with AsyncStatehouse(url, namespace=client.namespace) as async_client:
        await export_customer(async_client, file, **ADA)
    assert [step["messages"][0]["text"] for step in records(file, "step")] == ["own"]


def test_the_command_exits_with_1_while_something_is_undecided(url, client, file, capsys):
    for user in ("u217", "u2"):
        say(client, "both", "foreign", user_id=user)
    say(client, "t", "own", user_id="u217")
    connection = ["--url", url, "--namespace", client.namespace]
    command = [*connection, "export-customer", "user_id=u217", "--file", str(file)]
    assert run(command) == 1
    assert "--omit NAME):\n  thread chat/both: it is shared" in capsys.readouterr().out
    assert run([*command, "--omit", "chat/both", "-o", "json"]) == 0
    assert [item["name"] for item in json.loads(capsys.readouterr().out)["included"]] == ["chat/t"]
    assert "foreign" not in file.read_text("utf-8")
