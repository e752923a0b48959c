"""`find_threads` on threads that `tag_thread` tagged, as another package's integration would."""

from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
from statehouse.conversations import find_threads, tag_thread
from statehouse.testing import Server

from statehouse import InvalidRequestError, Statehouse

START = datetime(2024, 1, 1, tzinfo=UTC)


@pytest.fixture(scope="module")
def server():
    with Server() as server:
        yield server


@pytest.fixture
def client(server):
    with Statehouse(server.url, f"test-{uuid4()}") as client:
        yield client


def tag(client, agent_id, **fields):
    with client.begin_transaction() as tx:
        tag_thread(tx, agent_id, "own", **fields)


def ids(client, **filters):
    return [thread.thread_id for thread in find_threads(client, **filters)]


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
