"""A thread's pages show a customer's own words, and lead to whatever a limit leaves out."""

import html
import re

import pytest
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Send, interrupt
from statehouse.console import formatting, memory
from statehouse.console.pages import text_search
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import conversations
from tests.fixtures import clients, consoles
from tests.helpers.console import get, text_of

browser = consoles.browser
client = clients.in_new_namespace
page = consoles.page


@pytest.fixture
def rest(browser):
    """Follows the link that says what a limit left out."""

    def follow(shown, label):
        address = re.search(f'<a class="omitted" href="([^"]*)">{label}</a>', shown)
        assert address, re.findall('class="omitted"[^<]*', shown)
        return get(browser, html.unescape(address[1]))

    return follow


def run(client, node, text="Hello", **configurable):
    builder = StateGraph(MessagesState).add_node("node", node).add_edge(START, "node")
    graph = builder.compile(StatehouseSaver(client), store=StatehouseStore(client))
    graph.invoke({"messages": [text]}, {"configurable": {"thread_id": "t", **configurable}})


def reply(state):
    return {"messages": [AIMessage("It is **free**.")]}


def remembering(count):
    def remember(state, *, store):
        for number in range(count):
            store.put(("memories", "u1"), f"fact-{number:03}", {"text": "kettle"})
        return reply(state)

    return remember


def facts_in(shown):
    return set(re.findall(r"fact-\d+", text_of(shown)))


@pytest.mark.parametrize(
    "typed",
    [
        "2*3 packs and 4*5",
        "__anna__ and *ben*",
        r"\\nas\docs\_old",
        "+ 49 170",
        "- **a** `b` [c](d)",
    ],
)
def test_a_customers_message_is_shown_as_it_was_typed(client, page, typed):
    typed += " please"
    run(client, reply, typed)
    thread = page("/agent", id="t")
    assert f'<p class="prose">{typed}</p>' in thread
    assert "<strong>free</strong>" in thread
    assert f">{typed}</a>" in page("/threads")
    hit = re.search('<span class="excerpt">(.*?)</span>', page("/search", id="t", q="please"), re.S)
    assert text_of(hit[1]).strip() == typed


def test_the_memories_of_a_step_are_all_counted_and_listed(client, page):
    run(client, remembering(memory.WRITES_MAX))
    shown = page("/agent", id="t")
    assert f"wrote {memory.WRITES_MAX} memories" in text_of(shown)
    assert len(facts_in(shown)) == memory.WRITES_MAX


def test_more_memories_than_are_looked_up_are_a_lower_bound(client, page, rest):
    count = memory.WRITES_MAX + 1
    run(client, remembering(count))
    shown = page("/agent", id="t")
    assert f"wrote at least {memory.WRITES_MAX} memories" in text_of(shown)
    whole = rest(shown, "and earlier writes")
    assert f"wrote {count} memories" in text_of(whole)
    assert len(facts_in(whole)) == count


def test_more_memories_than_a_step_records_stay_a_lower_bound(client, page, rest):
    run(client, remembering(memory.RECORDED_WRITES_MAX + 1))
    whole = text_of(rest(page("/agent", id="t"), "and earlier writes"))
    assert f"wrote at least {memory.RECORDED_WRITES_MAX} memories" in whole
    assert "It may have written more" in whole


def test_a_search_leads_to_all_memories_and_hits(client, page, rest):
    run(client, remembering(text_search.MEMORIES_SHOWN + 1))
    whole = rest(page("/threads", q="kettle"), "and more memories")
    assert len(facts_in(whole)) == text_search.MEMORIES_SHOWN + 1

    count = text_search.HITS_SHOWN + 1
    run(client, lambda _: {"messages": [AIMessage(f"teapot {n}") for n in range(count)]})
    whole = rest(page("/search", id="t", q="teapot"), "and earlier hits")
    assert whole.count("<mark>teapot</mark>") == count


def test_the_inbox_leads_to_every_question_that_its_code_answers(client, page, rest):
    count = formatting.MESSAGES_SHOWN + 1
    builder = StateGraph(MessagesState).add_node("ask", lambda order: interrupt(f"Pay {order}?"))
    builder.add_conditional_edges(START, lambda _: [Send("ask", n) for n in range(count)])
    builder.compile(StatehouseSaver(client)).invoke(
        {"messages": ["Pay all"]}, {"configurable": {"thread_id": "t"}}
    )
    assert rest(page("/inbox"), "and 1 more question").count('"callout waiting"') == count


def test_a_thread_leads_to_all_its_users_and_metadata(client, page, rest):
    names = {f"name{number:02}": "x" for number in range(formatting.KEYS_SHOWN)}
    for user in ("ada", "ben", "cy", "dee"):
        run(client, reply, user_id=user, **names)
    thread = rest(page("/threads"), "and 1 more user")
    assert "user_id dee" in text_of(thread)
    assert set(re.findall(r"name\d\d", rest(thread, "and more labels"))) == set(names)


def test_a_steps_tokens_are_those_of_all_its_messages(client, page):
    usage = {"input_tokens": 100, "output_tokens": 10, "total_tokens": 110}
    run(client, lambda _: {"messages": [AIMessage("Hm", usage_metadata=usage) for _ in range(4)]})
    assert "400 tokens in, 40 out, for 4 calls" in text_of(page("/agent", id="t"))


@pytest.mark.parametrize("stops", [False, True])
def test_a_subagent_is_unfinished_only_if_the_thread_ends_there(client, browser, page, stops):
    inner = StateGraph(MessagesState).add_node("work", reply).add_edge(START, "work")
    inner.add_conditional_edges(
        "work", lambda state: "work" if len(state["messages"]) <= 20 else "__end__"
    )
    outer = StateGraph(MessagesState).add_node("researcher", inner.compile())
    graph = outer.add_edge(START, "researcher").compile(
        StatehouseSaver(client), interrupt_before=["researcher"] if stops else []
    )
    graph.invoke({"messages": ["Look"]}, {"configurable": {"thread_id": "t"}}, durability="sync")
    first = conversations.read(client, "t").steps[0]
    shown = page("/agent", id="t", at=first.commit_ts, step=first.id)
    following = get(browser, html.unescape(re.search(r'rel="next"\s+href="([^"]*)"', shown)[1]))
    headline = text_of(re.search('<p class="headline">.*?</p>', following, re.S)[0])
    assert headline.strip() == f"researcher {'Unfinished' if stops else 'Continues later'}"
