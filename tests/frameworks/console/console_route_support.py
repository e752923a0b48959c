"""The data that test_console_routes.py visits, and a visitor who follows links."""

import html
import re
from dataclasses import dataclass
from urllib.parse import parse_qsl, urlsplit

from langchain_core.language_models import FakeListChatModel
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import conversations
from tests.helpers.console import text_of

LIMIT = 2
"""The value of each lowered limit."""
NAMESPACE = "support"
PREFIXES = ("case-", "store/kb")
"""What the user with a prefix grant may read."""
ELSEWHERE = "xyzzy"
"""In the names, values and reasons of the console's own namespace, which no user may read."""
PRIVATE = "plugh"
"""The same in `NAMESPACE`, outside `PREFIXES`."""


def numbered(name):
    """Return one name more than a limit allows."""
    return [f"{name}{number}" for number in range(LIMIT + 1)]


def chat(client, thread, text, *, user="ada", folder="kb", stops=False):
    """Run a turn that reads a memory and calls a model, or else waits for an answer."""

    def answer(state, *, store):
        if stops:
            interrupt(f"Approve {text}?")
        fact = store.get((folder, "faq"), "fact0").value["text"]
        return {"messages": [FakeListChatModel(responses=[fact]).invoke(state["messages"])]}

    builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    saver = StatehouseSaver(client, record_requests=True)
    config = {"configurable": {"thread_id": thread, "user_id": user}, "tags": ["web"]}
    graph = builder.compile(saver, store=StatehouseStore(client))
    graph.invoke({"messages": [text]}, config, durability="sync")


def _plant(client, secret, agent_id, folder):
    """Write one item of each kind, which matches the filters of the readable ones."""
    StatehouseStore(client).put((folder, "faq"), "fact0", {"text": f"A kettle is {secret}."})
    chat(client, f"{agent_id}-chat0", f"kettle {secret}", folder=folder)
    chat(client, f"{agent_id}-{secret}", f"kettle {secret}", user=secret, folder=folder, stops=True)
    client.put(f"{agent_id}-ledger", "total", secret, reason=secret, run_id=f"job-{secret}")
    client.put(f"{agent_id}-gone-{secret}", "k", secret)
    client.remove_agent(f"{agent_id}-gone-{secret}")


def write_data(admin):
    """Write the data, and return the commits and the step that addresses can name."""
    client = admin.with_options(namespace=NAMESPACE)
    _plant(admin, ELSEWHERE, "case", "kb")
    _plant(client, PRIVATE, "hr", "hr")

    for key in numbered("fact"):
        StatehouseStore(client).put(("kb", "faq"), key, {"text": "A kettle costs 90 euros."})
    for label in numbered("factory"):
        StatehouseStore(client).put(("kb", "faq", label), "k", {})
    for thread in numbered("case-chat"):
        chat(client, thread, "My kettle leaks")
    for text in numbered("kettle-turn"):
        chat(client, "case-chat0", text)
    for thread in numbered("case-stop"):
        chat(client, thread, "a refund", stops=True)
    for name in numbered("case-gone"):
        client.put(name, "k", 1)
        client.remove_agent(name)
    for name, run_id in zip(numbered("case-job/part"), numbered("job"), strict=True):
        client.put(name, "k", 1, run_id=run_id)
        client.put(name, "k", 2, run_id="import", reason=f"imported-{run_id}")

    first = client.put("case-ledger", "total", {"sum": 0}, reason="opened")
    for key in numbered("line"):
        client.put("case-ledger", key, "apple", reason=f"booked-{key}")
    client.fork("case-ledger", "case-draft")
    client.put("case-draft", "total", {"sum": 9})
    # This commit also reads and writes what the users may not read.
    with client.begin_transaction(reason="summed", run_id="import") as tx:
        tx.get("case-ledger", "total", namespace=admin.namespace)
        tx.get("hr-ledger", "total")
        tx.write("hr-ledger", "copy", PRIVATE)
        tx.write("case-ledger", "total", {"sum": len([tx.get("case-ledger", "line0")])})
    client.put("case-ledger", "total", {"sum": 2}, reason="closed")

    steps = conversations.read(client, "case-chat0").steps
    step = next(step for step in steps if step.name == "answer")
    return {"first": first, "past": tx.commit_ts, "step": step.id, "step_at": step.commit_ts}


@dataclass(frozen=True)
class Link:
    address: str
    label: str = ""

    @property
    def path(self):
        return urlsplit(self.address).path

    @property
    def query(self):
        return dict(parse_qsl(urlsplit(self.address).query))

    @property
    def kind(self):
        """Links of one kind differ only in the item, commit or page that they name."""
        return self.path, self.query.get("do"), frozenset(self.query)


def links_in(page):
    """Return the links of a page to other pages of the console."""
    found = re.findall(r'<a\s[^>]*?href="(/[^"]*)"[^>]*>(.*?)</a>', page, re.DOTALL)
    return [Link(html.unescape(address), text_of(label)) for address, label in found]


def main_of(page):
    """Return a page without the navigation that all pages have."""
    return page[max(page.find("<main"), 0) :]


class Visitor:
    """A user's browser. It loads each address once, and no response may have one of `secrets`."""

    def __init__(self, browser, secrets):
        self.browser, self.secrets = browser, secrets
        self._responses = {}
        self._followed = set()

    def open(self, address):
        if address not in self._responses:
            response = self.browser.get(address)
            shown = response.text + response.headers.get("location", "")
            for secret in self.secrets:
                assert secret not in shown, (address, re.findall(f".{{,200}}{secret}", shown))
            if response.status == 303:
                response = self.open(response.headers["location"])
            self._responses[address] = response
        return self._responses[address]

    def page(self, address):
        response = self.open(address)
        assert response.status == 200, (address, text_of(main_of(response.text)))
        return response.text

    def follow_each_kind(self, links):
        """Open one link of each kind that is new, and return those pages."""
        new = {link.kind: link for link in links if link.kind not in self._followed}
        self._followed.update(new)
        return [self.page(link.address) for link in new.values()]
