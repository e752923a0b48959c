"""`state/*`: reads of keys, now or in the past."""

from datetime import datetime
from typing import Annotated, Any, Final, Self

import msgspec
from msgspec import UNSET, UnsetType

from statehouse import AsyncStatehouse, Get, StateResult, TooLargeError
from statehouse._toolkit.cluster import location_of
from statehouse._toolkit.selecting import Order, count_records, query_page
from statehouse.gateway.call import Body, Call, Caller, Count, Name
from statehouse.gateway.fields import Limit, Point, commit_at, point
from statehouse.gateway.receipts import RangeReceipt, Receipt
from statehouse.limits import GET_MANY_KEYS_MAX, VALUE_BYTES_MAX
from statehouse.models import Preview
from statehouse.models.history import ReadOptions

_SMALL_BYTES_MAX: Final = 64 * 1024
"""Longer values are read in a second step, once their sizes are known to fit in a response."""


class Record(msgspec.Struct):
    """A key as it was read. A binary value is in `value_base64`, and `value` is then null."""

    key: str
    exists: bool
    value: Any
    version: int
    commit_ts: int
    committed_at: datetime | None
    erased: bool
    trimmed: bool
    receipt: Receipt
    value_base64: bytes | UnsetType = UNSET

    @classmethod
    def of(cls, client: AsyncStatehouse, agent_id: str, result: StateResult, rank: int = 0) -> Self:
        is_binary = isinstance(result.value, bytes)
        return cls(
            result.key,
            result.exists,
            None if is_binary else result.value,
            result.version,
            result.commit_ts,
            result.committed_at,
            result.erased,
            result.trimmed,
            Receipt.of(client, agent_id, result, rank),
            result.value if is_binary else UNSET,
        )


class StateGetRequest(Body):
    """A key, and either a point or one of its versions."""

    agent_id: Name
    key: Name
    at: Point = None
    version: Count | None = None


async def get(caller: Caller, request: StateGetRequest) -> Record:
    """Read a key.

    A missing key is not an error: `exists` is false.
    """
    client, agent_id = caller.client, request.agent_id
    result = await client.get_state(
        agent_id, request.key, at=point(request.at), version=request.version
    )
    return Record.of(client, agent_id, result)


class GetManyRequest(Body):
    agent_id: Name
    keys: Annotated[list[Name], msgspec.Meta(min_length=1, max_length=GET_MANY_KEYS_MAX)]
    at: Point = None


class GetManyResponse(msgspec.Struct):
    records: list[Record]
    served_at: int


async def get_many(caller: Caller, request: GetManyRequest) -> GetManyResponse:
    """Read several keys from one snapshot.

    There is one record for each distinct key, in order, including missing ones.
    """
    client, agent_id = caller.client, request.agent_id
    results = await client.get_many(
        agent_id, request.keys, at=point(request.at), preview_bytes=_SMALL_BYTES_MAX
    )
    records = await _complete(client, [(agent_id, result) for result in results.values()])
    if len(records) < len(results):
        raise TooLargeError(f"the values exceed {VALUE_BYTES_MAX} bytes; read fewer keys at once")
    return GetManyResponse(records, records[0].receipt.served_at)


async def _complete(
    client: AsyncStatehouse, results: list[tuple[str, StateResult]]
) -> list[Record]:
    """Replace previews by their values, and end the list before those exceed one largest value.

    Each result comes with its agent.
    """
    size_bytes, large = 0, {}
    for index, (agent_id, result) in enumerate(results):
        if isinstance(result.value, Preview):
            size_bytes += result.value.size_bytes
            if size_bytes > VALUE_BYTES_MAX:
                results = results[:index]
                break
            large[index] = Get(agent_id, result.key, at=result.served_at)
    whole = dict(zip(large, await client.read(*large.values()), strict=True))
    return [
        Record.of(client, agent_id, whole.get(index, result))
        for index, (agent_id, result) in enumerate(results)
    ]


class RangeRequest(Body):
    """A page of keys. For the next page, pass `next` as `after` and `served_at` as `at`."""

    agent_id: Name
    prefix: str = ""
    at: Point = None
    limit: Limit = 100
    reverse: bool = False
    after: str = ""

    def receipt(self, client: AsyncStatehouse, last: str | None, served_at: int) -> RangeReceipt:
        cluster_id, namespace = location_of(client)
        bounds = self.prefix, self.after, last or "", self.reverse
        return RangeReceipt(namespace, self.agent_id, *bounds, served_at, cluster_id)


class ScanResponse(msgspec.Struct):
    """`next` is null on the last page, which may be empty."""

    records: list[Record]
    next: str | None
    served_at: int
    range: RangeReceipt


async def scan(caller: Caller, request: RangeRequest) -> ScanResponse:
    """Read the keys with a prefix and their values, in bytewise order.

    A page of large values may have fewer than `limit` records, though more follow.
    """
    client, agent_id = caller.client, request.agent_id
    served_at = await commit_at(client, agent_id, request.at)
    results = await client.scan_prefix(
        agent_id,
        request.prefix,
        at=served_at,
        limit=request.limit,
        reverse=request.reverse,
        after=request.after,
        preview_bytes=_SMALL_BYTES_MAX,
    )
    records = await _complete(client, [(agent_id, result) for result in results])
    has_more = len(results) == request.limit or len(records) < len(results)
    last = records[-1].key if has_more else None
    records = [record for record in records if record.exists]  # Unless just erased.
    return ScanResponse(records, last, served_at, request.receipt(client, last, served_at))


class KeysResponse(msgspec.Struct):
    """`next` is null on the last page, which may be empty."""

    keys: list[str]
    next: str | None
    served_at: int
    range: RangeReceipt


async def keys(caller: Caller, request: RangeRequest) -> KeysResponse:
    """List the keys with a prefix that have a value, in bytewise order."""
    client = caller.client
    served_at = await commit_at(client, request.agent_id, request.at)
    names = await client.list_keys(
        request.agent_id,
        prefix=request.prefix,
        at=served_at,
        limit=request.limit,
        reverse=request.reverse,
        after=request.after,
    )
    last = names[-1] if len(names) == request.limit else None
    return KeysResponse(names, last, served_at, request.receipt(client, last, served_at))


class StateSearchRequest(Body):
    """For the next page, raise `offset`, and pass `served_at` as `at`.

    `where` has conditions as in `state/query`.
    """

    agent_id: Name
    query: str
    prefix: str = ""
    where: dict[str, Any] = msgspec.field(default_factory=dict)
    at: Point = None
    limit: Limit = 10
    offset: Annotated[int, msgspec.Meta(ge=0, le=10_000)] = 0


class Hit(msgspec.Struct):
    """A record that a search found. A higher score is better."""

    record: Record
    score: float


class StateSearchResponse(msgspec.Struct):
    hits: list[Hit]
    served_at: int


async def search(caller: Caller, request: StateSearchRequest) -> StateSearchResponse:
    """Find the records of an agent that best match keywords, best first."""
    client, agent_id = caller.client, request.agent_id
    served_at = await commit_at(client, agent_id, request.at)
    limit = request.offset + request.limit
    found = await client.search(
        agent_id,
        request.query,
        prefix=request.prefix,
        where=request.where,
        at=served_at,
        limit=limit,
    )
    hits = [
        Hit(Record.of(client, agent_id, hit.record, rank), hit.score)
        for rank, hit in enumerate(found, 1)
    ]
    return StateSearchResponse(hits[request.offset :], served_at)


class CountRequest(Body):
    """Records of all agents whose ids have a prefix. `at` cannot be a label.

    `where` maps each field to its value, or to an object of the operators `$eq`, `$ne`, `$gt`,
    `$gte`, `$lt`, `$lte`, `$in`, `$nin`, `$exists` and `$contains`. A range compares two numbers or
    two times by value, also if a string spells them, and else two strings as text. The bound
    `{"$date": "2026-01-31T12:00:00Z"}` matches only times.
    """

    agent_prefix: str
    key: Name | None = None
    key_prefix: str = ""
    where: dict[str, Any] = msgspec.field(default_factory=dict)
    at: Point = None

    def wanted(self) -> dict[str, Any]:
        """Return the keyword arguments for the client."""
        names = {"agent_prefix": self.agent_prefix, "key": self.key, "key_prefix": self.key_prefix}
        return {**names, "where": self.where, "at": point(self.at)}


class QueryRequest(CountRequest):
    """For the next page of the same snapshot, pass `next` as `cursor`.

    `order_by` is a field or a list of fields. `descending` is for all, or a list with one for each.
    """

    order_by: Name | list[Name] | None = None
    descending: bool | list[bool] = False
    limit: Limit = 100
    cursor: str | None = None


class FoundRecord(msgspec.Struct):
    """A record that a query found. `cursor` continues after it."""

    agent_id: str
    record: Record
    cursor: str


class QueryResponse(msgspec.Struct):
    """`next` is null on the last page, which may be empty."""

    records: list[FoundRecord]
    next: str | None
    served_at: int


async def query(caller: Caller, request: QueryRequest) -> QueryResponse:
    """List the records of many agents by their fields.

    Agents that the user may not read are left out. A page of large values may have fewer than
    `limit` records, though more follow.
    """
    order = Order(request.order_by, request.descending)
    options = ReadOptions(preview_bytes=_SMALL_BYTES_MAX)
    rows, served_at = await query_page(
        caller.client, request.wanted(), order, request.limit, request.cursor, options
    )
    records = await _complete(caller.client, [(row.agent_id, row.record) for row in rows])
    has_more = len(rows) == request.limit or len(records) < len(rows)
    found = [
        FoundRecord(row.agent_id, record, row.cursor)
        for row, record in zip(rows, records, strict=False)
        if record.exists  # Unless just erased.
    ]
    return QueryResponse(found, rows[len(records) - 1].cursor if has_more else None, served_at)


class CountResponse(msgspec.Struct):
    """To list the same records, pass `served_at` as `at`."""

    count: int
    served_at: int


async def count(caller: Caller, request: CountRequest) -> CountResponse:
    """Count the records that `state/query` would list."""
    return CountResponse(*await count_records(caller.client, request.wanted()))


CALLS = [
    Call("state/get", get),
    Call("state/get_many", get_many),
    Call("state/scan", scan),
    Call("state/keys", keys),
    Call("state/search", search),
    Call("state/query", query),
    Call("state/count", count),
]
