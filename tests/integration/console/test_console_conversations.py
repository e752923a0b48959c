"""The console's conversation pages, on what the real frameworks recorded."""

import html
import re
from urllib.parse import quote

import pytest
from statehouse.conversations._attribution.attribution import CORRECTION
from statehouse.forgetting._customer.request import RUN_ID_PREFIX
from statehouse.integrations.chat import Chat

from statehouse import Statehouse, conversations
from tests.fixtures import nodes
from tests.helpers.background import wait_for_background_work
from tests.helpers.console import Browser, fields_in, get, link_in, running_console, submit, text_of
from tests.helpers.conversations import load_recording
from tests.helpers.shifted_node import ShiftedNode

SESSION = "openai-agents/refund"


statehouse_server = nodes.server


@pytest.fixture(scope="module")
def client(statehouse_server):
    with Statehouse(statehouse_server.url) as client:
        load_recording(client)
        yield client


@pytest.fixture(scope="module")
def browser(statehouse_server, client):
    with running_console(statehouse_server.url) as address:
        yield Browser(address)


def selected_step(page):
    return html.unescape(re.search(r'class="event"[^>]* data-step="([^"]*)"', page)[1])


def test_a_thread_shows_messages_tools_approvals_and_failures_but_no_bookkeeping(browser):
    page = get(browser, "/agent?id=refund-list")
    for expected in (
        "user: parcel is lost",
        "calls refund { amount: 80}",
        "Asked for approval",
        "Answered true",
        "Failed RuntimeError('bank is closed')",
        "refund returned paid",
        "edited assistant: refund granted",
    ):
        assert expected in text_of(page)
    assert "langgraph/" not in page
    raw = get(browser, link_in(page, ">Raw<"))
    assert "langgraph/newest/" in raw
    assert "raw=1" in link_in(raw, 'rel="prev"')
    assert "raw" not in link_in(raw, ">Conversation<")


@pytest.mark.slow
def test_every_recorded_conversation_opens_at_its_first_and_last_commit(browser, client):
    agents = [agent for agent in client.list_agents() if conversations.list_paths(client, agent)]
    assert len({conversations.read(client, agent).framework for agent in agents}) == 5
    for agent in agents:
        get(browser, f"/agent?id={quote(agent)}&at={next(iter(client.replay(agent))).commit_ts}")
        assert 'class="message' in get(browser, f"/agent?id={quote(agent)}"), agent


def test_a_pending_approval_stands_out_in_the_thread_and_in_the_lists(browser, client):
    interrupted_step = next(
        step for step in conversations.read(client, "refund-list").steps if step.interrupts
    )
    client.fork("refund-list", "waiting", at=interrupted_step.commit_ts)
    assert "Waiting for approval" in get(browser, "/agent?id=waiting")
    assert "Waiting parcel is lost" in text_of(get(browser, "/agents?prefix=waiting"))
    assert "Waiting parcel is lost waiting" in text_of(get(browser, "/runs?id=waiting"))
    assert "parcel is lost" not in get(browser, "/runs?prefix=waiting"), "the run is inherited"
    assert "Waiting for approval to call ask_manager" in text_of(
        get(browser, "/agent?id=pydantic-ai/refund")
    )


def test_subgraphs_nest_and_their_messages_appear_once(browser):
    page = get(browser, "/agent?id=nested")
    assert (
        "found it" in page.partition('aria-label="Subgraph of research"')[2].partition("</ol>")[0]
    )
    assert page.count("hello") == 1
    assert page.count("found it") == 1, "it was said before the subgraph was interrupted"


def test_unreadable_messages_are_labelled(browser):
    assert '<p class="placeholder">&lt;encrypted' in get(browser, "/agent?id=encrypted")


def test_each_commit_selects_the_step_that_it_belongs_to(browser, client):
    for step in conversations.read(client, "refund-list").steps:
        assert (
            selected_step(get(browser, f"/selection?id=refund-list&at={step.commit_ts}")) == step.id
        )


def test_a_long_conversation_is_paged_without_gaps(browser, client):
    session = "openai-agents/long"
    # More messages in one commit than fit on a page.
    with client.begin_transaction() as tx:
        for number in range(100):
            tx.write(session, f"item/{number:020}", {"role": "user", "content": f"note {number}."})
    pages, path = [], f"/agent?id={session}"
    while path:
        page = get(browser, path)
        heading, _, rest = page.partition("</h1>")
        assert text_of(heading).endswith("note 0.")
        pages.insert(0, [int(number) for number in re.findall(r"note (\d+)\.", rest)])
        path = link_in(page, "Earlier messages")
    assert len(pages) == 3
    assert [number for numbers in pages for number in numbers] == list(range(100))
    assert selected_step(get(browser, link_in(page, 'class="node"'))) == f"item/{0:020}"


def test_scrubbing_far_back_loads_the_messages_around_that_point(browser, client):
    first = conversations.read(client, "chat-list").steps[0]
    page = get(browser, f"/agent?id=chat-list&at={first.commit_ts}")
    assert "question 0" in page
    assert "question 6" not in page
    assert "question 6" in get(browser, link_in(page, "Later messages"))


def test_the_applications_own_keys_and_commits_stay_visible(browser, client):
    client.fork("exit", "with-keys")
    client.put("with-keys", "payment", 40, reason="paid by hand")
    page = text_of(get(browser, "/agent?id=with-keys"))
    assert "not part of the conversation: unknown paid by hand" in page
    assert "payment v1 40" in page


def test_fork_from_a_message_shows_the_code_and_compares_as_a_conversation(browser, client):
    question = conversations.read(client, "refund-list").steps[0]
    page = get(browser, f"/agent?id=refund-list&at={question.commit_ts}")
    fork_page = submit(browser, link_in(page, "Fork from here"), name="retry").text
    assert '.invoke(None, {"configurable": {"thread_id": "retry", ' in text_of(fork_page)
    assert [message.text for message in conversations.read(client, "retry").messages] == [
        "parcel is lost"
    ]

    page = get(
        browser, f"/agent?id={SESSION}&at={conversations.read(client, SESSION).steps[3].commit_ts}"
    )
    fork_page = submit(browser, link_in(page, "Fork from here"), name="retry").text
    comparison_page = get(browser, link_in(fork_page, "Compare with the original"))
    shared, _, branches = text_of(comparison_page).partition(f"{SESSION} at commit")
    assert "4 shared messages" in shared
    assert re.search("another one.*openai-agents/retry.*No further messages", branches)
    assert "keys differ" in get(browser, link_in(comparison_page, ">Raw<"))


def test_fork_from_an_unknown_step_writes_nothing(browser, client):
    response = submit(browser, "/change?do=branch&id=refund-list&step=gone", name="never")
    assert (response.status, "cannot be resumed" in response.text) == (409, True)
    assert client.list_agents(prefix="never") == []


def test_only_the_answer_is_marked(browser):
    page = text_of(get(browser, "/agent?id=nested"))
    assert "found it Answer" in page
    assert "hello" in page
    assert "hello Answer" not in page


def test_runs_name_their_user_and_are_no_repairs_or_erasures(browser, client):
    shop = client.with_options(namespace="shop")
    chat = Chat("c", shop, metadata={"user_id": "ada", "graph_id": "returns"})
    chat.append({"role": "user", "content": "Hello?"})
    shop.put("faq", "refunds", 30, run_id="repair-1", extra={CORRECTION: "true"})
    shop.put("faq", "other", 1, run_id=f"{RUN_ID_PREFIX}1")
    page = get(browser, "/runs?ns=shop")
    assert "Unfinished ada Hello?" in text_of(page)
    assert "faq" not in text_of(page)
    assert "chat: returns" in text_of(get(browser, link_in(page, ">ada<")))


@pytest.mark.slow
def test_a_resumed_run_is_one_row_with_its_last_status(browser, client):
    def statuses(path):
        return re.findall(r'class="status (\w+)"', get(browser, path))

    # It waited, failed and completed. Its `update_state` is no run.
    assert statuses("/runs?id=refund-list") == ["completed"]
    assert statuses("/runs?prefix=refund-") == ["completed"] * 3
    (failure,) = [step for step in conversations.read(client, "refund-list").steps if step.error]
    client.fork("refund-list", "not-retried", at=failure.commit_ts)
    page = get(browser, "/runs?id=not-retried")
    failed_row = page[page.index('class="status failed"') :]
    assert "bank is closed" in get(browser, link_in(failed_row, "step="))


@pytest.mark.slow
def test_the_pages_of_runs_list_each_thread_and_run_once(browser, client):
    for number in range(25):
        message = {"role": "user", "content": f"topic {number}."}
        client.with_options(namespace="many").append(
            f"openai-agents/many{number}", "item/", message
        )
        client.with_options(namespace="many").put(
            "plain", "key", number, run_id=f"topic {100 + number}."
        )
    topics, path = [], "/runs?ns=many"
    while path:
        page = get(browser, path)
        topics += map(int, re.findall(r">topic (\d+)\.<", page))
        path = link_in(page, "Older")
    assert sorted(topics) == [*range(25), *range(100, 125)]


def test_impact_lists_a_refusal_that_wrote_nothing(browser, client):
    client.put("bank", "limit", 1)
    client.transact(lambda tx: tx.get("bank", "limit"), reason="refund 7")
    assert "refund 7" in text_of(get(browser, "/impact?id=bank&key=limit"))


def test_impact_lists_the_readers_of_one_version(browser, client):
    def decide(agent):
        client.transact(lambda tx: tx.write(agent, "granted", tx.get("rules", "limit") >= 800))

    client.put("rules", "limit", 100)
    decide("before")
    client.put("rules", "limit", 1000, actor="import")
    decide("after")
    page = text_of(get(browser, link_in(get(browser, "/key?id=rules&key=limit"), "Who read it?")))
    assert "1 read in 1 thread after" in page
    assert "Written by import" in page
    client.put("rules", "limit", 1000)
    decide("later")
    form = fields_in(get(browser, path := "/change?do=write&id=rules&key=limit"))
    assert submit(browser, path, **form, value="200").status == 303
    page = text_of(get(browser, "/impact?id=rules&key=limit&version=3"))
    assert "2 reads in 2 threads This includes v2, with the same value." in page
    assert "Replaced by grace" in page


@pytest.mark.slow
def test_an_erased_thread_opens_without_its_content(browser, client, statehouse_server):
    for name in ("refund-list", SESSION):
        with Statehouse(statehouse_server.url, namespace="erased") as other:
            load_recording(other, name)
        client.with_options(namespace="erased").erase(name, everything=True, reason="request")
        first = next(iter(client.replay(name, namespace="erased"))).commit_ts
        for path in (f"/agent?id={name}", f"/agent?id={name}&at={first}", "/runs?", "/?"):
            assert "parcel" not in get(browser, f"{path}&ns=erased")
        assert "&lt;erased" in get(browser, f"/agent?id={name}&ns=erased")


@pytest.mark.slow
def test_a_removed_thread_still_opens(browser, client):
    client.fork("refund-list", "gone")
    client.remove_agent("gone")
    assert "gone" in get(browser, "/agent?id=gone")
    assert "gone" not in text_of(get(browser, "/runs?prefix=gon"))


@pytest.mark.parametrize(
    "query", ["before=x", "before=x&upto=1", "path=x", "step=x", "at=0", "at=1", "upto=99999999"]
)
@pytest.mark.slow
def test_invalid_positions_are_not_internal_errors(browser, query):
    for page in ("agent", "selection", "runs", "compare"):
        for agent in ("nested", SESSION):
            assert browser.get(f"/{page}?id={agent}&{query}").status != 500, (page, agent)


@pytest.mark.slow
def test_a_trimmed_thread_shows_its_current_messages(tmp_path):
    with ShiftedNode(tmp_path) as node:
        node.start()
        with Statehouse(node.url) as client:
            load_recording(client, "chat-list")
            client.retention.set(versions=1)
        node.kill()
        node.clock_offset_s = 2 * 24 * 3600
        node.start()
        with Statehouse(node.url) as client, running_console(node.url) as address:
            client.put("other", "key", 1)
            wait_for_background_work(client, trimmed=True)
            browser = Browser(address)
            assert "answer to question 11" in get(browser, "/agent?id=chat-list")
            assert "chat-list" in get(browser, "/runs")
            assert "question 0" in get(browser, "/runs?id=chat-list")
            address = browser.get("/agent?id=chat-list&n=2").headers["location"]
            assert "reply" in get(browser, address)
            for at in range(1, 60, 7):
                assert browser.get(f"/selection?id=chat-list&at={at}").status != 500
