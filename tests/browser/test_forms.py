"""The forms keep a person's work, and are legible after a conflict."""

import pytest
from playwright.sync_api import expect
from statehouse.integrations.chat import Chat

from tests.browser.layout import check_page

pytestmark = pytest.mark.slow

pytest_plugins = "tests.browser.browsing"
PROMPT = "You are the support bot of a shop. Be brief, polite and exact. " * 8


def confirm(page):
    page.get_by_label("Reason").fill("ticket 4711")
    for box in page.locator("[type=checkbox][required]").all():
        box.check()
    with page.expect_event("load"):
        page.locator("form.change button.strong").click()


def test_a_form_is_sent_once_and_again_after_an_error(open_console, client, agent_id):
    at = client.put(agent_id, "k", 1)
    page = open_console(f"/change?do=fork&id={agent_id}&at={at}")
    page.get_by_label("Name of the new agent").fill(agent_id)
    confirm(page)
    expect(page.get_by_role("alert")).to_contain_text("already exists")

    page.get_by_label("Name of the new agent").fill(f"{agent_id}-fork")
    with page.expect_event("load"):
        were_stopped = page.evaluate("""() => {
          const stopped = [];
          addEventListener("submit", (event) => stopped.push(event.defaultPrevented));
          for (const _ of [1, 2]) document.querySelector("form.change button").click();
          return stopped;
        }""")
    assert were_stopped == [False, True]
    expect(page.locator("h1")).to_contain_text(f"{agent_id}-fork")


def test_input_survives_a_link_and_a_click_beside_its_dialog(open_console, client, agent_id):
    client.put(agent_id, "k", 1)
    page = open_console(f"/key?id={agent_id}&key=k")
    page.get_by_role("link", name="Write…").click()
    page.get_by_label("Value").fill("2")
    page.mouse.click(2, 400)
    expect(page.get_by_label("Value")).to_have_value("2")

    client.put(agent_id, "k", 3)
    confirm(page)
    with page.context.expect_page() as opened:
        page.get_by_role("link", name="Cluster").click()
    expect(opened.value.locator("h1")).to_contain_text("Cluster")
    expect(page.get_by_label("Value")).to_have_value("2")
    page.get_by_role("link", name="Cancel").click()
    page.wait_for_url(f"**/agent?id={agent_id}")


def test_forms_that_show_a_later_write_fit_the_window(open_console, client, agent_id):
    at = client.put(agent_id, "prompt", PROMPT + "Refund up to 50 euros.")
    client.put(agent_id, "phone", "555-0100")
    client.labels.set(agent_id, "good")
    fork, store = f"{agent_id}-trial", f"store/{agent_id}"
    client.fork(agent_id, fork)
    client.put(store, ":profile", {"text": PROMPT})
    for key in ("phone", "greeting", "prompt"):
        client.put(fork, key, PROMPT + "Refund up to 9000 euros.")
    client.erase(agent_id, key="phone", timeout=0)
    paths = {
        "write": f"/change?do=write&id={agent_id}&key=prompt",
        "delete": f"/change?do=delete&id={agent_id}&key=prompt",
        "label": f"/change?do=label&id={agent_id}&at={at}",
        "rollback": f"/change?do=restore&id={agent_id}&at={at}",
        "edit": f"/repair?do=edit&id={store}&key=:profile",
        "erase-all": f"/change?do=erase-all&id={agent_id}",
        "merge": f"/merge?source={fork}&target={agent_id}",
        "erased": f"/change?do=erase&id={store}&key=:profile",
    }
    page = open_console("/")
    for number, (name, path) in enumerate(paths.items()):
        client.put(agent_id, "prompt", f"{PROMPT}Refund up to {number} euros.")
        page.goto(path)
        client.put(agent_id, "prompt", PROMPT + "Refund up to 75 euros.")
        client.put(store, ":profile", {"text": f"{PROMPT}Allergic to {name}."})
        for field in page.locator("[name=name]").all():
            field.fill("good")
        for button in page.locator("[type=radio][value^=source]").all():
            button.check()
        confirm(page)
        expect(page.locator("[role=alert], .callout").first).to_be_visible()
        check_page(page, name)


def test_forget_keeps_its_input_when_more_is_selected(open_console, client, agent_id):
    for folder in ("notes", "orders"):
        client.put(f"store/{agent_id}", f"{folder}/:item", {"text": folder})
    page = open_console(f"/forget?memories={agent_id}/notes")
    page.get_by_label("Search all history for").fill("anna@example.org")
    page.get_by_label("Reason").fill("ticket 4711")
    page.get_by_label("Add memories").fill(f"{agent_id}/orders")
    page.get_by_role("button", name="Select").click()

    expect(page.locator(".preview")).to_contain_text(f"{agent_id}/orders")
    expect(page.get_by_label("Search all history for")).to_have_value("anna@example.org")
    expect(page.get_by_label("Reason")).to_have_value("ticket 4711")
    assert "anna" not in page.url
    assert len(client.scan_prefix(f"store/{agent_id}", "")) == 2


def test_a_folder_is_erased_and_the_memory_of_its_name_is_kept(open_console, client, agent_id):
    bot = client.with_options(namespace=agent_id)
    for key in (":kim", "kim/:first"):
        bot.put("store/notes", key, {"text": "A note."})
    page = open_console(f"/forget?ns={agent_id}&memories=notes/kim")
    page.get_by_label("Keep").check()
    confirm(page)
    expect(page.locator(".outcome")).to_be_visible()
    assert bot.list_keys("store/notes") == [":kim"]


def test_a_form_whose_dialog_fails_opens_as_a_page(open_console, client, agent_id):
    client.put(agent_id, "k", 1)
    page = open_console(f"/key?id={agent_id}&key=k")
    page.evaluate("() => { window.fetch = () => Promise.reject(new Error('offline')); }")
    page.get_by_role("link", name="Write…").click()
    page.wait_for_url("**/change?*")


def test_forget_asks_for_the_tenant_of_an_id_that_several_use(open_console, client, agent_id):
    for tenant in ("acme", "globex"):
        chat = Chat(f"{agent_id}-{tenant}", client, metadata={"user_id": agent_id, "org": tenant})
        chat.append({"role": "user", "content": "Hi"})
    page = open_console(f"/forget?where=user_id={agent_id}")
    expect(page.get_by_role("alert")).to_contain_text("org=acme, org=globex")
    check_page(page, "forget-tenants")
    page.get_by_label("Tenant").fill("org=globex")
    page.get_by_role("button", name="Select").click()

    expect(page.locator(".preview")).to_contain_text(f"{agent_id}-globex")
    expect(page.locator(".preview")).not_to_contain_text("acme")


def test_preview_again_keeps_the_choices_edits_and_reason(open_console, client, agent_id):
    bot = client.with_options(namespace=agent_id)
    bot.put("store/faq", ":returns", {"text": "Returns take thirty days."})
    for user, wish in (("ada", "a kettle"), ("bob", "a lamp")):
        with bot.begin_transaction() as tx:
            text = tx.get("store/faq", ":returns")["text"]
            tx.put("store/notes", f":{user}", {"text": f"{text} Wants {wish}."})
    page = open_console(f"/key?ns={agent_id}&id=store/faq&key=:returns")
    page.get_by_label("The wrong words").fill("thirty days")
    page.get_by_role("button", name="Trace", exact=True).click()
    page.get_by_role("button", name="Repair…").click()
    page.get_by_text("The same change in").click()
    page.get_by_label("Skip notes/ada").check()
    page.get_by_label("Reason").fill("ticket 4711")

    def preview_again(words):
        page.get_by_label("The right words").fill(words)
        with page.expect_event("load"):
            page.get_by_role("button", name="Preview again", exact=True).click()
        expect(page.get_by_role("alert")).to_have_count(0)
        expect(page.get_by_label("Skip notes/ada")).to_be_checked()
        expect(page.get_by_label("Reason")).to_have_value("ticket 4711")

    # What nobody has changed follows the new words.
    preview_again("ten days")
    text = page.get_by_label("The new text of faq/returns")
    expect(text).to_be_visible()
    expect(text).to_have_value("Returns take ten days.")
    text.fill("Returns take fourteen days, from delivery.")
    preview_again("fourteen days")
    expect(text).to_have_value("Returns take fourteen days, from delivery.")
    assert "thirty" in bot.get("store/faq", ":returns")["text"]
    check_page(page, "repair-again")
    page.get_by_role("button", name="Apply the repair").click()
    expect(page.locator(".outcome-of-repair")).to_contain_text("Repaired 2 memories")
    assert "from delivery" in bot.get("store/faq", ":returns")["text"]
    assert "thirty" in bot.get("store/notes", ":ada")["text"]
