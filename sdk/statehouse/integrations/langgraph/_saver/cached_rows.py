"""Reads a thread's keys without transferring the values that are already in memory.

The node lists the same keys as in any read, and omits their older values. A cached value stands in
only for the very same version, so the cluster still decides what exists and who may read it, and
nothing needs invalidating. See docs/design/integrations.md#the-savers-cache.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Self

from statehouse import AsyncStatehouse, Get, Scan, StateResult
from statehouse._bridge import ALL_VALUES, read_changed
from statehouse._values.codec import Encoded, encode
from statehouse.integrations._base.batching import batches
from statehouse.models.state import us_of_datetime

_ROW_OVERHEAD_BYTES: Final = 512
_PARSED_BYTES_PER_JSON_BYTE: Final = 6


@dataclass(slots=True)
class Row:
    """One version of a key. Its value is shared: never change it, or pass it to the application."""

    key: str
    value: Any
    commit_ts: int
    committed_at_us: int
    size_bytes: int
    """The approximate memory that it holds."""
    exists: ClassVar[bool] = True

    @classmethod
    def create(cls, key: str, value: Encoded, commit_ts: int, committed_at_us: int) -> Self:
        """Return the row for a value that was written."""
        size_bytes = len(value.data) * (_PARSED_BYTES_PER_JSON_BYTE if value.is_json else 1)
        size_bytes += _ROW_OVERHEAD_BYTES
        return cls(key, value.decoded(), commit_ts, committed_at_us, size_bytes)

    @classmethod
    def of(cls, result: Any) -> Self:
        """Return the row for a `StateResult` that has a value. They share no mutable object."""
        time_us = us_of_datetime(result.committed_at)
        return cls.create(result.key, encode(result.value), result.commit_ts, time_us)


Rows = Mapping[str, Row]
"""Rows of one thread, by key."""

NO_ROWS: Final[Rows] = {}


def by_key(results: Iterable[Any]) -> dict[str, Row]:
    """Return the rows of those results that have a value."""
    unique = {result.key: result for result in results if result.exists}
    return {key: row if type(row) is Row else Row.of(row) for key, row in unique.items()}


def size_bytes(rows: Rows) -> int:
    """Return the approximate memory that rows hold."""
    return sum([row.size_bytes for row in rows.values()])


async def read(
    client: AsyncStatehouse,
    cached: Rows,
    queries: Sequence[Get | Scan],
    others: Sequence[tuple[Get | Scan, int]] = (),
) -> list[Any]:
    """Like `client.read` on one thread, but a result may be the equivalent `Row` of `cached`.

    `others` are further queries of the same snapshot, each with `ALL_VALUES` or `NO_VALUES`.
    """
    last = max([row.commit_ts for row in cached.values()], default=ALL_VALUES)
    results = await read_changed(client, [*((query, last) for query in queries), *others])
    if not cached:
        return results
    lists = [found if isinstance(found, list) else [found] for found in results[: len(queries)]]
    missing = []
    for query, found in zip(queries, lists, strict=True):
        for index, omitted in enumerate(found):
            if type(omitted) is StateResult:
                continue
            row = cached.get(omitted.key)
            if row is not None and _is_same_version(row, omitted):
                found[index] = row
            else:
                missing.append((Get(query.agent_id, omitted.key, at=query.at), found, index))
    for batch in batches(missing, lambda _: 0):
        fetched = await client.read(*(get for get, _, _ in batch))
        for (_, found, index), result in zip(batch, fetched, strict=True):
            if not (result.exists and _is_same_version(row := Row.of(result), found[index])):
                return await read(client, NO_ROWS, queries, others)  # It has changed meanwhile.
            found[index] = row
    for number, (query, found) in enumerate(zip(queries, lists, strict=True)):
        results[number] = found[0] if isinstance(query, Get) else found
    return results


def _is_same_version(row: Row, omitted: Any) -> bool:
    # A restored cluster reuses commit numbers, but not their times.
    return bool(
        row.commit_ts == omitted.commit_ts and row.committed_at_us == omitted.committed_at_us
    )
