"""Reads a thread's keys without transferring the values that are already in memory.

The node lists the same keys as in any read, and omits their older values. A cached value stands in
only for the very same version, so the cluster still decides what exists and who may read it, and
nothing needs invalidating. See docs/design/integrations.md#the-savers-cache.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, Final, Self

from statehouse import AsyncStatehouse, Get, Scan, StateResult
from statehouse._toolkit.batching import batches, query_bytes
from statehouse._toolkit.reading import ALL_VALUES, Skimmed, read_changed, read_encoded
from statehouse._values.codec import Encoded, encode
from statehouse.models.state import us_of_datetime

_ROW_OVERHEAD_BYTES: Final = 512
_PARSED_BYTES_PER_JSON_BYTE: Final = 6


@dataclass(slots=True)
class Row:
    """One version of a key. Its value is decoded on first use, because a load needs few of them."""

    key: str
    encoded: Encoded
    commit_ts: int
    committed_at_us: int
    size_bytes: int
    """The approximate memory that it holds once it is decoded."""
    _value: Any = None
    exists: ClassVar[bool] = True

    @property
    def value(self) -> Any:
        """It is shared: never change it, or pass it to the application."""
        if self._value is None:
            self._value = self.encoded.decoded()
        return self._value

    @classmethod
    def create(cls, key: str, value: Encoded, commit_ts: int, committed_at_us: int) -> Self:
        """Return the row for a value that was written or read."""
        size_bytes = len(value.data) * (_PARSED_BYTES_PER_JSON_BYTE if value.is_json else 1)
        size_bytes += _ROW_OVERHEAD_BYTES
        return cls(key, value, commit_ts, committed_at_us, size_bytes)

    @classmethod
    def of(cls, result: Any) -> Self:
        """Return the row for a `StateResult` that has a value. They share no mutable object."""
        time_us = us_of_datetime(result.committed_at)
        return cls.create(result.key, encode(result.value), result.commit_ts, time_us)

    @classmethod
    def of_skimmed(cls, row: Skimmed, data: bytes) -> Self:
        """Return the row for a result of a `Skim` that names no members, given its value."""
        return cls.create(row.key, Encoded(data, row.is_json), row.commit_ts, row.committed_at_us)


Rows = Mapping[str, Row]
"""Rows of one thread, by key."""

NO_ROWS: Final[Rows] = {}


async def read_rows(client: AsyncStatehouse, *queries: Get | Scan) -> list[Any]:
    """Like `client.read`, but a result that has a value is a `Row`."""
    return await read_encoded(client, queries, Row.create)


def by_key(results: Iterable[Any]) -> dict[str, Row]:
    """Return the rows of those results that have a value."""
    unique = {result.key: result for result in results if result.exists}
    return {key: row if type(row) is Row else Row.of(row) for key, row in unique.items()}


def size_bytes(rows: Rows) -> int:
    """Return the approximate memory that rows hold."""
    return sum([row.size_bytes for row in rows.values()])


def has_value(row: Any) -> bool:
    """Return False if the node omitted a row's value, and the cache did not have it."""
    return type(row) is Row or type(row) is StateResult


def completed(cached: Rows, result: Any) -> Any:
    """Return the cached `Row` for a result whose value was omitted, or else that result."""
    row = None if type(result) is StateResult else cached.get(result.key)
    return row if row is not None and _is_same_version(row, result) else result


def last_commit(cached: Rows) -> int:
    """Return the `values_after` for a read of these rows."""
    return max([row.commit_ts for row in cached.values()], default=ALL_VALUES)


async def read(
    client: AsyncStatehouse,
    cached: Rows,
    queries: Sequence[Get | Scan],
    others: Sequence[tuple[Get | Scan, int]] = (),
) -> list[Any]:
    """Like `client.read` on one thread, but a result may be the equivalent `Row` of `cached`.

    `others` are further queries of the same snapshot, each with `ALL_VALUES` or `NO_VALUES`.
    """
    last = last_commit(cached)
    results = await read_changed(client, [*((query, last) for query in queries), *others])
    if not cached:
        return results
    complete = partial(completed, cached)
    for number, found in enumerate(results[: len(queries)]):
        results[number] = [*map(complete, found)] if type(found) is list else complete(found)
    lists = [found if isinstance(found, list) else [found] for found in results[: len(queries)]]
    omitted = {
        Get(query.agent_id, row.key, at=query.at): row
        for query, found in zip(queries, lists, strict=True)
        for row in found
        if not has_value(row)
    }
    if not omitted:
        return results
    fetched = await _fetch(client, omitted)
    if fetched is None:
        return await read(client, NO_ROWS, queries, others)
    for number, (query, found) in enumerate(zip(queries, lists, strict=True)):
        rows = [fetched.get(Get(query.agent_id, row.key, at=query.at), row) for row in found]
        results[number] = rows[0] if isinstance(query, Get) else rows
    return results


async def read_omitted(
    client: AsyncStatehouse, thread: str, rows: Sequence[Any]
) -> list[Any] | None:
    """Return rows that were just listed with their values, or None if one has changed since."""
    fetched = await _fetch(
        client, {Get(thread, row.key): row for row in rows if not has_value(row)}
    )
    if fetched is None:
        return None
    return [row if has_value(row) else fetched[Get(thread, row.key)] for row in rows]


async def _fetch(client: AsyncStatehouse, omitted: Mapping[Get, Any]) -> dict[Get, Row] | None:
    """Read omitted values. Returns None if a key has another version by now."""
    rows = {}
    for batch in batches(omitted, query_bytes):
        for get, result in zip(batch, await client.read(*batch), strict=True):
            if not (result.exists and _is_same_version(row := Row.of(result), omitted[get])):
                return None
            rows[get] = row
    return rows


def _is_same_version(row: Row, omitted: Any) -> bool:
    # A restored cluster reuses commit numbers, but not their times.
    return bool(
        row.commit_ts == omitted.commit_ts and row.committed_at_us == omitted.committed_at_us
    )
