"""`find_text`: the node's search of everything that it stores."""

import asyncio
import os

import pytest
from statehouse._client.session.session import Session
from statehouse.limits import PART_BYTES_MAX
from statehouse.models import Attached
from statehouse.testing import LocalCluster

from statehouse import AsyncStatehouse, InvalidRequestError, Statehouse
from tests.fixtures import clients, nodes

EMAIL = "ann@example.com"


server = nodes.server
client = clients.of_server_in_new_namespace


def matches(client, texts=EMAIL, **options):
    return [match for page in client.find_text(texts, **options) for match in page.matches]


def places(client, **options):
    return [(match.agent_id, match.key, match.place) for match in matches(client, **options)]


def test_only_history_has_replaced_deleted_and_removed_values(client):
    for key in ("kept", "replaced", "deleted"):
        client.put("a", key, {"to": EMAIL.upper()})
    client.put("a", "replaced", "555 0100")
    client.delete("a", "deleted")
    client.put("removed", "k", EMAIL)
    client.remove_agent("removed")
    client.put("removed", "other", 1)
    client.with_options(namespace=f"{client.namespace}2").put("a", "k", EMAIL, reason=EMAIL)
    assert places(client) == [("a", "kept", "value")]
    found = matches(client, [EMAIL, "5550100"], history=True)
    assert [(row.agent_id, row.key, row.version, row.texts, row.is_current) for row in found] == [
        ("a", "deleted", 1, (0,), False),
        ("a", "kept", 1, (0,), True),
        ("a", "replaced", 2, (1,), True),
        ("a", "replaced", 1, (0,), False),
        ("removed", "k", 1, (0,), False),
    ]
    assert places(client, history=True, prefix="rem") == [("removed", "k", "value")]
    assert places(client, history=True, agent_ids=["removed"]) == [("removed", "k", "value")]
    assert places(client, history=True, agent_ids=["a", "rem"], prefix="rem") == []


def test_erasure_leaves_names_labels_and_metadata(client):
    client.put(EMAIL, "k", 1)
    for value in (1, Attached(2, EMAIL.encode())):
        client.put("a", "users/ann%40example.com", value)
    client.set_attributes("a", {"email": EMAIL})
    client.labels.set("a", EMAIL)
    client.put("b", "k", 1, reason=f"asked by {EMAIL}")
    with client.begin_transaction() as tx:
        tx.require("b", EMAIL, version=0)
        tx.write("c", "k", 1)
    erasable = {("a", "", "attributes"), ("a", "users/ann%40example.com", "attachment")}
    remaining = [
        ("a", f"label {EMAIL}", "record"),
        ("a", "users/ann%40example.com", "key"),
        (EMAIL, "", "agent"),
        ("b", "", "commit"),
        ("c", "", "commit"),
    ]
    assert set(places(client, history=True)) == {*erasable, *remaining}
    assert places(client, history=True, commits=False, prefix="b") == []
    client.erase("a", everything=True, timeout=0)
    assert places(client, history=True) == remaining


def test_commit_is_found_by_an_extra_in_each_agent_that_it_wrote(client):
    for thread_id in ("1", "12"):
        with client.begin_transaction(extra={"thread_id": thread_id}) as tx:
            tx.write(f"a{thread_id}", "k", 1)
            tx.write(f"b{thread_id}", "k", 1)
    assert [row.agent_id for row in matches(client, "thread_id=1;", history=True)] == ["a1", "b1"]


def test_fork_has_what_it_inherited_until_it_erases_it(client):
    client.put("parent", "k", EMAIL)
    client.fork("parent", "fork")
    client.put("parent", "k", "replaced")
    client.put("parent", "later", EMAIL)
    found = [(row.agent_id, row.key, row.is_inherited) for row in matches(client)]
    assert found == [("fork", "k", True), ("parent", "later", False)]
    client.erase("fork", everything=True, timeout=0)
    assert {row.agent_id for row in matches(client, history=True)} == {"parent"}


def test_text_is_found_across_parts_and_across_numbered_keys(client):
    start, end = EMAIL[:5].encode(), EMAIL[5:].encode()
    client.put("a", "large", b"." * (4 * PART_BYTES_MAX - len(start)) + start + end)
    client.put("a", "chunk/009", b"Write to " + start)
    client.fork("a", "b")
    client.put("b", "chunk/010", end)
    client.put("b", "chunk/011", b", please")
    assert [row[:2] for row in places(client)] == [
        ("a", "large"),
        ("b", "chunk/010"),
        ("b", "large"),
    ]


def test_encrypted_values_are_listed(client):
    client.put("a", "plain", b"nothing to hide in these bytes")
    client.put("a", "secret", os.urandom(4096))
    (page,) = [page for page in client.find_text(EMAIL) if page.searched]
    assert [(row.key, row.reason) for row in page.unsearchable] == [("secret", "opaque")]
    assert (page.matches, page.searched, page.is_limited) == ((), 2, False)


def test_cursor_continues_at_the_same_commit(server, client):
    with client.begin_transaction() as tx:
        for number in range(1000):
            tx.write("a", f"k{number:04}", EMAIL)
    first = next(page for page in client.find_text(EMAIL) if page.matches)
    client.put("b", "later", EMAIL)

    async def rest():
        async with AsyncStatehouse(server.url, namespace=client.namespace) as other:
            pages = other.find_text(EMAIL, cursor=first.cursor)
            return [match async for page in pages for match in page.matches]

    assert len(first.matches) < 1000
    assert [row.key for row in (*first.matches, *asyncio.run(rest()))] == client.list_keys("a")


@pytest.mark.parametrize(
    "arguments",
    [
        {"texts": []},
        {"texts": [EMAIL, " \n"]},
        {"texts": [EMAIL] * 33},
        {"texts": EMAIL * 100},
        {"texts": f"{EMAIL}\ud800"},
        {"texts": [EMAIL.encode()]},
        {"texts": EMAIL, "cursor": "zz"},
        {"texts": EMAIL, "cursor": "91ff"},
        *({"texts": EMAIL, "agent_ids": ids} for ids in ([], "a", 1, [1], [""], ["a"] * 1025)),
    ],
)
def test_invalid_search_is_rejected_without_quoting_the_text(client, arguments):
    with pytest.raises(InvalidRequestError) as raised:
        list(client.find_text(**arguments))
    assert EMAIL not in str(raised.value)


@pytest.mark.slow
def test_a_follower_searches_even_for_a_client_that_knows_only_the_leader(monkeypatch):
    addresses, stream = [], Session.stream

    def recording(session, name, address, *arguments):
        addresses.append(address)
        return stream(session, name, address, *arguments)

    monkeypatch.setattr(Session, "stream", recording)
    with LocalCluster() as cluster:
        leader = cluster.node(cluster.leader())
        with Statehouse(leader.client_address) as client:
            client.put("a", "k", EMAIL)
            assert places(client, prefer_follower=True) == [("a", "k", "value")]
            (asked,) = [node for node in cluster.nodes if node.client_address == addresses[-1]]
            cluster.kill(asked.number)
            client.put("b", "k", EMAIL)
            assert len(places(client, prefer_follower=True)) == 2
            with client.begin_transaction() as tx:
                for number in range(100):
                    tx.set_attributes(f"thread-{number}", {"email": EMAIL})
            assert (
                sum(len(page.agents) for page in client.tooling.find_agents_with_text(EMAIL)) == 100
            )
            assert leader.client_address not in addresses
