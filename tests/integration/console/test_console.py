"""End-to-end tests of the console process over HTTP, on a real cluster."""

import html
import re
import subprocess
import sys
from urllib.parse import quote, urlencode

import pytest
from statehouse.models import Ownership

from tests.fixtures import clients, consoles
from tests.helpers.console import fields_in, text_of

browser = consoles.browser_of_cluster
client = clients.of_cluster


@pytest.fixture
def clerk(client, agent_id):
    """An agent that made a decision based on a policy that an import had changed."""
    client.put(agent_id, "policy", {"limit": 100}, actor="board", reason="as decided")
    client.put(agent_id, "policy", {"limit": 1000}, actor="import", reason="of policy.csv")

    def decide(tx):
        tx.write(agent_id, "decision/1", {"refund": tx.get(agent_id, "policy")["limit"] >= 800})

    client.transact(decide, actor="clerk", reason="request 1 was open")
    return agent_id


@pytest.mark.network
def test_home_page_lists_agents_with_their_last_activity(browser, clerk):
    page = browser.wait_for_text("request 1 was open", "/")
    assert f'href="/agent?id={clerk}"' in page
    # A node that was too busy to respond is counted on a later request.
    browser.wait_for_text("3 of 3 nodes", "/")


def test_search_page_ranks_records_now_and_in_the_past(browser, client, agent_id):
    at = client.put(agent_id, "home", "lives in <Lisbon>")
    client.put(agent_id, "home", "lives in Porto")
    address = f"/search?{urlencode({'id': agent_id, 'q': 'Where does she live?'})}"

    assert "lives in Porto" in browser.get(address).text
    assert "lives in &lt;Lisbon&gt;" in browser.get(f"{address}&at={at}").text
    assert "nothing was searched" in browser.get(f"{address}&prefix=pet").text
    client.put(agent_id, "pet", "dog")
    assert "No record has" in browser.get(f"{address}&prefix=pet").text
    browser.wait_for_text(f'href="/search?id={agent_id}"', f"/agent?id={agent_id}")


def test_commit_view_shows_changes_reads_and_state(browser, clerk):
    page = browser.wait_for_text("<b>3</b> of 3", f"/agent?id={clerk}")
    assert "What it read" in page
    assert '<i>limit</i> <span class="removed">100</span> → <span class="added">1000</span>' in page
    assert "by import: of policy.csv" in page


def test_an_expired_claim_says_so_and_has_no_actor(browser, cluster, client, agent_id):
    client.put(agent_id, "request", 1, actor="planner")
    claim = f"statehouse.Statehouse({cluster.endpoints!r}).claim({agent_id!r}, ttl=1)"
    crash = f"import os, statehouse; {claim}.acquire(); os._exit(0)"
    subprocess.run([sys.executable, "-c", crash], check=True)
    text = text_of(browser.wait_for_text("claim expired", f"/agent?id={agent_id}"))
    assert "planner" in text
    assert "unknown" not in text
    assert "claim ended" not in text


def test_an_effect_has_neither_an_unknown_actor_nor_a_lease(browser, client, agent_id):
    client.delete(agent_id, f"effects/{agent_id}/pay", actor="ada")  # The lease then comes first.
    client.effect(agent_id, agent_id, "pay", lambda: "paid")
    key = quote(f"effects/{agent_id}/pay")
    for address in (
        f"/agent?id={agent_id}",
        f"/run?run={agent_id}",
        f"/key?id={agent_id}&key={key}",
    ):
        text = text_of(browser.wait_for_text("paid", address))
        assert ("effect 'pay'" in text, "unknown" in text, "lease" in text) == (True, False, False)


def test_rows_show_the_changed_field_as_replay_does(browser, client, agent_id):
    for status in ("paid", "shipped"):
        client.put(agent_id, "order", {"notes": "x" * 5000, "status": status}, run_id=agent_id)
    for address in (f"/run?run={agent_id}", f"/agent?id={agent_id}"):
        page = html.unescape(browser.wait_for_text("shipped", address))
        assert 'order status: "paid" -> "shipped"' in page
    assert '<span class="added">"shipped"</span>' in page


def test_values_that_begin_alike_are_not_called_unchanged(browser, client, agent_id):
    for status in ("paid", "lost"):
        client.put(agent_id, "order", {"notes": "x" * 70_000, "status": status})
    for address in (f"/agent?id={agent_id}", f"/key?id={agent_id}&key=order"):
        assert "unchanged" not in browser.wait_for_text("too large to compare", address)


def test_earlier_commit_shows_the_state_at_that_time(browser, client, clerk):
    first = next(iter(client.replay(clerk, limit=1))).commit_ts
    page = browser.wait_for_text("<b>1</b> of 3", f"/selection?id={clerk}&at={first}")
    assert "{<i>limit: </i>100}" in page
    assert "decision" not in page


@pytest.mark.parametrize("name", ["..", "a/../b", "a?b#c%2F", "国" * 300, "<script>x</script>"])
def test_names_with_special_characters_are_escaped(browser, client, name):
    client.put(name, "</pre><script>", "<script>", actor="<b>", reason="onerror=", run_id=name)
    client.put(name, "k", 1, actor="recorder", run_id=name)
    for path in ("agent?id", "run?run"):
        page = browser.wait_for_text("onerror=", f"/{path}={quote(name, safe='')}")
        assert "<script>" not in page


def test_unknown_agents_and_points_are_explained(browser):
    assert "has no commits" in browser.get("/agent?id=nobody-here").text
    future_page = browser.get("/agent?id=x&at=999999999")
    assert (future_page.status, "does not exist yet" in future_page.text) == (400, True)
    assert browser.get(f"/find?q={'9' * 5000}").status == 400


def test_unauthenticated_and_cross_origin_requests_are_rejected(browser):
    response = browser.get("/agent?id=a%22b", cookie="")
    assert response.status == 401
    assert '<input type="hidden" name="id" value="a&#34;b">' in response.text
    assert browser.get("/?token=wrong", cookie="").status == 401
    assert browser.get("/", host="evil.example").status == 421
    assert browser.get("/", b"x=1", origin="http://evil.example").status == 403
    assert browser.get("/", b"x=1").status == 403


def test_login_redirect_removes_the_token_and_stays_on_the_site(browser):
    token = browser.address.partition("?")[2]
    response = browser.get(f"//evil.example/?a=1&{token}", cookie="")
    assert (response.status, response.headers["location"]) == (303, "/evil.example/?a=1")
    assert "HttpOnly" in response.headers["set-cookie"]


def test_a_static_file_is_served_whole_without_parsing_its_range(browser):
    whole = browser.get("/static/console.css")
    for ranges in ("bytes=0-9", "nonsense"):
        response = browser.get("/static/console.css", range=ranges)
        assert (response.status, response.text) == (200, whole.text)


def test_content_security_policy_blocks_external_resources(browser):
    headers = browser.get("/").headers
    assert headers["content-security-policy"].startswith("default-src 'none'; script-src 'self'")
    assert headers["x-content-type-options"] == "nosniff"


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/key?id={}&key=policy", "of policy.csv"),
        ("/compare?id={}&a=1", "3 keys differ"),
        ("/runs", "Runs"),
        ("/run?run={}", "decided by hand"),
        ("/cluster", "n1"),
        pytest.param("/cluster", "n3", marks=pytest.mark.network),
        ("/change?do=erase&id={}&key=policy", "cannot be undone"),
    ],
)
def test_each_page_shows_its_content(browser, client, clerk, path, expected):
    client.put(clerk, "note", "closed", run_id=clerk, reason="decided by hand")
    page = browser.wait_for_text(expected, path.format(clerk))
    assert "<h1>" in page


def form(**fields):
    return urlencode(fields).encode()


def test_change_requires_a_reason_and_the_current_version(browser, client, clerk):
    path = f"/change?do=write&id={clerk}&key=policy"
    fields = {"value": '{"limit": 5}', "version": "2", "served_at": client.head().commit_ts}
    origin = {"origin": browser.base}
    assert "a reason is required" in browser.get(path, form(**fields), **origin).text
    stale = browser.get(path, form(**fields | {"reason": "x", "version": "1"}), **origin)
    assert (stale.status, "not as this form showed it" in stale.text) == (409, True)
    assert client.get(clerk, "policy") == {"limit": 1000}
    response = browser.get(path, form(**fields, reason="too high"), **origin)
    assert (response.status, client.get(clerk, "policy")) == (303, {"limit": 5})
    (event,) = client.replay(clerk, last=1)
    assert (event.metadata.actor, event.metadata.reason) == ("grace", "too high")


def test_resubmitted_form_does_not_overwrite_a_newer_version(browser, client, clerk):
    path = f"/change?do=write&id={clerk}&key=policy"
    fields = {"value": '{"limit": 5}', "version": "2", "served_at": client.head().commit_ts}
    client.put(clerk, "policy", {"limit": 7})
    browser.wait_for_text("v3", f"/key?id={clerk}&key=policy")
    repeated = browser.get(path, form(**fields), origin=browser.base).text
    assert 'name="version" value="2"' in repeated
    page = browser.get(path, form(**fields, reason="x"), origin=browser.base).text
    assert "not as this form showed it" in page
    assert 'name="version" value="3"' in page


@pytest.mark.parametrize("action", ["write", "delete"])
def test_form_does_not_change_another_agent_with_the_same_name(browser, client, agent_id, action):
    client.put(f"{agent_id}-draft", "policy", "second")
    client.put(agent_id, "policy", "first")
    path = f"/change?do={action}&id={agent_id}&key=policy"
    browser.wait_for_text("first", f"/key?id={agent_id}&key=policy")

    def submit(page):
        fields = dict(re.findall(r'name="(version|served_at)" value="(\d+)"', page.text))
        return browser.get(path, form(**fields, value="1", reason="x"), origin=browser.base)

    opened = browser.get(path)
    client.remove_agent(agent_id)
    client.fork(f"{agent_id}-draft", agent_id)
    browser.wait_for_text("second", f"/key?id={agent_id}&key=policy")
    rejected = submit(opened)
    assert (rejected.status, client.get(agent_id, "policy")) == (409, "second")
    assert submit(rejected).status == 303


@pytest.mark.parametrize("action", ["restore", "revert"])
def test_rollback_and_revert_require_a_commit(browser, client, clerk, action):
    response = browser.get(f"/change?do={action}&id={clerk}", form(reason="x"), origin=browser.base)
    assert (response.status, "does not specify a commit" in response.text) == (409, True)
    assert client.get(clerk, "policy") == {"limit": 1000}


def test_a_removed_agent_can_be_found_and_erased(browser, client, clerk):
    client.fork(clerk, f"{clerk}/copy")
    client.put(f"{clerk}/copy", "policy", {"limit": 1})
    removed_at = client.remove_agent(clerk)
    browser.wait_for_text(f"do=erase-all&amp;id={clerk}", f"/removed?prefix={clerk}")
    path = f"/change?do=erase-all&id={clerk}"
    preview = browser.get(path).text
    assert "This erases 3 version(s) of 2 key(s)" in preview
    confirmation = form(**fields_in(preview), reason="request 4711")
    assert browser.get(path.replace("-all", ""), confirmation, origin=browser.base).status == 409
    assert browser.get(path, form(reason="no preview"), origin=browser.base).status == 409
    result = browser.get(path, confirmation, origin=browser.base).text
    assert "restore --erased" in result
    assert all(f"{clerk}/copy</a> (fork" in page for page in (preview, result))
    assert client.get_state(clerk, "policy", at=removed_at - 1).erased


def test_merge_asks_to_resolve_conflicts(browser, client, clerk):
    fork = f"{clerk}/retry"
    client.fork(clerk, fork)
    client.put(fork, "policy", {"limit": 1})
    client.put(clerk, "policy", {"limit": 2})
    path = f"/merge?source={quote(fork, safe='')}&target={clerk}"
    origin = {"origin": browser.base}

    def form_choosing_source(page):
        (choice,) = re.findall('name="choose policy" value="(source[^"]*)"', page)
        return form(**fields_in(page), reason="x", **{"choose policy": choice})

    for left, right in ((clerk, fork), (fork, clerk)):
        comparison = browser.get(f"/compare?id={left}&other={right}").text
        assert re.findall(r"> Merge (\S+) into (\S+)… <", comparison) == [(fork, clerk)]

    first = browser.get(path).text
    assert "Conflicts: choose a value" in first
    undecided = form(**fields_in(first), reason="x")
    assert "choose a value for policy" in browser.get(path, undecided, **origin).text

    client.put(clerk, "policy", {"limit": 3})
    rejected = browser.get(path, form_choosing_source(first), **origin)
    assert (rejected.status, "policy has changed since" in rejected.text) == (409, True)
    assert client.get(clerk, "policy") == {"limit": 3}

    assert browser.get(path, form_choosing_source(rejected.text), **origin).status == 303
    assert client.get(clerk, "policy") == {"limit": 1}


def test_values_are_downloads_and_never_rendered(browser, client, agent_id):
    client.put(agent_id, "page", "<script>alert(1)</script>")
    browser.wait_for_text("v1", f"/key?id={agent_id}&key=page")
    response = browser.get(f"/value?id={agent_id}&key=page")
    assert response.headers["content-disposition"].startswith("attachment")
    assert response.headers["content-type"] == "application/octet-stream"


@pytest.mark.parametrize("query", ["", "{}", "run of {}", "commit {commit_ts}", "some prefix"])
def test_search_redirects_to_the_matching_page(browser, client, agent_id, query):
    commit_ts = client.put(agent_id, "k", 1, run_id=f"run of {agent_id}")
    browser.wait_for_text("1 of 1", f"/agent?id={agent_id}")
    text = query.format(agent_id, commit_ts=commit_ts)
    location = browser.get(f"/find?q={quote(text)}").headers["location"]
    assert browser.get(location).status == 200
    pages = {"{}": "/agent", "run of {}": "/run", "commit {commit_ts}": "/agent"}
    assert location.partition("?")[0] == pages.get(query, "/agents" if query else "/")


@pytest.mark.parametrize("action", ["write", "delete"])
def test_managed_keys_cannot_be_edited(browser, client, agent_id, action):
    key = "langgraph/channel//draft/000000"
    with client.begin_transaction() as tx:
        tx.put(agent_id, key, "saved")
        tx.own(agent_id, Ownership("LangGraph thread", ["langgraph/*"]))
    fields = form(value='"edited"', version="1", reason="by hand")
    path = f"/change?do={action}&id={agent_id}&key={quote(key)}"
    assert "part of its LangGraph thread" in browser.get(path, fields, origin=browser.base).text
    assert client.get(agent_id, key) == "saved"
