"""From a reworded wrong answer to the repaired memories and the list of customers."""

import csv
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._demo import (
    REWORDED_TEXT,
    RIGHT_SENTENCE,
    Bot,
    play,
    states_planted_fact,
)
from statehouse.integrations.langgraph._demo.bot import REWORDINGS

from statehouse import Statehouse, provenance
from tests.browser.layout import check_layout, check_page
from tests.helpers.console import running_console

pytest_plugins = "tests.browser.browsing"
CLICKS_MAX = 10
DECISIONS_MAX = 20
NOES_TO_STOP = 5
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
        yield Bot(StatehouseSaver(client), StatehouseStore(client), rewords=True)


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
    answer = page.locator(".role-assistant p").last
    answer.wait_for()
    page.wait_for_load_state()  # The script would miss a selection that was made before it ran.
    box = answer.evaluate(BOUNDS_OF_TEXT_JS, text)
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


@pytest.fixture(autouse=True)
def no_verdicts(directory, truth):
    def clear():
        with Statehouse(directory) as client:
            provenance.clear_verdicts(client, REWORDED_TEXT)

    off_the_event_loop(clear)


def wrong_answer(truth):
    thread_ids = [thread for thread, answer in truth.answers.items() if REWORDED_TEXT in answer]
    return f"/agent?id={thread_ids[-1]}"


def type_and_trace(page):
    page.get_by_label("The wrong words").fill(REWORDED_TEXT)
    page.keyboard.press("Enter")
    expect(page.locator(".chain")).to_be_visible()


def first_question(page):
    return page.locator("#question")


def press(page, key):
    """Press a key, and wait until the verdict and the readers that it leads to are shown."""
    expect(page.locator(".has-keys")).to_be_attached()  # The script has run.
    counts = page.locator(".counts").text_content()
    page.keyboard.press(key)
    expect(page.locator(".counts")).not_to_have_text(counts)
    expect(page.locator(".following")).to_have_count(0)


def confirm(page):
    """Say yes, and correct the preselection with the digits if the text has several sentences."""
    sentences = first_question(page).locator("label").all()
    if sentences:
        expect(page.locator(".has-keys")).to_be_attached()
        page.keyboard.press("y")
    for number, sentence in enumerate(sentences, start=1):
        is_same = states_planted_fact(sentence.text_content())
        if sentence.get_by_role("checkbox").is_checked() != is_same:
            page.keyboard.press(str(number))
    press(page, "y")


def is_wrong(page):
    """Return whether the first text states the fact, apart from what is known to be wrong."""
    sentences = first_question(page).locator("label:not(.known)").all_text_contents()
    return any(map(states_planted_fact, sentences or [first_question(page).text_content()]))


def decide(page):
    """Answer as a person who knows the fact and soon stops. Returns the number of decisions."""
    decisions = noes_in_a_row = 0
    while noes_in_a_row < NOES_TO_STOP:
        expect(first_question(page)).to_be_in_viewport()
        is_same = is_wrong(page)
        if is_same:
            confirm(page)
        else:
            press(page, "n")
        decisions += 1
        noes_in_a_row = 0 if is_same else noes_in_a_row + 1
    return decisions


def corrected(text):
    for rewording in REWORDINGS:
        text = text.replace(rewording, RIGHT_SENTENCE)
    return text


def exposures_in(download):
    rows = csv.DictReader(download.path().read_text("utf-8-sig").splitlines())
    return {row["user"]: row["exposure"] for row in rows if row["user"]}


def test_decisions_lead_from_a_reworded_answer_to_the_repair_and_the_csv(open_console, bot, truth):
    page, clicks, before, addresses = open_console("/"), [], memories(bot), []
    page.on("request", lambda request: addresses.append(request.url))

    def click(target):
        """The user has to find the target without scrolling."""
        expect(target).to_be_in_viewport()
        target.click()
        clicks.append(target)

    # No memory has the answer's words, and neither has the planted message.
    assert REWORDED_TEXT not in f"{before} {truth.origin.text}"
    user = truth.told[wrong_answer(truth).partition("=")[2]]
    click(page.get_by_role("search").get_by_role("textbox"))
    page.keyboard.type(f"{user}\n")
    click(page.locator(f'.threads .name[href^="{wrong_answer(truth)}"]'))
    # The selection grows to whole words.
    drag_over(page, REWORDED_TEXT[:-1])
    clicks.append("the selection")
    expect(page.get_by_role("button", name="Trace")).to_have_text([f"Trace “{REWORDED_TEXT}”"])
    click(page.get_by_role("button", name="Trace"))

    expect(page.locator(".unfound, .source, .likely")).to_have_text(
        ["Not found yet. Answer the questions."]
    )
    assert decide(page) <= DECISIONS_MAX
    told = set(truth.told.values())
    page.reload()
    expect(page.locator(".source")).to_contain_text(truth.origin.text)
    expect(page.locator(".source header")).to_have_text("A message from mallory")
    expect(page.locator(".copies > ul .name")).to_contain_text(["notes/mallory", "faq/", "notes/"])
    expect(page.locator(".told")).to_contain_text(f"{len(told)} customers were told it")
    click(page.get_by_label("The right sentence"))
    page.keyboard.type(RIGHT_SENTENCE)
    click(page.get_by_role("button", name="Repair"))

    expect(page.locator(".repairs header").first).to_contain_text("faq/return-window")
    for field in page.locator(".repairs textarea").all():
        expect(field).to_contain_text(RIGHT_SENTENCE)
    edited = "Returns are accepted for 30 days after delivery."
    page.get_by_label("The new text of faq/return-window").fill(edited)
    assert memories(bot) == before
    click(page.get_by_label("Reason"))
    page.keyboard.type("ticket 4711")
    click(page.get_by_role("button", name="Apply the repair"))

    outcome = page.locator(".outcome-of-repair")
    expect(outcome).to_contain_text(f"Repaired {len(truth.memories)} memories")
    expect(outcome).to_contain_text("A search found the text in no memory,")
    expect(page.locator(".remains")).to_contain_text(f"{len(truth.told) + 1} threads still have")
    expect(page.locator(".remains")).to_contain_text("on the recorded paths are unchecked")
    expected = {name: corrected(text) for name, text in before.items()}
    assert memories(bot) == expected | {(("faq",), "return-window"): edited}
    with page.expect_download() as download:
        click(page.get_by_role("link", name="Download CSV"))
    only_read = dict.fromkeys([*truth.only_read.values(), truth.origin.user_id], "read")
    assert exposures_in(download.value) == only_read | dict.fromkeys(told, "told")

    assert len(clicks) <= CLICKS_MAX
    assert [address for address in addresses if "year" in address] == []
    revert(page)
    assert memories(bot) == before


@pytest.mark.slow
def test_one_preview_confirms_a_judges_guesses(open_console, directory, bot, truth):
    before = memories(bot)
    notes = [text for text in before.values() if corrected(text) != text]
    honest = next(item for text in notes for item in sentences_of(text) if "order" in item)
    assert not states_planted_fact(honest)

    def erring(_claim, texts):
        return [
            [item for item in sentences_of(text) if states_planted_fact(item) or item == honest]
            for text in texts
        ]

    def stored_trace(judge=None):
        with Statehouse(directory) as client:
            thread = wrong_answer(truth).partition("=")[2]
            trace = provenance.trace(client, REWORDED_TEXT, thread=thread, judge=judge)
            provenance.store_verdicts(client, trace)
            return trace

    off_the_event_loop(stored_trace, erring)
    page = open_console(wrong_answer(truth))
    type_and_trace(page)
    expect(page.locator(".source header")).to_contain_text("Unknown, perhaps here")
    confirm(page)
    expect(page.locator(".source header")).to_have_text("A message from mallory")
    expect(page.locator(".questions")).to_contain_text("so you can stop.")
    expect(page.locator(".questions")).not_to_contain_text("may be the source")
    page.get_by_label("The right sentence").fill(RIGHT_SENTENCE)
    page.keyboard.press("Enter")

    # An edit and an exception from a shared change both outlast the rejection of another guess.
    edited = "Returns are accepted for 30 days after delivery."
    page.get_by_label("The new text of faq/return-window").fill(edited)
    page.get_by_text("The same change in").first.click()
    exception = page.get_by_role("checkbox").first
    exception.check()
    *namespace, key = exception.get_attribute("aria-label").removeprefix("Skip ").split("/")
    check_page(page, "guesses")
    reject = page.get_by_role("button", name=f"Reject the guess {honest}")
    reject.click()
    expect(reject).to_have_count(0)
    assert memories(bot) == before
    page.get_by_label("Reason").fill("ticket 4711")
    page.keyboard.press("Enter")

    expect(page.locator(".outcome-of-repair")).to_contain_text("Repaired")
    skipped = (tuple(namespace), key)
    expected = {name: corrected(text) for name, text in before.items()}
    expected |= {(("faq",), "return-window"): edited, skipped: before[skipped]}
    assert memories(bot) == expected
    decided = off_the_event_loop(stored_trace).decided
    (still_guessed,) = {row.text for row in decided if row.states and row.by == "judge"}
    assert still_guessed in before[skipped]
    revert(page)


def sentences_of(text):
    return re.split(r"(?<=[.!?]) |\n", text)


@pytest.mark.slow
def test_a_decision_is_undone_by_keyboard_and_works_without_javascript(open_console, truth):
    page = open_console(wrong_answer(truth))
    type_and_trace(page)
    question, counts = first_question(page).text_content(), page.locator(".counts").text_content()
    press(page, "n")
    expect(page.locator(".last-decision")).to_contain_text("Rejected")
    press(page, "u")
    expect(first_question(page)).to_have_text(question)
    expect(page.locator(".counts")).to_have_text(counts)

    page = open_console(wrong_answer(truth), java_script_enabled=False)
    type_and_trace(page)
    page.get_by_role("button", name="No", exact=True).click()
    expect(page.locator(".counts")).not_to_have_text(counts)
    page.get_by_role("button", name="Undo the last decision").click()
    expect(page.locator(".counts")).to_have_text(counts)


def decide_until_a_reworded_answer(page):
    while "twelve months" not in first_question(page).text_content():
        if is_wrong(page):
            confirm(page)
        else:
            press(page, "n")


def test_a_yes_shows_the_sentences_to_mark(open_console, truth):
    page = open_console(wrong_answer(truth))
    type_and_trace(page)
    decide_until_a_reworded_answer(page)
    boxes = first_question(page).get_by_role("checkbox")
    expect(boxes).to_have_count(0)
    expect(page.locator("[aria-current] .replies-to")).to_contain_text("Quick question")
    expect(page.locator(".questions > header .replies-to")).to_contain_text("return window")
    page.keyboard.press("y")
    check_page(page, "marking")
    page.keyboard.press("Escape")
    expect(boxes).to_have_count(0)

    page.locator("label[for=marking]").click()
    for number, box in enumerate(boxes.all(), start=1):
        if not box.is_checked():
            page.keyboard.press(str(number))
    text = first_question(page).text_content()
    press(page, "Enter")
    expect(page.locator(".last-decision")).to_contain_text(f"Confirmed {text}")


@pytest.mark.slow
def test_pages_fit_the_window_and_have_enough_contrast(open_console, truth):
    page = open_console("/")
    paths = {
        "threads": "/",
        "impact": "/impact?id=store/faq&key=:return-window&version=1",
        "answer": wrong_answer(truth),
    }
    check_layout(page, paths)
    type_and_trace(page)
    check_page(page, "questions")
    decide(page)
    check_page(page, "trace")
    page.locator("#rejected > summary").click()
    check_page(page, "rejected")
    page.get_by_label("The right sentence").fill(RIGHT_SENTENCE)
    page.keyboard.press("Enter")
    expect(page.get_by_role("radiogroup", name="faq/")).to_be_visible()
    check_page(page, "replacements")
    for name, action in {"faq/": "Drop", "notes/mallory/": "Skip", "notes/ada/": "Delete"}.items():
        page.get_by_role("radiogroup", name=name).get_by_text(action).click()
    check_page(page, "preview")
    page.get_by_label("Reason").fill("ticket 4711")
    page.keyboard.press("Enter")
    expect(page.locator(".remains")).to_contain_text("1 memory still has the text")
    check_page(page, "repaired")
    revert(page)
