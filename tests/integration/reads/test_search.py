"""Search through the public client, on a real cluster."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from statehouse._client.calls import reads
from statehouse._client.calls.search import search as search_calls
from statehouse._client.calls.search import search_index
from statehouse.errors import EmbeddingError, ManagedKeyError
from statehouse.models import Ownership
from statehouse_proto.v2 import state_pb2

from statehouse import (
    AsyncStatehouse,
    Embedder,
    InvalidRequestError,
    Statehouse,
    TooLargeError,
    check_events,
)
from tests.helpers.embeddings import (
    DIMS,
    EMBEDDER,
    bag_of_words,
    reversed_bag_of_words,
    short_texts_only,
)
from tests.helpers.searches import search_with_an_index

MEMORIES = {
    "allergy": "Ada is allergic to peanuts",
    "database": {"prefers": "PostgreSQL"},
    "drink": "我喜欢喝绿茶",
    "pet": "has a dog",
}


@pytest.fixture
def client(cluster, agent_id):
    with cluster.client() as client:
        with client.begin_transaction() as tx:
            for key, value in MEMORIES.items():
                tx.put(agent_id, key, value)
        yield client


@pytest.fixture
def builds(monkeypatch):
    """The commits for which an index was built from a scan. Every search uses one."""
    search_with_an_index(monkeypatch)
    commits, create = [], search_index.SharedIndex

    def counting(index, since, through, head):
        commits.append(through)
        return create(index, since, through, head)

    monkeypatch.setattr(search_index, "SharedIndex", counting)
    return commits


@pytest.fixture(params=["node", "index"])
def ranked_by(request, monkeypatch):
    if request.param == "index":
        search_with_an_index(monkeypatch)


def keys(hits):
    return [hit.key for hit in hits]


@pytest.mark.usefixtures("ranked_by")
def test_hits_are_records_with_scores(client, agent_id):
    (hit,) = client.search(agent_id, "What are her allergies? Peanuts?")

    assert (hit.key, hit.value, hit.record.version) == ("allergy", MEMORIES["allergy"], 1)
    assert hit.score > 0
    assert keys(client.search(agent_id, "postgres 绿茶", prefix="da")) == ["database"]
    assert keys(client.search(agent_id, "postgres 绿茶", where=lambda r: r.key > "dr")) == ["drink"]
    assert client.search(agent_id, " ") == client.search(agent_id, "dog", limit=0) == []
    assert client.search(f"{agent_id}-unknown", "dog") == []


DECIDING_WORDS = [
    ("vitamin D", "Takes vitamin D each morning with breakfast", "Takes vitamin C daily"),
    ("vitamin A", "Takes vitamin A each morning with breakfast", "Takes a vitamin"),
    ("size M", "Wears size M in shirts and jackets", "Wears size L"),
    ("T cell", "Studies the T cell in her laboratory", "Studies the B cell"),
    ("US office", "Opens the US office next spring", "Opens the UK office"),
    ("IT department", "Has worked in the IT department since spring", "Left the HR department"),
]


@pytest.mark.usefixtures("ranked_by")
@pytest.mark.parametrize("spelled", [str, str.lower, str.upper])
def test_the_word_that_decides_is_kept(client, agent_id, spelled):
    with client.begin_transaction() as tx:
        for number, text in enumerate(text for _, *texts in DECIDING_WORDS for text in texts):
            tx.put(agent_id, f"memory/{number}", text)
    for query, right, _ in DECIDING_WORDS:
        assert client.search(agent_id, spelled(query))[0].value == right


@pytest.mark.parametrize(
    "options",
    [
        *({"query": None}, {"limit": -1}, {"mode": "semantic"}, {"mode": "x"}, {"embedder": len}),
        *({"where": "pet = dog"}, {"where": []}, {"where": {"pet": {"$like": "dog"}}}),
    ],
)
def test_invalid_arguments_are_rejected(client, agent_id, options):
    with pytest.raises(InvalidRequestError):
        client.search(agent_id, **{"query": "dog", **options})


def test_later_searches_read_only_the_changes(client, agent_id, builds):
    before = client.search(agent_id, "dog")
    client.labels.set(agent_id, "before")
    assert client.search(agent_id, "dog", at="before")[0].score == before[0].score
    client.put(agent_id, "pet", "has a cat")

    assert client.search(agent_id, "dog") == []
    assert len(builds) == 1
    assert client.search(agent_id, "dog", at="before")[0].score == before[0].score
    assert keys(client.search(agent_id, "cats")) == ["pet"]
    assert len(builds) == 2


def test_an_index_of_another_history_is_not_used(client, agent_id, builds):
    client.search(agent_id, "dog")
    ((cached, _),) = client._session.search_cache._entries.values()
    cached.head = type(cached.head)(cached.head.commit_ts, bytes(32))

    client.search(agent_id, "dog")
    assert len(builds) == 2


@pytest.mark.usefixtures("ranked_by")
def test_an_erasure_in_an_ancestor_reaches_other_clients(cluster, client, agent_id):
    fork = f"{agent_id}-fork"
    client.fork(agent_id, fork)
    with cluster.client() as other:
        at = other.search(fork, "peanuts")[0].record.served_at
        client.search(fork, "peanuts")

        client.erase(agent_id, key="allergy")

        assert client._session.search_cache.size_bytes == 0
        assert other.search(fork, "peanuts") == other.search(fork, "peanuts", at=at) == []
        assert other.search(fork, "dog")[0].score == client.search(fork, "dog")[0].score


@pytest.mark.usefixtures("ranked_by")
def test_a_reused_name_does_not_keep_the_index_of_the_removed_agent(client, agent_id):
    client.search(agent_id, "dog")
    client.remove_agent(agent_id)
    client.put(agent_id, "pet", "has a dog")

    (first,) = client.search(agent_id, "dog")
    client._session.search_cache.clear()
    assert client.search(agent_id, "dog")[0].score == first.score


def test_a_hit_that_is_erased_during_the_search_is_not_returned(
    cluster, client, agent_id, monkeypatch
):
    read_hits = search_calls._read_hits
    search_with_an_index(monkeypatch)

    def erase_first(*arguments):
        monkeypatch.setattr(search_calls, "_read_hits", read_hits)
        with cluster.client() as other:
            other.erase(agent_id, key="allergy")
        return read_hits(*arguments)

    monkeypatch.setattr(search_calls, "_read_hits", erase_first)
    assert keys(client.search(agent_id, "peanuts dog")) == ["pet"]


def test_the_cache_is_bounded(cluster, client, agent_id, builds):
    client.search(agent_id, "dog")
    capacity = client._session.search_cache.size_bytes + 100
    with Statehouse(client._config.endpoints[0], search_cache_bytes=capacity) as small:
        for prefix in ("", "p", ""):
            assert keys(small.search(agent_id, "dog", prefix=prefix)) == ["pet"]
            assert 0 < small._session.search_cache.size_bytes <= capacity
    assert len(builds) == 4


def test_only_a_search_by_words_builds_their_index(client, agent_id, builds):
    client.put(agent_id, "pet", EMBEDDER.embed("dog"))
    cache = client._session.search_cache

    def found(query, mode):
        return keys(client.search(agent_id, query, embedder=EMBEDDER, mode=mode))

    assert found("puppy", "semantic") == ["pet"]
    without_words = cache.size_bytes
    assert found("peanuts", "keyword") == ["allergy"]
    assert cache.size_bytes > without_words + 50_000
    assert found("puppy", "semantic") == ["pet"]
    assert set(found("puppy peanuts", "hybrid")) == {"pet", "allergy"}
    assert len(builds) == 2


@pytest.mark.usefixtures("ranked_by")
def test_threads_share_an_index_while_they_write(client, agent_id):
    def write_and_find(number):
        client.put(agent_id, f"note/{number}", f"word{number:02}")
        return keys(client.search(agent_id, f"word{number:02}"))

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(write_and_find, range(16))) == [[f"note/{n}"] for n in range(16)]


def test_hits_of_a_transaction_appear_in_explain(client, agent_id):
    with client.begin_transaction() as tx:
        tx.get(agent_id, "drink")
        client.put(agent_id, "allergy", "outgrew it")
        assert keys(tx.search(agent_id, "peanuts")) == ["allergy"]
        tx.put(agent_id, "menu", "no satay")

    reads = client.explain(agent_id, "menu").commits[tx.commit_ts].reads
    assert ("allergy", 1) in [(read.key, read.version) for read in reads]


# -- Vectors


def test_hybrid_search_also_finds_records_without_a_vector(client, agent_id):
    client.put(agent_id, "pet", EMBEDDER.embed("dog"))

    (hit,) = client.search(agent_id, "puppy", embedder=EMBEDDER, mode="semantic")
    assert (hit.key, hit.value, hit.score) == ("pet", "dog", 1.0)
    assert set(keys(client.search(agent_id, "puppy postgres", embedder=EMBEDDER))) == {
        "pet",
        "database",
    }
    renamed = Embedder(bag_of_words, model="renamed", dims=DIMS)
    assert client.search(agent_id, "puppy", embedder=renamed, mode="semantic") == [hit]
    other_model = Embedder(reversed_bag_of_words, model="other", dims=DIMS)
    assert client.search(agent_id, "puppy", embedder=other_model) == []
    client.put(agent_id, "pet", "cat")
    assert client.search(agent_id, "puppy", embedder=EMBEDDER) == []


@pytest.mark.parametrize("mode", ["semantic", "hybrid"])
def test_a_search_warns_once_of_records_that_it_cannot_compare(client, agent_id, caplog, mode):
    def warnings_of(embedder):
        caplog.clear()
        client.search(agent_id, "puppy", embedder=embedder, mode=mode)
        return [message for message in caplog.messages if "backfill_embeddings()" in message]

    client.put(agent_id, "photo", b"has no text to embed")
    client.put(agent_id, "pet", EMBEDDER.embed("dog"))
    newer = Embedder(reversed_bag_of_words, model="newer", dims=DIMS)
    missing, other = warnings_of(newer)
    assert f"3 record(s) of agent {agent_id!r} by meaning, because they have no vector" in missing
    assert "vectors of model 'bag-of-words'" in other
    assert warnings_of(newer) == warnings_of(newer.with_query_cache()) == []

    client.backfill_embeddings(agent_id, newer)
    assert warnings_of(Embedder(reversed_bag_of_words, model="newer", dims=DIMS)) == []
    (resized,) = warnings_of(Embedder(lambda _: [[1, 0]], model="newer", dims=2))
    assert f"dims={DIMS}" in resized


def test_a_value_that_the_text_function_rejects_fails_no_search(client, agent_id):
    client.put(agent_id, "pet", EMBEDDER.embed("dog"))
    titles = Embedder(bag_of_words, model="titles", dims=DIMS, text=lambda value: value["title"])
    client.put(agent_id, "book", titles.embed({"title": "dog"}))

    assert keys(client.search(agent_id, "puppy", embedder=titles, mode="semantic")) == ["book"]


def test_a_transaction_that_repeats_a_search_embeds_its_query_once(client, agent_id):
    queries = []

    async def main():
        async with AsyncStatehouse(client._config.endpoints[0]) as aio:
            tx = aio.begin_transaction()

            async def embed(texts):
                queries.extend(texts)
                await tx.get(agent_id, "pet")  # Chooses a snapshot while the search is in flight.
                await aio.put(agent_id, "pet", "has a cat")
                return bag_of_words(texts)

            hits = await tx.search(agent_id, "dog", embedder=Embedder(embed, model="m", dims=DIMS))
            tx.abort()
            return hits

    assert keys(asyncio.run(main())) == ["pet"]
    assert queries == ["dog"]


def test_no_read_shows_the_vector(client, agent_id):
    value = {"text": "dog"}
    at = client.put(agent_id, "new", EMBEDDER.embed(value))
    (event,) = client.replay(agent_id, at, with_proof=True)
    check_events([event], complete=False)

    assert [
        client.get(agent_id, "new", verified=True),
        client.get_state(agent_id, "new", preview_bytes=40).value,
        client.scan_prefix(agent_id, "new")[0].value,
        event.operations[0].value,
        next(client.history(agent_id, "new")).value,
        client.diff(agent_id, at - 1).keys[0].after.value,
        client.blame(agent_id, prefix="new")[0].last.value,
        client.explain(agent_id, "new").commits[at].operations[0].value,
    ] == [value] * 8
    assert "bag" not in json.dumps(client.get_state(agent_id, "new").to_dict())


def test_a_preview_that_ends_just_after_the_text_is_the_value(client, agent_id):
    client.put(agent_id, "pet", EMBEDDER.embed("dog"))
    previews = [client.get_state(agent_id, "pet", preview_bytes=size) for size in range(6, 16)]
    assert [preview.value for preview in previews] == ["dog"] * 10


def test_the_error_for_a_large_value_gives_the_size_of_its_vectors(client, agent_id):
    embedder = Embedder(lambda texts: [[1] * 1536] * len(texts), model="m", dims=1536, text=list)
    with pytest.raises(TooLargeError, match=r"the attachment is 307222 bytes.*fewer texts"):
        client.put(agent_id, "notes", embedder.embed(["note"] * 100))


def test_merge_rollback_and_revert_keep_vectors_with_their_values(client, agent_id):
    fork, dog = f"{agent_id}-fork", EMBEDDER.embed("dog")
    client.fork(agent_id, fork)
    with client.begin_transaction() as tx:
        tx.put(fork, "pet", dog)
        tx.put(fork, "drink", EMBEDDER.embed("tea"))
        tx.put(agent_id, "drink", "coffee")

    at = client.merge(fork, agent_id, resolve=lambda *_: "both").commit_ts
    assert client.get_state(agent_id, "pet").embedding == dog.embedding
    assert client.get_state(agent_id, "drink").embedding is None
    client.revert(agent_id, client.put(agent_id, "pet", "cat"))
    assert client.get_state(agent_id, "pet").embedding == dog.embedding
    client.delete(agent_id, "pet")
    client.rollback(agent_id, at)
    assert client.get_state(agent_id, "pet").embedding == dog.embedding


def test_a_backfill_resumes_after_a_failure(client, agent_id):
    with client.begin_transaction() as tx:
        for number in range(70):
            tx.put(agent_id, f"note/{number:02}", f"note {number}")
    progress = []

    def flaky(texts):
        if len(progress) == 1:
            raise ConnectionError("rate limit")
        return bag_of_words(texts)

    embedder = Embedder(flaky, model=EMBEDDER.model, dims=DIMS)
    with pytest.raises(EmbeddingError, match="rate limit"):
        client.backfill_embeddings(agent_id, embedder, on_progress=progress.append)

    assert [(step.total, step.scanned, step.embedded) for step in progress] == [(74, 64, 64)]
    assert client.backfill_embeddings(agent_id, EMBEDDER).embedded == 10
    assert client.backfill_embeddings(agent_id, EMBEDDER).embedded == 0
    assert client.search(agent_id, "has a puppy", embedder=EMBEDDER)[0].value == MEMORIES["pet"]
    newer = Embedder(bag_of_words, model="newer", dims=DIMS)
    assert client.backfill_embeddings(agent_id, newer, prefix="pet").embedded == 1


def test_a_backfill_replaces_the_vectors_of_another_model_with_the_same_name(client, agent_id):
    total = client.backfill_embeddings(agent_id, EMBEDDER).embedded
    namesake = Embedder(reversed_bag_of_words, model=EMBEDDER.model, dims=DIMS)

    assert [client.backfill_embeddings(agent_id, namesake).embedded for _ in "12"] == [total, 0]
    assert client.get_state(agent_id, "pet").embedding == namesake.embed(MEMORIES["pet"]).embedding


def test_a_backfill_counts_and_names_a_refused_record(client, agent_id):
    client.put(agent_id, "contract", "clause " * 100)
    result = client.backfill_embeddings(agent_id, Embedder(short_texts_only, model="m", dims=DIMS))

    assert (result.embedded, result.skipped, result.refused) == (len(MEMORIES), 1, ("contract",))


def test_a_backfill_keeps_concurrent_writes_and_expiry_times(client, agent_id):
    client.put(agent_id, "visit", "a guest", ttl=3600)

    def embed_with_concurrent_write(texts):
        client.put(agent_id, "pet", "has a cat")
        return bag_of_words(texts)

    result = client.backfill_embeddings(
        agent_id, Embedder(embed_with_concurrent_write, model="m", dims=DIMS)
    )

    assert (result.embedded, result.skipped) == (4, 1)
    assert client.get(agent_id, "pet") == "has a cat"
    request = client._scope.request(
        state_pb2.GetManyRequest, {}, agent_id=agent_id, keys=["visit"], with_ttl=True
    )
    ttl = client._session.run(reads.get_ttls, request)["visit"]
    assert ttl == timedelta(hours=1)
    assert client.touch(agent_id, "visit") == ["visit"]


def test_a_backfill_leaves_the_keys_of_integrations_alone(client, agent_id):
    with client.begin_transaction() as tx:
        tx.put(agent_id, "turn/1", "dog")
        tx.own(agent_id, Ownership("chat", ["turn/*"]))
    with pytest.raises(ManagedKeyError):
        client.backfill_embeddings(agent_id, EMBEDDER)


def test_the_asyncio_client_awaits_the_embedder(client, agent_id):
    async def embed(texts):
        await asyncio.sleep(0)
        return bag_of_words(texts)

    async def main():
        embedder = Embedder(embed, model="async", dims=DIMS)
        async with AsyncStatehouse(client._config.endpoints[0]) as aio:
            await aio.backfill_embeddings(agent_id, embedder)
            await aio.put(agent_id, "pet", await embedder.aembed("dog"))
            searches = [aio.search(agent_id, "puppy", embedder=embedder) for _ in range(3)]
            return await asyncio.gather(*searches)

    assert [hits[0].key for hits in asyncio.run(main())] == ["pet"] * 3
