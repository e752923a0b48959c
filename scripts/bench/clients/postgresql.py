"""The PostgreSQL client: psycopg 3.

A commit inserts an event and upserts the key's current state, in one statement and one round trip.
"""

from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Self

from psycopg import AsyncConnection

TABLES: Final = """
create table events (
    commit_ts bigserial primary key,
    committed_at timestamptz not null default now(),
    agent_id text not null,
    key text not null,
    value bytea not null
);
create index on events (agent_id, commit_ts);
create index on events (agent_id, key, commit_ts);
create table state (
    agent_id text,
    key text,
    version bigint not null,
    value bytea not null,
    primary key (agent_id, key)
);
"""
COMMIT: Final = """
with event as (
    insert into events (agent_id, key, value) values (%s, %s, %b) returning agent_id, key, value
)
insert into state select agent_id, key, 1, value from event
on conflict (agent_id, key) do update set version = state.version + 1, value = excluded.value
returning version
"""
GET: Final = "select value from state where agent_id = %s and key = %s"
GET_AT: Final = """
select value from events where agent_id = %s and key = %s and commit_ts <= %s
order by commit_ts desc limit 1
"""
REPLAY: Final = """
select commit_ts, committed_at, key, value from events where agent_id = %s order by commit_ts
"""


class Client(AbstractAsyncContextManager["Client"]):
    """See interface.Client."""

    def __init__(self, endpoint: dict[str, Any]) -> None:
        self._address = endpoint["address"]

    async def __aenter__(self) -> Self:
        self._connection = await AsyncConnection.connect(self._address, autocommit=True)
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._connection.close()

    async def commit(self, agent: str, key: str, value: bytes) -> None:
        await self._rows(COMMIT, agent, key, value)

    async def get(self, agent: str, key: str) -> bytes:
        return (await self._rows(GET, agent, key))[0][0]

    async def now(self) -> int:
        return (await self._rows("select max(commit_ts) from events"))[0][0]

    async def get_at(self, agent: str, key: str, point: int) -> bytes:
        return (await self._rows(GET_AT, agent, key, point))[0][0]

    async def replay(self, agent: str) -> int:
        return sum(len(value) for *_, value in await self._rows(REPLAY, agent))

    async def _rows(self, query: str, *arguments: object) -> list[tuple[Any, ...]]:
        return await (await self._connection.execute(query, arguments, binary=True)).fetchall()
