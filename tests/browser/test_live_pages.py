"""Beside a writer, an open page soon equals a fresh load, or says that it is paused."""

import pytest
from playwright.sync_api import expect
from statehouse.conversations import tag_thread
from statehouse.integrations.chat import Chat

from statehouse import Statehouse
from tests.browser.layout import check_page
from tests.fixtures import clients
from tests.helpers.console import running_console
from tests.helpers.conversations import load_recording
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow

pytest_plugins = "tests.browser.browsing"
WAITING = "google-adk/shop/ada/refund"
TEXT_JS = """() => {
  const main = document.querySelector("main").cloneNode(true);
  for (const time of main.querySelectorAll("time")) time.textContent = time.dateTime;
  return main.textContent;
}"""


bot = clients.in_namespace_of_agent_id


def open_live(open_console, bot, path):
    """Open a page, and wait until it has asked for the commits since it was rendered."""
    page = open_console("/cluster")
    with page.expect_response("**/changes?*"):
        page.goto(f"{path}{'&' if '?' in path else '?'}ns={bot.namespace}")
    return page


def expect_fresh(page):
    """Wait until the page has the text of a new tab with its address."""
    fresh = page.context.new_page()
    fresh.goto(page.url)
    expected = fresh.evaluate(TEXT_JS)
    fresh.close()
    page.wait_for_function(f"expected => ({TEXT_JS})() === expected", arg=expected)
    expect(page.locator(".paused")).to_be_empty()


def write_thread(bot, name, status=None):
    with bot.begin_transaction(run_id="run", reason=f"wrote {name}") as tx:
        tx.write(name, "k", {"status": status})
        tag_thread(tx, name, "custom", metadata={"user_id": f"user-{status}"}, status=status)


LIVE_PAGES = ["/", "/inbox", "/agents", "/runs", "/run?run=run", "/agent?id=a", "/key?id=a&key=k"]


@pytest.mark.parametrize("path", LIVE_PAGES)
def test_a_page_follows_a_writer_under_a_resting_pointer(open_console, bot, path):
    write_thread(bot, "a", "waiting")
    page = open_live(open_console, bot, path)
    page.locator("main :is(tbody tr, article)").first.hover()
    before = page.evaluate(TEXT_JS)
    write_thread(bot, "a", "failed")
    write_thread(bot, "b", "waiting")
    expect_fresh(page)
    assert page.evaluate(TEXT_JS) != before


def test_a_key_shows_its_first_version_and_its_deletion(open_console, bot):
    page = open_live(open_console, bot, "/key?id=a&key=k")
    expect(page.locator("main")).to_contain_text("no versions")
    bot.put("a", "k", 1)
    expect(page.get_by_role("link", name="Delete…")).to_be_visible()
    bot.delete("a", "k")
    expect_fresh(page)
    expect(page.get_by_role("link", name="Delete…")).to_have_count(0)


def test_an_agent_shows_its_new_fork_and_its_part_of_a_large_commit(open_console, bot):
    bot.put("watched", "k", "first")
    page = open_live(open_console, bot, "/agent?id=watched")
    bot.fork("watched", "its-copy")
    expect(page.locator(".head")).to_contain_text("its-copy")
    # Agents with more commits come first in a message.
    for value in ("second", "third"):
        with bot.begin_transaction() as tx:
            for number in range(900):
                tx.write(f"bulk-{number}", "k", value)
            tx.write("watched", "k", value)
        expect(page.locator(".state")).to_contain_text(value)


def test_an_unfolded_snippet_stays_with_its_thread(open_console, bot):
    load_recording(bot, WAITING)
    with bot.begin_transaction() as tx:
        tag_thread(tx, WAITING, "google-adk", status="waiting")
    page = open_live(open_console, bot, "/inbox")
    page.locator("article summary").click()
    write_thread(bot, "newer", "waiting")
    expect(page.locator("article")).to_have_count(2)
    expect(page.locator("article pre.code")).to_be_visible()
    expect(page.locator("article summary")).to_be_focused()


def test_selected_text_stays_and_the_page_says_that_it_is_paused(open_console, bot):
    write_thread(bot.with_options(namespace="other"), "a")  # A single namespace has no menu.
    write_thread(bot, "first")
    page = open_live(open_console, bot, "/agents")
    page.locator("td.summary").select_text()
    write_thread(bot, "second")
    expect(page.locator(".paused")).to_have_text("Updates are paused while text is selected.")
    assert "wrote first" in page.evaluate("getSelection().toString()")
    page.locator(".namespaces summary").evaluate("summary => summary.click()")
    check_page(page, "paused")
    page.evaluate("getSelection().empty()")
    expect_fresh(page)
    expect(page.locator("tr.updated")).to_have_attribute("data-agent", "second")


def test_rows_hold_still_under_a_moving_pointer(open_console, bot):
    write_thread(bot, "first")
    page = open_live(open_console, bot, "/agents")
    page.locator("td.summary").hover()
    move = "document.dispatchEvent(new PointerEvent('pointermove'))"
    timer = page.evaluate(f"{move}, setInterval(() => {move}, 100)")
    write_thread(bot, "second")
    expect(page.locator(".paused")).to_contain_text("while the pointer moves")
    expect(page.locator("tbody tr")).to_have_count(1)
    page.evaluate(f"clearInterval({timer})")
    expect(page.locator("tbody tr")).to_have_count(2)


def test_typing_goes_on_through_an_update(open_console, bot):
    load_recording(bot, "chat-list")
    page = open_live(open_console, bot, "/agent?id=chat-list")
    words = page.get_by_role("textbox", name="The wrong words")
    words.press_sequentially("ans")
    bot.put("chat-list", "note", "from the application")
    expect(page.locator("[data-part=selection]")).to_contain_text("from the application")
    page.keyboard.type("wer")
    expect(words).to_have_value("answer")


def test_an_open_form_survives_a_change_that_needs_a_new_load(open_console, bot):
    page = open_live(open_console, bot, "/key?id=a&key=k")
    page.get_by_role("link", name="Write…").click()
    page.get_by_label("Reason").fill("half a thought")
    bot.put("a", "k", "by the bot")
    expect(page.locator(".paused")).to_contain_text("while you fill in a form")
    expect(page.get_by_label("Reason")).to_have_value("half a thought")
    for _ in range(3):  # Playwright declines the question each time.
        page.keyboard.press("Escape")
    expect(page.get_by_label("Reason")).to_have_value("half a thought")
    page.once("dialog", lambda question: question.accept())
    page.keyboard.press("Escape")
    expect(page.locator("main")).to_contain_text("by the bot")


def test_typing_goes_on_through_a_turn_whose_panel_has_no_field(open_console, bot):
    chat = Chat("ticket", bot)
    chat.append({"role": "user", "content": "Where is my parcel?"})
    chat.append({"role": "assistant", "content": "It takes thirty days."})
    page = open_live(open_console, bot, f"/agent?id={chat.agent_id}")
    words = page.get_by_role("textbox", name="The wrong words")
    words.press_sequentially("thirty ")
    chat.append({"role": "user", "content": "And my refund?"})
    expect(page.locator(".paused")).to_contain_text("while you fill in a form")
    page.keyboard.type("days")
    expect(words).to_have_value("thirty days")
    words.clear()
    words.blur()
    expect(page.locator(".transcript")).to_contain_text("And my refund?")


def test_a_page_follows_a_writer_through_a_failover(open_console, fresh_cluster):
    cluster = fresh_cluster()
    with running_console(cluster.endpoints) as address, Statehouse(cluster.endpoints) as client:
        client.put("a", "k", "before")
        page = open_console("/agents", address=address)
        expect(page.locator("tbody tr")).to_have_count(1)
        page.get_by_label("Name prefix").fill("half a na")
        page.evaluate("window.isSameLoad = true")
        # Both the leader and the node that streams the changes are lost, in one of the rounds.
        for number in (1, 2, 3):
            eventually(cluster.leader)
            cluster.kill(number)
            client.put(f"without-{number}", "k", number)
            expect(page.locator("tbody tr")).to_have_count(1 + number)
            expect(page.locator(".health")).to_contain_text("2 of 3 nodes")
            cluster.restart(number)
            expect(page.locator(".health")).to_contain_text("3 of 3 nodes, leader")
        expect_fresh(page)
        expect(page.get_by_label("Name prefix")).to_have_value("half a na")
        assert page.evaluate("window.isSameLoad")
        page.close()


def test_the_cluster_page_lists_a_problem_that_begins_while_it_is_open(open_console, fresh_cluster):
    cluster = fresh_cluster()
    with running_console(cluster.endpoints) as address, Statehouse(cluster.endpoints) as client:
        client.put("a", "k", 1)
        page = open_console("/cluster", address=address)
        expect(page.locator(".card .up")).to_have_count(3)
        follower = eventually(cluster.leader) % 3 + 1
        cluster.kill(follower)
        expect(page.locator(".problems")).to_contain_text("statehousequorumatrisk")
        expect(page.locator(".card:has(.down) b")).to_have_text(f"n{follower}")
        check_page(page, "dead-node")
        page.close()


def test_a_date_under_until_includes_that_day(open_console, bot):
    page = open_console(f"/threads?ns={bot.namespace}", timezone_id="Europe/Berlin")
    page.click("details.filters summary")
    page.fill("[name=since]", "2026-03-29")
    page.fill("[name=until]", "2026-03-29")
    with page.expect_navigation():
        page.get_by_role("button", name="Apply").click()
    # The clocks went forward on that day.
    expect(page.locator("[name=since]")).to_have_value("2026-03-29 00:00+01:00")
    expect(page.locator("[name=until]")).to_have_value("2026-03-30 00:00+02:00")


def test_named_days_are_the_browsers_and_a_pasted_id_loses_its_spaces(open_console, bot):
    page = open_console(f"/threads?ns={bot.namespace}", timezone_id="Asia/Tokyo")
    page.clock.set_fixed_time("2026-03-01T20:00:00Z")
    page.click("details.filters summary")
    page.fill("[name=since]", " Yesterday")
    page.fill("[name=until]", "today")
    page.get_by_label("Metadata").fill(" user_id = ada ")
    with page.expect_navigation():
        page.get_by_role("button", name="Apply").click()
    expect(page.locator("[name=since]")).to_have_value("2026-03-01 00:00+09:00")
    expect(page.locator("[name=until]")).to_have_value("2026-03-03 00:00+09:00")
    assert "where=user_id%3Dada&" in page.url
