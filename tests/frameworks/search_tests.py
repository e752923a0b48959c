"""Search through LangGraph's store, langmem and the ADK memory service."""

from typing import TypedDict
from uuid import uuid4

import pytest
from google.adk.events import Event, EventActions
from google.adk.memory.memory_entry import MemoryEntry
from google.adk.sessions import Session
from google.genai.types import Content, Part
from langgraph.graph import START, StateGraph
from langgraph.store.base import PutOp
from langgraph.store.memory import InMemoryStore
from langmem import create_manage_memory_tool, create_search_memory_tool
from statehouse.integrations.google_adk_memory import StatehouseMemoryService
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import EmbeddingError, InvalidRequestError, Statehouse
from tests.helpers.embeddings import DIMS, EMBEDDER, bag_of_words

INDEX = {"embed": bag_of_words, "dims": DIMS, "fields": ["text"]}
ADA_NAMESPACE = ("ada", "memories")
TEXTS = {"pet": "has a dog", "allergy": "allergic to peanuts", "home": "lives in Lisbon"}


@pytest.fixture
def client(url):
    with Statehouse(url, namespace=str(uuid4())) as client:
        yield client


def populate(store):
    for key, text in TEXTS.items():
        store.put(ADA_NAMESPACE, key, {"text": text, "length": len(text)})
    return store


def search_keys(store, query, **options):
    return [item.key for item in store.search(ADA_NAMESPACE, query=query, **options)]


def test_scores_equal_those_of_the_official_store(client):
    ours, official = (
        populate(StatehouseStore(client, index=INDEX)),
        populate(InMemoryStore(index=INDEX)),
    )
    for options in ({}, {"filter": {"length": {"$gt": 10}}}):
        results = [store.search((), query="a puppy", **options) for store in (ours, official)]
        actual, expected = ({item.key: item.score for item in items} for items in results)
        assert actual == pytest.approx(expected, abs=1e-4)
    assert ours.get(ADA_NAMESPACE, "pet").value == official.get(ADA_NAMESPACE, "pet").value


def test_without_an_index_matches_come_before_the_newest_items(client):
    store = populate(StatehouseStore(client))

    items = store.search(ADA_NAMESPACE, query="Which dogs?")
    assert [(item.key, item.score is None) for item in items] == [
        ("pet", False),
        ("home", True),
        ("allergy", True),
    ]
    assert search_keys(store, "Which dogs?", offset=1, limit=1) == ["home"]


def test_items_without_vectors_are_found_by_words_until_a_backfill(client):
    old = populate(StatehouseStore(client))
    old.put(ADA_NAMESPACE, "private", {"text": "secret"}, index=False)
    before = old.get(ADA_NAMESPACE, "pet")
    store = StatehouseStore(client, index=INDEX)
    assert (search_keys(store, "dog"), search_keys(store, "puppy")) == (["pet"], [])

    progress = []
    assert store.backfill_embeddings(on_progress=progress.append).embedded == 3
    assert [step.scanned for step in progress] == [4]
    assert store.backfill_embeddings().embedded == 0
    assert search_keys(store, "puppy", limit=1) == ["pet"]
    assert store.get(ADA_NAMESPACE, "pet").updated_at == before.updated_at


def test_a_backfill_skips_an_item_whose_vectors_do_not_fit(client):
    populate(StatehouseStore(client)).put(
        ADA_NAMESPACE, "long", {"notes": ["a"] * 100}, index=["notes[*]"]
    )
    index = INDEX | {"embed": lambda texts: [[1.0] * 1536] * len(texts), "dims": 1536}

    result = StatehouseStore(client, index=index).backfill_embeddings()
    assert (result.embedded, result.skipped) == (3, 1)


def test_hybrid_mode_ranks_by_words_too(client):
    store = populate(StatehouseStore(client, index=INDEX | {"mode": "hybrid"}))
    store.put(ADA_NAMESPACE, "database", {"text": "PostgreSQL"}, index=False)
    assert search_keys(store, "postgres", limit=1) == ["database"]


def test_a_renewed_ttl_keeps_the_vector_and_an_erasure_removes_it(client):
    store = StatehouseStore(client, index=INDEX, erase_on_delete=True)
    store.put(ADA_NAMESPACE, "pet", {"text": "dog"}, ttl=60)
    assert search_keys(store, "puppy", refresh_ttl=True) == search_keys(store, "puppy") == ["pet"]

    store.delete(ADA_NAMESPACE, "pet")
    assert search_keys(store, "puppy") == []
    assert not any(version.embedding for version in versions_of(client, "memories/:pet"))


def versions_of(client, key):
    return [client.get_state("store/ada", key, version=number) for number in (1, 2, 3)]


def test_large_items_are_found_by_meaning_and_filtered(client):
    store = populate(StatehouseStore(client, index=INDEX))
    store.put(ADA_NAMESPACE, "large", {"text": "dog", "length": 0, "photo": "x" * 1_100_000})

    assert search_keys(store, "puppy", limit=1) == ["large"]
    assert search_keys(store, "puppy", limit=1, filter={"length": 9}) == ["pet"]


def test_a_wrong_dimension_writes_nothing(client):
    store = StatehouseStore(client, index=INDEX | {"dims": 3})
    with pytest.raises(EmbeddingError, match="dims=3"):
        store.batch(
            [PutOp(ADA_NAMESPACE, "a", {"n": 1}), PutOp(ADA_NAMESPACE, "b", {"text": "dog"})]
        )
    assert client.list_agents() == []
    with pytest.raises(InvalidRequestError, match="cosine"):
        StatehouseStore(client, index=INDEX | {"distance_type": "l2"})


async def test_an_async_embedding_function(client):
    async def embed(texts):
        return bag_of_words(texts)

    async with StatehouseStore(client, index=INDEX | {"embed": embed}) as store:
        await store.aput(ADA_NAMESPACE, "pet", {"text": "dog"})
        assert [item.score for item in await store.asearch(ADA_NAMESPACE, query="puppy")] == [1.0]


def test_langmem_tools(client):
    store = StatehouseStore(client, index={"embed": bag_of_words, "dims": DIMS})
    manage = create_manage_memory_tool(ADA_NAMESPACE, store=store)
    for text in ("a dog sleeps here", "allergic to peanuts and more"):
        manage.invoke({"content": text})

    result = create_search_memory_tool(ADA_NAMESPACE, store=store).invoke(
        {"query": "a puppy sleeps", "limit": 1}
    )
    assert "a dog sleeps here" in result


def test_a_hit_of_the_store_is_a_recorded_read_of_its_step(client):
    class State(TypedDict):
        answer: str

    def answer(state):
        return {"answer": store.search(ADA_NAMESPACE, query="puppy", limit=1)[0].value["text"]}

    store = populate(StatehouseStore(client, index=INDEX))
    builder = StateGraph(State).add_node(answer).add_edge(START, "answer")
    graph = builder.compile(checkpointer=StatehouseSaver(client), store=store)
    graph.invoke({"answer": ""}, {"configurable": {"thread_id": "chat"}})

    (reader,) = client.impact("store/ada", "memories/:pet").readers
    assert not client.impact("store/ada", "memories/:home").readers
    (event,) = client.replay(reader.agent_id, reader.commit_ts, reader.commit_ts)
    explanation = client.explain(reader.agent_id, event.operations[0].key, reader.commit_ts)
    assert "memories/:pet" in [read.key for read in explanation.commits[reader.commit_ts].reads]


# -- Google ADK

USER = {"app_name": "app", "user_id": "ada"}


def event(name, text, **fields):
    content = Content(role="user", parts=[Part(text=text), Part(text="hidden", thought=True)])
    return Event(id=name, invocation_id=name, author="user", content=content, **fields)


def session_of(*events):
    return Session(id="s", **USER, events=list(events))


async def search_ids(service, query, **options):
    response = await service.search_memory(**USER, query=query, **options)
    return [memory.id for memory in response.memories]


async def test_adk_remembers_each_event_once_and_erases_it_permanently(client):
    session = session_of(*(event(key, text) for key, text in TEXTS.items()))
    async with StatehouseMemoryService(client, erase_on_delete=True) as service:
        await service.add_session_to_memory(session)
        at = client.get_state("a", "k").served_at
        await service.add_session_to_memory(session)
        assert client.get_state("google-adk-memory/app/ada", "memory/pet/s").version == 1
        (memory,) = (await service.search_memory(**USER, query="Any dogs?")).memories
        assert (memory.author, memory.content.parts) == ("user", [Part(text="has a dog")])
        assert await search_ids(service, "hidden") == []
        other = await service.search_memory(app_name="app", user_id="bob", query="dog")
        assert other.memories == []

        await service.delete_memory(**USER, memory_id="pet")
        await service.add_session_to_memory(session)
        assert await search_ids(service, "dog") == await search_ids(service, "dog", at=at) == []


async def test_adk_drops_rewound_events_but_keeps_their_history(client):
    events = [event("home", "Lisbon"), event("pet", "dog")]
    rewind = Event(author="user", actions=EventActions(rewind_before_invocation_id="pet"))
    async with StatehouseMemoryService(client) as service:
        await service.add_session_to_memory(session_of(*events))
        at = client.get_state("a", "k").served_at
        await service.add_session_to_memory(session_of(*events, rewind))

        assert await search_ids(service, "dog Lisbon") == ["home"]
        assert await search_ids(service, "dog", at=at) == ["pet"]


async def test_adk_searches_by_meaning_after_a_backfill(client):
    async with StatehouseMemoryService(client) as plain:
        await plain.add_events_to_memory(**USER, events=[event("pet", "dog")])
    async with StatehouseMemoryService(client, embedder=EMBEDDER, limit=1) as service:
        entry = MemoryEntry(id="allergy", content=Content(parts=[Part(text="peanuts")]))
        await service.add_memory(**USER, memories=[entry])

        assert (await service.backfill_embeddings(**USER)).embedded == 1
        assert await search_ids(service, "puppy") == ["pet"]
        assert await search_ids(service, "nuts") == ["allergy"]
