"""Compares our LangGraph store with the official in-memory one, and tests TTLs and limits."""

import asyncio
import random
import time
from uuid import uuid4

from langgraph.store.base import GetOp, ListNamespacesOp, MatchCondition, PutOp, SearchOp
from langgraph.store.memory import InMemoryStore
from statehouse.integrations.langgraph import StatehouseStore

from statehouse import Statehouse

STEPS = 200
NAMESPACES = [
    *[("u1",), ("u1", "mem"), ("u1", "mem/x"), ("u1", "mem", "deep")],
    *[("u2", "a:b"), ("u2", "mem"), ("ü/1", "*")],
]
KEYS = ["k", "a/b", "k:1", "x y", "é", ":"]
FILTERS = [None, {"n": {"$gte": 2}}, {"s": "a"}]
CONDITIONS = [None, (MatchCondition("prefix", ("u1",)),), (MatchCondition("suffix", ("mem",)),)]


class FullNamespaces(InMemoryStore):
    """The official store lists namespaces that became empty, too."""

    def _handle_list_namespaces(self, op):
        for name in [name for name, items in self._data.items() if not items]:
            del self._data[name]
        return super()._handle_list_namespaces(op)


def operation(chance):
    name, key = chance.choice(NAMESPACES), chance.choice(KEYS)
    value = {"n": chance.randint(0, 5), "s": chance.choice("ab"), "l": [1, {"x": None}]}
    depth, conditions = chance.choice([None, 1, 2]), chance.choice(CONDITIONS)
    prefix = name[: chance.randint(0, len(name))]
    return chance.choice(
        [
            PutOp(name, key, value),
            PutOp(name, key, None),
            GetOp(name, key),
            SearchOp(prefix, filter=chance.choice(FILTERS), limit=1000),
            ListNamespacesOp(max_depth=depth, match_conditions=conditions, limit=1000),
        ]
    )


def plain(result):
    """A result without timestamps or search order."""
    if isinstance(result, list):
        return sorted(map(plain, result), key=repr)
    return (result.namespace, result.key, result.value) if hasattr(result, "key") else result


def test_random_operations_match_the_in_memory_store(url, on_page):
    chance, theirs = random.Random(7), FullNamespaces()
    with StatehouseStore(url, namespace=f"test-{uuid4()}") as ours:
        for _ in range(STEPS):
            operations = [operation(chance) for _ in range(chance.randint(1, 4))]
            expected = theirs.batch(operations)
            assert plain(ours.batch(operations)) == plain(expected), operations
    on_page("langgraph", "differential test with `InMemoryStore`", passed=STEPS)


def test_update_keeps_created_at_and_sorts_first(url):
    with StatehouseStore(url, namespace="times") as store:
        for key in ("a", "b", "a"):
            store.put(("user",), key, {"text": key})
        first, second = store.search(("user",))
        assert (first.key, second.key) == ("a", "b")
        assert first.created_at < second.created_at == second.updated_at < first.updated_at


def test_item_expires_unless_it_is_read(url):
    ttl_config = {"refresh_on_read": True}
    with StatehouseStore(url, namespace="ttl", ttl_config=ttl_config) as store:
        store.put(("user",), "kept", {}, ttl=4 / 60)
        store.put(("user",), "ended", {}, ttl=4 / 60)
        updated_at = store.get(("user",), "kept").updated_at
        deadline_s = time.monotonic() + 30
        while store.get(("user",), "ended", refresh_ttl=False) is not None:
            assert time.monotonic() < deadline_s
            assert store.get(("user",), "kept").updated_at == updated_at
            time.sleep(0.2)
        assert store.get(("user",), "kept") is not None


def test_a_deleted_thread_leaves_the_memory_of_a_user_with_the_same_name(url):
    async def remember():
        async with StatehouseStore(url, namespace="names") as store:
            await store.aput(("ada", "facts"), "city", {"text": "Paris"})
            return await store.asearch(("ada",))

    assert [item.value for item in asyncio.run(remember())] == [{"text": "Paris"}]
    with Statehouse(url, "names") as client:
        assert client.list_agents() == ["store/ada"]


def test_many_items_and_large_ones_take_several_commits(url):
    ttl_config = {"refresh_on_read": True}
    with StatehouseStore(url, namespace="many", ttl_config=ttl_config) as store:
        store.batch([PutOp((f"user {number}",), "k", {}, ttl=60) for number in range(1100)])
        assert len(store.search((), limit=2000)) == 1100
        store.batch([PutOp(("large",), str(number), {"t": "x" * 900_000}) for number in range(4)])
        assert len(store.search(("large",))) == 4
