"""Words that an answer ignored are followed from its panel, and each line opens its step."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._demo.gift_advice import GIFT_THREAD, play_gift_advice

from statehouse import Statehouse
from tests.browser.layout import check_page
from tests.helpers.console import running_console

pytest_plugins = "tests.browser.browsing"


@pytest.fixture(scope="module")
def console(tmp_path_factory):
    directory = str(tmp_path_factory.mktemp("gift") / "data")
    # Playwright's synchronous API occupies this thread's event loop.
    with Statehouse(directory) as client, ThreadPoolExecutor(1) as executor:
        executor.submit(play_gift_advice, StatehouseSaver(client, record_requests=True)).result()
        with running_console(directory) as address:
            yield address


def test_the_lines_stay_while_their_steps_are_opened(open_console):
    page = open_console(f"/agent?id={GIFT_THREAD}")
    page.get_by_label("The wrong words").fill("allergic to wool")
    page.get_by_role("button", name="Find ignored words").click()
    lines = page.locator(".followed li")
    expect(lines).to_contain_text(["first seen", "not given", "answer"])
    assert "allergic" not in page.url
    check_page(page, "ignored-words")

    lines.first.click()
    expect(page.locator(".step.selected")).to_contain_text("My sister is allergic to wool.")
    lines.filter(has_text="not given").click()
    expect(page.locator(".selection")).to_contain_text("Given to the model")
    expect(page.locator(".step.selected")).to_contain_text("Our wool blanket")
