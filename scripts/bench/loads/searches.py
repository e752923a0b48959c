"""The application of the section `first_search`.

Each set of data has a namespace, or a schema, of its own. All but `query` also runs on 0.16.0.
"""

import asyncio
import json
import logging
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import psycopg
from deepagents.backends import StoreBackend
from langgraph.store.base import PutOp
from langgraph.store.postgres import PostgresStore
from psycopg.rows import dict_row
from statehouse.integrations.langgraph import StatehouseStore

from scripts.bench.loads.age import INDEX, expect, text
from statehouse import Get, Statehouse

_TIMEOUT_S: Final = 300
_WRITES_PER_BATCH: Final = 50
_GETS_PER_READ: Final = 1024
_WARM_UP_CALLS: Final = 16
"""After eight calls, a client moves to the fast path, where a running worker already is."""
_ADA: Final = ("memories", "ada")
_FILES: Final = ("files", "ada")
_CHUNKS: Final = ("chunks",)
_WORDS: Final = ("generator", "keyword", "arguments")
_NOTES_TABLE: Final = """
create table notes (key text primary key, value jsonb,
  words tsvector generated always as (to_tsvector('english', value->>'text')) stored)
"""
_PUT_NOTE: Final = """
insert into notes values (%s, %s) on conflict (key) do update set value = excluded.value
"""
_NOTES_QUERY: Final = """
select key, value, ts_rank(words, query) as score from notes, to_tsquery('english', %s) query
where words @@ query order by score desc limit 10
"""
_CLAIMS_PER_PAGE: Final = 50


def _item(data: str, n: int) -> PutOp:
    """Return the n-th item of a set of data. Only memories and chunks have vectors."""
    match data:
        case "memories":
            return PutOp(_ADA, f"m{n}", {"text": text(200), "is_rare": n == 0})
        case "chunks":
            return PutOp(_CHUNKS, f"c{n}", {"text": text(900), "source": f"file{n % 50}"})
        case "items":
            return PutOp(_CHUNKS, f"c{n}", {"text": text(200), "source": f"file{n // 10}"}, False)
        case "files":
            return PutOp(_FILES, f"/{n}.md", {"content": text(3000), "encoding": "utf-8"}, False)
    return PutOp((f"user-{n}", "memories"), "m", {"text": text(200)}, False)


def _claim(n: int) -> dict[str, Any]:
    amount, opened = n * 7919 % 10_000, n * 104_729 % 1_000_003
    status = "open" if n % 3 else "paid"
    return {"status": status, "amount": amount, "opened": opened, "description": text(200)}


class Application:
    """A worker. `connect` selects the data that the other methods use."""

    def __init__(self, endpoint: dict[str, Any]) -> None:
        self._address = endpoint["address"]
        self._is_ours = endpoint["system"] == "statehouse"
        self._client: Any = None
        self._postgres_stores: dict[str, PostgresStore] = {}
        self._sizes: dict[str, int] = {}
        self._claims_were_open_at = 0

    async def connect(self, data: str) -> None:
        """Become a worker that has seen no data. One of PostgreSQL keeps nothing anyway."""
        self._data = data
        if self._is_ours:
            self.close()
            self._client = Statehouse(self._address, namespace=data, timeout=_TIMEOUT_S)
            self._store = StatehouseStore(self._client, index=INDEX)
        else:
            self._store = self._postgres_stores.get(data) or self._open_postgres(data)
        for number in range(_WARM_UP_CALLS):
            self._store.get(("none",), "none")
            await asyncio.sleep(0.02 if 7 <= number < 11 else 0)

    def _open_postgres(self, data: str) -> PostgresStore:
        options = {"autocommit": True, "prepare_threshold": 0, "row_factory": dict_row}
        connection = psycopg.connect(self._address, **options)
        connection.execute("create extension if not exists vector schema public")
        connection.execute(f"create schema {data}")
        connection.execute(f"set search_path = {data}, public")
        # Parallel workers would use CPU time in processes that are not measured.
        connection.execute("set max_parallel_workers_per_gather = 0")
        store = self._postgres_stores[data] = PostgresStore(connection, index=INDEX)
        store.setup()
        if data == "chunks":  # Both systems then rank exactly.
            connection.execute("drop index store_vectors_embedding_idx")
        if data == "notes":
            connection.execute(_NOTES_TABLE)
            connection.execute("create index on notes using gin (words)")
        return store

    def close(self) -> None:
        if self._client is not None:
            self._client.close()

    async def add(self, start: int, end: int) -> None:
        """Write the records with these numbers."""
        self._sizes[self._data] = max(end, self._sizes.get(self._data, 0))
        for first in range(start, end, _WRITES_PER_BATCH):
            numbers = range(first, min(end, first + _WRITES_PER_BATCH))
            if self._data == "notes":
                self._put_notes({f"note/{n}": {"text": text(200)} for n in numbers})
            elif self._data == "claims":
                self._put_claims({n: _claim(n) for n in numbers})
            else:
                self._store.batch([_item(self._data, n) for n in numbers])

    def _put_notes(self, notes: dict[str, Any]) -> None:
        if not self._is_ours:
            rows = [(key, json.dumps(value)) for key, value in notes.items()]
            self._store.conn.cursor().executemany(_PUT_NOTE, rows)
            return
        with self._client.begin_transaction() as transaction:
            for key, value in notes.items():
                transaction.put("notes", key, value)

    def _put_claims(self, claims: dict[int, Any]) -> None:
        with self._client.begin_transaction() as transaction:
            for n, claim in claims.items():
                transaction.put(f"claim/{n}", "claim", claim)
                transaction.put(f"claim/{n}", "notes", text(200))

    async def pay_claims(self) -> None:
        """Change every tenth claim, so that the past differs from the present."""
        self._claims_were_open_at = self._client.head().commit_ts
        numbers = range(0, self._sizes["claims"], 10)
        for first in range(0, len(numbers), _WRITES_PER_BATCH):
            batch = numbers[first : first + _WRITES_PER_BATCH]
            self._put_claims({n: _claim(n) | {"status": "paid"} for n in batch})

    async def timed(self, method: str) -> float:
        """Call one of the methods below, and return this process's CPU time in seconds."""
        before_s = time.process_time()
        getattr(self, method)()
        return time.process_time() - before_s

    def warm_up(self) -> None:
        """Make a new node load its code for searches, on data of their own."""
        self._store.put(_ADA, "m", {"text": "tea"})
        self._store.search(_ADA, query="tea", filter={"text": "tea"})
        if self._is_ours:
            self._client.search("store/memories", "tea")

    def rare_memory(self) -> None:
        expect([item.key for item in self._store.search(_ADA, filter={"is_rare": True})], ["m0"])

    def similar_memories(self) -> None:
        expect(len(self._store.search(_ADA, query="my order", limit=5)), 5)

    def items_of_a_file(self) -> None:
        source = f"file{random.randrange(10)}"
        expect(len(self._store.search(_CHUNKS, filter={"source": source}, limit=100)), 10)

    def similar_chunks(self) -> None:
        expect(len(self._store.search(_CHUNKS, query="my order")), 10)

    def similar_chunks_of_a_file(self) -> None:
        expect(len(self._store.search(_CHUNKS, query="my order", filter={"source": "file7"})), 10)

    def newest_of_all_users(self) -> None:
        expect(len(self._store.search(())), 10)

    def list_namespaces(self) -> None:
        expect(len(self._store.list_namespaces()), 100)

    def ls(self) -> None:
        listing = StoreBackend(store=self._store, namespace=lambda _: _FILES).ls("/")
        expect(len({entry["path"] for entry in listing.entries}), self._sizes["files"])

    def keywords(self) -> None:
        if self._is_ours:
            hits = self._client.search("notes", " ".join(_WORDS), limit=10)
        else:
            hits = self._store.conn.execute(_NOTES_QUERY, [" | ".join(_WORDS)]).fetchall()
        expect(len(hits), 10)

    # -- A page of the open claims over 5,000, oldest first

    def query(self, at: int | None = None) -> None:
        where = {"status": "open", "amount": {"$gt": 5000}}
        rows = self._client.query(
            "claim/", key="claim", where=where, order_by="opened", at=at, limit=_CLAIMS_PER_PAGE
        )
        expect(len(rows), _CLAIMS_PER_PAGE)

    def query_the_past(self) -> None:
        self.query(self._claims_were_open_at)

    def loop(self, at: int | None = None) -> None:
        """Find the same page by reading every claim."""
        snapshot, agents = self._client.as_of(at), self._client.list_agents(prefix="claim/")
        claims = []
        for start in range(0, len(agents), _GETS_PER_READ):
            gets = [Get(agent_id, "claim") for agent_id in agents[start : start + _GETS_PER_READ]]
            claims += [record.value for record in snapshot.read(*gets)]
        wanted = [each for each in claims if each["status"] == "open" and each["amount"] > 5000]
        page = sorted(wanted, key=lambda claim: claim["opened"])[:_CLAIMS_PER_PAGE]
        expect(len(page), _CLAIMS_PER_PAGE)

    def loop_over_the_past(self) -> None:
        self.loop(self._claims_were_open_at)


@asynccontextmanager
async def application(_process: int, endpoint: dict[str, Any]) -> AsyncIterator[Application]:
    # Each new store would warn that its reads outside a graph are not recorded.
    logging.getLogger("statehouse").setLevel(logging.ERROR)
    instance = Application(endpoint)
    try:
        yield instance
    finally:
        instance.close()
