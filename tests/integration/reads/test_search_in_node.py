"""A search that the node ranks, and when the client builds an index instead."""

import asyncio
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from random import Random

import numpy as np
import pytest
from statehouse._client.calls import selection
from statehouse._client.calls.search import search_index
from statehouse.errors import PermissionDeniedError
from statehouse.models import Embedded, Grant

from statehouse import AsyncStatehouse, Embedder
from tests.helpers.secure_cluster import SecureCluster

COUNT, DIMS = 400, 8
TEXTS = {f"k{number}": f"text {number}" for number in range(COUNT)}


def embed(texts):
    randoms = map(Random, texts)
    return [[random.uniform(-1, 1) for _ in range(DIMS)] for random in randoms]


EMBEDDER = Embedder(embed, model="test", dims=DIMS)
SEMANTIC = {"embedder": EMBEDDER, "mode": "semantic"}


def best(texts, limit=10):
    """The keys that numpy finds with the model's own floats."""
    matrix = np.array(embed(texts.values()))
    scores = matrix @ embed(["query"])[0] / np.linalg.norm(matrix, axis=1)
    return [list(texts)[row] for row in np.argsort(-scores)[:limit]]


def fill(client, agent_id, texts=TEXTS, embedder=EMBEDDER):
    with client.begin_transaction() as tx:
        for key, value in zip(texts, embedder.embed_many(texts.values()), strict=True):
            tx.put(agent_id, key, value)
    return tx.commit_ts


def found(client, agent_id, **options):
    return [hit.key for hit in client.search(agent_id, "query", **SEMANTIC | options)]


def own_text(record):
    return [record.value]


@pytest.fixture
def client(cluster, agent_id):
    with cluster.client() as client:
        fill(client, agent_id)
        yield client


@pytest.fixture
def builds(monkeypatch):
    """The commits for which an index was built from a scan."""
    commits, create = [], search_index.SharedIndex

    def counting(index, since, through, head):
        commits.append(through)
        return create(index, since, through, head)

    monkeypatch.setattr(search_index, "SharedIndex", counting)
    return commits


@pytest.fixture
def read_keys(monkeypatch):
    """The keys that were read in a further call."""
    keys, read = [], selection.read_records

    def counting(session, request, names, at):
        keys.extend(key for _, key in names)
        return read(session, request, names, at)

    monkeypatch.setattr(selection, "read_records", counting)
    return keys


def test_a_search_receives_its_hits_with_the_ranking(client, agent_id, builds, read_keys):
    results = [client.search(agent_id, "query", **SEMANTIC) for _ in range(5)]
    assert (builds, read_keys) == ([], [])
    assert all(hits == results[0] for hits in results)
    assert [hit.key for hit in results[0]] == best(TEXTS)
    assert results[0][0].record.embedding == EMBEDDER.embed(results[0][0].value).embedding


@pytest.mark.parametrize(
    "query", ["text 7", "K39", "", "?", "\ud83d text", "text " * 20_000, "us text a", "US text"]
)
def test_the_nodes_keywords_equal_those_of_an_index(client, agent_id, query):
    client.put(agent_id, "name", "US text A, and a text for us")
    hits = client.search(agent_id, query)
    assert hits == client.search(agent_id, query, where=lambda _: True)


ORDERS = {
    "a": {"text": "text", "price": Decimal("9.50"), "day": date(2026, 3, 1), "tags": ["gift"]},
    "b": {"text": "text", "price": 100, "day": date(2026, 4, 1), "to": {"city": "Porto"}},
    "c": {"text": "text", "price": None, "to": {}},
    "d": "text",
    "e": b'{"price": 100}',
}


@pytest.mark.parametrize("mode", ["keyword", "semantic", "hybrid"])
def test_conditions_select_what_they_do_in_a_query(client, agent_id, builds, mode):
    embedding = EMBEDDER.embed("text").embedding
    for key, value in ORDERS.items():
        client.put(agent_id, f"text/{key}", Embedded(value, embedding))
    search = partial(client.search, agent_id, "text", embedder=EMBEDDER, mode=mode)
    for where, expected in [
        ({"price": {"$gt": 10}}, "b"),
        ({"price": 9.5}, "a"),
        ({"day": {"$gte": date(2026, 3, 1), "$lt": datetime(2026, 4, 1, tzinfo=UTC)}}, "a"),
        ({"to.city": {"$in": ("Porto", "Faro")}}, "b"),
        ({"to": {}}, "c"),
        ({"tags": {"$contains": "gift"}}, "a"),
        ({"price": {"$exists": True}}, "abc"),
        ({"value": "text"}, "d"),
    ]:
        keys = [f"text/{key}" for key in expected]
        assert [row.key for row in client.query(agent_id, where=where)] == keys
        unfiltered = search(limit=COUNT + len(ORDERS))
        assert search(where=where, limit=3) == [hit for hit in unfiltered if hit.key in keys]
    assert search(where={}) == search()
    assert len(builds) == (mode == "hybrid")


def test_the_asyncio_client_takes_conditions(client, agent_id, builds):
    for key, value in ORDERS.items():
        client.put(agent_id, f"text/{key}", value)
    where = {"price": {"$gt": 10}}

    async def search():
        async with AsyncStatehouse(",".join(client._config.endpoints)) as other:
            hits = await other.search(agent_id, "text", where=where, limit=1)
            assert ([hit.key for hit in hits], builds) == (["text/b"], [])
            async with other.begin_transaction() as tx:
                (hit,) = await tx.search(agent_id, "text", where=where)
                assert hit.key == "text/b"
                tx.put(agent_id, "text/b", {"price": 1})
                assert await tx.search(agent_id, "text", where=where) == []

    asyncio.run(search())


def test_conditions_that_the_node_does_not_take_still_hold(client, agent_id):
    many = {f"absent{number}": None for number in range(20)} | {"value": "text 399"}
    assert [hit.key for hit in client.search(agent_id, "text", where=many)] == ["k399"]


def test_keywords_need_an_index_only_for_a_large_value(client, agent_id, builds):
    assert (client.search(agent_id, "text 7")[0].key, builds) == ("k7", [])
    client.put(agent_id, "large", "x " * 100_000 + "needle")
    assert [hit.key for hit in client.search(agent_id, "needle")] == ["large"]
    assert len(builds) == 1


@pytest.mark.parametrize("limit", [0, 1, 300, 1024, 1025])
def test_any_limit(client, agent_id, limit):
    assert set(found(client, agent_id, limit=limit)) == set(best(TEXTS, limit))


def test_the_node_ranks_a_state_before_the_index(client, agent_id, builds):
    before = client.head().commit_ts
    fill(client, agent_id, {"new": "query"})
    assert found(client, agent_id, limit=2000)[0] == "new"
    assert found(client, agent_id, at=before) == best(TEXTS)
    assert len(builds) == 1


def test_a_function_that_rejects_all_candidates_gets_an_index(client, agent_id, builds):
    ranking = best(TEXTS, COUNT)
    assert found(client, agent_id, where=lambda r: r.key in ranking[100:]) == ranking[100:110]
    assert builds == []
    assert found(client, agent_id, where=lambda r: r.key == ranking[-1]) == ranking[-1:]


def test_a_missing_vector_does_not_displace_a_better_unread_record(client, agent_id, builds):
    bare = {f"bare{number}": f"bare {number}" for number in range(20)}
    for key, text in bare.items():
        client.put(agent_id, key, text)
    rejected = best(TEXTS)
    options = {"embed_missing": own_text, "where": lambda record: record.key not in rejected}

    expected = [key for key in best(TEXTS | bare, 30) if key not in rejected][:10]
    assert (found(client, agent_id, **options), builds) == (expected, [])


def test_more_missing_vectors_than_the_node_lists_are_all_embedded(client, agent_id):
    with client.begin_transaction() as tx:
        for number in range(300):
            tx.put(agent_id, f"bare{number:03}", "query" if number == 299 else "other")
    assert found(client, agent_id, embed_missing=own_text, limit=1) == ["bare299"]


def test_the_same_model_under_another_name_needs_no_index(client, agent_id, builds, caplog):
    renamed = Embedder(embed, model="renamed", dims=DIMS)
    assert (found(client, agent_id, embedder=renamed), builds) == (best(TEXTS), [])
    assert "cannot find" not in caplog.text


def test_another_models_records_are_counted_in_the_warning(client, agent_id, builds, caplog):
    other = Embedder(lambda texts: [row[::-1] for row in embed(texts)], model="other", dims=DIMS)
    fill(client, agent_id, {"own": "text"}, other)
    assert (found(client, agent_id, embedder=other), builds) == (["own"], [])
    assert f"cannot find {COUNT} record(s)" in caplog.text


def test_a_hit_that_is_erased_after_the_ranking_is_replaced(cluster, client, agent_id, monkeypatch):
    ranking, read = best(TEXTS, 21), selection.read_records

    def erase_and_read(session, request, names, at):
        if names:
            monkeypatch.undo()
            with cluster.client() as eraser:
                eraser.erase(agent_id, key=ranking[10])
        return read(session, request, names, at)

    monkeypatch.setattr(selection, "read_records", erase_and_read)
    assert found(client, agent_id, where=lambda r: r.key not in ranking[:10]) == ranking[11:]


def test_the_asyncio_client_with_verified_reads_from_followers(client, agent_id, builds):
    async def search():
        url = ",".join(client._config.endpoints)
        async with AsyncStatehouse(url, follower_reads=True) as other:
            await other.put(agent_id, "k0", EMBEDDER.embed(TEXTS["k0"]))
            return await other.search(agent_id, "query", verified=True, **SEMANTIC)

    assert ([hit.key for hit in asyncio.run(search())], builds) == (best(TEXTS), [])


def test_a_limited_user_learns_nothing_that_a_scan_would_not_show(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster, cluster.client() as admin:
        cluster.create_user("bob", Grant.on("default/own", "read"))
        for agent_id in ("own", "secret"):
            fill(admin, agent_id)
        with cluster.client("bob") as bob:
            assert found(bob, "own") == best(TEXTS)
            for agent_id in ("secret", "absent"):
                with pytest.raises(PermissionDeniedError) as of_scan:
                    bob.scan_prefix(agent_id, "")
                with pytest.raises(PermissionDeniedError) as of_search:
                    found(bob, agent_id, limit=0)
                assert str(of_search.value) == str(of_scan.value)
