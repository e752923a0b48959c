"""A thread that has the user, but never had the filter's other metadata, is only proposed."""

import sys
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.cli.main import cli
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.forgetting import ForgetIncompleteError, _expiry, forget
from statehouse.forgetting._customer import procedure
from statehouse.forgetting._customer.request import Request
from statehouse.integrations._base.memory_files import MEMORY_FILES
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from tests.fixtures import clients
from tests.frameworks.support.forget_support import recipe

ACME_7 = {"metadata": {"tenant": "acme", "user_id": "7"}, "reason": "request"}


client = clients.in_new_namespace


def say(client, thread, tags=(), **metadata):
    graph = StateGraph(MessagesState).add_node("bot", lambda _: {}).add_edge(START, "bot")
    config = {"configurable": {"thread_id": thread}, "metadata": metadata, "tags": list(tags)}
    app = graph.compile(StatehouseSaver(client))
    app.invoke({"messages": [f"marker of {thread}"]}, config, durability="exit")


def stored(client, *threads):
    pages = client.find_text("marker of", history=True)
    found = {match.agent_id for page in pages for match in page.matches}
    return [thread for thread in threads if thread in found]


def proposed(client, **arguments):
    return {item.name for item in forget(client, **ACME_7 | arguments, dry_run=True).proposed}


@pytest.mark.parametrize("decision", ["keep", "erase"])
@pytest.mark.parametrize("has_newer_thread", [True, False])
def test_a_decision_lets_the_call_succeed(client, decision, has_newer_thread):
    say(client, "old", user_id="7")
    say(client, "other", user_id="7", tenant="globex")
    if has_newer_thread:
        say(client, "new", user_id="7", tenant="acme")
    with pytest.raises(ForgetIncompleteError, match="undecided") as raised:
        forget(client, **ACME_7)
    (item,) = raised.value.report.proposed
    assert (item.name, "never had tenant" in item.why) == ("old", True)
    assert stored(client, "old", "new", "other") == ["old", "other"]
    for _ in range(2):
        forget(client, **ACME_7, **{decision: ["old"]})
    assert stored(client, "old", "other") == (["old", "other"] if decision == "keep" else ["other"])


def test_the_thread_must_meet_the_rest_of_the_filter(client):
    say(client, "free", ["web"], user_id="7", plan="free")
    say(client, "deleted", ["web"], user_id="7", plan="free")
    StatehouseSaver(client).delete_thread("deleted")
    say(client, "untagged", user_id="7", plan="free")
    for plan in ("free", "pro"):
        say(client, "upgraded", ["web"], user_id="7", plan=plan)
    say(client, "pro", ["web"], user_id="7", plan="pro")
    say(client, "bob", ["web"], user_id="8", plan="free")
    metadata = ACME_7["metadata"] | {"plan": "free"}
    assert proposed(client, metadata=metadata, tags=["web"]) == {"free", "deleted", "upgraded"}
    assert proposed(client, metadata={"tenant": "acme", "plan": "free"}) == set()


@pytest.mark.parametrize(("time", "expected"), [("since", ["old"]), ("until", [])])
def test_a_time_in_the_filter_still_applies(client, time, expected):
    say(client, "old", user_id="7")
    request = Request(ThreadFilter(where=("tenant=acme", "user_id=7"), **{time: "1h ago"}))
    report = procedure.preview(client, request, datetime.now(UTC), print)
    assert [item.name for item in report.having("proposed")] == expected


def test_a_chat_and_memory_files_are_proposed_too(client):
    Chat("old", client, metadata={"user_id": "7"}).append({"role": "user", "content": "Hi"})
    client.put("files", f"{MEMORY_FILES}notes.md", "marker of files")
    client.set_attributes("files", {"user_id": "7"})
    assert len(proposed(client)) == 2
    assert not forget(client, **ACME_7, dry_run=True).selected


@pytest.fixture
def forget_pending():
    scope = {"forgetting": sys.modules["statehouse.forgetting"]}
    exec(recipe("docs/sdk/erasure.md", "def forget_pending").partition("\npending = [")[0], scope)
    return scope["forget_pending"]


def test_the_nightly_job_erases_only_that_tenants_memories(client, forget_pending):
    store = StatehouseStore(client)
    namespaces = [("memories", "7"), ("memories", "acme", "7"), ("memories", "globex", "7")]
    for namespace in namespaces:
        store.put(namespace, "home", {"text": "Porto"})
    say(client, "new", user_id="7", tenant="acme")
    forget_pending(client, [{"id": 1, "user_id": "7", "tenant": "acme", "email": "7@example.com"}])
    assert [bool(store.get(namespace, "home")) for namespace in namespaces] == [True, False, True]


def test_the_nightly_job_passes_the_decisions(client, forget_pending):
    pending = []
    for user in ("7", "8"):
        say(client, f"old-{user}", user_id=user)
        request = {"id": 1, "user_id": user, "email": f"{user}@example.com"}
        pending += [request | {"tenant": tenant} for tenant in ("acme", "globex")]
    say(client, "new", user_id="7", tenant="acme")
    assert forget_pending(client, pending) == pending
    for request, decision in zip(pending, ["erase", "keep", "keep", "keep"], strict=True):
        request[decision] = [f"old-{request['user_id']}"]
    assert forget_pending(client, pending) == []
    assert stored(client, "old-7", "old-8", "new") == ["old-8"]


def test_expire_spares_it(client):
    say(client, "old", user_id="7")
    say(client, "new", user_id="7", tenant="acme")
    thread_filter = ThreadFilter(where=("tenant=acme", "user_id=7"))
    plan = _expiry.preview(client, datetime.now(UTC), thread_filter, print)
    assert [thread.agent_id for thread in plan.threads] == ["new"]
    assert [(thread.agent_id, why) for thread, why in plan.spared] == [("old", "missing-metadata")]


def test_expire_says_why_and_succeeds(url, client, monkeypatch):
    monkeypatch.setattr("statehouse.cli.commands.expire._cutoff", lambda *_: datetime.now(UTC))
    say(client, "old", user_id="7")
    variables = {"STATEHOUSE_URL": url, "STATEHOUSE_NAMESPACE": client.namespace}
    arguments = ["expire", "--idle", "1h", "tenant=acme", "user_id=7", "--yes"]
    result = CliRunner().invoke(cli, arguments, env=variables)
    assert result.exit_code == 0, result.output
    assert "never had" in result.output
    assert StatehouseSaver(client).get_tuple({"configurable": {"thread_id": "old"}})
