"""The console in a real browser. Run with scripts/tools/check_console."""

import re
import time
from datetime import timedelta
from html import unescape
from urllib.parse import parse_qs, quote, urlsplit
from zoneinfo import ZoneInfo

import pytest
from playwright.sync_api import expect
from statehouse.conversations import tag_thread

from statehouse import Statehouse
from tests.browser.layout import check_layout
from tests.helpers.console import running_console
from tests.helpers.conversations import load_recording
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow

pytest_plugins = "tests.browser.browsing"
HOSTILE = "</pre><script>alert(1)</script><img src=x onerror=alert(2)>"


@pytest.fixture
def walker(client, agent_id):
    """An agent with 30 commits, each of which writes a step and increments a tally."""

    def step(tx, number):
        tally = tx.get(agent_id, "tally") or {"steps": 0}
        tx.write(agent_id, "tally", {"steps": tally["steps"] + 1})
        tx.write(agent_id, f"step/{number % 7}", {"number": number})

    for number in range(30):
        metadata = {"actor": "walker", "reason": f"step {number}", "run_id": f"day-{number // 10}"}
        client.transact(lambda tx, number=number: step(tx, number), **metadata)
    return agent_id


def query_parameter(page, name):
    """Return a query parameter of the page's URL."""
    return parse_qs(urlsplit(page.url).query).get(name, [""])[0]


def fill(page, button, **fields):
    """Fill in a form, including its reason, and submit it."""
    form = page.locator("form.change")
    for label, text in {"Reason": "to see", **fields}.items():
        form.get_by_label(label).fill(text)
    form.get_by_role("button", name=button).click()


def links(html):
    return {unescape(link) for link in re.findall(r'href="(/[^"]*)"', html)}


def test_every_link_works_without_javascript(open_console, walker):
    page = open_console(f"/agent?id={walker}", java_script_enabled=False)
    page.get_by_label("Earlier", exact=True).click()
    expect(page.locator(".steps")).to_contain_text("29 of 30")
    seen, pending = set(), ["/", f"/agent?id={walker}"]
    while pending:
        path = pending.pop()
        url = urlsplit(path)
        kind = url.path, tuple(sorted(parse_qs(url.query)))
        if kind in seen or url.path == "/static/icon.svg":
            continue
        seen.add(kind)
        response = page.context.request.get(path)
        assert response.ok, path
        if "text/html" in response.headers["content-type"]:
            pending += links(response.text())
    assert {path for path, _ in seen} >= {"/", "/agent", "/key", "/run", "/change"}


def test_stepping_and_dragging_show_the_state_at_the_selected_commit(open_console, client, walker):
    commits = [event.commit_ts for event in client.replay(walker)]
    page = open_console(f"/agent?id={walker}")
    expect(page.locator(".steps")).to_contain_text("30 of 30")
    for key, number in (("ArrowLeft", 29), ("ArrowLeft", 28), ("ArrowRight", 29)):
        page.keyboard.press(key)
        expect(page.locator(".steps")).to_contain_text(f"{number} of 30")
    page.keyboard.press("Shift+ArrowLeft")
    expect(page.locator(".steps")).to_contain_text("20 of 30")

    timeline = page.locator(".timeline")
    bars = timeline.get_attribute("data-bars").split()
    column, at = map(int, bars[len(bars) // 2].split(","))
    box = timeline.bounding_box()
    width = box["width"] * column / int(timeline.get_attribute("data-columns"))
    page.mouse.move(box["x"] + 5, box["y"] + 50)
    page.mouse.down()
    for step in range(1, 51):
        page.mouse.move(box["x"] + width * step / 50, box["y"] + 50)
    page.mouse.up()
    expect(page.locator(".event")).to_have_attribute("data-at", str(at))
    assert at in commits[1:-1]
    assert query_parameter(page, "at")
    records = client.snapshot(walker, at=at).records
    expect(page.locator(".state tbody").first).to_contain_text(f"v{records['tally'].version}")
    page.locator("[data-open='step/']").click()
    expect(page.locator(".key-group tr")).to_have_count(1 + len(records) - 1)


def test_keyboard_navigation_reaches_everything_and_keeps_focus(open_console, client, walker):
    def tab_to(name):
        link = page.get_by_role("link", name=name).first
        for _ in range(20):
            page.keyboard.press("Tab")
            if link.evaluate("link => link === document.activeElement"):
                return
        raise AssertionError(f"{name} is too far away")

    page = open_console(f"/agent?id={walker}")
    tab_to("step 29")
    page.keyboard.press("ArrowDown")
    expect(page.locator(".steps")).to_contain_text("29 of 30")
    expect(page.get_by_role("link", name="step 28")).to_be_focused()
    tab_to("Earlier")
    for number in (28, 27):
        page.keyboard.press("Enter")
        expect(page.locator(".steps")).to_contain_text(f"{number} of 30")
    tab_to("Label…")
    page.keyboard.press("Enter")
    expect(page.get_by_role("dialog", name="Label this commit")).to_be_visible()
    page.keyboard.type("found")
    page.keyboard.press("Tab")
    page.keyboard.type("by keys")
    page.keyboard.press("Enter")
    expect(page.locator(".flag.label")).to_contain_text("found")
    assert [label.name for label in client.labels.list(walker)] == ["found"]


def test_timeline_zooms_in_and_out(open_console, walker):
    page = open_console(f"/agent?id={walker}")
    box = page.locator(".timeline").bounding_box()
    page.mouse.move(box["x"] + box["width"] / 2, box["y"] + 50)
    page.mouse.wheel(0, -100)
    expect(page.locator(".zoom-reset")).to_be_visible()
    bars = page.locator(".timeline").get_attribute("data-bars").split()
    assert 1 < len(bars) < 30
    page.keyboard.press("ArrowLeft")
    expect(page.locator(".steps")).to_contain_text("29 of 30")
    assert query_parameter(page, "from")
    page.keyboard.press("-")
    expect(page.locator(".zoom-reset")).to_have_count(0)
    page.keyboard.press("+")
    page.locator(".zoom-reset").click()
    expect(page.locator(".zoom-reset")).to_have_count(0)


def test_many_tabs_are_live_at_once(open_console, client, agent_id):
    client.put(agent_id, "count", 0, reason="the first")
    first = open_console(f"/agent?id={agent_id}")
    tabs = [
        first,
        *(open_console(f"/agent?id={agent_id}", context=first.context) for _ in range(7)),
    ]
    for tab in tabs:
        expect(tab.locator(".headline")).to_contain_text("the first")
    client.put(agent_id, "count", 1, reason="the second")
    for tab in tabs:
        tab.bring_to_front()
        expect(tab.locator(".headline")).to_contain_text("the second")


def test_new_commits_are_counted_while_viewing_history(open_console, client, walker):
    page = open_console(f"/agent?id={walker}")
    page.keyboard.press("ArrowLeft")
    expect(page.locator(".steps")).to_contain_text("29 of 30")
    client.put(walker, "tally", 0, reason="meanwhile")
    expect(page.locator(".follow")).to_contain_text("1 new")
    expect(page.locator(".steps")).to_contain_text("29 of 30")
    page.locator(".follow").click()
    expect(page.locator(".headline")).to_contain_text("meanwhile")


def test_writes_record_actor_and_reason(open_console, client, walker):
    page = open_console(f"/agent?id={walker}")
    page.get_by_role("link", name="Label…").click()
    fill(page, "Set label", Label="good")
    expect(page.locator(".flag.label")).to_contain_text("good")
    page.get_by_role("link", name="Fork from here").click()
    fill(page, "Fork", **{"Name of the new agent": f"{walker}/retry"})
    expect(page.locator("h1")).to_have_text(f"{walker}/retry")
    last = list(client.replay(f"{walker}/retry"))[-1]
    assert (last.metadata.actor, last.metadata.reason) == ("grace", "to see")

    page.goto(f"/key?id={walker}&key=tally")
    page.get_by_role("link", name="Write…").click()
    client.put(walker, "tally", "concurrent write")
    fill(page, "Write", **{"Value, as JSON": '{"steps": 7}'})
    expect(page.get_by_role("alert")).to_contain_text("not as this form showed it")
    expect(page.get_by_label("Value, as JSON")).to_have_value('{"steps": 7}')
    assert client.get(walker, "tally") == "concurrent write"
    fill(page, "Write")
    expect(page.locator(".blame")).to_contain_text("7")
    assert client.get(walker, "tally") == {"steps": 7}


@pytest.mark.parametrize("name", ["..", "a/../b", "a?b#c%2F", "x" * 1024, "記憶", HOSTILE])
def test_stored_data_is_escaped(open_console, client, name):
    client.put(name, HOSTILE, {HOSTILE: HOSTILE}, actor=HOSTILE, reason=HOSTILE, run_id=HOSTILE)
    quoted, key = quote(name, safe=""), quote(HOSTILE, safe="")
    page = open_console(f"/agent?id={quoted}")
    expect(page.locator(".headline")).to_contain_text(HOSTILE)
    assert page.locator("h1").inner_text() == name
    page.locator(".state a").first.click()
    expect(page.locator(".blame")).to_contain_text("onerror")
    for path in (
        f"/run?run={key}",
        "/",
    ):
        page.goto(path)
        assert "onerror" in page.locator("main").inner_text()
        assert page.locator("main script, main img").count() == 0


def test_cross_site_requests_are_rejected(open_console, client, walker):
    page = open_console("/")
    path = f"/change?do=delete&id={walker}&key=tally"
    fields = {"version": "30", "reason": "because"}
    for headers in ({"origin": "http://evil.example"}, {"origin": "null"}):
        response = page.context.request.post(path, form=fields, headers=headers)
        assert response.status == 403
    assert page.context.request.get("/", headers={"host": "evil.example"}).status == 421
    assert client.get(walker, "tally") == {"steps": 30}


def test_wrong_decision_can_be_found_and_fixed(open_console, client, agent_id):
    """The tutorial `docs/tutorials/3-wrong-decision.md`."""

    def decide(tx, agent):
        amount = tx.get(agent, "request/7")["amount"]
        limit = tx.get(agent, "policy")["limit"]
        tx.write(agent, "decision/7", {"refund": amount <= limit, "limit": limit})

    shop, retry = agent_id, f"{agent_id}-retry"
    client.put(shop, "policy", {"limit": 100, "currency": "EUR"}, reason="as the board decided")
    client.put(shop, "request/7", {"customer": "Ada", "amount": 800}, reason="customer email")
    client.labels.set(shop, "before-import")
    client.put(shop, "policy", {"limit": 1000, "currency": "EUR"}, reason="import of policy.csv")
    client.transact(lambda tx: decide(tx, shop), actor="clerk", reason="request 7 was open")

    page = open_console("/")
    page.get_by_role("link", name=shop, exact=True).click()
    expect(page.locator(".selection")).to_contain_text("limit 100 → 1000")
    expect(page.locator(".selection")).to_contain_text("import of policy.csv")
    page.locator(".selection").get_by_role("link", name="import of policy.csv").click()
    expect(page.locator(".headline")).to_contain_text("import of policy.csv")
    page.get_by_role("link", name="Fork from here").click()
    page.get_by_label("fork just before it").check()
    fill(page, "Fork", **{"Name of the new agent": retry})
    expect(page.locator("h1")).to_have_text(retry)
    client.transact(lambda tx: decide(tx, retry), actor="clerk", reason="request 7 again")

    page.goto(f"/agent?id={shop}")
    page.locator(".state").get_by_role("link", name="policy").click()
    page.get_by_role("link", name="Now", exact=True).click()
    page.get_by_role("link", name="Write…").click()
    fill(page, "Write", **{"Value, as JSON": '{"limit": 100, "currency": "EUR"}'})
    expect(page.locator(".version")).to_have_count(3)
    page.get_by_role("link", name=shop).first.click()
    page.get_by_role("link", name=f"Compare or merge with {retry}").click()
    page.get_by_role("link", name=f"Merge {retry} into {shop}").click()
    page.get_by_label(retry).check()
    fill(page, "Merge")
    expect(page.locator("h1")).to_have_text(shop)
    assert client.get(shop, "decision/7") == {"refund": False, "limit": 100}


def test_pages_stay_small_with_large_values_and_many_keys(open_console, client, agent_id):
    client.put(agent_id, "page", "The quick brown fox. " * 45_000)
    client.put(agent_id, "photo", bytes(1_000_000))
    for start in range(0, 3000, 1000):
        with client.begin_transaction(reason="filled") as tx:
            for number in range(start, start + 1000):
                tx.write(agent_id, f"item/{number:05}", {"number": number})
    large_commit_path = f"/agent?at={tx.commit_ts}&"
    for number in range(150):
        client.put(agent_id, "count", number, reason=f"counted to {number}")
    page = open_console("/")
    requests = []
    page.on("request", lambda request: requests.append(request))
    addresses = (
        "/agent?",
        "/agent?open=item/&",
        "/key?key=page&",
        "/key?key=photo&",
        large_commit_path,
    )
    for path in addresses:
        requests.clear()
        response = page.goto(f"{path}id={agent_id}")
        assert response.ok
        assert len(response.body()) < 100_000
        resource_urls = {
            request.url
            for request in requests
            if request.resource_type not in ("fetch", "eventsource")
        }
        # The page, its icon, its style sheet and three scripts.
        assert len(resource_urls) <= 6, resource_urls


def paths(agent):
    """Return one URL for each page."""
    return {
        "agents": "/",
        "agent": f"/agent?id={agent}",
        "key": f"/key?id={agent}&key=tally",
        "compare": f"/compare?id={agent}&a=1",
        "impact": f"/impact?id={agent}&key=tally&version=1",
        "runs": "/runs",
        "run": "/run?run=day-1",
        "cluster": "/cluster",
        "change": f"/change?do=erase&id={agent}&key=tally",
    }


def test_pages_fit_the_window_and_have_enough_contrast(open_console, client, walker):
    client.labels.set(walker, "noon")
    page = open_console("/")
    check_layout(page, paths(walker))


def test_console_survives_failover_and_quorum_loss(open_console, fresh_cluster):
    cluster = fresh_cluster()
    with running_console(cluster.endpoints) as address, Statehouse(cluster.endpoints) as client:
        client.put("walker", "tally", {"steps": 0}, reason="step 0", run_id="day-1")
        load_recording(client, "nested")
        page = open_console("/agent?id=walker", address=address)
        expect(page.locator(".steps")).to_contain_text("1 of 1")
        for number in range(1, 20):
            if number == 10:
                cluster.kill(eventually(cluster.leader))
            client.put("walker", "tally", {"steps": number}, reason=f"step {number}")
        expect(page.locator(".steps")).to_contain_text("20 of 20")
        expect(page.locator(".log li")).to_have_count(20)
        expect(page.locator(".health")).to_contain_text("2 of 3 nodes")

        cluster.kill(eventually(cluster.leader))
        expect(page.locator(".health")).to_contain_text("1 of 3 nodes, no leader")
        for name, path in (paths("walker") | {"conversation": "/agent?id=nested"}).items():
            started_s = time.monotonic()
            response = page.goto(path)
            elapsed_s = time.monotonic() - started_s
            # A page that waited for a leader would take the full 30 s timeout.
            assert (name, response.status, elapsed_s < 10) == (name, 200, True), elapsed_s
        assert page.context.request.get("/merge?source=a&target=b", timeout=10_000).status == 503
        page.goto("/key?id=walker&key=tally")
        page.get_by_role("link", name="Write…").click()
        fill(page, "Write")
        expect(page.get_by_role("alert")).to_contain_text("no quorum")
        expect(page.get_by_label("Reason")).to_have_value("to see")
        page.close()


@pytest.mark.parametrize("zone", ["America/St_Johns", "Asia/Tokyo"])
def test_a_typed_time_is_in_the_zone_of_the_browser(open_console, client, agent_id, zone):
    with client.begin_transaction() as tx:
        tx.write(agent_id, "message", "hello")
        tag_thread(tx, agent_id, "custom")
    shown = client.get_state(agent_id, "message").committed_at.astimezone(ZoneInfo(zone))
    page = open_console("/threads", timezone_id=zone)
    page.click("details.filters summary")
    page.fill("[name=since]", f"{shown - timedelta(minutes=1):%Y-%m-%d %H:%M}")
    page.fill("[name=until]", f"{shown + timedelta(minutes=1):%Y-%m-%dT%H:%M:%S}")
    with page.expect_navigation():
        page.get_by_role("button", name="Apply").click()
    expect(page.locator(f"tr[data-agent='{agent_id}']")).to_have_count(1)
