"""`find_threads` on threads that `tag_thread` tagged, as another package's integration would."""

from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations import find_threads, tag_thread
from statehouse.conversations._threads import threads

from statehouse import InvalidRequestError, Statehouse
from tests.fixtures import nodes

START = datetime(2024, 1, 1, tzinfo=UTC)


server = nodes.server


@pytest.fixture
def client(server):
    with Statehouse(server.url, f"test-{uuid4()}") as client:
        yield client


def tag(client, agent_id, **fields):
    with client.begin_transaction() as tx:
        tag_thread(tx, agent_id, "own", **fields)


def ids(client, **filters):
    return [thread.thread_id for thread in find_threads(client, **filters)]


def test_a_page_checks_only_its_own_threads_of_a_large_commit(client, monkeypatch):
    names = [f"t{number:02}" for number in range(60)]
    with client.begin_transaction() as tx:
        for name in names:
            tag_thread(tx, name, "own")
    checked, decoder_of = [], threads.decoder_of
    monkeypatch.setattr(
        threads, "decoder_of", lambda name: checked.append(name) or decoder_of(name)
    )
    first = find_threads(client, limit=5)
    second = find_threads(client, limit=5, cursor=first[-1].cursor)
    assert [thread.agent_id for thread in first + second] == names[:-11:-1]
    assert len(checked) == 10


def test_the_count_is_that_of_the_planted_threads(client, monkeypatch):
    with client.begin_transaction() as tx:
        for number in range(12):
            tx.set_attributes(f"newer, but no thread {number}", {"plan": "0"})
            tag_thread(
                tx,
                f"t{number}",
                "own" if number < 9 else "other",
                metadata={"plan": number % 2, "request_id": number % 3},
                tags=["vip"] if number < 2 else [],
                status="waiting" if number == 0 else None,
                last_activity=START + timedelta(days=number),
            )
    client.remove_agent("t11")

    def count(limit=100, **filters):
        return threads.count_threads(client, limit=limit, **filters)

    with monkeypatch.context() as patch:
        patch.setattr(threads, "find_threads", lambda *_, **__: pytest.fail("threads were built"))
        assert (count(), count(limit=5), count(limit=11)) == (11, 5, 11)
        assert count(framework="other") == 2
        assert (count(metadata={"plan": 0}), count(metadata={"plan": 0}, tags=["vip"])) == (6, 1)
        assert count(since=START + timedelta(days=2), until=START + timedelta(days=5)) == 3
        assert count(tags=["nobody's"]) == 0
    assert (count(metadata={"request_id": 0}), count(status="waiting")) == (4, 1)
    tag(client, "overflowed", metadata={f"name{number}": 1 for number in range(40)} | {"plan": 0})
    assert (count(), count(metadata={"plan": 0})) == (12, 7)


def test_the_count_follows_forks_removals_and_erasures(client):
    def counts():
        every = threads.count_threads(client, limit=9)
        assert every == len(ids(client))
        return every, threads.count_threads(client, limit=9, metadata={"user_id": "ada"})

    for name in ("forked", "removed", "erased"):
        tag(client, name, metadata={"user_id": "ada"})
    client.fork("forked", "fork")
    assert counts() == (4, 4)
    client.remove_agent("removed")
    client.erase("erased", everything=True)
    assert counts() == (2, 2)
    tag(client, "removed", metadata={"user_id": "ben"})
    client.erase("forked", everything=True)
    assert counts() == (1, 0)


def test_pages_are_filtered_and_ordered_across_ties_and_overflow(client):
    many = {f"name{number}": number for number in range(40)}
    with client.begin_transaction() as tx:
        tx.set_attributes("not a thread", {"plan": "0"})
        for number in range(30):
            tag_thread(
                tx,
                f"t{number:02}",
                "own",
                metadata=(many if number % 5 == 0 else {}) | {"plan": number % 2},
                last_activity=START + timedelta(days=number // 7),
            )
    paged, cursor = [], None
    while page := find_threads(client, metadata={"plan": 0}, limit=2, cursor=cursor):
        paged, cursor = paged + [thread.thread_id for thread in page], page[-1].cursor
    assert paged == [f"t{number:02}" for number in range(28, -1, -2)]
    second_day = {"since": START + timedelta(days=1), "until": START + timedelta(days=2)}
    assert ids(client, **second_day) == [f"t{number:02}" for number in range(13, 6, -1)]
    assert ids(client, framework="another") == []


def test_a_status_alone_keeps_the_metadata_and_new_metadata_replaces_its_names(client):
    metadata = {"user_id": "ada", "request_id": "r1", "framework": "mine", "nested": {}, "": "\n"}
    tag(client, "t", metadata=metadata, tags=["vip"])
    tag(client, "t", status="waiting")
    del metadata["nested"]
    (thread,) = find_threads(client, metadata=metadata, tags=["vip"], status="waiting")
    assert thread.to_dict()["metadata"] == {name: [value] for name, value in metadata.items()}
    assert thread.framework == "own"
    tag(client, "t", metadata={"user_id": "bob"})
    assert ids(client, metadata={"user_id": "ada"}) == ids(client, status="waiting") == []
    assert ids(client, metadata={"user_id": "bob", "request_id": "r1"}, tags=["vip"]) == ["t"]


@pytest.mark.parametrize(
    "filters",
    [
        {"status": "running"},
        {"tags": "vip"},
        {"metadata": {"user_id": None}},
        {"since": START.replace(tzinfo=None)},
        {"cursor": "é"},
        {"limit": 0},
    ],
)
def test_malformed_filters_are_rejected(client, filters):
    with pytest.raises(InvalidRequestError):
        find_threads(client, **filters)


@for_both_clients
async def scan(client, *words, **filters):
    """Returns the threads that may have the words, and how many were searched."""
    items = [item async for item in threads.scan_threads(client, words, **filters)]
    return [item.thread for item in items if item.thread], items[-1].searched


def test_a_scan_has_the_order_and_cursors_of_the_listing_across_ties_and_overflow(client):
    many = {f"name{number}": number for number in range(40)}
    with client.begin_transaction() as tx:
        tx.set_attributes("zebra, but no thread", {"plan": "0"})
        for number in range(110):
            metadata = (many if number % 15 == 1 else {}) | {"plan": number % 2}
            last_activity = START + timedelta(days=number // 7)
            tag_thread(tx, f"t{number}", "own", metadata=metadata, last_activity=last_activity)
            tx.put(f"t{number}", "text", "a zebra" if number % 3 else "a horse")
    for filters in ({}, {"metadata": {"plan": 0}}, {"until": START + timedelta(days=2)}):
        listed = find_threads(client, **filters)
        planted = [thread for thread in listed if int(thread.agent_id[1:]) % 3]
        assert scan(client, **filters) == (listed, len(listed))
        assert scan(client, "zebra", **filters) == (planted, len(listed))
        assert scan(client, "zebra", cursor=planted[2].cursor, **filters)[0] == planted[3:]
