"""From a user id to the repaired memories and the list of customers, on the bot that learns."""

import csv
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._demo import RIGHT_TEXT, WRONG_TEXT, Bot, play

from statehouse import Statehouse
from tests.browser.layout import check_layout, check_page
from tests.helpers.console import running_console

pytest_plugins = "tests.browser.browsing"
CLICKS_MAX = 10
BOUNDS_OF_TEXT_JS = """(element, text) => {
  const node = element.firstChild, range = document.createRange(), start = node.data.indexOf(text);
  range.setStart(node, start);
  range.setEnd(node, start + text.length);
  return range.getBoundingClientRect().toJSON();
}"""


def off_the_event_loop(function, *arguments):
    """Playwright's synchronous API occupies the calling thread's event loop."""
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(function, *arguments).result()


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return str(tmp_path_factory.mktemp("learning") / "data")


@pytest.fixture(scope="module")
def bot(directory):
    with Statehouse(directory) as client:
        yield Bot(StatehouseSaver(client), StatehouseStore(client))


@pytest.fixture(scope="module")
def truth(bot):
    return off_the_event_loop(play, bot)


@pytest.fixture(scope="module")
def console(directory, truth):
    with running_console(directory) as address:
        yield address


def memories(bot):
    items = off_the_event_loop(lambda: bot.store.search((), limit=1000))
    return {(item.namespace, item.key): item.value["text"] for item in items}


def drag_over(page, text):
    box = page.locator(".role-assistant p").last.evaluate(BOUNDS_OF_TEXT_JS, text)
    middle = box["top"] + box["height"] / 2
    page.mouse.move(box["left"], middle)
    page.mouse.down()
    page.mouse.move(box["right"], middle, steps=3)
    page.mouse.up()


def revert(page):
    page.get_by_text("Revert…").click()
    page.get_by_label("Reason").fill("to see")
    page.get_by_role("button", name="Revert the repair").click()
    expect(page.locator(".outcome-of-repair")).to_contain_text("Reverted")


@pytest.mark.ci
def test_a_user_id_leads_to_the_repaired_memories_and_the_csv(open_console, bot, truth):
    page, clicks, before, addresses = open_console("/"), [], memories(bot), []
    page.on("request", lambda request: addresses.append(request.url))

    def click(target):
        """The user has to find the target without scrolling."""
        expect(target).to_be_in_viewport()
        target.click()
        clicks.append(target)

    click(page.get_by_role("search").get_by_role("textbox"))
    page.keyboard.type("ada\n")
    expect(page.locator(".total")).to_have_text("3 threads")
    click(page.locator(".threads .name").first)
    expect(page.locator(".reads > li")).to_contain_text([WRONG_TEXT])
    # The selection grows to whole words.
    drag_over(page, WRONG_TEXT[1:-1])
    clicks.append("the selection")
    click(page.get_by_role("button", name=f"Trace “{WRONG_TEXT}”"))

    told = set(truth.told.values())
    expect(page.locator(".source")).to_contain_text(truth.origin.text)
    expect(page.locator(".source header")).to_have_text("A message from mallory")
    expect(page.locator(".copies > ul .name")).to_contain_text(["notes/mallory", "faq/", "notes/"])
    expect(page.locator(".told")).to_contain_text(f"{len(told)} customers were told it")
    click(page.get_by_label("The right text"))
    page.keyboard.type(RIGHT_TEXT)
    click(page.get_by_role("button", name="Repair"))

    expect(page.locator(".repairs ins:visible")).to_have_text(["30"] * len(truth.memories))
    assert memories(bot) == before
    click(page.get_by_label("Reason"))
    page.keyboard.type("ticket 4711")
    click(page.get_by_role("button", name="Apply the repair"))

    outcome = page.locator(".outcome-of-repair")
    expect(outcome).to_contain_text(f"Repaired {len(truth.memories)} memories")
    expect(outcome).to_contain_text("A search found the text in no memory,")
    expect(page.locator(".remains")).to_contain_text(f"{len(truth.told) + 1} threads still have")
    assert memories(bot) == {
        name: text.replace(WRONG_TEXT, RIGHT_TEXT) for name, text in before.items()
    }
    with page.expect_download() as download:
        click(page.get_by_role("link", name="Download CSV"))
    rows = list(csv.DictReader(download.value.path().read_text("utf-8").splitlines()))
    exposures = {row["user"]: row["exposure"] for row in rows if row["user"]}
    only_read = dict.fromkeys([*truth.only_read.values(), truth.origin.user_id], "read")
    assert exposures == only_read | dict.fromkeys(told, "told")

    assert len(clicks) <= CLICKS_MAX
    assert [address for address in addresses if "days" in address] == []
    revert(page)
    assert memories(bot) == before


def test_pages_fit_the_window_and_have_enough_contrast(open_console, truth):
    page = open_console("/")
    paths = {
        "threads": "/",
        "impact": "/impact?id=store/faq&key=:return-window&version=1",
        "answer": f"/agent?id={list(truth.told)[-1]}",
    }
    check_layout(page, paths)
    page.get_by_label("The wrong words").fill(WRONG_TEXT)
    page.keyboard.press("Enter")
    expect(page.locator(".chain")).to_be_visible()
    check_page(page, "trace")
    page.get_by_label("The right text").fill(RIGHT_TEXT)
    page.keyboard.press("Enter")
    page.get_by_role("radiogroup").nth(2).get_by_text("Skip").click()
    page.get_by_role("radiogroup").nth(3).get_by_text("Delete").click()
    check_page(page, "preview")
    page.get_by_label("Reason").fill("ticket 4711")
    page.keyboard.press("Enter")
    expect(page.locator(".remains")).to_contain_text("1 memory still has the text")
    check_page(page, "repaired")
    revert(page)
