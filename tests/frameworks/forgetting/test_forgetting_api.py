"""`statehouse.forgetting.forget`, and the guides' recipes that call it."""

import json
import pickle

import pytest
from statehouse.cli.main import run
from statehouse.forgetting import ForgetIncompleteError, forget
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseStore
from statehouse.testing import LocalCluster

from statehouse import AsyncStatehouse, InvalidRequestError, NotFoundError, Statehouse
from tests.fixtures import clients
from tests.frameworks.support.forget_support import (
    CONFIRMED,
    EMAIL,
    JSON,
    history_of,
    recipe,
)
from tests.helpers.waiting import TIMEOUT_S

U1 = {"metadata": {"user_id": "u1"}, "memories": [("memories", "u1")], "reason": "request"}


client = clients.from_environment


def say(client, thread, text, **metadata):
    Chat(thread, client, metadata=metadata).append({"role": "user", "content": text})


def remember(client, namespace, text):
    StatehouseStore(client).put(namespace, "note", {"text": text})


def names(items):
    return [item.name for item in items]


@pytest.mark.parametrize("has_thread", [False, True])
@pytest.mark.parametrize("has_memory", [False, True])
@pytest.mark.parametrize("option", ["--memories", "--erase"])
def test_one_command_forgets_every_customer_twice(client, capsys, has_thread, has_memory, option):
    say(client, "anonymous", "stays")
    remember(client, ("memories", "u2"), "stays")
    if has_thread:
        say(client, "t", EMAIL, user_id="u1", shop="a")
    if has_memory:
        remember(client, ("memories", "u1"), EMAIL)
    command = ["forget", "user_id=u1", "shop=a", option, "memories/u1", "--accept=no-user=1"]
    for _ in range(2):
        assert run([*command, *CONFIRMED]) == 0
        assert ("found nothing" in capsys.readouterr().out) != (has_thread or has_memory)
    assert (history_of(client).count(EMAIL), history_of(client).count("stays")) == (0, 2)


@pytest.mark.parametrize("name", ["memoris/user-u1", "memories/archive/user-u1"])
def test_a_name_without_a_parent_is_a_problem_but_the_threads_are_erased(client, capsys, name):
    say(client, "t", EMAIL, user_id="u1")
    remember(client, ("memories", "u2"), "stays")
    with pytest.raises(ForgetIncompleteError, match=name) as raised:
        forget(client, **U1 | {"memories": [name]})
    assert EMAIL not in history_of(client)
    assert run(["forget", "user_id=u1", "--memories", name, *JSON]) == 1
    assert json.loads(capsys.readouterr().out)["problems"] == list(raised.value.report.problems)


@pytest.mark.parametrize("name", ["memoris/u1", "memories/archive/u1", "memoris/u1/notes"])
def test_a_typo_beside_the_customers_id_hides_no_memory(client, name):
    remember(client, ("memories", "u1"), EMAIL)
    with pytest.raises(ForgetIncompleteError) as raised:
        forget(client, **U1 | {"memories": [name]})
    assert names(raised.value.report.proposed) == ["memories/u1/note"]


@pytest.mark.parametrize("argument", ["memories", "erase"])
def test_an_organization_or_a_category_without_memories_is_no_typo(client, argument):
    say(client, "t", EMAIL, user_id="u1")
    unused = ["memories/new-org/u1", "instructions/work/u1", "u1/notes"]
    report = forget(client, metadata={"user_id": "u1"}, reason="request", **{argument: unused})
    assert names(report.erased) == ["chat/t"]


def test_the_report_lists_the_memories_that_have_no_writer(client):
    remember(client, ("memories", "u1"), EMAIL)
    remember(client, ("profile_u1",), EMAIL)
    assert forget(client, **U1).unlinked == ("profile_u1/note",)


@pytest.mark.parametrize("name", ["u1/notes", "users/u1/notes", "users/user-u1", ("chat_u1",)])
def test_a_customer_without_memories_is_forgotten_in_other_layouts(client, name):
    remember(client, ("users", "u2", "notes"), "deleted")
    StatehouseStore(client).delete(("users", "u2", "notes"), "note")
    assert forget(client, **U1 | {"memories": [name]}).problems == ()


@pytest.mark.parametrize("namespace", [("memories",), ("memories", "u10")], ids="/".join)
def test_a_namespace_without_the_customers_id_is_only_proposed(client, capsys, namespace):
    say(client, "t", EMAIL, user_id="u1")
    remember(client, ("memories", "u10"), "stays")
    name = "/".join(namespace)
    with pytest.raises(ForgetIncompleteError) as raised:
        forget(client, **U1 | {"memories": [namespace]})
    assert names(raised.value.report.proposed) == [name]
    for customer in ("user_id=u1", "account=7", "--tag=u1"):
        assert run(["forget", customer, "--memories", name, *CONFIRMED]) == 1
        assert "1 item(s) may be other customers'" in capsys.readouterr().out
    assert (history_of(client).count(EMAIL), history_of(client).count("stays")) == (0, 1)


@pytest.mark.parametrize("name", ["acme", "acme/8", "acme/7"])
def test_the_other_accounts_of_an_organization_keep_their_memories(client, name):
    say(client, "t", EMAIL, org="acme", account="7")
    remember(client, ("acme", "7"), "own note")
    remember(client, ("acme", "8"), "stays")
    customer = {"org": "acme", "account": "7"}
    with pytest.raises(ForgetIncompleteError):
        forget(client, metadata=customer, memories=[tuple(name.split("/"))], reason="request")
    history = history_of(client)
    assert (history.count(EMAIL), history.count("stays")) == (0, 1)
    assert ("own note" in history) == (name != "acme/7")


@pytest.mark.parametrize("has_memory", [False, True])
def test_a_namespace_that_spells_the_id_differently_is_erased_once_accepted(client, has_memory):
    remember(client, ("memories", "user-u2"), "stays")
    if has_memory:
        remember(client, ("memories", "user-u1"), EMAIL)
    own = ["memories/user-u1"]
    for accepted in (own, own, []):
        report = forget(client, **U1 | {"memories": own}, erase=accepted)
        assert names(report.erased) == (own if has_memory else [])
    assert (history_of(client).count(EMAIL), history_of(client).count("stays")) == (0, 1)


def test_a_missing_memory_does_not_count_those_of_all_customers(client, monkeypatch):
    remember(client, ("memories", "u2"), "stays")
    erase, scopes = AsyncStatehouse.erase, set()

    def noting_scope(self, **arguments):
        scopes.add(arguments["key"] or arguments["prefix"])
        return erase(self, **arguments)

    monkeypatch.setattr(AsyncStatehouse, "erase", noting_scope)
    forget(client, **U1)
    assert scopes == {"u1/", ":u1"}


def test_without_a_filter_a_missing_memory_is_an_error(client):
    remember(client, ("memories", "u2"), "stays")
    with pytest.raises(NotFoundError):
        forget(client, **U1 | {"metadata": None})


def test_only_what_is_certain_is_erased_until_the_arguments_decide(client):
    say(client, "own", EMAIL, user_id="u1")
    say(client, "anonymous", "stays")
    for user in ("u1", "u2"):
        say(client, "both", "stays", user_id=user)
    remember(client, ("memories", "u1"), EMAIL)
    remember(client, ("tips",), EMAIL)
    before = history_of(client)

    plan = forget(client, **U1, check=[EMAIL], dry_run=True)
    assert names(plan.selected) == ["chat/own", "memories/u1"]
    assert history_of(client) == before

    with pytest.raises(ForgetIncompleteError) as raised:
        forget(client, **U1, check=[EMAIL])
    report = raised.value.report
    assert (report.problems, sorted(names(report.erased))) == (plan.problems, names(plan.selected))
    assert (names(report.proposed), names(report.shared)) == (["tips/note"], ["chat/both"])
    assert (report.gaps, report.findings) == ({"no-user": ("chat/anonymous",)}, ("tips/note",))
    copied = pickle.dumps(raised.value)
    assert pickle.loads(copied).report == report
    assert EMAIL.encode() not in copied

    decisions = {"erase": ["tips/note"], "keep": ["chat/both"], "accept": {"no-user": 1}}
    assert names(forget(client, **U1, check=[EMAIL], **decisions).kept) == ["chat/both"]
    assert (history_of(client).count(EMAIL), history_of(client).count("stays")) == (0, 3)
    forget(client, **U1, include_shared=True, accept={"no-user": 1})
    assert history_of(client).count("stays") == 1


def test_a_slash_in_an_id_does_not_reach_another_customers_memories(client):
    remember(client, ("memories", "u2", "orders"), "stays")
    remember(client, ("memories", "u2/orders"), EMAIL)
    user = "u2/orders"
    forget(client, metadata={"user_id": user}, memories=[("memories", user)], reason="request")
    assert (history_of(client).count(EMAIL), history_of(client).count("stays")) == (0, 1)


@pytest.mark.parametrize(
    "mistake",
    [
        {"memories": ("memories", "u1")},
        {"memories": "memories/u1"},
        {"memories": [("memories", "")]},
        {"memories": [("memories", None)]},
        {"memories": [()]},
        {"metadata": {"user_id": None}},
        {"metadata": {"user_id": ""}},
        {"metadata": "user_id=u1"},
        {"metadata": {}, "memories": []},
        {"check": "ada"},
        {"keep": "chat/t"},
        {"erase": ["chat/u1"]},
        {"erase": ["chat/unknown"]},
        {"accept": {"no-user": "1"}},
        {"reason": ""},
        {"timeout": -1},
    ],
    ids=str,
)
def test_a_bad_argument_erases_nothing(client, mistake):
    say(client, "t", EMAIL, user_id="u1")
    say(client, "u1", "has no user")
    remember(client, ("memories", "u2"), "stays")
    before = history_of(client)
    with pytest.raises(InvalidRequestError, match="nothing was erased"):
        forget(client, **U1 | mistake)
    assert history_of(client) == before


def test_the_fastapi_guide_deletes_accounts_with_and_without_memories(client):
    from fastapi.testclient import TestClient

    guide = {"__name__": "app"}
    exec(recipe("docs/integrations/fastapi.md", "def delete_account"), guide)
    texts = {"ada": "Remember my parrot", "bob": "I own a walrus", "cyd": "Remember my llama"}

    def is_stored(user):
        return any(page.matches for page in client.find_text(texts[user], history=True))

    with TestClient(guide["app"]) as browser:
        for user, text in texts.items():
            browser.post(f"/users/{user}/threads/t-{user}/messages", json={"text": text})
        assert StatehouseStore(client).list_namespaces() == [
            ("memories", "ada"),
            ("memories", "cyd"),
        ]
        assert all(map(is_stored, texts))
        for user in ("ada", "bob", "ada", "never-chatted"):
            assert browser.delete(f"/users/{user}").json() == {"deleted": True}
        assert list(filter(is_stored, texts)) == ["cyd"]

        say(client, "anonymous", "Hello")
        with pytest.raises(ForgetIncompleteError, match="no user"):
            browser.delete("/users/cyd")


# A member that returns takes ten seconds to clear its disk.
@pytest.mark.parametrize("returns", [False, True])
def test_a_customer_is_not_forgotten_while_a_member_that_is_down_has_their_data(returns):
    with LocalCluster() as cluster, Statehouse(cluster.endpoints, timeout=TIMEOUT_S) as client:
        say(client, "ticket", "I am Ada.", user_id="u1")
        follower = cluster.leader() % 3 + 1
        cluster.kill(follower)
        with pytest.raises(ForgetIncompleteError, match=f"n{follower}"):
            forget(client, metadata={"user_id": "u1"}, reason="request", timeout=1)
        if returns:
            cluster.restart(follower)
            assert not forget(client, metadata={"user_id": "u1"}, reason="request").problems


def test_forget_waits_for_an_earlier_erasing_delete_but_not_if_nothing_was_ever_erased():
    with LocalCluster() as cluster, Statehouse(cluster.endpoints, timeout=TIMEOUT_S) as client:
        chat = Chat("ticket", client, metadata={"user_id": "u1"}, erase_on_delete=True)
        chat.append({"role": "user", "content": "I am Ada."})
        follower = cluster.leader() % 3 + 1
        cluster.kill(follower)
        assert not forget(client, metadata={"user_id": "u2"}, reason="request").problems
        chat.delete()
        with pytest.raises(ForgetIncompleteError, match=f"n{follower}"):
            forget(client, metadata={"user_id": "u1"}, reason="request", timeout=1)
