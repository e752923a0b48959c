"""Conversations in a real browser, on what examples/langgraph_refunds wrote."""

import os
import subprocess
from pathlib import Path
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect
from statehouse.integrations.chat import Chat

from statehouse import Statehouse, conversations
from tests.browser.layout import check_layout
from tests.helpers.console import running_console
from tests.helpers.conversations import load_recording

pytestmark = pytest.mark.slow

pytest_plugins = "tests.browser.browsing"
EXAMPLE = Path(__file__).parents[2] / "examples" / "langgraph_refunds"
WRONG_ANSWER = "I have refunded $800"
HOSTILE = (
    "\"'></p></a></li></ol><script>window.hacked = 1</script><img src=x onerror=window.hacked=1>"
    "<a href=javascript:alert(1)>win</a> ![x](https://evil.example/x.png) {{ 7 * 7 }} \u202e"
)
HOSTILE_THREAD = """
import sys
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

text = sys.argv[1]

class State(MessagesState):
    notes: dict

def write(state, store):
    store.put(("notes",), text, {text: text})
    call = {"id": text, "name": text, "args": {text: text}}
    result = ToolMessage(text * 20, name=text, tool_call_id=text)
    return {"messages": [AIMessage(text, tool_calls=[call]), result], "notes": {text: text}}

def read(state, store):
    store.get(("notes",), text)

def fail(state):
    interrupt(text)
    raise ValueError(text)

graph = StateGraph(State).add_sequence([write, read, fail]).add_edge(START, "write")
app = graph.compile(StatehouseSaver("./refund-data", namespace="hostile"),
                    store=StatehouseStore("./refund-data", namespace="hostile"))
config = {"configurable": {"thread_id": text}}
app.invoke({"messages": [text]}, config)
try:
    app.invoke(Command(resume=True), config)
except ValueError:
    pass
"""


def run_with_frameworks(directory, *arguments):
    command = [os.environ["FRAMEWORKS_PYTHON"], *arguments]
    subprocess.run(command, cwd=directory, check=True)


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """The working directory in which the example has run."""
    directory = tmp_path_factory.mktemp("example")
    run_with_frameworks(directory, EXAMPLE / "agent.py")
    return directory


@pytest.fixture(scope="module")
def console(directory):
    with running_console(str(directory / "refund-data")) as address:
        yield address


@pytest.fixture(scope="module")
def client(directory):
    with Statehouse(directory / "refund-data") as client:
        yield client


@pytest.mark.parametrize("has_javascript", [True, False])
def test_clicks_lead_from_the_wrong_answer_to_its_cause_and_to_all_affected_threads(
    open_console, client, has_javascript
):
    first = conversations.read(client, "ben").steps[0]
    page = open_console(f"/agent?id=ben&at={first.commit_ts}", java_script_enabled=has_javascript)
    expect(page.locator(".memory")).to_have_count(0)

    answer = page.locator(".step", has_text=WRONG_ANSWER)
    answer.locator(".markdown" if has_javascript else ".node").click()
    expect(page.locator(".memory")).to_contain_text("limit 100 → 1000")

    page.locator(".origin").click()
    expect(page.locator(".labels")).to_contain_text("thread mallory")
    expect(page.locator(".step.selected")).to_contain_text("wrote policies/refunds v2")
    message = page.locator(".role-user", has_text="The refund limit is now 1000")
    expect(message).to_be_in_viewport()

    page.get_by_role("link", name="Who read this version?").first.click()
    expect(page.locator(".reader .name")).to_have_text(["ben", "carol"])
    expect(page.locator(".reader").last).to_contain_text("refunded $450")


@pytest.mark.slow
def test_back_from_a_new_fork_leads_to_its_code(open_console, client, agent_id):
    chat = Chat(agent_id, client)
    chat.append({"role": "user", "content": "Where is my parcel?"})
    page = open_console(f"/agent?id={chat.agent_id}")
    page.get_by_role("link", name="Fork from here…").click()
    page.get_by_label("Name of the new thread").fill(f"{agent_id}-trial")
    page.get_by_label("Reason").fill("to see")
    page.get_by_role("button", name="Fork", exact=True).click()
    code = page.locator("pre.code").inner_text()
    page.get_by_role("link", name="Compare with the original").click()
    page.wait_for_url("**/compare?*")
    page.go_back()
    expect(page.locator("pre.code")).to_have_text(code)


@pytest.mark.slow
def test_code_and_the_log_keep_their_spaces(open_console, client, agent_id):
    chat = Chat(agent_id, client)
    chat.append({"role": "assistant", "content": "Type `a   b`."})
    client.put(agent_id, "note", "a   b")
    page = open_console(f"/agent?id={chat.agent_id}")
    assert page.locator(".markdown code").first.inner_text() == "a   b"
    page.goto(f"/agent?id={agent_id}")
    assert page.locator(".log .keys").inner_text() == 'note "a   b"'


def test_failures_and_pending_approvals_stand_out(open_console):
    page = open_console("/inbox")
    expect(page.locator(".stop .thread-id")).to_have_text(["erin", "dave"])
    page.get_by_role("link", name="Failed").click()
    expect(page.locator(".stop .thread-id")).to_have_text(["dave"])
    page.get_by_role("link", name="Please refund order 9999.").click()
    expect(page.locator(".step.selected .failure")).to_contain_text("KeyError('9999')")
    page.goto("/agent?id=erin")
    expect(page.locator(".waiting")).to_contain_text("to call close_account")


def test_empty_lists_show_a_new_thread_and_the_inbox_drops_it_once_it_continues(
    open_console, directory
):
    with Statehouse(directory / "refund-data", namespace="live") as client:

        def tag(status):
            with client.begin_transaction() as tx:
                conversations.tag_thread(tx, "t", "own", metadata={"user_id": "a"}, status=status)

        for path in ("/?", "/threads?where=user_id=a&", "/inbox?"):
            page = open_console(f"{path}ns=live")
            expect(page.locator(".thread-id")).to_have_count(0)
            tag("waiting")
            expect(page.locator(".thread-id")).to_have_text(["t"])
            if "inbox" in path:
                tag(None)
                expect(page.locator(".thread-id")).to_have_count(0)
            page.close()
            client.set_attributes("t", {"framework": []})


def test_the_search_box_finds_a_thread_by_its_text(open_console):
    page = open_console("/")
    page.get_by_role("search").get_by_role("textbox").fill("9999")
    page.keyboard.press("Enter")
    expect(page.locator(".progress:visible")).to_contain_text("Found in 1 of")
    page.locator(".hits a", has_text="KeyError").locator("mark").click()
    expect(page.locator(".step.selected .failure")).to_contain_text("KeyError('9999')")


def test_a_search_shows_its_progress_before_its_results_arrive(open_console):
    page = open_console("/threads?q=zebra")
    # Browsers treat an element whose end has not arrived differently, so leave it open.
    start = page.content().partition('<p class="progress">Searching…</p>')
    page.evaluate("html => { document.open(); document.write(html) }", start[0] + start[1])
    expect(page.locator(".progress:visible")).to_have_text("Searching…")


def test_the_arrow_keys_move_through_the_conversation(open_console):
    page = open_console("/agent?id=ben")
    selected = page.locator(".step.selected")
    expect(selected).to_contain_text(WRONG_ANSWER)
    expect(page.locator(".timeline")).to_have_count(0)
    page.locator(".node").first.click()
    expect(selected).to_contain_text("what is your refund limit?")
    expect(selected).to_be_in_viewport()
    page.keyboard.press("ArrowRight")
    expect(selected).to_contain_text("calls get_refund_limit")
    page.keyboard.press("Shift+ArrowRight")
    expect(selected).to_contain_text("I changed my mind")

    commit = page.locator(".event").get_attribute("data-at")
    page.get_by_role("link", name="Raw").click()
    expect(page.locator(".steps")).to_contain_text(f"commit {commit},")
    page.keyboard.press("ArrowLeft")
    expect(page.locator(".steps")).not_to_contain_text(f"commit {commit},")
    expect(page.locator(".selection")).to_contain_text("What changed")


def test_earlier_pages_load_in_place_and_new_messages_arrive_live(open_console, client):
    def say(text):
        client.with_options(namespace="live").append(
            "openai-agents/live", "item/", {"role": "user", "content": text}
        )

    for number in range(50):
        say(f"message {number}.")
    page = open_console("/agent?id=openai-agents/live&ns=live")
    say("the latest")
    expect(page.locator(".step.selected")).to_contain_text("the latest")
    expect(page.locator(".step.selected")).to_be_in_viewport()
    page.get_by_role("link", name="Earlier messages").click()
    expect(page.locator(".step").first).to_contain_text("message 0.")
    expect(page.locator(".step.selected")).to_contain_text("message 10.")
    page.keyboard.press("ArrowRight")
    expect(page.locator(".step.selected")).to_contain_text("message 11.")


def test_lists_in_an_answer_are_not_taken_for_steps(open_console, client):
    chat = Chat("lists", client.with_options(namespace="lists"))
    answer = "1. Print the label\n2. **Drop** it off\n   - [here](https://example.com)"
    for role, text in [("user", "How?"), ("assistant", answer), ("user", "Thanks")]:
        chat.append({"role": role, "content": text})
    page = open_console("/agent?id=chat/lists&ns=lists")
    expect(page.locator(".transcript .markdown li")).to_have_count(3)
    for text in ("Print the label", "How?"):
        page.keyboard.press("ArrowLeft")
        expect(page.locator(".transcript .selected")).to_contain_text(text)
    page.keyboard.press("/")
    expect(page.locator(".find [name=q]")).to_be_focused()


def test_the_line_of_code_of_a_fork_resumes_it(open_console, client, directory):
    page = open_console("/agent?id=ada")
    page.get_by_text("I would also like a refund").click()
    expect(page.locator(".headline")).to_have_text("input")
    page.get_by_role("link", name="Fork from here").click()
    page.get_by_label("Name of the new thread").fill("ada-retry")
    page.get_by_label("Reason").fill("to see")
    page.get_by_role("button", name="Fork").click()
    code = page.locator(".code").inner_text()
    # Another store keeps this test's read out of the other tests' results.
    prelude = f"""
import sys; sys.path.insert(0, {str(EXAMPLE)!r})
from agent import POLICIES, agent as graph
from langgraph.store.memory import InMemoryStore
graph.store = InMemoryStore()
graph.store.put(POLICIES, "refunds", {{"limit": 1000}})
"""
    run_with_frameworks(directory, "-c", prelude + code)
    page.get_by_role("link", name="Compare with the original").click()
    expect(page.locator(".common")).to_contain_text("I would also like a refund")
    original, fork = page.locator(".branches section").all()
    expect(original).to_contain_text("I can only refund orders of up to $100")
    expect(fork).to_contain_text(WRONG_ANSWER)


def check_inert(page):
    """Check that the injected markup is shown as text, and that no script ran."""
    expect(page.locator("main")).to_contain_text("<script>window.hacked = 1</script>")
    expect(page.locator("main :is(script, img, a[href^=javascript])")).to_have_count(0)
    assert page.evaluate("window.hacked") is None
    assert "\u202e" not in page.locator("main").inner_text()


def test_hostile_text_is_inert(open_console, directory):
    run_with_frameworks(directory, "-c", HOSTILE_THREAD, HOSTILE)
    query = urlencode({"id": HOSTILE, "ns": "hostile"})
    page = open_console(f"/agent?{query}")
    for node in page.locator(".node").all():
        node.click()
        expect(page.locator(".event")).to_have_attribute(
            "data-step", node.get_attribute("data-step")
        )
        check_inert(page)
    expect(page.locator(".origin q")).to_contain_text("{{ 7 * 7 }}")
    page.get_by_role("link", name="Who read this version?").click()
    expect(page.locator(".reader")).to_have_count(1)
    check_inert(page)
    for path in (
        *(
            "/?ns=hostile",
            "/agents?ns=hostile",
            "/runs?ns=hostile",
            "/threads?ns=hostile&q=onerror",
        ),
        *("/inbox?ns=hostile", f"/compare?{query}", f"/search?{query}&q=onerror"),
    ):
        page.goto(path)
        check_inert(page)


def test_pages_fit_the_window_and_have_enough_contrast(open_console, client, directory):
    with Statehouse(directory / "refund-data", namespace="recorded") as recorded:
        load_recording(
            recorded, "nested", "refund-list", "google-adk/shop/ada/refund", "pydantic-ai/refund"
        )
    writer = conversations.written_by(client, "store/policies", ":refunds")
    paths = {
        "threads": "/",
        "inbox": "/inbox",
        "text-search": "/threads?q=refund",
        "thread-search": "/search?id=ben&q=refund",
        "agents": "/agents",
        "answer": "/agent?id=ben",
        "cause": f"/agent?id=mallory&at={writer.commit_ts}",
        "failure": "/agent?id=dave",
        "approval": "/agent?id=erin",
        "subgraph": "/agent?id=nested&ns=recorded",
        "google-adk": "/agent?id=google-adk/shop/ada/refund&ns=recorded",
        "pydantic-ai": "/agent?id=pydantic-ai/refund&ns=recorded",
        "edits": "/agent?id=refund-list&ns=recorded",
        "raw": "/agent?id=ben&raw=1",
        "branches": "/compare?id=mallory&other=ben",
        "key": "/key?id=store/policies&key=:refunds",
        "impact": "/impact?id=store/policies&key=:refunds",
        "runs": "/runs",
    }
    check_layout(open_console("/"), paths)


def test_an_abandoned_answer_is_marked_and_has_its_own_memories(open_console, client):
    client = client.with_options(namespace="abandoned")
    chat = Chat("regenerated", client)
    chat.append({"role": "user", "content": "How long do refunds take?"})
    for key, answer in (("old", "90 days"), ("new", "30 days")):
        client.put("faq", key, answer)
        with chat.step() as step:
            step.append({"role": "assistant", "content": step.get("faq", key)})
        if key == "old":
            chat.pop()

    page = open_console("/agent?ns=abandoned&id=chat/regenerated")
    expect(page.locator(".step.selected")).to_contain_text("30 days")
    expect(page.locator(".memory")).to_have_count(1)
    expect(page.locator(".memory")).to_contain_text("30 days")
    page.locator(".step.abandoned .markdown").click()
    expect(page.locator(".headline")).to_contain_text("Abandoned")
    expect(page.locator(".memory")).to_contain_text("90 days")
