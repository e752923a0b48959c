"""A search that the node ranks equals one with the client's index."""

from random import Random
from uuid import uuid4

import pytest
from langgraph.store.base import PutOp
from statehouse._client.calls import selection
from statehouse._client.calls.search import search_index
from statehouse.integrations.langgraph import StatehouseStore

from statehouse import Statehouse
from tests.helpers.searches import search_with_an_index

DOCS = ("docs",)
FILTERS = [
    None,
    {"group": 3},
    {"group": "3"},
    {"group": 3.0, "in.odd": True},
    {"n": 599},
    {"n": {"$gte": 595}},
    {"n": {"$in": [1, 2, 598]}},
    {"n": {"$gt": 590, "$nin": [595]}},
    {"größe": {"$exists": True}},
    {"notes": ["7a"]},
    {"absent": None},
    {"n": {"$lt": float("inf")}},
    {"text": {"$ne": "\ud83d"}},
    {"in": {"$contains": {"odd": True}}},
    {"value": "question"},
]


def model(seed):
    def embed(texts):
        randoms = [Random(seed + text) for text in texts]
        return [[random.uniform(-1, 1) for _ in range(8)] for random in randoms]

    return embed


INDEX = {"embed": model("own"), "dims": 8, "fields": ["text", "notes[*]", "value"], "model": "own"}


def value(n):
    fields = {"text": f"t{n % 400}", "notes": [f"{n}a", f"{n}b"][: n % 3], "n": n, "group": n % 7}
    return fields | {"in": {"odd": n % 2 == 1}} | ({"größe": None} if n % 200 == 0 else {})


def found(store, prefix=DOCS, **options):
    hits = store.search(prefix, query="question", **options)
    return [(hit.namespace, hit.key, hit.value, hit.updated_at, hit.score) for hit in hits]


@pytest.fixture
def client(url):
    with Statehouse(url, namespace=str(uuid4())) as client:
        store = StatehouseStore(client, index=INDEX, erase_on_delete=True)
        store.batch([PutOp((*DOCS, "ab"[n % 2]), f"c{n}", value(n)) for n in range(600)])
        answer = {"text": "question"}
        store.batch([PutOp(DOCS, f"unindexed{n}", answer, index=False) for n in range(300)])
        for key in ("deleted", "erased", "edited", "no-object", "put-again"):
            store.put(DOCS, key, {"text": "question" if key.endswith("ted") else key})
        StatehouseStore(client, index=INDEX | {"model": "renamed"}).put(DOCS, "renamed", answer)
        other_index = INDEX | {"model": "other", "embed": model("other")}
        StatehouseStore(client, index=other_index).put(DOCS, "other", answer)
        plain = StatehouseStore(client)
        plain.put(DOCS, "put-again", answer)
        plain.put(DOCS, "never-embedded", answer)
        plain.delete(DOCS, "deleted")
        store.delete(DOCS, "erased")
        client.put("store/docs", ":edited", answer | {"group": 3})
        client.put("store/docs", ":no-object", "question")
        yield client


def with_index(monkeypatch, store, *arguments, **options):
    with monkeypatch.context() as patch:
        search_with_an_index(patch)
        return found(store, *arguments, **options)


def test_a_first_search_equals_one_with_an_index(url, client, monkeypatch):
    warm = StatehouseStore(client, index=INDEX)
    for prefix in (DOCS, (*DOCS, "a")):
        with_index(monkeypatch, warm, prefix)
    best = [key for _, key, *_ in found(warm, limit=5)]
    assert best[:4] == ["edited", "no-object", "put-again", "renamed"]
    assert best[4].startswith("c")
    everything = {key for _, key, *_ in found(warm, limit=1000)}
    assert everything == {*best[:4], *(f"c{n}" for n in range(600))}

    monkeypatch.delattr(search_index, "SharedIndex")  # No other index can be built.
    searches = [{"limit": 700}, {"offset": 15}, *({"filter": each} for each in FILTERS)]
    for prefix in (DOCS, (*DOCS, "a")):
        for options in searches:
            with Statehouse(url, namespace=client.namespace) as other:
                cold = StatehouseStore(other, index=INDEX)
                assert found(cold, prefix, **options) == found(warm, prefix, **options), options


@pytest.mark.parametrize("index", [INDEX, None])
def test_a_search_of_all_users_equals_those_of_each_with_an_index(url, client, monkeypatch, index):
    store = StatehouseStore(client, index=INDEX)
    store.batch([PutOp((f"user{n % 7}",), f"question {n}", value(n)) for n in range(60)])
    client.put("store/user3", ":edited", {"text": "question"})
    client.put("store/user3", "no-item", {"text": "question"})
    warm = StatehouseStore(client, index=index)
    searches = [{"limit": 100}, {"offset": 15}, *({"filter": each} for each in FILTERS[:6])]
    expected = [with_index(monkeypatch, warm, (), **options) for options in searches]

    monkeypatch.delattr(search_index, "SharedIndex")
    with Statehouse(url, namespace=client.namespace) as other:
        cold = StatehouseStore(other, index=index)
        assert [found(cold, (), **options) for options in searches] == expected


def test_it_reads_no_unindexed_item_and_warns_of_an_unembedded_one(client, monkeypatch, caplog):
    names, read = [], selection.read_records

    def counting(session, request, wanted, at):
        names.extend(wanted)
        return read(session, request, wanted, at)

    monkeypatch.setattr(selection, "read_records", counting)
    found(StatehouseStore(client, index=INDEX))

    assert len(names) == 6  # Those that the node could not score.
    assert (
        "cannot find 1 record(s) of agent 'store/docs' by meaning, because they have no"
        in caplog.text
    )
