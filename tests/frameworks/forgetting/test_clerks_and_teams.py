"""A guess about a tenant neither hides a customer's data nor refuses a request without need."""

import re
from contextlib import suppress
from uuid import uuid4

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.forgetting import (
    ExportIncompleteError,
    ForgetIncompleteError,
    export_customer,
    forget,
)
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import InvalidRequestError
from tests.fixtures import clients

SEVEN = {"user_id": "7"}
ACME, GLOBEX = (SEVEN | {"org_id": org} for org in ("acme", "globex"))
LONG = {"user_id": "user_2NNEqL2nrIRdJ194ndJqAHwEfxC"}


class State(MessagesState):
    customer_id: str


client = clients.in_new_namespace


def clerk_of(org):
    return {"user_id": "clerk", "org_id": org}


def run(client, thread, config, context=None, *, folder="", saver=None):
    """Run a turn with a marker in its thread, and with `folder` another in a memory."""

    def bot(state, store):
        if folder:
            store.put(tuple(folder.split("/")), thread, {"text": f"marker-note-{thread}"})

    graph = StateGraph(State).add_node(bot).add_edge(START, "bot")
    saver = StatehouseSaver(client) if saver is None else saver
    graph.compile(saver, store=StatehouseStore(client)).invoke(
        {"messages": [f"marker-{thread}"], "customer_id": "7"},
        {"configurable": {"thread_id": thread, **config}},
        context=context,
    )


def expire(client, thread):
    client.erase(thread, everything=True, remove=True, timeout=0)


def stored(client):
    """Return the threads and the memories that have a marker anywhere in their history."""
    matches = [match for page in client.find_text("marker", history=True) for match in page.matches]
    return {
        f"note-{match.key.rpartition(':')[2]}" if "/" in match.agent_id else match.agent_id
        for match in matches
    }


def copied(client, tmp_path, **request):
    file = tmp_path / f"{uuid4().hex}.jsonl"
    with suppress(ExportIncompleteError):
        export_customer(client, file, **request)
    return set(re.findall(r"marker-([\w-]+)", file.read_text("utf-8")))


def undecided(client, **request):
    with pytest.raises(ForgetIncompleteError, match="undecided") as raised:
        forget(client, reason="request", **request)
    report = raised.value.report
    return {item.name: item.why for item in report.proposed + report.shared}


# -- Clerks ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_continued", [False, True])
def test_a_thread_that_the_operators_clerk_opened_is_proposed(client, tmp_path, is_continued):
    run(client, "chat", SEVEN, ACME)
    run(client, "call", SEVEN, clerk_of("helpdesk"))
    if is_continued:  # As with the code that the console prints for a waiting thread.
        run(client, "call", SEVEN | {"org_id": "helpdesk"})
    with pytest.raises(ExportIncompleteError):
        export_customer(client, tmp_path / "copy.jsonl", metadata=ACME)
    assert undecided(client, metadata=ACME) == {
        "call": "it has the customer's id, and its org_id=helpdesk may be a clerk's"
    }
    assert stored(client) == {"call"}
    forget(client, metadata=ACME, erase=["call"], reason="request")
    assert stored(client) == set()


def test_a_clerks_tenant_selects_and_refuses(client):
    for org in ("acme", "globex"):
        run(client, org, SEVEN, clerk_of(org), folder="notes/7")
    with pytest.raises(InvalidRequestError, match="org_id=acme, org_id=globex"):
        forget(client, metadata=SEVEN, reason="request")
    request = {"metadata": ACME, "erase": ["notes/7"]}
    assert undecided(client, **request).keys() == {"globex", "notes/7/globex"}
    forget(client, **request, keep=["globex", "notes/7/globex"], reason="request")
    assert stored(client) == {"globex", "note-globex"}


@pytest.mark.parametrize(
    ("config", "context", "user_field"),
    [
        (GLOBEX, None, None),
        (GLOBEX, clerk_of("globex"), None),
        ({}, GLOBEX, None),
        (SEVEN, GLOBEX, None),
        (SEVEN, {"org_id": "globex"}, None),
        ({}, {"org_id": "globex"}, "customer_id"),
    ],
)
def test_a_namesakes_own_tenant_needs_no_decision(client, config, context, user_field):
    run(client, "acme", ACME)
    saver = StatehouseSaver(client, user_field=user_field)
    run(client, "globex", config, context, folder="cases", saver=saver)
    forget(client, metadata=ACME, reason="request")
    assert stored(client) == {"globex", "note-globex"}


def test_a_visitors_tenant_is_not_taken_for_the_owners(client):
    run(client, "chat", {}, SEVEN)
    run(client, "chat", {}, clerk_of("helpdesk"))
    assert undecided(client, metadata=ACME).keys() == {"chat"}


@pytest.mark.parametrize("has_saver", [True, False])
@pytest.mark.parametrize("folder", ["cases", "helpdesk/7"])
def test_a_clerks_memory_is_proposed_without_its_thread(client, has_saver, folder):
    run(client, "chat", ACME)
    run(client, "call", SEVEN, clerk_of("helpdesk"), folder=folder, saver=has_saver and None)
    if has_saver:
        expire(client, "call")
    (version,) = client.tooling.find_memories(users=["7"])
    assert version.tenants == ("context.org_id=helpdesk",)
    assert undecided(client, metadata=ACME).keys() == {f"{folder}/call"}


def test_a_clerk_adds_no_tenant_to_a_memory_of_a_stored_thread(client):
    run(client, "chat", SEVEN, ACME)
    run(client, "chat", SEVEN, clerk_of("helpdesk"), folder="notes/7")
    forget(client, metadata=ACME, memories=["notes/7"], reason="request")
    assert stored(client) == set()


# -- Tenants under other names ---------------------------------------------------------------------


@pytest.mark.parametrize("user", [SEVEN, LONG])
@pytest.mark.parametrize("name", ["team_id", "org_id"])
def test_another_tenants_memory_stays_once_its_thread_is_gone(client, tmp_path, user, name):
    folder = f"notes/{user['user_id']}"
    for team in "ab":
        run(client, team, user | {name: team}, folder=folder)
    expire(client, "b")
    request = {"metadata": user | {name: "a"}, "memories": [folder]}
    assert "note-b" not in copied(client, tmp_path, **request)
    undecided(client, **request)
    assert "note-b" in stored(client)
    forget(client, metadata=request["metadata"], erase=[folder], keep=[f"{folder}/b"], reason="r")
    assert stored(client) == {"note-b"}


def test_a_team_whose_threads_are_there_needs_no_decision(client):
    for team in "ab":
        config = SEVEN | {"team_id": team, "org_id": f"org-{team}"}
        run(client, team, config, folder="notes/7" if team == "a" else "cases")
    forget(client, metadata=SEVEN | {"team_id": "a"}, memories=["notes/7"], reason="request")
    assert stored(client) == {"b", "note-b"}


@pytest.mark.parametrize("name", ["team_id", "org_id"])
@pytest.mark.parametrize(("user", "left"), [(SEVEN, 0), (LONG, 1)])
def test_another_teams_thread_is_left_of_the_customer_only_for_a_unique_id(
    client, name, user, left
):
    for team in "ab":
        run(client, team, user | {name: team})
    report = forget(client, metadata=user | {name: "a"}, check=["ada@example.com"], reason="r")
    assert (report.threads_left, report.is_complete) == (left, not left)
    assert stored(client) == {"b"}


def test_a_memory_follows_the_decision_about_a_thread_without_a_team(client):
    run(client, "old", SEVEN, folder="notes/7")
    request = {"metadata": SEVEN | {"team_id": "a"}, "memories": ["notes/7"]}
    assert undecided(client, **request, keep=["old"]).keys() == {"notes/7/old"}
    forget(client, **request, erase=["old"], reason="request")
    assert stored(client) == set()


@pytest.mark.parametrize("team", "ab")
@pytest.mark.parametrize("name", ["team_id", "status"])
def test_a_thread_that_has_had_two_teams_is_shared(client, team, name):
    for each in "ab":
        run(client, "t", SEVEN | {name: each})
    (why,) = undecided(client, metadata=SEVEN | {name: team}).values()
    assert why.endswith(f"{name} has been a and b")


# -- Requests that need no refusal -----------------------------------------------------------------


@pytest.mark.parametrize("has_threads", [True, False])
@pytest.mark.parametrize(
    ("user", "name", "values"),
    [
        (LONG, "workspace_id", ["design", "sales"]),
        (SEVEN, "workspace", ["/srv/jobs/1", "/srv/jobs/2"]),
        (SEVEN, "workspace", ["C:\\jobs\\1", "C:\\jobs\\2"]),
    ],
)
def test_one_person_in_several_workspaces_is_forgotten(client, user, name, values, has_threads):
    folder = f"notes/{user['user_id']}"
    for thread, value in zip("ab", values, strict=True):
        run(client, thread, user, {name: value}, folder=folder)
        if not has_threads:
            expire(client, thread)
    forget(client, metadata=user, memories=[folder], reason="request")
    assert stored(client) == set()


@pytest.mark.parametrize("user", [SEVEN, LONG])
def test_a_workspace_that_the_request_names_limits_it(client, user):
    for thread in "ab":
        run(client, thread, user, {"workspace": f"/{thread}"}, folder="cases")
    forget(client, metadata=user | {"workspace": "/a"}, erase=["cases/a"], reason="request")
    assert stored(client) == {"b", "note-b"}
