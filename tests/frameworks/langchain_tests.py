"""Runs LangChain's standard suites on our cache and store, plus further cases."""

import asyncio
import os
import re
from hashlib import sha256
from importlib.metadata import version

import pytest
from langchain_core.caches import InMemoryCache
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.load import dumps
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, Generation
from langchain_core.stores import InMemoryByteStore
from langchain_tests.integration_tests import (
    AsyncCacheTestSuite,
    BaseStoreAsyncTests,
    BaseStoreSyncTests,
    SyncCacheTestSuite,
)
from statehouse.integrations.key_names import ENTRIES, SECRET
from statehouse.integrations.langchain import StatehouseByteStore, StatehouseCache

from statehouse import ManagedKeyError, TooLargeError

MIB = 1 << 20


@pytest.fixture(params=[StatehouseCache, InMemoryCache])
def empty_cache(request, statehouse, report_conformance):
    return create_empty(request.param, report_conformance)


@pytest.fixture(params=[StatehouseByteStore, InMemoryByteStore])
def empty_store(request, statehouse, report_conformance):
    return create_empty(request.param, report_conformance)


def create_empty(kind, report_conformance):
    is_ours = kind.__name__.startswith("Statehouse")
    store = "Statehouse" if is_ours else f"`{kind.__name__}`"
    report_conformance("langchain-core", f"langchain-tests {version('langchain-tests')}", store)
    return kind()


class TestCache(SyncCacheTestSuite):
    @pytest.fixture
    def cache(self, empty_cache):
        return empty_cache


class TestCacheAsync(AsyncCacheTestSuite):
    @pytest.fixture
    async def cache(self, empty_cache):
        yield empty_cache
        await close(empty_cache)


class TestStore(BaseStoreSyncTests[bytes]):
    @pytest.fixture
    def kv_store(self, empty_store):
        return empty_store

    @pytest.fixture
    def three_values(self):
        return b"a", b"", b"\xff"


class TestStoreAsync(BaseStoreAsyncTests[bytes]):
    @pytest.fixture
    async def kv_store(self, empty_store):
        yield empty_store
        await close(empty_store)

    @pytest.fixture
    def three_values(self):
        return b"a", b"", b"\xff"


async def close(resource):
    if hasattr(resource, "aclose"):
        await resource.aclose()


@pytest.mark.filterwarnings("error")
def test_cache_is_shared_between_processes(statehouse):
    answer = AIMessage("north", tool_calls=[{"name": "walk", "args": {"to": "ü"}, "id": "1"}])
    with StatehouseCache() as cache, StatehouseCache() as other_cache:
        first = GenericFakeChatModel(messages=iter([answer]), cache=cache).invoke("Where is water?")
        empty_model = GenericFakeChatModel(messages=iter([]), cache=other_cache)
        cached = empty_model.invoke("Where is water?")
    assert (cached.content, cached.tool_calls) == (first.content, first.tool_calls)
    assert cached.tool_calls == answer.tool_calls


def test_oversized_response_is_not_cached(statehouse):
    with StatehouseCache() as cache:
        cache.update("prompt", "model", [Generation(text="x" * 64 * MIB)])
        assert cache.lookup("prompt", "model") is None


def test_unloadable_response_is_a_cache_miss(statehouse):
    message = AIMessage("north", additional_kwargs={"raw": object()})
    with StatehouseCache() as cache:
        cache.update("prompt", "model", [ChatGeneration(message=message)])
        assert cache.lookup("prompt", "model") is None


def test_many_and_large_pairs_round_trip(statehouse):
    pairs = [(f"document/{number}", b"x") for number in range(1500)]
    pairs += [(f"large/{number}", os.urandom(MIB - 50)) for number in range(4)]

    async def run():
        async with StatehouseByteStore() as store:
            await store.amset(pairs)
            assert await store.amget([key for key, _ in pairs]) == [value for _, value in pairs]
            keys = [key async for key in store.ayield_keys(prefix="document/")]
            await store.amdelete(keys)
            assert [key async for key in store.ayield_keys()] == [key for key, _ in pairs[1500:]]
            with pytest.raises(TooLargeError):
                await store.amset([("larger", b"x" * 64 * MIB)])

    asyncio.run(run())


def key_names(client, agent_id):
    events = client.replay(agent_id, with_reads=True)
    return set(re.findall(r"[0-9a-f]{64}", str([event.to_dict() for event in events])))


def old_key(prompt, llm_string):
    model = sha256(llm_string.encode()).hexdigest()
    return f"{model[:16]}/{sha256((model + prompt).encode()).hexdigest()}"


def test_erased_cache_keeps_no_hash_to_check_a_guessed_prompt_against(statehouse):
    with StatehouseCache(erase_on_delete=True) as cache, StatehouseCache() as other_cache:
        cache.update("555-0199", "model", [Generation(text="Dear Ada")])
        assert other_cache.lookup("555-0199", "model") == [Generation(text="Dear Ada")]
        (before,) = statehouse.list_keys("langchain/cache", prefix=ENTRIES)
        cache.clear()
        events = list(statehouse.replay("langchain/cache"))
        assert [op.value for event in events for op in event.operations if op.value] == []
        assert old_key("555-0199", "model")[-64:] not in key_names(statehouse, "langchain/cache")
        # Caching the same prompt again produces a different key.
        assert other_cache.lookup("555-0199", "model") is None
        other_cache.update("555-0199", "model", [Generation(text="Dear customer")])
        assert cache.lookup("555-0199", "model") == [Generation(text="Dear customer")]
        assert before not in statehouse.list_keys("langchain/cache")


def test_responses_of_an_earlier_release_are_served(statehouse):
    statehouse.put("langchain/cache", old_key("prompt", "model"), [dumps(Generation(text="old"))])
    with StatehouseCache() as cache:
        assert cache.lookup("prompt", "model") == [Generation(text="old")]
        cache.update("prompt", "model", [Generation(text="new")])
        assert cache.lookup("prompt", "model") == [Generation(text="new")]


@pytest.mark.parametrize("erase", [False, True])
def test_values_of_an_earlier_release_stay_usable(statehouse, erase):
    for key in "abc":
        statehouse.put("langchain/store", key, b"old")
    with StatehouseByteStore(erase_on_delete=erase) as store:
        store.mset([("a", b"new"), ("b", b"new")])
        assert store.mget(["a", "c"]) == [b"new", b"old"]
        assert list(store.yield_keys()) == ["a", "b", "c"]
        store.mdelete(["b", "c"])
        assert store.mget(["a", "b", "c"]) == [b"new", None, None]
    versions = statehouse.history("langchain/store", "b")
    assert any(version.value for version in versions) != erase


def test_user_keys_cannot_collide_with_the_hashing_secret(statehouse):
    with StatehouseByteStore(erase_on_delete=True) as store:
        store.mset([("a", b"1")])
        assert store.mget([SECRET]) == [None]
        store.mset([(SECRET, b"2")])
        store.mdelete([SECRET])
        assert store.mget(["a"]) == [b"1"]
        with pytest.raises(ManagedKeyError):
            statehouse.revert(
                "langchain/store", statehouse.get_state("langchain/store", SECRET).commit_ts
            )


def test_newer_values_survive_an_erasure_of_older_ones(statehouse):
    with StatehouseByteStore() as store:
        store.mset([("old", b"1")])
        store.mset([("new", b"2")])
        before = statehouse.as_of(None).commit_ts
        statehouse.erase("langchain/store", everything=True, before=before, timeout=0)
        assert (store.mget(["old", "new"]), list(store.yield_keys())) == ([None, b"2"], ["new"])
        store.mset([("newer", b"3")])
        assert store.mget(["new", "newer"]) == [b"2", b"3"]


async def test_concurrent_first_writes_agree_on_the_secret(statehouse):
    async with StatehouseByteStore() as store:
        await asyncio.gather(*(store.amset([(key, b"1")]) for key in "abcd"))
        assert await store.amget(list("abcd")) == [b"1"] * 4
