"""The pages of an agent's history show what was read and written, at the point that was asked."""

import re
from urllib.parse import urlencode

import pytest

from statehouse import Statehouse
from tests.fixtures import consoles, nodes
from tests.helpers.console import fields_in, get, link_in, submit, text_of

statehouse_server = nodes.server
browser = consoles.browser


@pytest.fixture
def client(statehouse_server):
    with Statehouse(statehouse_server.url) as client:
        yield client


def test_a_read_shows_the_value_that_was_read(browser, client, agent_id):
    for key, value in (("limit", 100), ("limit", 100), ("gone", 1)):
        client.put(agent_id, key, value)
    client.delete(agent_id, "gone")
    with client.begin_transaction() as tx:
        tx.write(agent_id, "decision", [tx.get(agent_id, key) for key in ("limit", "gone")])
        tx.delete(agent_id, "absent")
    text = text_of(get(browser, f"/agent?id={agent_id}"))
    assert "limit v2 100 " in text.partition("What it read")[2].partition("Current state")[0]
    assert "gone v2 (deleted)" in text
    assert "+ nothing" not in text


@pytest.mark.parametrize(
    "bounds", [{"after": "b", "limit": 2}, {"reverse": True, "limit": 2}, {"after": "d"}]
)
def test_a_scans_link_lists_the_keys_that_it_covered(browser, client, agent_id, bounds):
    with client.begin_transaction() as tx:
        for key in "abcdef":
            tx.write(agent_id, key, 1)
    with client.begin_transaction() as tx:
        keys = [row.key for row in tx.scan_prefix(agent_id, "", **bounds)]
        tx.write(agent_id, "seen", keys)
    listed = get(browser, link_in(get(browser, f"/agent?id={agent_id}"), "scanned"))
    assert re.findall(r"&amp;key=(\w+)", listed) == keys


def test_at_takes_a_label_or_a_time_and_refuses_anything_else(browser, client, agent_id):
    at = client.put(agent_id, "k", "earlier")
    client.labels.set(agent_id, "good", at)
    time = client.get_state(agent_id, "k").committed_at.isoformat()
    client.put(agent_id, "k", "current")
    for path in ("/key?key=k&", "/agent?", "/search?raw=1&"):
        for point in ("good", time):
            response = browser.get(path + urlencode({"id": agent_id, "at": point}))
            page = (
                get(browser, response.headers["location"])
                if response.status == 303
                else response.text
            )
            shown = text_of(page).rpartition("State at this point")[2]
            assert ('"earlier"' in shown, '"current"' in shown) == (True, False)
        assert browser.get(f"{path}id={agent_id}&at=unknown").status == 404
    assert "earlier" in get(browser, "/compare?" + urlencode({"id": agent_id, "a": time}))
    refusal = submit(browser, f"/change?do=fork&id={agent_id}&at=good", name=f"{agent_id}-fork")
    assert (refusal.status, client.list_agents(prefix=agent_id)) == (400, [agent_id])


def test_a_rollback_that_leaves_out_its_only_key_says_so(browser, client, agent_id):
    at = client.put(agent_id, "k", 1)
    client.put(agent_id, "k", 2)
    address = f"/change?do=restore&id={agent_id}&at={at}"
    response = submit(browser, address, **fields_in(get(browser, address)), leave='["k"]')
    assert "nothing was written" in response.text


def test_an_agent_has_commits_also_at_a_point_before_its_first(browser, client, agent_id):
    at = client.put(f"other-{agent_id}", "k", 1)
    client.put(agent_id, "k", 1)
    assert f"had no commits at commit {at}" in text_of(
        get(browser, f"/agent?id={agent_id}&at={at}")
    )


def test_the_search_box_finds_a_name_that_begins_with_a_space(browser, client, agent_id):
    client.put(f" {agent_id}", "k", 1)
    assert browser.get(f"/find?q=+{agent_id}").headers["location"] == f"/agent?id=+{agent_id}"
