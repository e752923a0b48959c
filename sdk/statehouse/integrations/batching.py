"""Splits large writes into transactions, and appends items of any size to lists."""

import hmac
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from secrets import token_bytes
from typing import Any, Final, TypeVar

from statehouse import AsyncStatehouse, AsyncTransaction, Scan, StateResult
from statehouse._layouts.items import decoded, is_large, join_parts, parts_prefix

Item = TypeVar("Item")

# A transaction is limited to 1,024 operations and 3 MiB, and a read to 1,024 keys. These limits
# leave headroom for key names and framing.
OPERATIONS_MAX: Final = 1000
BYTES_MAX: Final = 2 * 1024 * 1024

# A value is limited to 1 MiB. Three parts of this size and their keys fit in one transaction.
PART_BYTES_MAX: Final = 960_000
PARTS_BYTES_MAX: Final = 2_900_000
READ_BYTES_MAX: Final = 32 * PART_BYTES_MAX

_APPENDED: Final = re.compile(r"(\d{16})-\d{4}")
"""The suffix of an appended key: the commit_ts and an index."""


def batches(
    items: Iterable[Item],
    size_bytes: Callable[[Item], int],
    operations: int = 1,
    bytes_max: int = BYTES_MAX,
) -> Iterator[list[Item]]:
    """Split items, in order, into as few batches as the transaction limits allow.

    Each item costs `operations` operations. An item above `bytes_max` gets its own batch.
    """
    batch: list[Item] = []
    batch_bytes = 0
    for item in items:
        item_bytes = size_bytes(item)
        is_full = (len(batch) + 1) * operations > OPERATIONS_MAX
        if batch and (is_full or batch_bytes + item_bytes > bytes_max):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(item)
        batch_bytes += item_bytes
    if batch:
        yield batch


def encoded(item: Any) -> tuple[Any, bytes]:
    """Return the value to store for an item, and the item's JSON encoding.

    NaN and lone surrogates (JavaScript can cut an emoji in half) are not valid JSON. An item that
    contains them is stored as bytes, which Python's lenient parser can read.
    """
    try:
        return item, json.dumps(item, ensure_ascii=False, allow_nan=False).encode()
    except ValueError:
        data = json.dumps(item).encode()
        return data, data


def new_salt() -> bytes:
    """Create a salt for `store_large`. Reuse it across retries, and never store it."""
    return token_bytes(16)


async def store_large(
    client: AsyncStatehouse,
    tx: AsyncTransaction,
    agent_id: str,
    prefix: str,
    items: Iterable[Any],
    actor: str,
    salt: bytes,
) -> list[Any]:
    """Return the values that `tx` should write: each item itself, or [name, count] of its parts.

    Parts are committed here, under `prefix`, and `tx` commits only if they are unchanged. They are
    named by a salted hash, so a retry reuses the parts of the previous attempt, no two items share
    parts, and the name reveals nothing after they are erased.
    """
    stored: list[Any] = []
    parts: dict[str, bytes] = {}
    remaining_bytes = BYTES_MAX
    for index, item in enumerate(items):
        value, data = encoded(item)
        if len(data) <= min(remaining_bytes, PART_BYTES_MAX):
            remaining_bytes -= len(data)
            stored.append(value)
            continue
        name = hmac.digest(salt + str(index).encode(), data, "sha256").hex()
        starts = range(0, len(data), PART_BYTES_MAX)
        for number, start in enumerate(starts):
            parts[f"{prefix}{name}/{number:05}"] = data[start : start + PART_BYTES_MAX]
        stored.append([name, len(starts)])

    def size_bytes(key: str) -> int:
        return len(agent_id) + len(key) + len(parts[key])

    for keys in batches(parts, size_bytes, bytes_max=PARTS_BYTES_MAX):
        async with client.begin_transaction(actor=actor) as parts_tx:
            for key in keys:
                parts_tx.create(agent_id, key, parts[key])
        for key in keys:
            tx.require(agent_id, key, unchanged_since=parts_tx.commit_ts)
    return stored


async def load_large(
    client: AsyncStatehouse, agent_id: str, prefix: str, rows: Sequence[StateResult]
) -> list[Any]:
    """Reassemble the items that `store_large` stored. The rows must come from a single read.

    Raises:
        LostValueError: A part of an item was erased or deleted.
    """
    items = {row.key: decoded(row.value) for row in rows}
    large: list[Any] = [row for row in rows if is_large(row)]
    for batch in batches(
        large, lambda row: row.value[1] * PART_BYTES_MAX, bytes_max=READ_BYTES_MAX
    ):
        scans = [Scan(agent_id, parts_prefix(prefix, row)) for row in batch]
        results = await client.read(*scans, at=batch[0].served_at)
        for row, parts in zip(batch, results, strict=True):
            items[row.key] = join_parts(agent_id, row, parts)
    return list(items.values())


async def append_all(
    client: AsyncStatehouse, tx: AsyncTransaction, agent_id: str, prefix: str, values: Sequence[Any]
) -> None:
    """Append values after the last key with the prefix.

    `tx.append` orders keys by commit_ts. Keys loaded from a dump of another cluster may be ahead of
    this cluster's, and new items would then sort before old ones; those are numbered here instead.
    """
    last = await client.scan_prefix(agent_id, prefix, limit=1, reverse=True, preview_bytes=0)
    if not last or _position(prefix, last[0].key) <= last[0].served_at:
        for value in values:
            tx.append(agent_id, prefix, value)
        return
    # Read again in the transaction, so that concurrent writers conflict.
    keys = [last[0].key, *await tx.list_keys(agent_id, prefix=prefix, limit=1, reverse=True)]
    position = _position(prefix, max(keys)) + 1
    for index, value in enumerate(values):
        tx.write(agent_id, f"{prefix}{position:016}-{index:04}", value)


def _position(prefix: str, key: str) -> int:
    match = _APPENDED.fullmatch(key.removeprefix(prefix))
    return int(match[1]) if match else 0
