"""Every form applies what its page showed, while a bot writes between the preview and the click.

`ROWS` has the tests of each POST route and action. A route without a row fails.
"""

import json
import re
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.console import app, forms
from statehouse.console.pages import changes, memories, trace_repair
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.memories.period_revert import plan_period_revert

from statehouse import ThreadDeletedError
from tests.fixtures import clients, consoles
from tests.helpers.commits import assert_nothing_written
from tests.helpers.console import link_in, submit
from tests.helpers.forms import Page
from tests.helpers.waiting import TIMEOUT_S, eventually

ACTIONS = {
    "/change": changes.CHANGES,
    "/repair": memories.ACTIONS,
    "/trace/repair": trace_repair.ACTIONS,
}
ROWS = defaultdict(list)
HOME = {"id": "store/memories", "key": "u1/:home"}
EMAIL = "ada@example.com"


def row(route, *actions):
    """Enter a test in `ROWS`."""

    def register(test):
        for action in actions or [""]:
            ROWS[route, action].append(test)
        return pytest.mark.parametrize("action", actions)(test) if len(actions) > 1 else test

    return register


def test_every_post_route_and_action_has_a_row():
    # Logging in and out is in front of these routes, and writes nothing.
    routes = app.pages(lambda _: None).routes
    paths = {route.path for route in routes if "POST" in (getattr(route, "methods", None) or ())}
    assert set(ROWS) == {(path, action) for path in paths for action in ACTIONS.get(path, [""])}


browser = consoles.browser
client = clients.in_new_namespace
visit = consoles.visit


class Bot:
    def __init__(self, client):
        self.saver, self.store = StatehouseSaver(client), StatehouseStore(client)

    def say(self, thread, user, text, remember="", during=lambda: None, **metadata):
        def answer(_, store):
            during()
            if remember:
                store.put(("memories", user), remember, {"text": text})
            policy = store.get(("faq",), "returns")
            return {"messages": [("ai", policy.value["text"] if policy else "Noted.")]}

        builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
        config = {"configurable": {"thread_id": thread, "user_id": user}, "metadata": metadata}
        graph = builder.compile(self.saver, store=self.store)
        graph.invoke({"messages": [text]}, config, durability="sync")

    @contextmanager
    def in_a_turn(self, thread, user, text):
        """Pause a turn in its node, and yield its future."""
        started, may_end = threading.Event(), threading.Event()

        def pause():
            started.set()
            assert may_end.wait(TIMEOUT_S)

        with ThreadPoolExecutor(1) as pool:
            turn = pool.submit(self.say, thread, user, text, during=pause)
            try:
                assert started.wait(TIMEOUT_S)
                yield turn
            finally:
                may_end.set()

    def conversation(self, thread):
        return str(self.saver.get_tuple({"configurable": {"thread_id": thread}}) or "")

    def remember(self, key, text):
        self.store.put(("memories", "u1"), key, {"text": text})

    def recall(self, key):
        item = self.store.get(("memories", "u1"), key)
        return item and item.value["text"]


@pytest.fixture
def bot(client):
    return Bot(client)


# -- Forks, labels and single keys -----------------------------------------------------------------


@row("/change", "fork")
def test_a_fork_starts_at_the_commit_that_was_shown(visit, client):
    form = visit("/change", do="fork", id="a", at=client.put("a", "k", "shown"))
    client.put("a", "k", "later")
    form.submit(name="b")
    assert client.get("b", "k") == "shown"


@row("/change", "branch")
def test_a_branch_starts_at_the_step_that_was_shown(visit, bot):
    bot.say("t", "u1", "shown")
    form = visit(link_in(visit("/agent", id="t").html, "Fork from here"))
    bot.say("t", "u1", "later")
    form.submit(name="b")
    assert ("shown" in bot.conversation("b"), "later" in bot.conversation("b")) == (True, False)


@row("/change", "label")
def test_a_label_moves_only_from_where_it_was_shown(visit, client):
    first, second, third = (client.put("a", "k", number) for number in range(3))

    def labels():
        return {label.name: label.commit_ts for label in client.labels.list("a")}

    form = visit("/change", do="label", id="a", at=third)
    client.labels.set("a", "good", first)
    form = form.submit(name="good")
    assert f"good names commit {first}" in form.text

    client.labels.set("a", "good", second)
    client.labels.set("a", "other", first)
    client.labels.set("a", "other", first)
    assert form.submit(name="other").status == 409
    form = form.submit()
    assert (form.status, labels()) == (409, {"good": second, "other": first})
    form.submit()
    assert labels()["good"] == third


def test_the_name_of_a_deleted_label_is_free(visit, client):
    at = client.put("a", "k", 1)
    client.labels.set("a", "good")
    client.labels.delete("a", "good")
    assert visit("/change", do="label", id="a", at=at).submit(name="good").was_redirected
    assert [label.commit_ts for label in client.labels.list("a")] == [at]


@row("/change", "write", "delete")
def test_a_conflict_shows_the_other_write_in_full(visit, client, action):
    client.put("a", "k", "shown")
    form = visit("/change", do=action, id="a", key="k")
    later = "Be brief. " * 200 + "No nuts."
    client.put("a", "k", later)
    form = form.submit(value='"mine"', reason="").submit()
    assert (form.status, later in form.text, client.get("a", "k")) == (409, True, later)
    form.submit()
    assert client.get("a", "k") == {"write": "mine", "delete": None}[action]


def test_a_new_key_that_exists_by_then_is_shown(visit, client):
    client.put("a", "other", 1)
    form = visit("/change", do="write", id="a")
    client.put("a", "k", "the bot's")
    form = form.submit(name="k", value='"mine"')
    assert "the bot's" in form.text
    form.submit()
    assert client.get("a", "k") == "mine"


def test_the_revert_of_a_period_leaves_what_the_console_changed(visit, client):
    client.put("store/m", ":deleted", {})
    since = client.put("store/m", ":reverted", {"text": "first"})
    wrong = client.put("store/m", ":reverted", {"text": "wrong"})
    visit("/change", do="delete", id="store/m", key=":deleted").submit()
    visit("/change", do="write", id="store/m").submit(name=":created", value="{}")
    visit("/change", do="revert", id="store/m", at=wrong).submit()
    plan = plan_period_revert(client, since, client.head().commit_ts)
    assert plan.kept == dict.fromkeys(["m/created", "m/deleted", "m/reverted"], "operator")


@row("/change", "revert")
def test_a_revert_leaves_a_later_write(visit, client):
    client.put("a", "k", "first")
    form = visit("/change", do="revert", id="a", at=client.put("a", "k", "wrong"))
    client.put("a", "k", "later")
    assert (form.submit().status, client.get("a", "k")) == (409, "later")


# -- Roll back -------------------------------------------------------------------------------------


@row("/change", "restore")
def test_a_rollback_writes_only_the_keys_that_it_listed(visit, client):
    good = client.put("a", "goal", "water")
    client.put("a", "goal", "cave")
    client.put("a", "detour", "north")
    form = visit("/change", do="restore", id="a", at=good)
    assert re.search(r'2 keys to write detour . "north" goal value "cave" → "water"', form.text)
    client.put("a", "later", 1)
    form.submit()
    assert (client.list_keys("a"), client.get("a", "goal")) == (["goal", "later"], "water")


def test_a_rollback_can_leave_out_a_key_that_keeps_changing(visit, client):
    good = client.put("a", "goal", "water")
    client.put("a", "goal", "cave")
    client.put("a", "seen", 1)
    form = visit("/change", do="restore", id="a", at=good)
    client.put("a", "seen", 2)
    form = form.submit()
    assert (form.status, client.get("a", "goal")) == (409, "cave")
    client.put("a", "seen", 3)
    form.submit(tick="leave")
    assert (client.get("a", "goal"), client.get("a", "seen")) == ("water", 3)


def test_a_chat_is_rolled_back_as_a_whole_or_not_at_all(visit, client):
    def say(text):
        Chat("t", client).append({"role": "user", "content": text})

    def messages():
        return [message["content"] for message in Chat("t", client).messages()]

    say("first")
    good = client.head().commit_ts
    say("second")
    form = visit("/change", do="restore", id="chat/t", at=good)
    say("third")
    form = form.submit()
    assert (form.status, "leave" in form.form().names) == (409, False)
    assert form.submit(leave=json.dumps(client.list_keys("chat/t"))).status == 409
    assert messages() == ["first", "second", "third"]
    form.submit()
    assert messages() == ["first"]


@pytest.mark.parametrize("path", ["/change", "/merge"])
def test_a_long_plan_says_what_it_leaves_out(visit, client, path):
    at = client.put("a", "first", 1)
    client.fork("a", "b")
    with client.begin_transaction() as tx:
        for number in range(forms.ROWS_SHOWN + 1):
            tx.put("b", f"key/{number:03}", number)
    page = visit(path, do="restore", id="b", at=at, source="b", target="a")
    assert f"{forms.ROWS_SHOWN + 1} keys differ" in visit(link_in(page.html, "1 more key")).text


# -- Erase -----------------------------------------------------------------------------------------


@row("/change", "erase")
@pytest.mark.parametrize("address", [{"id": "a", "key": "k"}, HOME])
def test_the_erasure_of_a_key_covers_the_versions_that_it_counted(visit, client, address):
    shown = client.put(*address.values(), {"text": "shown"})
    form = visit("/change", do="erase", **address)
    client.put(*address.values(), {"text": "later"})
    result = form.submit()
    assert client.get_state(*address.values(), at=shown).erased
    assert client.get(*address.values()) == {"text": "later"}
    assert "written after the preview" in result.text

    result = visit(link_in(result.html, "Preview again")).submit()
    assert (client.get(*address.values()), "after the preview" in result.text) == (None, False)


@row("/change", "erase-all")
def test_the_erasure_of_an_agent_spares_a_new_thread_with_its_id(visit, bot):
    bot.say("t", "u1", "my card")
    bot.saver.delete_thread("t")
    form = visit(link_in(visit("/removed").html, "Erase"))
    assert "in use" not in form.text
    bot.say("t", "u2", "two pizzas")
    form = form.submit()
    assert "t is in use" in form.text
    assert "user_id=u2" in form.text
    assert "two pizzas" in bot.conversation("t")


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_running_turn_does_not_write_an_erased_thread_back(visit, client, bot, is_busy):
    bot.say("t", "u1", "secret")
    if is_busy:
        form = visit("/change", do="erase-all", id="t")
        bot.say("t", "u1", "again")
        form = form.submit()
        assert form.status == 409
    with bot.in_a_turn("t", "u1", "and again") as turn:
        if not is_busy:
            form = visit("/change", do="erase-all", id="t")
        assert "All members have purged" in form.submit().text
    assert isinstance(turn.exception(), ThreadDeletedError)
    assert not [
        match for page in client.find_text("secret", history=True) for match in page.matches
    ]
    bot.say("t", "u1", "a new start")
    assert "secret" not in bot.conversation("t")


@pytest.mark.parametrize("change", ["joined", "begun again", "forked"])
def test_a_busy_thread_is_not_claimed_once_it_may_be_someone_elses(visit, client, bot, change):
    bot.say("t", "u1", "first")
    form = visit("/change", do="erase-all", id="t")
    bot.say("t", "u1", "second")
    form = form.submit()
    if change == "begun again":
        bot.saver.delete_thread("t")
    elif change == "forked":
        client.fork("t", "copy")
    with bot.in_a_turn("t", "u2" if change == "joined" else "u1", "third") as turn:
        assert form.submit().status == 409
    assert (turn.exception(), "third" in bot.conversation("t")) == (None, True)


# -- Merge -----------------------------------------------------------------------------------------


@pytest.fixture
def trial(client):
    client.put("prod", "limit", 100)
    client.fork("prod", "trial")
    client.put("trial", "limit", 200)
    return {"source": "trial", "target": "prod"}


@row("/merge")
def test_a_merge_takes_its_source_as_it_was_shown(visit, client, trial):
    form = visit("/merge", **trial)
    client.put("trial", "limit", 100_000)
    client.put("trial", "later", 1)
    form.submit()
    assert (client.list_keys("prod"), client.get("prod", "limit")) == (["limit"], 200)


def test_a_merge_writes_no_key_that_a_later_write_to_its_target_has_added(visit, client, trial):
    client.put("trial", "greeting", "Hello")
    client.put("prod", "limit", 200)
    form = visit("/merge", **trial)
    assert "limit" not in form.text
    client.put("prod", "limit", 100)
    form = form.submit()
    assert (form.status, "limit" in form.text, client.get("prod", "limit")) == (409, True, 100)


def test_a_bot_that_writes_a_conflicting_key_cannot_block_keeping_it(visit, client, trial):
    client.put("trial", "greeting", "Hello")
    client.put("prod", "limit", 101)
    form = visit("/merge", **trial)
    client.put("prod", "limit", 102)
    assert form.submit(pick="source").status == 409
    form.submit(pick="target")
    assert (client.get("prod", "greeting"), client.get("prod", "limit")) == ("Hello", 102)


def test_a_conflict_shows_where_its_values_differ_and_what_was_erased(visit, client, trial):
    for agent, amount in (("trial", 9000), ("prod", 75)):
        client.put(agent, "prompt", "Be brief. " * 100 + f"Refund {amount} euros.")
    client.erase("prod", key="limit", timeout=0)
    text = visit("/merge", **trial).text
    assert re.search(r"Refund 75 euros.* → .*Refund 9000 euros", text)
    assert "limit This key was erased" in text


# -- One memory ------------------------------------------------------------------------------------


@row("/repair", "edit", "restore", "delete")
def test_a_repair_shows_a_later_write_and_lists_the_first_versions_readers(visit, bot, action):
    for text in ("Oslo", "the moon"):
        bot.remember("home", text)
    form = visit("/repair", do=action, **HOME)
    later = "the moon. " * 200 + "Allergic to nuts."
    bot.remember("home", later)
    form = form.submit(value='{"text": "Bergen"}')
    assert (form.status, later in form.text, bot.recall("home")) == (409, True, later)
    assert "version=2" in form.submit().address
    assert bot.recall("home") == {"edit": "Bergen", "restore": "the moon", "delete": None}[action]


@pytest.mark.parametrize("first", ['{"text": "Bergen"}', "{not JSON"])
def test_an_edit_keeps_the_opened_version_through_a_preview_or_an_error(visit, bot, first):
    bot.remember("home", "Oslo")
    form = visit("/repair", do="edit", **HOME).submit(value=first)
    assert form.form().fields["value"] == first
    bot.remember("home", "later")
    assert form.submit(value='{"text": "Bergen"}').status == 409
    assert bot.recall("home") == "later"


def test_an_edit_of_a_memory_that_is_gone_keeps_the_text(visit, bot):
    bot.remember("home", "Oslo")
    form = visit("/repair", do="edit", **HOME)
    bot.store.delete(("memories", "u1"), "home")
    assert "Bergen" in form.submit(value='{"text": "Bergen"}').text
    assert bot.recall("home") is None


# -- Forget ----------------------------------------------------------------------------------------


@row("/forget")
@pytest.mark.parametrize("decision", ["erase", "keep"])
def test_a_decision_covers_only_the_items_that_it_listed(visit, bot, decision):
    bot.say("t", "u1", "an invoice", remember="invoice")
    form = visit("/forget", where="user_id=u1").submit(pick=decision, checks=EMAIL, preview="1")
    bot.remember("health", "later")
    result = form.submit()
    assert re.search("Not complete .* Undecided memory memories/u1/health", result.text)
    assert (bot.recall("health"), bool(bot.recall("invoice"))) == ("later", decision == "keep")
    again = result.submit(having="preview", preview="1").form()
    assert len({name for name, _ in again.radios} - again.fields.keys()) == 1


@pytest.mark.parametrize("joined", ["", "family", "own"])
def test_a_shared_thread_is_erased_only_as_it_was_shown(visit, bot, joined):
    for thread, user in (("family", "u1"), ("family", "u2"), ("own", "u1")):
        bot.say(thread, user, "hello")
    form = visit("/forget", where="user_id=u1").submit(pick="erase", preview="1")
    assert "thread family shared" in form.text
    if joined:
        bot.say(joined, "u3", "hello")
    form.submit()
    assert "".join(thread for thread in ("family", "own") if bot.conversation(thread)) == joined


def test_a_shared_thread_stays_if_its_decision_is_changed_at_the_click(visit, bot):
    for user in ("u1", "u2"):
        bot.say("family", user, "hello")
    visit("/forget", where="user_id=u1").submit(pick="erase", preview="1").submit(pick="keep")
    assert bot.conversation("family")


def test_a_proposal_that_turns_out_to_be_shared_needs_another_decision(visit, bot):
    for thread, user in (("own", "u1"), ("family", "u2"), ("family", "u3")):
        bot.say(thread, user, EMAIL)
    form = visit("/forget", where="user_id=u1").submit(checks=EMAIL, preview="1")
    form = form.submit(pick="erase", preview="1")
    assert "thread family shared" in form.text
    assert "decision-0" not in form.form().fields
    assert "Complete" in form.submit(pick="erase").text
    assert not bot.conversation("family")


@pytest.mark.parametrize("updates", [0, 2])
def test_own_keys_are_erased_only_where_they_were_listed(visit, client, bot, updates):
    for thread in ("listed", "later"):
        bot.say(thread, "u1", "hello")
    client.put("listed", "balance", 1)
    form = visit("/forget", where="user_id=u1")
    for _ in range(updates):
        form = form.submit(pick="erase", preview="1")
    client.put("later", "balance", 1)
    form.submit(pick="erase")
    assert [client.get(thread, "balance") for thread in ("listed", "later")] == [None, 1]
    assert not bot.conversation("listed") + bot.conversation("later")


def test_a_folder_keeps_a_later_memory_and_is_never_complete(visit, bot):
    bot.store.put(("kb", "drafts"), "old", {})
    form = visit("/forget", memories="kb/drafts").submit(checks=EMAIL, preview="1")
    bot.store.put(("kb", "drafts"), "new", {})
    result = form.submit()
    assert "Written after the preview" in result.text
    assert [item.key for item in bot.store.search(("kb",))] == ["new"]
    result = result.submit(having="preview", preview="1").submit()
    assert ("Folder erased" in result.text, "Complete" in result.text) == (True, False)


@pytest.mark.parametrize("tenant_name", ["tenant", "team_id"])
def test_erase_on_a_folder_erases_only_that_folder(visit, bot, tenant_name):
    bot.say("wrote", "u1", "hello", remember="home", **{tenant_name: "red"})
    bot.say("namesake", "u1", "hello", **{tenant_name: "blue"})
    form = visit(link_in(visit("/memories", **{"in": "memories/u1"}).html, "Erase"))
    assert (form.status, form.form().radios) == (200, [])
    assert "Threads are not included" in form.text
    assert "Name the customer" in visit(link_in(form.html, ">Forget<")).text
    assert re.search("Folder erased .* Threads are not included", form.submit().text)
    assert bot.recall("home") is None
    assert all(map(bot.conversation, ("wrote", "namesake")))


@pytest.mark.parametrize("button", [{}, {"preview": "1"}])
@pytest.mark.parametrize("tenant_name", ["tenant", "team_id"])
def test_choices_never_carry_over_to_another_tenant(visit, bot, tenant_name, button):
    for tenant in ("acme", "globex"):
        bot.say(tenant, "u1", "hello", **{tenant_name: tenant})
    bot.remember("home", "Oslo")
    form = visit("/forget", where=["user_id=u1", f"{tenant_name}=acme"])
    form = form.submit(pick="erase", checks=EMAIL, preview="1")
    assert form.form().fields["decision-0"] == "erase"

    form = form.submit(**{"select-tenant-0": f" {tenant_name} = globex "}, **button)
    fields = form.form().fields
    assert (form.status, "were cleared" in form.text) == (200 if button else 409, True)
    assert (fields["checks"], fields["confirmed"]) == ("", '["globex"]')
    assert ("decision-0" in fields, fields["reason"]) == (False, "ticket 4711")
    assert all(map(bot.conversation, ("acme", "globex")))
    form.submit()
    assert [bool(bot.conversation(tenant)) for tenant in ("acme", "globex")] == [True, False]
    assert bot.recall("home") == "Oslo"


@pytest.mark.parametrize("typed", [{"checks": EMAIL}, {"select-memories-new": "kb"}])
def test_a_changed_request_for_one_customer_is_previewed_with_its_choices(visit, bot, typed):
    bot.say("t", "u1", "hello", remember="home")
    bot.store.put(("kb",), "draft", {})
    form = visit("/forget", where="user_id=u1").submit(pick="erase", **typed)
    assert (form.status, "erase" in form.form().fields.values()) == (409, True)
    assert bot.conversation("t")
    form.submit()
    assert (bot.conversation("t"), bot.recall("home")) == ("", None)


def test_a_tenant_that_no_field_can_hold_is_still_erased(visit, bot):
    bot.say("t", "u1", "hello", tenant=" acme\r")
    form = visit("/forget", where=["user_id=u1", "tenant= acme\r"])
    form.submit(**{"select-tenant-0": "tenant= acme"})
    assert not bot.conversation("t")


@pytest.mark.parametrize("path", ["/change?do=restore&at=1&id={}", "/merge?target=base&source={}"])
def test_a_form_confirms_nothing_at_another_address(browser, visit, client, path):
    client.put("base", "k", "old")
    for agent in ("first", "second"):
        client.fork("base", agent)
        at = client.put(agent, "k", "good")
    for agent in ("first", "second"):
        client.put(agent, "k", "new")
    address = path.replace("at=1", f"at={at}") + f"&ns={client.namespace}"
    fields = visit(address.format("first")).form().fields | {"reason": "ticket 4711"}
    head = client.head().commit_ts
    assert (
        "differ from what was previewed" in submit(browser, address.format("second"), **fields).text
    )
    assert_nothing_written(client, after=head)


@pytest.mark.parametrize("mistake", [{"reason": EMAIL}, {"checks": f"{EMAIL}\n7"}])
def test_forget_keeps_its_decisions_after_an_error(visit, bot, mistake):
    for thread, user in (("own", "u1"), ("found", "u2"), ("visitor", None)):
        bot.say(thread, user, EMAIL if user else "hello")
    form = visit("/forget", where="user_id=u1").submit(checks=EMAIL, preview="1")
    again = form.submit(pick="erase", tick="accept-no-user", **mistake)
    assert (again.status, "thread found" in again.text) == (409, True)
    expected = {"decision-0": "erase", "accept-no-user": "on"} | mistake
    assert expected.items() <= again.form().fields.items()
    assert bot.conversation("own")


def test_forget_stops_a_turn_that_began_after_its_preview(visit, bot):
    bot.say("t", "u1", EMAIL)
    form = visit("/forget", where="user_id=u1").submit(checks=EMAIL, preview="1")
    with bot.in_a_turn("t", "u1", "hello") as turn:
        assert "Complete" in form.submit().text
    assert (type(turn.exception()), bot.conversation("t")) == (ThreadDeletedError, "")


# -- Traces ----------------------------------------------------------------------------------------


@pytest.fixture
def post(browser, visit):
    """Post some fields. If that leads to a trace, wait until it has finished."""

    def post(address, **fields):
        return finished(visit, Page(browser, submit(browser, address, **fields)))

    return post


def finished(visit, page):
    if not page.was_redirected:
        return page
    address = page.address
    return eventually(lambda: "<progress" not in (page := visit(address)).html and page)


@pytest.fixture
def trace(client, bot, post):
    """The page of a finished trace, and the address of its repair."""
    bot.store.put(("faq",), "returns", {"text": "Returns take 90 days."})
    bot.say("t", "José", "How long?")
    page = post(f"/trace?ns={client.namespace}&id=t", text="90 days")
    trace_id = re.search(r"[?;]t=([\w-]+)", page.html)[1]
    return page, f"/trace/repair?ns={client.namespace}&t={trace_id}"


LATER = {"text": "Returns take 90 days. Gifts are exempt."}


@row("/trace/repair")
def test_the_repair_of_a_trace_leaves_a_later_write(visit, bot, post, trace):
    form = post(trace[1], replacement="30 days")
    bot.store.put(("faq",), "returns", LATER)
    assert "written meanwhile" in finished(visit, form.submit()).text
    assert bot.store.get(("faq",), "returns").value == LATER


@pytest.mark.parametrize("field", ["replacement", "statement"])
def test_a_right_text_that_was_not_previewed_is_previewed_first(visit, bot, post, trace, field):
    right = {"replacement": "14 days", "statement": "Returns take 14 days."}[field]
    form = post(trace[1]).submit(**{field: right})
    assert (form.status, "differ from what was previewed" in form.text) == (409, True)
    assert "90 days" in bot.store.get(("faq",), "returns").value["text"]
    finished(visit, form.submit())
    assert bot.store.get(("faq",), "returns").value == {"text": "Returns take 14 days."}


def test_a_reload_keeps_the_choices_of_a_repair_or_says_that_it_cannot(post, trace):
    first = post(trace[1], replacement="30 days")
    edit = {"edit-0-0": "Ask us.", "preview": "1"}
    for _ in range(3):
        again = first.submit(**edit)
        assert (again.status, again.form().fields["edit-0-0"]) == (200, "Ask us.")
    assert "Any later ones were reset" in again.text
    assert "earlier one were reset" in post(trace[1], replacement="30 days").text
    assert "earlier one were reset" in first.submit(**edit).text


@row("/trace/repair", "revert")
def test_the_revert_of_a_repair_leaves_a_later_write(visit, bot, post, trace):
    form = finished(visit, post(trace[1], replacement="30 days").submit())
    assert "Repaired 1 memory" in form.text
    bot.store.put(("faq",), "returns", LATER)
    text = finished(visit, form.submit(having="repair")).text
    assert "Reverted 0 memories" in text
    assert "have been erased or changed since, or their earlier value is gone: faq/returns" in text
    assert bot.store.get(("faq",), "returns").value == LATER


@row("/trace/decide")
def test_a_verdict_is_about_the_sentence_that_was_shown(visit, client, bot, post):
    bot.store.put(("faq",), "returns", {"text": "Returns take 90 days."})
    bot.store.put(("notes",), "ada", {"text": "Ada waited 90 days for a sofa."})
    start = f"/trace?ns={client.namespace}&id=store/faq&key=:returns"
    form = post(start, text="90 days")
    assert "Ada waited" in form.text
    bot.store.put(("notes",), "ada", {"text": "Ada may return it for 90 days."})
    question = re.search(r'name="no" value="(\w+)"', form.html)[1]
    page = finished(visit, form.submit(having="no", no=question))
    check = page.form("undo").action.replace("decide", "repair") + "&do=check"
    assert "Ada may return it" in post(check).text


@row("/trace/repair", "check", "csv")
def test_tracing_again_writes_nothing(client, post, trace, action):
    head = client.head().commit_ts
    assert post(f"{trace[1]}&do={action}").status == 200
    assert_nothing_written(client, after=head)


@row("/agent")
@row("/trace")
@pytest.mark.parametrize("path", ["/agent", "/trace"])
def test_following_words_writes_nothing(client, bot, post, path):
    bot.say("t", "u1", "I live in Oslo", remember="home")
    head = client.head().commit_ts
    assert post(f"{path}?ns={client.namespace}&id=t", text="Oslo").status == 200
    assert_nothing_written(client, after=head)


def test_the_csv_starts_with_a_byte_order_mark(browser, trace):
    text = browser.get(link_in(trace[0].html, "Download CSV")).text
    assert (text[0], "José" in text) == ("\ufeff", True)
