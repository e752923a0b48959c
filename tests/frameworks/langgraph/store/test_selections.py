"""Queries and the store's searches equal plain scans with Python's own filters and sorting."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random

import pytest
from langgraph.store.base import PutOp
from statehouse.errors import TrimmedError
from statehouse.integrations.langgraph import StatehouseStore

from statehouse import Statehouse
from tests.helpers.read_attempts import record_read_attempts
from tests.helpers.shifted_cluster import ShiftedCluster
from tests.helpers.waiting import TIMEOUT_S, eventually

POOL_MIB = 1
NAMESPACES = [("a", "x"), ("a", "x", "y"), ("a-b", "x"), ("c", "x"), ("c", "z")]
AGENTS = ["store/a", "store/a-b", "store/c", "store/copy"]
WORDS = ["tea", "coffee", "peanuts", "running", "runs", "東京", "café"]
FILTERS = [
    (None, lambda value: True),
    ({"kind": "rare"}, lambda value: value["kind"] == "rare"),
    ({"n": {"$gte": 10, "$lt": 25}}, lambda value: 10 <= value.get("n", -1) < 25),
    ({"n": {"$exists": False}}, lambda value: "n" not in value),
    ({"in.tags": {"$contains": ["tea"]}}, lambda value: "tea" in value["in"]["tags"]),
    # Too long for the node.
    ({"n": {"$in": list(range(20, 6000))}}, lambda value: value.get("n", 0) >= 20),
]


def random_put(rng, **options):
    value = {"kind": rng.choice(["rare", *["usual"] * 9]), "in": {"tags": rng.sample(WORDS, 2)}}
    if rng.random() < 0.9:
        value["n"] = rng.randrange(30)
    namespace = rng.choice(NAMESPACES)
    is_large = namespace[0] == "a" and rng.random() < 0.04
    value["padding"] = "-" * (70_000 if is_large else 9000)
    return PutOp(namespace, f"k{rng.randrange(40)}", value, **options)


def scan(client, at, agents=AGENTS):
    """Return the agent and the record of each item, by agent and key."""
    records = [(agent, client.scan_prefix(agent, "", at=at)) for agent in agents]
    return [(agent, record) for agent, rows in records for record in rows]


def namespace_of(agent_id, record):
    return agent_id.removeprefix("store/"), *record.key.split("/")[:-1]


def compare_query(rng, client, at, rows):
    where, is_match = rng.choice(FILTERS)
    prefix = rng.choice(["store/", "store/a", "store/c"])
    names = rng.choice([{}, {}, {"key_prefix": "x/"}, {"key": f"x/:k{rng.randrange(40)}"}])
    order = rng.choice([{}, {"order_by": "n"}, {"order_by": "n", "descending": True}])
    options = {"where": where, "limit": rng.choice([7, 100]), **names, **order}
    found = page = client.query(prefix, at=at, **options)
    for _ in range(2):
        page = page and client.query(prefix, cursor=page[-1].cursor, **options)
        found = found + page
    if rows is None and found:  # It has read the present, which the writer has since changed.
        at = found[0].record.served_at
        rows = scan(client, at)
    elif rows is None:
        return
    expected = [
        (agent_id, record)
        for agent_id, record in rows
        if agent_id.startswith(prefix) and is_match(record.value)
        if record.key.startswith(names.get("key_prefix", ""))
        if record.key == names.get("key", record.key)
    ]
    if order:
        sign = -1 if order.get("descending") else 1
        expected.sort(key=lambda row: ("n" not in row[1].value, sign * row[1].value.get("n", 0)))
    assert [(row.agent_id, row.record) for row in found] == expected[: 3 * options["limit"]]
    assert client.count(prefix, where=where, at=at, **names) == len(expected)


def compare_store(rng, past, rows):
    store, (filter, is_match) = StatehouseStore(past), rng.choice(FILTERS)
    prefix = rng.choice([(), (), ("a",), ("a", "x"), namespace_of(*rows[-1])[:1]])
    offset, limit = rng.choice([0, 0, 3, 25]), rng.choice([1, 10, 100])
    newest = sorted(rows, key=lambda row: row[1].committed_at, reverse=True)
    expected = [
        (namespace_of(agent_id, record), record.key.partition(":")[2], record.value)
        for agent_id, record in newest
        if namespace_of(agent_id, record)[: len(prefix)] == prefix and is_match(record.value)
    ]
    found = store.search(prefix, filter=filter, offset=offset, limit=limit)
    assert [(item.namespace, item.key, item.value) for item in found] == expected[offset:][:limit]

    depth, offset, limit = rng.choice([None, 1, 2]), rng.randrange(3), rng.choice([1, 2, 100])
    namespaces = sorted({namespace_of(*row)[:depth] for row in rows}, key=".".join)
    found = store.list_namespaces(max_depth=depth, offset=offset, limit=limit)
    assert found == namespaces[offset:][:limit]


def compare_keywords(rng, past):
    agent_id, query = rng.choice(AGENTS[1:]), " ".join(rng.sample(WORDS, 2))
    with_index = past.search(agent_id, query, where=lambda _: True)
    assert past.search(agent_id, query) == with_index


def compare(rng, reader, at, agents=AGENTS):
    rows, past = scan(reader, at, agents), reader.as_of(at)
    compare_query(rng, reader, None, None)
    compare_query(rng, reader, at, rows)
    compare_store(rng, past, rows)
    compare_store(rng, past, rows)


@contextmanager
def writing(client, seed):
    """Put and delete items in the background, some with a TTL."""
    rng, store, stop = Random(seed), StatehouseStore(client), threading.Event()

    def write():
        while not stop.wait(0.02):
            put = random_put(rng, ttl=rng.choice([None, None, None, 1 / 60]))
            store.batch([put._replace(value=None) if rng.random() < 0.1 else put])

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        writer.result()


@pytest.mark.parametrize("seed", [5])
def test_selections_equal_scans(seed, monkeypatch):
    rng, attempts = Random(seed), record_read_attempts(monkeypatch)
    with (
        ShiftedCluster(3, flags=["--page-pool-mib", str(POOL_MIB)]) as cluster,
        cluster.client(timeout=TIMEOUT_S) as client,
        # Without a cache, each comparison of keywords asks the node.
        Statehouse(
            cluster.endpoints, timeout=TIMEOUT_S, follower_reads=True, search_cache_bytes=0
        ) as reader,
    ):
        store = StatehouseStore(client)
        for _ in range(6):
            store.batch([random_put(rng) for _ in range(50)])
        first = client.head().commit_ts
        assert sum(len(row.value["padding"]) for _, row in scan(client, first)) > POOL_MIB * 2**20
        client.fork("store/c", "store/copy")
        # A scan of the fork would show its parent's history, but it was not yet among the agents.
        compare(rng, reader, first, AGENTS[:-1])
        points = [client.head().commit_ts]

        def expire():
            store.batch([random_put(rng, ttl=1 / 60)._replace(namespace=("c", "brief"))])
            compare(rng, reader, client.head().commit_ts)
            eventually(lambda: not client.list_keys("store/c", prefix="brief/"))

        changes = [
            lambda: client.put("store/copy", "x/:own", random_put(rng).value),
            expire,
            lambda: client.erase("store/c", prefix="z/", forks=True, timeout=0),
            lambda: client.remove_agent("store/a-b"),
            lambda: client.erase("store/a", prefix="x/y/", timeout=0),
            lambda: client.remove_agent("store/copy"),
        ]
        with writing(client, seed):
            for change in changes:
                change()
                points.append(client.head().commit_ts)
                compare(rng, reader, points[-1])
                compare(rng, reader, rng.choice(points))
                compare_keywords(rng, reader.as_of(rng.choice(points)))

        cluster.trim(client)
        with pytest.raises(TrimmedError):
            reader.query("store/a", at=first)
        with writing(client, seed + 1):
            compare(rng, reader, client.head().commit_ts)
    assert len(set(attempts.served)) > 1, "no follower has served a read"
