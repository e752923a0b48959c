"""Each field of each form is changed after its preview, and the form is then confirmed."""

import pytest
from playwright.sync_api import expect
from statehouse.integrations.chat import Chat

from tests.browser.layout import check_page
from tests.fixtures import clients

pytestmark = pytest.mark.slow

pytest_plugins = "tests.browser.browsing"
REFUSAL = "differ from what was previewed, so nothing was written"
TENANTS = ("acme", "globex")


bot = clients.in_namespace_of_agent_id


@pytest.fixture(params=[True, False], ids=["scripts", "no scripts"])
def visit(request, open_console, agent_id):
    return lambda path: open_console(f"{path}&ns={agent_id}", java_script_enabled=request.param)


def press(page, button):
    with page.expect_event("load"):
        page.get_by_role("button", name=button, exact=True).click()


def confirm(page, button):
    page.get_by_label("Reason").fill("ticket 4711")
    for box in page.get_by_label("I understand").all():
        box.check()
    press(page, button)


def assert_refused(page, bot, button):
    """Confirm, and check that this only previews."""
    agents = bot.list_agents()
    before = [list(bot.replay(agent)) for agent in agents]
    confirm(page, button)
    expect(page.get_by_role("alert")).to_contain_text(REFUSAL)
    assert [list(bot.replay(agent)) for agent in agents] == before


@pytest.fixture
def customers(bot):
    for tenant in TENANTS:
        chat = Chat(tenant, bot, metadata={"user_id": "8", "tenant": tenant})
        chat.append({"role": "user", "content": f"I am 8@{tenant}.example"})
        bot.put("store/memories", f"{tenant}/8/:email", {"text": f"8@{tenant}.example"})
        bot.put("store/drafts", f"{tenant}/:first", {"text": "A draft."})

    def with_thread():
        return [tenant for tenant in TENANTS if bot.list_keys(f"chat/{tenant}")]

    return with_thread


@pytest.mark.parametrize("button", ["Erase permanently", "Select", "Update the preview"])
def test_forget_follows_a_typed_tenant_and_drops_the_choices(visit, bot, customers, button):
    page = visit("/forget?where=user_id=8&where=tenant=acme")
    page.get_by_label("Search all history for").fill("8@acme.example")
    press(page, "Update the preview")
    for radio in page.get_by_label("Erase", exact=True).all():
        radio.check()
    page.get_by_label("Tenant").fill("tenant=globex")
    if button == "Erase permanently":
        assert_refused(page, bot, button)
    else:
        press(page, button)

    assert "globex" in page.url
    expect(page.locator(".preview")).to_contain_text("chat/globex")
    expect(page.get_by_label("Tenant")).to_have_value("tenant=globex")
    expect(page.get_by_label("Search all history for")).to_have_value("")
    expect(page.locator("[type=radio]:checked")).to_have_count(0)
    confirm(page, "Erase permanently")
    assert customers() == ["acme"]
    assert bot.get("store/memories", "acme/8/:email")


def test_forget_previews_other_memories_and_texts_first(open_console, bot, customers):
    page = open_console(f"/forget?ns={bot.namespace}&where=user_id=8&where=tenant=acme")
    page.get_by_label("Search all history for").fill("8@acme.example")
    assert_refused(page, bot, "Erase permanently")
    page.get_by_label("Add memories").fill("memories/globex/8")
    assert_refused(page, bot, "Erase permanently")
    page.get_by_label("Memories", exact=True).fill("memories/acme/8")
    assert_refused(page, bot, "Erase permanently")
    expect(page.locator(".preview")).to_contain_text("memories/acme/8")
    expect(page.get_by_label("Search all history for")).to_have_value("8@acme.example")
    check_page(page, "forget-changed")

    for radio in page.get_by_label("Keep").all():
        radio.check()
    page.get_by_label("I understand").check()
    page.get_by_label("Reason").press("Enter")
    expect(page.locator(".outcome")).to_be_visible()
    assert (customers(), bot.list_keys("store/memories")) == (["globex"], ["globex/8/:email"])


def test_erase_on_a_folder_follows_its_field(open_console, bot, customers):
    page = open_console(f"/memories?ns={bot.namespace}&in=memories/acme/8")
    page.get_by_role("link", name="Erase…").click()
    expect(page.locator("main")).to_contain_text("Threads are not included")
    check_page(page, "erase-folder")
    page.get_by_label("Memories", exact=True).fill("memories/globex/8")
    assert_refused(page, bot, "Erase permanently")
    check_page(page, "erase-other-folder")
    confirm(page, "Erase permanently")
    expect(page.locator(".outcome")).to_contain_text("Folder erased")
    assert (customers(), bot.list_keys("store/memories")) == (list(TENANTS), ["acme/8/:email"])

    page.locator(".outcome").get_by_role("link", name="Forget").click()
    page.get_by_label("Add a condition").fill("user_id=8")
    press(page, "Select")
    expect(page.get_by_label("Tenant")).to_be_visible()


def test_a_repair_previews_other_texts_first_and_survives_a_reload(open_console, bot):
    bot.put("store/faq", ":returns", {"text": "Returns take thirty days."})
    page = open_console(f"/key?ns={bot.namespace}&id=store/faq&key=:returns")
    page.get_by_label("The wrong words").fill("thirty days")
    page.get_by_role("button", name="Trace", exact=True).click()
    press(page, "Repair…")
    text = page.get_by_label("The new text of faq/returns")
    page.get_by_label("The right sentence").fill("Returns take a week.")
    assert_refused(page, bot, "Apply the repair")
    expect(text).to_have_value("Returns take a week.")
    page.get_by_label("The right words").fill("ten days")
    assert_refused(page, bot, "Apply the repair")
    expect(text).to_have_value("Returns take ten days.")

    text.fill("Returns take ten working days.")
    press(page, "Preview again")
    page.reload()
    expect(text).to_have_value("Returns take ten working days.")
    expect(page.locator("main")).to_contain_text("Any later ones were reset")
    check_page(page, "repair-reloaded")
    text.fill("Returns take eleven days.")
    confirm(page, "Apply the repair")
    expect(page.locator(".outcome-of-repair")).to_contain_text("Repaired 1 memory")
    assert bot.get("store/faq", ":returns") == {"text": "Returns take eleven days."}


def test_an_edit_previews_another_value_first(visit, bot):
    bot.put("store/faq", ":returns", {"days": 30})
    page = visit("/repair?do=edit&id=store/faq&key=:returns")
    page.get_by_label("Value").fill('{"days": 10}')
    confirm(page, "Preview")
    page.get_by_label("Value").fill('{\n"days": 14}')
    assert_refused(page, bot, "Save")
    expect(page.locator(".preview")).to_contain_text("14")
    confirm(page, "Save")
    assert bot.get("store/faq", ":returns") == {"days": 14}


def test_a_merge_takes_the_value_that_is_chosen_at_the_click(visit, bot):
    bot.put("prod", "limit", 1)
    bot.fork("prod", "trial")
    bot.put("prod", "limit", 2)
    bot.put("trial", "limit", 3)
    page = visit("/merge?source=trial&target=prod")
    page.locator("[value^=source]").check()
    bot.put("prod", "limit", 4)
    confirm(page, "Merge")
    expect(page.get_by_role("alert")).to_contain_text("choose again")
    page.locator("[value^=source]").check()
    page.locator("[value=target]").check()
    confirm(page, "Merge")
    expect(page.locator("form.merge")).to_have_count(0)
    assert bot.get("prod", "limit") == 4


def test_a_rollback_leaves_out_what_is_ticked_at_the_click(visit, bot):
    at = bot.put("a", "goal", "water")
    bot.put("a", "goal", "cave")
    bot.put("a", "seen", 1)
    page = visit(f"/change?do=restore&id=a&at={at}")
    bot.put("a", "seen", 2)
    confirm(page, "Roll back")
    page.get_by_label("Leave out").check()
    confirm(page, "Roll back")
    assert (bot.get("a", "goal"), bot.get("a", "seen")) == ("water", 2)
