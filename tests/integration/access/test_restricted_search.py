"""A restricted user's searches and traces do not depend on what the user may not read.

The user attacks twice. In between, only data that they may not read changes, so the two worlds
differ in nothing else but the number of the latest commit, which every user may know.
"""

import json
import re
import sys
from urllib.parse import urlencode

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.models import Grant

from statehouse import StatehouseError, provenance
from tests.helpers import forking
from tests.helpers.console import Browser, running_console, text_of
from tests.helpers.gateway import running_gateway
from tests.helpers.secure_cluster import SecureCluster

WRONG = "90 days"
SECRET = "okapi"
TEXTS = [WRONG, SECRET, "bob"]
AGENTS = ["ada-1", "ada-fork", "bob-origin", "bob-parent", "bob-new", "store/private"]
MEMORIES = ["faq/returns", "private/note", "private/new"]


def turn(client, thread_id, user, text):
    """The bot remembers what begins with a namespace and a key, and answers from the FAQ."""

    def answer(state, store):
        if note := re.fullmatch(r"(\w+)/(\w+): (.*)", state["messages"][-1].text):
            store.put((note[1],), note[2], {"text": note[3]})
            return {"messages": [("ai", "Noted.")]}
        return {"messages": [("ai", store.get(("faq",), "returns").value["text"])]}

    builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    with StatehouseStore(client) as store:
        graph = builder.compile(StatehouseSaver(client), store=store)
        config = {"configurable": {"thread_id": thread_id}, "metadata": {"user_id": user}}
        graph.invoke({"messages": [text]}, config, durability="sync")


def create_first_world(admin):
    turn(admin, "bob-origin", "bob", f"faq/returns: Returns take {WRONG}")
    turn(admin, "bob-parent", "bob", "How long?")
    admin.fork("bob-parent", "ada-fork")
    turn(admin, "ada-1", "ada", "How long?")
    turn(admin, "bob-origin", "bob", "private/note: nothing")


def change_what_ada_may_not_read(admin):
    turn(admin, "bob-parent", "bob", f"After the fork: {SECRET}")
    turn(admin, "bob-new", "ada", f"A new reader of the memory: {SECRET}")
    admin.fork("ada-1", "bob-fork")
    turn(admin, "bob-fork", "bob", f"In a fork of a readable thread: {SECRET}")
    for name in ("note", "new"):
        turn(admin, "bob-new", "bob", f"private/{name}: {SECRET} says {WRONG}")
    admin.labels.set("bob-parent", SECRET)
    admin.put("bob-new", "opaque", bytes(range(128, 256)) * 2, reason=f"{SECRET} {WRONG}")
    admin.erase("bob-origin", everything=True, timeout=0)


def attempt(call):
    try:
        return call()
    except StatehouseError as error:
        return f"{type(error).__name__}: {error}"


def find_text(client, **options):
    """Joins the pages, because time decides where they end."""
    pages = list(client.find_text(TEXTS, **options))
    return {
        "matches": [match for page in pages for match in page.matches],
        "unsearchable": [row for page in pages for row in page.unsearchable],
        "searched": sum(page.searched for page in pages),
        "is_limited": pages[-1].is_limited,
    }


def trace(client, **start):
    progress = []
    result = provenance.trace(client, WRONG, progress=lambda *step: progress.append(step), **start)
    last_counts = {stage: counts for stage, *counts in progress}
    # These are the numbers of commits.
    last_counts.pop("scanning commits", None)
    return without_head(result.to_dict()), last_counts


def without_head(document):
    return {name: value for name, value in document.items() if name != "commit_ts"}


def through_the_client(client):
    seen = {}
    scopes = [{}, *({"prefix": name[:5]} for name in AGENTS), *({"agent_ids": [a]} for a in AGENTS)]
    for scope in scopes:
        for history in (False, True):
            seen[f"find_text {scope} {history}"] = find_text(client, history=history, **scope)
    for start in [*({"thread": a} for a in AGENTS), *({"memory": name} for name in MEMORIES)]:
        seen[f"trace {start}"] = attempt(lambda start=start: trace(client, **start))
    remaining = provenance.find_remaining(client, WRONG)
    seen["remaining"] = without_head(remaining.to_dict())
    return seen


def through_the_gateway(gateway):
    seen = {}
    for start in [*({"thread": a} for a in AGENTS), *({"memory": name} for name in MEMORIES)]:
        response = gateway.request("history/trace", {"text": WRONG, **start})
        seen[f"history/trace {start}"] = response.status, without_head(response.body)
    return seen


def through_the_console(browser):
    seen = {}
    paths = [f"/threads?{urlencode({'q': text})}" for text in TEXTS]
    paths += [f"/threads?q={SECRET}&where=user_id={user}" for user in ("ada", "bob")]
    paths += [f"/search?id={agent_id}&q={SECRET}" for agent_id in AGENTS]
    for path in paths:
        response = browser.get(path)
        main = text_of(response.text.partition("<main")[2])
        seen[path] = response.status, re.sub(r"just now|\d+ ?\w+ ago", "recently", main)
    return seen


def through_the_cli(url, credentials):
    command = [sys.executable, "-m", "statehouse.cli", "--url", url, "--credentials", credentials]
    seen = {}
    for text in (WRONG, SECRET):
        arguments = ["-o", "json", "threads", "--search", text]
        done = forking.run([*command, *arguments], capture_output=True, text=True, check=True)
        seen[f"threads --search {text}"] = done.stdout, done.stderr
    return seen


@pytest.mark.slow
def test_a_restricted_user_cannot_tell_two_worlds_apart(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster:
        grants = Grant.on("default/ada-*", "read"), Grant.on("default/store/faq", "read")
        token = cluster.create_user("ada", *grants)
        url, credentials = cluster.nodes[0].client_address, str(tmp_path / "certs/ada.toml")
        with (
            cluster.client() as admin,
            cluster.client("ada") as ada,
            running_gateway(url, "--credentials", str(tmp_path / "certs/admin.toml")) as gateway,
            running_console(url, credentials=credentials) as console,
        ):

            def attack():
                return (
                    through_the_client(ada)
                    | through_the_gateway(gateway._replace(token=token))
                    | through_the_console(Browser(console))
                    | through_the_cli(url, credentials)
                )

            create_first_world(admin)
            first, first_for_admin = attack(), through_the_client(admin)
            change_what_ada_may_not_read(admin)
            second, second_for_admin = attack(), through_the_client(admin)

    for name in first:
        assert first[name] == second[name], name
    # The attack does reach the data that is readable, and the change is visible to an admin.
    traced, _ = second["trace {'thread': 'ada-1'}"]
    assert {thread["agent_id"] for thread in traced["threads"]} >= {"ada-1"}
    assert "permissions" in json.dumps(traced["gaps"])
    assert "Found in 2 of 2 threads." in second[f"threads --search {WRONG}"][1]
    for name in ("find_text {} True", "trace {'thread': 'ada-1'}", "remaining"):
        assert first_for_admin[name] != second_for_admin[name], name
