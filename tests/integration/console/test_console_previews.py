"""A page says what was read and what a click will do, and a mistake costs no input."""

import json
import re
import sys

import pytest
from statehouse.conversations import impact
from statehouse.integrations.chat import Chat

from statehouse import Statehouse, TooLargeError, provenance
from tests.helpers import forking
from tests.helpers.console import (
    Browser,
    fields_in,
    get,
    link_in,
    running_console,
    submit,
    text_of,
)
from tests.helpers.waiting import eventually

DISABLED = '<button class="button strong" disabled>'


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return str(tmp_path_factory.mktemp("previews") / "data")


@pytest.fixture(scope="module")
def client(directory):
    with Statehouse(directory) as client:
        yield client


@pytest.fixture(scope="module")
def browser(directory, client):
    with running_console(directory) as address:
        yield Browser(address)


def write_many(client, agent_id, count):
    for start in range(0, count, 750):
        with client.begin_transaction() as tx:
            for number in range(start, min(start + 750, count)):
                tx.put(agent_id, f"sku/{number:04}", {"state": "new"})


def test_scans_and_absent_keys_are_inputs(browser, client):
    write_many(client, "stock", 150)
    with client.begin_transaction() as tx:
        tx.put("desk", "approved", not tx.scan_prefix("stock", "complaints/"))
    for path in ("/agent?id=desk", "/key?id=desk&key=approved"):
        page = get(browser, path)
        assert "scanned stock/complaints/*" in page
        assert "first 100 keys" not in page
    assert "no records with this prefix" in text_of(get(browser, link_in(page, "scanned")))

    with client.begin_transaction() as tx:
        tx.get("desk", "veto")
        tx.scan_prefix("stock", "sku/")
        tx.put("desk", "total", len(tx.list_keys("stock", prefix="sku/01")))
    client.delete("stock", "sku/0000")
    for path in ("/agent?id=desk", "/key?id=desk&key=total"):
        page = get(browser, path)
        assert "scanned stock/sku/01*" in page
        assert "first 100 keys" in page
    assert "read veto (absent)" in text_of(page)
    assert "sku/0000" in get(browser, link_in(page, "scanned stock/sku/*"))


@pytest.mark.parametrize("path", ["/key?key=k&", "/agent?", "/change?do=fork&", "/search?"])
def test_a_commit_that_does_not_exist_is_refused(browser, client, path):
    client.put("early", "k", 1)
    assert browser.get(f"{path}id=early&at=999999").status == 400


def test_an_erased_thread_is_marked_among_the_readers_and_in_a_trace(browser, client):
    client.put("faq", "returns", "Returns take thirty days.")
    for user in ("ada", "bob"):
        chat = Chat(f"ticket-{user}", client, metadata={"user_id": user})
        chat.append({"role": "user", "content": "Can I return it?"})
        with chat.step() as step:
            step.append({"role": "assistant", "content": step.get("faq", "returns")})
    client.erase(chat.agent_id, everything=True, reason="request")

    readers = provenance.describe_readers(client, impact(client, "faq", "returns").readers)
    assert [reader.is_erased for reader in readers] == [False, True]
    trace = provenance.trace(client, "thirty days", memory=("faq", "returns"))
    assert [thread.is_erased for thread in trace.threads] == [False, True]
    assert text_of(get(browser, "/impact?id=faq&key=returns")).count("Erased") == 1
    address = submit(browser, "/trace?id=faq&key=returns", text="thirty days").headers["location"]
    page = eventually(lambda: "Customers" in (text := text_of(get(browser, address))) and text)
    assert "ticket-bob Unknown Erased" in page
    assert "no user id" not in page


def test_a_merge_beside_a_writer_of_both_sides_can_be_finished(browser, client):
    client.put("shop", "price", 0)
    client.fork("shop", "trial")
    client.put("trial", "banner", "Sale")
    path = "/merge?source=trial&target=shop"

    def set_price(price):
        with client.begin_transaction() as tx:
            tx.put("shop", "price", price)
            tx.put("trial", "price", price)

    set_price(1)
    form = fields_in(get(browser, path))
    set_price(2)
    refused = submit(browser, path, **form).text
    assert 'name="choose price"' in refused
    set_price(3)
    assert submit(browser, path, **fields_in(refused), **{"choose price": "target"}).status == 303
    assert (client.get("shop", "banner"), client.get("shop", "price")) == ("Sale", 3)


@pytest.mark.parametrize(("side", "expected"), [("source", ["fork"]), ("both", [3, "fork"])])
def test_a_forks_value_can_be_chosen_for_a_key_that_a_bot_keeps_rewriting(
    browser, client, side, expected
):
    shop = f"rewritten-{side}"
    client.put(shop, "tags", [])
    client.fork(shop, f"{shop}-trial")
    client.put(f"{shop}-trial", "tags", ["fork"])
    client.put(shop, "tags", [1])
    path = f"/merge?source={shop}-trial&target={shop}"

    def choose_after_a_write(page, value):
        client.put(shop, "tags", value)
        (choice,) = re.findall(f'name="choose tags" value="({side}[^"]*)"', page)
        return submit(browser, path, **fields_in(page), **{"choose tags": choice})

    first = get(browser, path)
    refused = choose_after_a_write(first, [2])
    assert (refused.status, client.get(shop, "tags")) == (409, [2])
    assert ["keeps changing" in page for page in (first, refused.text)] == [False, True]
    client.put(f"{shop}-trial", "tags", ["never shown"])
    assert choose_after_a_write(refused.text, [3]).status == 303
    assert client.get(shop, "tags") == expected


def test_a_union_is_offered_only_for_two_lists(browser, client):
    client.put("mixed", "k", 0)
    client.fork("mixed", "mixed-fork")
    for key, ours, theirs in (("a", {"x": 1}, [1]), ("b", b"1", b"2"), ("c", [1], [2])):
        client.put("mixed", key, ours)
        client.put("mixed-fork", key, theirs)
    page = get(browser, "/merge?source=mixed-fork&target=mixed")
    assert re.findall(r'name="choose (\w)" value="both', page) == ["c"]


def test_what_is_too_large_says_so_before_the_click(browser, client, directory):
    before = client.put("big", "name", "Kettles")
    client.fork("big", "big-fork")
    write_many(client, "big-fork", 1500)
    for path, command in (
        ("/merge?source=big-fork&target=big", "merge big-fork big --no-atomic"),
        (f"/change?do=restore&id=big-fork&at={before}", f"rollback big-fork --at {before}"),
    ):
        page = get(browser, path)
        assert command in page
        assert DISABLED in page

    plan = client.merge("big-fork", "big", dry_run=True)
    with pytest.raises(TooLargeError) as refusal:
        client.merge("big-fork", "big")
    assert (len(plan.written), plan.too_large) == (1500, str(refusal.value))
    command = [sys.executable, "-m", "statehouse.cli", "--url", directory, "-o", "json"]
    command += ["merge", "big-fork", "big", "--dry-run"]
    refused = forking.run(command, capture_output=True, text=True)
    assert (refused.returncode, "--no-atomic" in refused.stderr) == (1, True)
    listed = json.loads(forking.check_output([*command, "--no-atomic"]))
    assert (len(listed["written"]), listed["too_large"]) == (1500, "")


def test_a_dry_run_knows_that_the_values_of_a_merge_do_not_fit(client, monkeypatch):
    client.put("heavy", "k", 0)
    client.fork("heavy", "heavy-fork")
    for key in "ab":
        client.put("heavy-fork", key, "x" * 1_100_000)
    assert client.merge("heavy-fork", "heavy", dry_run=True).too_large == ""
    monkeypatch.setattr("statehouse.limits.UPLOAD_BYTES_MAX", 2_000_000)
    assert "upload_bytes_max" in client.merge("heavy-fork", "heavy", dry_run=True).too_large
    assert client.merge("heavy-fork", "heavy", dry_run=True, atomic=False).too_large == ""


def test_the_preview_of_a_rollback_knows_that_a_value_was_erased(browser, client):
    at = client.put("profile", "phone", "555-0100")
    client.erase("profile", key="phone", reason="request")
    client.put("profile", "phone", "555-0199")
    page = get(browser, f"/change?do=restore&id=profile&at={at}")
    assert "was erased and cannot be restored" in page
    assert DISABLED in page


@pytest.mark.parametrize(
    ("path", "typed"),
    [
        ("/threads?tag=vip&since={}", "last-week"),
        ("/inbox?until={}", "2026-02-31"),
        ("/threads?where=user_id=ada&where={}", "user_id=bob"),
        ("/forget?where=user_id=ada&where={}", "acme"),
        ("/forget?where=user_id=ada&since={}", "last-week"),
        ("/forget?memories={}", "memories//ada"),
        ("/compare?id=typo&other={}", "shpo"),
        ("/compare?id=typo&a={}", "relase"),
        ("/search?id=typo&q=k&at={}", "relase"),
        ("/find?q={}", "commit 999999"),
    ],
)
def test_a_mistake_stands_beside_its_form(browser, client, path, typed):
    client.put("typo", "k", 1)
    response = browser.get(path.format(typed.replace(" ", "+")))
    assert response.status in (400, 404)
    assert re.search(rf'<input name="\w+" value="{typed}"', response.text)


def test_pasted_ids_and_named_days_are_understood(browser, client):
    at = client.put("padded", "k", 1)
    client.put("padded ", "k", 2)
    client.put("other", "k", 3)
    assert "<i>value</i> <span>3</span>" in get(
        browser, f"/compare?id=padded&other=+other+&a=+{at}"
    )
    assert "<i>value</i> <span>2</span>" in get(browser, "/compare?id=padded&other=padded+")
    Chat("recent", client).append({"role": "user", "content": "Just now"})
    assert "Just now" in get(browser, "/threads?since=Yesterday")
    assert "Just now" not in get(browser, "/threads?until=yesterday")


def test_an_error_page_keeps_the_input_of_its_form(browser, client):
    response = submit(browser, "/merge?source=nobody&target=nothing", served_at="1", written="x")
    assert response.status == 400
    assert fields_in(response.text) == {"reason": "to see", "served_at": "1", "written": "x"}


def test_an_exact_name_leads_to_its_agent(browser, client):
    client.put("4711", "k", 1)
    client.put("nightly", "k", 1, run_id="nightly")
    for name in ("4711", "nightly"):
        assert browser.get(f"/find?q=+{name}+").headers["location"] == f"/agent?id={name}"
    assert link_in(get(browser, "/agents?prefix=4711"), "Open 4711") == "/agent?id=4711"
    client.put("zoe", "k", 1)
    Chat("with-zoe", client, metadata={"user_id": "zoe"}).append({"role": "user", "content": "Hi"})
    threads = get(browser, browser.get("/find?q=zoe").headers["location"])
    assert link_in(threads, "Open the agent") == "/agent?id=zoe"


def test_a_search_lists_keys_without_words_and_no_hit_without_a_score(browser, client):
    write_many(client, "catalog", 400)
    client.put("catalog", "sku/lamp", {"state": "used"})

    def keys(query):
        return re.findall(r">(sku/\w+)</a>", get(browser, f"/search?id=catalog&{query}"))

    assert keys("prefix=sku/l") == ["sku/lamp"]
    assert keys("q=state+used") == ["sku/lamp"]
    assert "Nearly every record" in get(browser, "/search?id=catalog&q=state")


def test_a_folder_and_a_memory_of_one_name_differ(browser, client):
    client.put("store/notes", ":kim", {"text": "one"})
    client.put("store/notes", "kim/:first", {"text": "another"})
    page = text_of(get(browser, "/forget?memories=notes/kim"))
    assert "folder notes/kim/ " in page
    assert "memory notes/kim " in page


def test_a_folder_has_one_total_on_all_its_pages(browser, client):
    with client.begin_transaction() as tx:
        for number in range(130):
            tx.put("store/many", f":{number}", {})
        for number in range(110):
            tx.put("store/many", f"{number}/:note", {})
    path, totals = "/memories?in=many", []
    while path:
        page = get(browser, path)
        totals.append("110 folders and 130 memories" in text_of(page))
        path = link_in(page, "Next page")
    assert totals == [True] * 3


def test_names_that_differ_by_a_space_look_different(browser, client):
    for key in ("kim/:note", " kim/:note"):
        client.put("store/spaced", key, {"text": key})
    page = get(browser, "/memories?in=spaced")
    assert "%20kim / kim /" in text_of(page)
    assert " kim/:note" in get(browser, link_in(page, "%20kim"))


def test_a_memory_has_its_name_in_the_form_that_erases_it(browser, client):
    client.put("store/memories", "u10/:email", {})
    page = get(browser, "/change?do=erase&id=store/memories&key=u10/:email")
    assert "Erase permanently memories/u10/email" in text_of(page)
