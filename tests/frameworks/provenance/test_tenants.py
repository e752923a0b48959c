"""Two tenants' user 7 are two customers: in a trace, its CSV, `impact` and the console."""

import csv
import io
import json
import re
from dataclasses import dataclass
from html import unescape
from uuid import uuid4

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.cli import main
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import Statehouse, provenance
from tests.helpers.console import Browser, get, running_console, submit, text_of
from tests.helpers.waiting import eventually

WORDS = "ninety days"
ANSWER = f"Returns take {WORDS}."
UUID = "6f1f0b0e-3c5a-4a43-9a39-0d6f3f3c8d11"


@dataclass
class Context:
    user_id: str
    tenant: str


@pytest.fixture
def client(url):
    with Statehouse(url, namespace=uuid4().hex) as client:
        StatehouseStore(client).put(("faq",), "returns", {"text": ANSWER})
        yield client


def ask(client, thread, context=None, **metadata):
    def answer(_, store):
        return {"messages": [("ai", store.get(("faq",), "returns").value["text"])]}

    builder = StateGraph(MessagesState, Context).add_node(answer).add_edge(START, "answer")
    graph = builder.compile(StatehouseSaver(client), store=StatehouseStore(client))
    config = {"configurable": {"thread_id": thread}, "metadata": metadata}
    graph.invoke({"messages": ["How long?"]}, config, context=context)


def rows_of(client):
    """Return the user, tenant and number of answers in each row of the CSV."""
    trace = provenance.trace(client, WORDS, memory="faq/returns")
    rows = list(csv.DictReader(io.StringIO(trace.to_csv())))
    assert trace.totals["customers_told"] + trace.totals["customers_same_words"] == len(rows)
    answers = [int(row["answers"]) + int(row["unconfirmed_answers"]) for row in rows]
    return sorted(
        (row["user"], row["tenant"], count) for row, count in zip(rows, answers, strict=True)
    )


@pytest.mark.parametrize("is_one_thread", [False, True])
@pytest.mark.parametrize("source", ["config", "context", "chat"])
def test_two_tenants_users_with_one_id_are_two_customers(client, source, is_one_thread):
    for tenant in ("acme", "globex", "acme"):
        thread, ids = "7" if is_one_thread else tenant, {"user_id": "7", "tenant": tenant}
        if source == "chat":
            chat = Chat(thread, client, metadata=ids)
            chat.append({"role": "user", "content": "How long?"})
            chat.append({"role": "assistant", "content": ANSWER})
        elif source == "context":
            ask(client, thread, Context(**ids))
        else:
            ask(client, thread, **ids)
    assert rows_of(client) == [("7", "acme", 2), ("7", "globex", 1)]


def test_each_user_of_a_shared_thread_has_their_own_tenant(client):
    ask(client, "shared", user_id="7", tenant="acme")
    ask(client, "shared", user_id="8", tenant="globex")
    assert rows_of(client) == [("7", "acme", 1), ("8", "globex", 1)]


@pytest.mark.parametrize(
    ("first", "second", "tenant"),
    [
        ({"user_id": "7", "tenant": "acme"}, {"user_id": "7", "tenant_id": "acme"}, "acme"),
        ({"user_id": "7", "workspace": "/tmp/a"}, {"user_id": "7", "workspace": "C:\\b"}, ""),
        ({"user_id": UUID, "org": "acme"}, {"user_id": UUID, "org": "globex"}, "acme, globex"),
    ],
)
def test_one_person_is_one_customer(client, first, second, tenant):
    ask(client, "first", **first)
    ask(client, "second", **second)
    assert rows_of(client) == [(first["user_id"], tenant, 2)]


def test_a_unique_id_shows_every_tenant_of_one_thread(client):
    for tenant in ("globex", "acme"):
        ask(client, "moved", user_id=UUID, org=tenant)
    assert rows_of(client) == [(UUID, "acme, globex", 2)]
    (customer,) = provenance.trace(client, WORDS, memory="faq/returns").customers
    assert customer.to_dict()["customer_id"]["tenant"] == {"org": "acme, globex"}


OWN, HELPDESK = Context("7", "acme"), Context("clerk", "helpdesk")
OF_ACME, OF_GLOBEX = Context("clerk", "acme"), Context("clerk", "globex")
DOUBT = ", may be a clerk's"


@pytest.mark.parametrize("is_one_thread", [False, True])
@pytest.mark.parametrize(
    ("contexts", "rows"),
    [
        ([HELPDESK, OWN], [("acme", 1), ("helpdesk" + DOUBT, 1)]),
        ([OF_GLOBEX, OWN], [("acme", 1), ("globex" + DOUBT, 1)]),
        ([OF_ACME, OWN], [("acme", 2)]),
        ([OF_ACME, OF_ACME], [("acme" + DOUBT, 2)]),
    ],
)
def test_a_clerks_tenant_is_not_shown_as_the_customers(client, contexts, rows, is_one_thread):
    for index, context in enumerate(contexts):
        ask(client, "one" if is_one_thread else str(index), context, user_id="7")
    assert rows_of(client) == [("7", *row) for row in rows]


def test_a_clerk_makes_no_second_customer_of_one_whose_config_has_the_tenant(client):
    for org in ("acme", "globex"):
        ask(client, f"call-{org}", HELPDESK, user_id="7", org=org)
        ask(client, f"chat-{org}", user_id="7", org=org)
    assert rows_of(client) == [("7", "acme", 2), ("7", "globex", 2)]


@pytest.mark.parametrize("in_config", [{}, {"workspace": "main"}, {"company": "Ours"}])
def test_clerks_tenants_still_tell_customers_apart(client, in_config):
    for context in (OF_ACME, OF_GLOBEX):
        ask(client, context.tenant, context, user_id="7", **in_config)
    assert [count for _, _, count in rows_of(client)] == [1, 1]


def test_impact_and_the_console_mark_a_clerks_tenant_and_do_not_link_to_it(url, client, capsys):
    ask(client, "call", HELPDESK, user_id="7")
    main.run(["--url", url, "--namespace", client.namespace, "impact", "faq/returns"])
    assert f"user=7 (tenant=helpdesk{DOUBT})" in capsys.readouterr().out
    with running_console(url) as address:
        browser = Browser(address)
        pages = ("threads?", "threads?q=long&", "runs?", "agent?id=call&")
        for path in (*pages, "impact?id=store/faq&key=:returns&"):
            page = get(browser, f"/{path}ns={client.namespace}")
            ((link, name),) = re.findall(r'<a class="user" href="([^"]*)">(.*?)</a>', page)
            assert (text_of(name), "helpdesk" in link) == (f"7 (helpdesk{DOUBT})", False)


def test_the_commands_and_the_console_name_the_tenant(url, client, capsys):
    for tenant in ("acme", "globex"):
        ask(client, f"of-{tenant}", user_id="7", tenant=tenant)

    def printed(*arguments):
        main.run(["--url", url, "--namespace", client.namespace, *arguments])
        return capsys.readouterr().out

    assert "user=7 (tenant=globex)" in printed("impact", "faq/returns")
    reader = json.loads(printed("impact", "faq/returns", "-o", "json"))["readers"][0]
    named = {"name": "user_id", "id": "7", "tenant": {"tenant": "acme"}}
    assert (reader["users"], reader["customer_ids"]) == (["7"], [named])
    assert "7 (tenant=globex)" in printed("trace", "faq/returns", "--text", WORDS)

    memory = f"ns={client.namespace}&id=store/faq&key=:returns"
    with running_console(url) as address:
        browser = Browser(address)
        for path in (
            "/impact?" + memory,
            *(f"/{name}?ns={client.namespace}" for name in ("threads", "runs")),
        ):
            links = re.findall(r'<a class="user" href="([^"]*)">(.*?)</a>', get(browser, path))
            listed = {
                text_of(name): set(re.findall(r"id=(of-\w+)", get(browser, unescape(link))))
                for link, name in links
            }
            assert listed == {"7 (acme)": {"of-acme"}, "7 (globex)": {"of-globex"}}
        path = submit(browser, f"/trace?{memory}", text=WORDS).headers["location"]
        page = eventually(lambda: "<progress" not in (page := get(browser, path)) and page)
    assert re.search(r"2 customers .* 7 \(acme\) Told .* 7 \(globex\) Told", text_of(page))
