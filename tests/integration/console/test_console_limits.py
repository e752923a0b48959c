"""The pages of agents and keys say what they leave out, and their links keep their context."""

import html
import re

import pytest

from tests.fixtures import clients, consoles
from tests.helpers.console import get, link_in, text_of

browser = consoles.browser_of_cluster
client = clients.of_cluster


def follow(browser, page, label):
    address = link_in(page, label)
    assert address, f"no link {label!r} in {text_of(page)}"
    response = browser.get(address)
    return get(browser, response.headers["location"] if response.status == 303 else address)


def between(page, start, end):
    return page.partition(start)[2].partition(end)[0]


def write_all(client, agent_id, keys, value=1):
    with client.begin_transaction() as tx:
        for key in keys:
            tx.write(agent_id, key, value)
    return tx.commit_ts


def blamed(page):
    """Return the text beside each field of a key's value."""
    rows = re.findall(r"<th>(\w+)</th>.*?</td>(.*?)</tr>", page, re.DOTALL)
    return {name: text_of(cell) for name, cell in rows}


def test_blame_and_the_value_do_not_depend_on_the_page_of_versions(browser, client, agent_id):
    client.put(agent_id, "policy", {"days": 90, "visits": 0}, actor="alice")
    for visits in range(1, 41):
        client.put(agent_id, "policy", {"days": 90, "visits": visits}, actor="counter")
    first = get(browser, f"/key?id={agent_id}&key=policy")
    second = follow(browser, first, "earlier versions")
    for page in (first, second):
        assert "Value v41" in text_of(page)
        assert [text.split()[0] for text in blamed(page).values()] == ["alice", "counter"]
    assert re.findall(r"<b>v(\d+)</b>", first + second) == [str(n) for n in range(41, 0, -1)]
    assert "visits 10 → 11" in text_of(first)


def test_blame_agrees_with_the_node_across_a_fork_and_a_reused_name(browser, client, agent_id):
    fork = f"{agent_id}-fork"
    client.put(agent_id, "k", {"a": 1, "b": 1}, actor="parent")
    client.fork(agent_id, fork)
    client.put(fork, "k", {"a": 1, "b": 2}, actor="child")
    reused = f"{agent_id}-reused"
    client.put(reused, "k", {"a": 1}, actor="former")
    client.remove_agent(reused)
    client.put(reused, "k", {"a": 1}, actor="present")
    for name in (fork, reused):
        (expected,) = client.blame(name)
        shown = blamed(get(browser, f"/key?id={name}&key=k"))
        assert {field: text.split()[0] for field, text in shown.items()} == {
            field: item.metadata.actor for field, item in expected.fields.items()
        }


def test_an_erased_value_does_not_look_deleted(browser, client, agent_id):
    for key in ("erased", "deleted", "replaced"):
        client.put(agent_id, key, {"a": 1})
    client.erase(agent_id, key="erased", reason="asked")
    client.delete(agent_id, "deleted")
    replaced_ts = client.put(agent_id, "replaced", {"a": 1}, actor="rewriter")
    client.erase(agent_id, key="replaced", before=replaced_ts, reason="asked")
    erased, deleted, replaced = (
        get(browser, f"/key?id={agent_id}&key={key}") for key in ("erased", "deleted", "replaced")
    )
    assert "Erased. It cannot be restored." in erased
    assert ("Deleted." in erased, "nothing" in erased) == (False, False)
    assert ("Deleted." in deleted, "rased" in deleted) == (True, False)
    assert "<em>erased</em>" in replaced
    assert blamed(replaced) == {"a": "unchanged since v2 or earlier"}


def test_all_reads_of_a_commit_can_be_listed(browser, client, agent_id):
    keys = [f"input-{number:02}" for number in range(17)]
    write_all(client, agent_id, keys)
    client.transact(lambda tx: tx.write(agent_id, "sum", sum(tx.get(agent_id, k) for k in keys)))
    page = follow(browser, get(browser, f"/agent?id={agent_id}"), "and 1 more read")
    assert re.findall(r">(input-\d+)<", between(page, "What it read", "Current state")) == keys


@pytest.mark.parametrize(("groups", "fields"), [(100, 6), (41, 5), (1, 201), (45, 201), (201, 0)])
def test_every_key_of_the_state_can_be_reached(browser, client, agent_id, groups, fields):
    names = [f"g{number:03}" for number in range(groups)]
    for name in names if fields else ():
        write_all(client, agent_id, [f"{name}/{field:03}" for field in range(fields)])
    if not fields:
        write_all(client, agent_id, names)
    seen, address = [], f"/agent?id={agent_id}"
    while address:
        state = get(browser, address).partition('<table class="state">')[2]
        seen += re.findall(r">(g\d+)/?</a>", state)
        assert seen, "a link led to no keys"
        address = link_in(state, "and more keys")
    assert sorted(set(seen)) == names


def test_the_log_counts_the_commits_on_both_sides(browser, client, agent_id):
    commits = [client.put(agent_id, "count", number) for number in range(123)]
    page = get(browser, f"/agent?id={agent_id}&at={commits[60]}")
    assert f'data-at="{commits[0]}"' in follow(browser, page, "and 1 earlier commit")
    assert f'data-at="{commits[-1]}"' in follow(browser, page, "and 2 later commits")


def test_all_forks_and_labels_can_be_listed(browser, client, agent_id):
    for number in range(40):
        client.put(agent_id, "count", number)
        client.labels.set(agent_id, f"mark-{number}-")
    for number in range(4):
        client.fork(agent_id, f"{agent_id}-{number}")
    page = get(browser, f"/agent?id={agent_id}")
    assert follow(browser, page, "and 1 earlier fork").count("Compare or merge with") == 4

    def flagged(page):
        return set(re.findall(r"mark-\d+-", between(page, 'data-part="timeline"', "unflagged")))

    label = f"and {40 - len(flagged(page))} earlier label"
    assert len(flagged(follow(browser, page, label))) == 40


def test_a_long_run_has_its_whole_duration_and_all_its_commits(browser, client, agent_id):
    for number in range(201):
        client.put(f"{agent_id}-{number % 13}", "k", 1, run_id=agent_id, reason=f"step-{number}")
    first, *_, last = client.replay("", run_id=agent_id)
    page = get(browser, f"/run?run={agent_id}")
    earlier = follow(browser, page, "earlier commits")
    for shown in (page, earlier):
        assert re.findall(r'datetime="([^"]*)"', between(shown, "<h1>", "</div>")) == [
            event.committed_at.isoformat(timespec="milliseconds") for event in (first, last)
        ]
    rows = between(page, "<tbody", "</tbody>") + between(earlier, "<tbody", "</tbody>")
    assert re.findall(r"step-(\d+)", rows) == [str(number) for number in range(200, -1, -1)]
    assert follow(browser, page, "and 1 more agent").count('class="baseline"') == 13


def test_a_comparison_and_a_search_lead_to_the_rest(browser, client, agent_id):
    start = client.put(agent_id, "start", 1)
    write_all(client, agent_id, [f"k{number:03}" for number in range(201)], "apple")
    page = get(browser, f"/compare?id={agent_id}&a={start}")
    assert re.findall(r">(k\d+)<", follow(browser, page, "and 1 more key")) == ["k200"]
    page = get(browser, f"/search?id={agent_id}&q=apple")
    assert len(re.findall(r">k\d+<", follow(browser, page, "more records"))) == 100


def test_compare_tells_a_mistyped_id_from_an_empty_agent(browser, client, agent_id):
    client.put(agent_id, "k", 1)
    client.delete(agent_id, "k")
    assert "No differences" in get(browser, f"/compare?id={agent_id}&a=1")
    for query in (f"id={agent_id}&other=typo", f"id=typo&other={agent_id}", "id=typo&other=tpyo"):
        response = browser.get(f"/compare?{query}")
        assert (response.status, "not found" in response.text) == (404, True)


def test_links_to_keys_keep_the_point_in_time(browser, client, agent_id):
    a, b, _ = (client.put(agent_id, "fruit", name) for name in ("apple", "pear", "plum"))
    for path in (f"/compare?id={agent_id}&a={a}&b={b}", f"/search?id={agent_id}&q=apple&at={a}"):
        page = follow(browser, get(browser, path), ">fruit<")
        assert ("apple" in page, "plum" in page) == (True, False)


def test_links_to_reads_and_causes_keep_their_namespace_and_commit(browser, client, agent_id):
    other = client.with_options(namespace=agent_id)
    cause = other.put(agent_id, "price", "as-read", reason="priced-elsewhere")
    client.put(agent_id, "price", "namesake")
    with client.begin_transaction(reason="ordered", caused_by=[cause]) as tx:
        tx.write(agent_id, "order", bool(tx.get(agent_id, "price", namespace=agent_id)))
    other.put(agent_id, "price", "changed-later")
    page = get(browser, f"/agent?id={agent_id}")
    reads = between(page, "What it read", "Current state")
    value = between(follow(browser, reads, ">price<"), "<pre", "</pre>")
    assert "as-read" in value
    provenance = between(get(browser, f"/key?id={agent_id}&key=order"), "provenance", "</ol>")
    for source, label, reason in (
        (reads, "priced-elsewhere", "priced-elsewhere"),
        (page.partition("caused by")[2], f"commit {cause}", "priced-elsewhere"),
        (provenance, "priced-elsewhere", "priced-elsewhere"),
        (provenance, "ordered", "ordered"),
    ):
        assert reason in between(follow(browser, source, label), 'class="headline"', "</p>")


def test_a_folder_whose_memories_are_deleted_can_be_erased(browser, client, agent_id):
    bot = client.with_options(namespace=agent_id)
    bot.put("store/memories", "ada/:card", {"text": "4111"})
    bot.delete("store/memories", "ada/:card")
    browser.wait_for_text("Erase…", f"/memories?ns={agent_id}&in=memories/ada")


def test_the_namespace_switcher_keeps_the_filter_but_not_the_page(browser, client, agent_id):
    client.put(agent_id, "k", 1)
    client.with_options(namespace=agent_id).put("a", "k", 1)
    for path, expected in (
        ("/threads?where=a%3D1&where=b%3D2&count=1", "/threads?where=a%3D1&where=b%3D2&"),
        ("/agents?prefix=a&before=9", "/agents?prefix=a&"),
        ("/memories?in=faq&prefix=a", "/memories?prefix=a&"),
        (f"/key?id={agent_id}&key=k", "/?"),
    ):
        link = html.escape(f"{expected}ns={agent_id}")
        browser.wait_for_text(f'href="{link}"', f"{path}&all=namespaces")


def test_provenance_leads_to_the_commits_beyond_its_depth(browser, client, agent_id):
    client.put(agent_id, "k0", "the source")
    for number in range(1, 4):
        with client.begin_transaction(reason=f"copy {number}") as tx:
            tx.write(agent_id, f"k{number}", tx.get(agent_id, f"k{number - 1}"))
    with client.begin_transaction() as tx:
        tx.write(agent_id, "last", tx.get(agent_id, "k3"))
    page = get(browser, f"/key?id={agent_id}&key=last")
    assert ("copy 2" in page, "copy 1" in page) == (True, False)
    page = follow(browser, page, "and 2 earlier commits")
    assert "k0" in follow(browser, page, "copy 1")


def test_a_rollback_leads_to_the_fields_that_it_does_not_list(browser, client, agent_id):
    at, _ = (client.put(agent_id, "k", dict.fromkeys("abcd", value)) for value in (1, 2))
    page = get(browser, f"/change?do=restore&id={agent_id}&at={at}")
    assert "<i>d</i>" not in page
    assert "d 1 a 2 b 2 c 2 d 2" in text_of(follow(browser, page, "and 1 more field"))


def test_the_log_counts_the_changes_of_a_bulk_commit_that_it_does_not_download(
    browser, client, agent_id
):
    keys = [f"row/{number:03}" for number in range(300)]
    write_all(client, agent_id, keys)
    write_all(client, agent_id, keys, value=2)
    client.put(agent_id, "done", True)
    log = text_of(between(get(browser, f"/agent?id={agent_id}"), '<ol class="log"', "</ol>"))
    assert log.count("wrote row/000 and 299 more") == 2
    assert log.count("296 more changes") == 2
    assert set(re.findall(r"row/\d+", log)) == set(keys[:4])
