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
        ({"user_id": UUID, "org": "acme"}, {"user_id": UUID, "org": "globex"}, "acme"),
    ],
)
def test_one_person_is_one_customer(client, first, second, tenant):
    ask(client, "first", **first)
    ask(client, "second", **second)
    assert rows_of(client) == [(first["user_id"], tenant, 2)]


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
