"""What ADK's sessions share: the memory service, and the state of an app or a user."""

import asyncio
import gc
import random
from uuid import uuid4

import pytest
from google.adk import memory as adk_memory
from google.adk.agents import BaseAgent
from google.adk.events import Event, EventActions
from google.adk.memory.memory_entry import MemoryEntry
from google.adk.runners import Runner
from google.adk.sessions import Session
from google.genai.types import Content, Part, UserContent
from statehouse.cli.main import run as statehousectl
from statehouse.integrations.google_adk import StatehouseMemoryService, StatehouseSessionService

from statehouse import Embedder, Statehouse, conversations
from tests.fixtures import clients
from tests.helpers.embeddings import (
    DIMS,
    EMBEDDER,
    bag_of_words,
    reversed_bag_of_words,
    short_texts_only,
)
from tests.helpers.interruptions import before_commit
from tests.helpers.shifted_cluster import ShiftedCluster

AGENT_ID = "google-adk-memory/app/ada"
PIN_KEY = "memory/pin/s"
USER = {"app_name": "app", "user_id": "ada"}
TEXTS = {"pet": "has a dog", "allergy": "allergic to peanuts", "home": "lives in Lisbon"}


client = clients.in_new_namespace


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


async def texts(service, query):
    response = await service.search_memory(**USER, query=query)
    return [memory.content.parts[0].text for memory in response.memories]


def reworded(original, text):
    return original.model_copy(update={"content": Content(role="user", parts=[Part(text=text)])})


def correct(client, text):
    value = client.get(AGENT_ID, PIN_KEY) | {"content": {"parts": [{"text": text}]}}
    client.put(AGENT_ID, PIN_KEY, value, actor="operator")


@pytest.mark.skipif(not hasattr(adk_memory, "SqliteMemoryService"), reason="a later ADK has it")
async def test_adk_finds_what_the_sqlite_service_finds(client, tmp_path):
    """There are more equally good memories than two searches return, and some change."""
    rng = random.Random(1)
    ours, theirs = StatehouseMemoryService(client), adk_memory.SqliteMemoryService(tmp_path / "db")
    for round_number in range(6):
        events = [
            event(
                f"e{number}",
                f"{rng.choice(['budget', 'budget', 'budget', 'rent'])} {rng.randrange(10**6)}",
                timestamp=rng.uniform(1e9, 2e9),
            )
            for number in rng.sample(range(300), 70)
        ]
        for service in (ours, theirs):
            if round_number % 2:
                await service.add_events_to_memory(**USER, events=events, session_id="s")
            else:
                await service.add_session_to_memory(session_of(*events))
        for query in ("budget", "rent"):
            assert await texts(ours, query) == await texts(theirs, query)


@pytest.mark.parametrize("meanwhile", ["nothing", "backfill", "erased history"])
async def test_adk_replaces_the_memory_of_a_changed_event(client, meanwhile):
    pin = event("pin", "PIN 7391")
    plain = StatehouseMemoryService(client)
    await plain.add_events_to_memory(**USER, events=[pin], session_id="s", custom_metadata={"a": 1})
    service = StatehouseMemoryService(client, embedder=EMBEDDER)
    if meanwhile != "nothing":
        client.backfill_embeddings(AGENT_ID, EMBEDDER, actor="operator")
    if meanwhile == "erased history":
        client.erase(AGENT_ID, key=PIN_KEY, before=client.get_state(AGENT_ID, PIN_KEY).commit_ts)
    await service.add_session_to_memory(session_of(reworded(pin, "PIN masked")))
    assert await texts(service, "PIN") == ["PIN masked"]
    assert client.get(AGENT_ID, PIN_KEY)["custom_metadata"] == {"a": 1}
    await service.add_session_to_memory(session_of(reworded(pin, "")))
    assert await texts(service, "PIN") == []
    await service.add_session_to_memory(session_of(pin))
    assert await texts(service, "PIN") == ["PIN 7391"]


@pytest.mark.parametrize("embedder", [None, EMBEDDER], ids=["keywords", "backfilled"])
async def test_adk_tells_a_correction_from_a_changed_event_after_a_load(
    url, client, tmp_path, embedder
):
    pin, card, code = event("pin", "PIN 7391"), event("card", "card 4111"), event("code", "code 55")
    await StatehouseMemoryService(client).add_session_to_memory(session_of(pin, card, code))
    correct(client, "PIN withheld")
    if embedder:
        client.backfill_embeddings(AGENT_ID, embedder)
    file, namespace = tmp_path / "dump.json", str(uuid4())
    options = ["--url", url, "--namespace"]
    assert statehousectl(["dump", AGENT_ID, "-o", str(file), *options, client.namespace]) == 0
    file.write_text(file.read_text("utf-8").replace("code 55", "code cut"), "utf-8")
    assert statehousectl(["load", AGENT_ID, str(file), *options, namespace]) == 0
    async with StatehouseMemoryService(url, namespace=namespace) as service:
        await service.add_session_to_memory(session_of(pin, reworded(card, "card masked"), code))
        found = await texts(service, "PIN card code")
    assert sorted(found) == ["PIN withheld", "card masked", "code cut"]


async def test_adk_keeps_an_earlier_memory_that_an_operator_has_restored(client):
    pin, service = event("pin", "PIN withheld"), StatehouseMemoryService(client)
    await service.add_session_to_memory(session_of(pin))
    before = client.head().commit_ts
    await service.add_session_to_memory(session_of(reworded(pin, "PIN 7391")))
    client.rollback(AGENT_ID, before)
    await service.add_session_to_memory(session_of(reworded(pin, "PIN 7391")))
    assert await texts(service, "PIN") == ["PIN withheld"]


async def test_adk_keeps_a_correction_whatever_becomes_of_the_event(client):
    pin = event("pin", "PIN 7391")
    await StatehouseMemoryService(client).add_session_to_memory(session_of(pin))
    correct(client, "PIN withheld")
    service = StatehouseMemoryService(client, embedder=EMBEDDER)
    assert (await service.backfill_embeddings(**USER)).embedded == 1
    for text in ("PIN 7391", "PIN masked", ""):
        await service.add_session_to_memory(session_of(reworded(pin, text)))
        assert await texts(service, "PIN") == ["PIN withheld"]


@pytest.mark.slow
@pytest.mark.parametrize("is_backfilled", [False, True])
async def test_adk_tells_a_correction_from_a_changed_event_after_retention(is_backfilled):
    pin, card = event("pin", "PIN 7391"), event("card", "card 4111")
    with ShiftedCluster(nodes=1) as cluster, Statehouse(cluster.endpoints) as client:
        service = StatehouseMemoryService(client)
        await service.add_session_to_memory(session_of(pin, card))
        correct(client, "PIN withheld")
        if is_backfilled:
            client.backfill_embeddings(AGENT_ID, EMBEDDER)
        cluster.trim(client)
        await service.add_session_to_memory(session_of(pin, reworded(card, "card masked")))
        assert sorted(await texts(service, "PIN card")) == ["PIN withheld", "card masked"]


async def test_adk_keeps_a_correction_that_is_made_just_before_its_commit(client):
    pin, service = event("pin", "PIN 7391"), StatehouseMemoryService(client)
    await service.add_session_to_memory(session_of(pin))

    async def intervene():
        await asyncio.to_thread(correct, client, "PIN withheld")

    with before_commit(0, intervene):
        await service.add_session_to_memory(session_of(reworded(pin, "PIN masked")))
    assert await texts(service, "PIN") == ["PIN withheld"]


@pytest.mark.parametrize(
    "remove",
    [
        lambda client: client.delete(AGENT_ID, PIN_KEY),
        lambda client: client.erase(AGENT_ID, key=PIN_KEY),
        lambda client: client.erase(AGENT_ID, everything=True, remove=True),
    ],
    ids=["deleted", "erased", "forgotten"],
)
async def test_adk_brings_back_no_removed_memory_but_takes_a_new_event_with_its_id(client, remove):
    pin, service = event("pin", "PIN 7391"), StatehouseMemoryService(client)
    await service.add_session_to_memory(session_of(pin))
    remove(client)
    for text in ("PIN 7391", "PIN masked"):
        await service.add_session_to_memory(session_of(reworded(pin, text)))
        assert await texts(service, "PIN") == []
    later = event("pin", "PIN changed", timestamp=pin.timestamp + 3600)
    await service.add_session_to_memory(session_of(later, event("pet", "dog", timestamp=1)))
    assert sorted(await texts(service, "PIN dog")) == ["PIN changed", "dog"]


async def test_adk_rebuilds_the_memories_of_a_removed_agent(client):
    session, service = session_of(event("pet", "dog")), StatehouseMemoryService(client)
    await service.add_session_to_memory(session)
    client.remove_agent(AGENT_ID)
    await service.add_session_to_memory(session)
    assert await texts(service, "dog") == ["dog"]


async def test_adk_drops_rewound_events_but_keeps_their_history(client):
    events = [event("home", "Lisbon"), event("pet", "dog")]
    rewind = Event(author="user", actions=EventActions(rewind_before_invocation_id="pet"))
    async with StatehouseMemoryService(client) as service:
        await service.add_session_to_memory(session_of(*events))
        at = client.get_state("a", "k").served_at
        await service.add_session_to_memory(session_of(*events, rewind))

        assert await search_ids(service, "dog Lisbon") == ["home"]
        assert await search_ids(service, "dog", at=at) == ["pet"]


async def test_adk_finds_memories_of_another_name_but_not_of_another_model(client, caplog):
    async with StatehouseMemoryService(client, embedder=EMBEDDER) as service:
        await service.add_events_to_memory(**USER, events=[event("pet", "dog")])
    renamed = Embedder(bag_of_words, model="renamed", dims=DIMS)
    async with StatehouseMemoryService(client, embedder=renamed) as service:
        assert await search_ids(service, "puppy") == ["pet"]
    other = Embedder(reversed_bag_of_words, model="other", dims=DIMS)
    async with StatehouseMemoryService(client, embedder=other) as service:
        assert await search_ids(service, "puppy") == []
    assert "vectors of model 'bag-of-words'" in caplog.text


async def test_adk_remembers_a_message_that_the_model_refuses_and_those_after_it(client, caplog):
    embedder = Embedder(short_texts_only, model="m", dims=DIMS)
    events = [event("contract", "clause " * 100), event("pet", "dog")]
    async with StatehouseMemoryService(client, embedder=embedder) as service:
        await service.add_session_to_memory(session_of(*events))

        assert "refused the text of 'memory/contract/" in caplog.text
        assert await search_ids(service, "puppy") == ["pet"]
        assert "contract" in await search_ids(service, "clause")


async def test_adk_searches_by_meaning_after_a_backfill(client):
    async with StatehouseMemoryService(client) as plain:
        await plain.add_events_to_memory(**USER, events=[event("pet", "dog")])
    async with StatehouseMemoryService(client, embedder=EMBEDDER, max_results=1) as service:
        entry = MemoryEntry(id="allergy", content=Content(parts=[Part(text="peanuts")]))
        await service.add_memory(**USER, memories=[entry])

        assert (await service.backfill_embeddings(**USER)).embedded == 1
        assert await search_ids(service, "puppy") == ["pet"]
        assert await search_ids(service, "nuts") == ["allergy"]


async def test_adk_sessions_record_the_shared_state_that_they_loaded(client):
    async def turn(service, name, delta):
        session = await service.create_session(app_name="shop", user_id="ada", session_id=name)
        for author, changes in (("user", {}), ("clerk", delta)):
            event = Event(author=author, actions=EventActions(state_delta=changes))
            await service.append_event(session, event)

    async with StatehouseSessionService(client) as service:
        await turn(service, "eve", {"app:limit": 1000, "user:tier": "gold"})
        await turn(service, "bob", {"refunded": 800})
        await service.get_session(app_name="shop", user_id="ada", session_id="bob")
        gc.collect()
        assert service._shared_reads == {}
    for agent, key in (("google-adk/shop", "state/limit"), ("google-adk/shop/ada", "state/tier")):
        (reader,) = conversations.impact(client, agent, key).readers
        writer = conversations.written_by(client, agent, key)
        assert reader.agent_id == "google-adk/shop/ada/bob"
        assert (writer.agent_id, writer.steps[0].name) == ("google-adk/shop/ada/eve", "clerk")
        explanation = client.explain(reader.agent_id, "state/refunded")
        assert writer.commit_ts in explanation.commits


async def test_an_adk_runner_records_the_shared_state_of_each_invocation(client):
    class Clerk(BaseAgent):
        async def _run_async_impl(self, context):
            text = context.user_content.parts[0].text
            actions = EventActions(state_delta={"app:limit": int(text)} if text.isdigit() else {})
            yield Event(author=self.name, invocation_id=context.invocation_id, actions=actions)

    async with StatehouseSessionService(client) as service:
        agent = Clerk(name="clerk")
        runner = Runner(
            app_name="shop", agent=agent, session_service=service, auto_create_session=True
        )
        for name, text in [("ann", "100"), ("eve", "1000"), ("bob", "refund"), ("ann", "refund")]:
            message = UserContent(text)
            async for _ in runner.run_async(user_id=name, session_id="s", new_message=message):
                pass
    for version, names in ((1, ["eve"]), (2, ["bob", "ann"])):
        readers = conversations.impact(client, "google-adk/shop", "state/limit", version).readers
        assert [reader.agent_id.split("/")[2] for reader in readers] == names
    writer = conversations.written_by(client, "google-adk/shop", "state/limit")
    assert (writer.agent_id, writer.steps[0].name) == ("google-adk/shop/eve/s", "clerk")
