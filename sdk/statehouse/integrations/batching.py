"""Divides what is too much for one transaction, and appends to lists of items."""

from __future__ import annotations

import hmac
import json
import re
from secrets import token_bytes
from typing import TYPE_CHECKING, Any, Final, TypeVar

from statehouse import Scan
from statehouse.integrations.errors import LostValueError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from statehouse import AsyncStatehouse, AsyncTransaction, StateResult

Item = TypeVar("Item")

# A transaction takes 1,024 operations and 3 MiB; names and what surrounds a value need room, too.
# A call reads 1,024 keys.
OPERATIONS_MAX: Final = 1000
BYTES_MAX: Final = 2 * 1024 * 1024

# A value has at most 1 MiB, and three such parts fit into a transaction, with their names.
PART_BYTES_MAX: Final = 960_000
PARTS_BYTES_MAX: Final = 2_900_000
READ_BYTES_MAX: Final = 32 * PART_BYTES_MAX

_APPENDED: Final = re.compile(r"(\d{16})-\d{4}")
"""What a commit adds to the prefix of an append: its commit_ts and an index."""


def batches(
    items: Iterable[Item],
    size_bytes: Callable[[Item], int],
    operations: int = 1,
    bytes_max: int = BYTES_MAX,
) -> Iterator[list[Item]]:
    """The items in order, in as few lists as transactions can take.

    operations: how many of them an item needs. One that is too large has a list of its own.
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
    """The item as a value can hold it, and its JSON text.

    Half an emoji, as JavaScript may cut a text, and NaN are no valid JSON. An item with these is
    kept as text, which Python's own parser reads.
    """
    try:
        return item, json.dumps(item, ensure_ascii=False, allow_nan=False).encode()
    except ValueError:
        data = json.dumps(item).encode()
        return data, data


def decoded(value: Any) -> Any:
    """The item that `encoded` gave this value for."""
    return json.loads(value) if isinstance(value, bytes) else value


def new_salt() -> bytes:
    """A salt for `store_large`: one for all attempts of a transaction, and never stored."""
    return token_bytes(16)


async def store_large(
    client: AsyncStatehouse,
    tx: AsyncTransaction,
    agent_id: str,
    folder: str,
    items: Iterable[Any],
    actor: str,
    salt: bytes,
) -> list[Any]:
    """What to store for the items so that `tx` can take it: each itself, or [name, count] of parts.

    Parts are committed here, to the folder, and `tx` commits only while they are there. They are
    named by a salted hash: a repeated attempt finds those of the one before, no two items share
    them, and the name reveals nothing once they are erased.
    """
    stored: list[Any] = []
    parts: dict[str, bytes] = {}
    room = BYTES_MAX
    for index, item in enumerate(items):
        value, data = encoded(item)
        if len(data) <= min(room, PART_BYTES_MAX):
            room -= len(data)
            stored.append(value)
            continue
        name = hmac.digest(salt + str(index).encode(), data, "sha256").hex()
        starts = range(0, len(data), PART_BYTES_MAX)
        for number, start in enumerate(starts):
            parts[f"{folder}{name}/{number:05}"] = data[start : start + PART_BYTES_MAX]
        stored.append([name, len(starts)])

    def size_bytes(key: str) -> int:
        return len(agent_id) + len(key) + len(parts[key])

    for keys in batches(parts, size_bytes, bytes_max=PARTS_BYTES_MAX):
        async with client.begin_transaction(actor=actor) as some:
            for key in keys:
                some.create(agent_id, key, parts[key])
        for key in keys:
            tx.require(agent_id, key, unchanged_since=some.commit_ts)
    return stored


async def load_large(
    client: AsyncStatehouse, agent_id: str, folder: str, rows: Sequence[StateResult]
) -> list[Any]:
    """The items for which `store_large` returned the values of these rows, all of one read.

    Raises:
        LostValueError: A part of an item was erased or deleted.
    """
    items = {row.key: decoded(row.value) for row in rows}
    large: list[Any] = [row for row in rows if is_large(row)]
    for some in batches(large, lambda row: row.value[1] * PART_BYTES_MAX, bytes_max=READ_BYTES_MAX):
        scans = [Scan(agent_id, parts_prefix(folder, row)) for row in some]
        found = await client.read(*scans, at=some[0].served_at)
        for row, parts in zip(some, found, strict=True):
            if len(parts) != row.value[1]:
                raise LostValueError(
                    f"key {row.key!r} of agent {agent_id!r} cannot be read: {len(parts)} of its"
                    f" {row.value[1]} parts are left; erase that key too, to read the rest"
                )
            items[row.key] = json.loads(b"".join(part.value for part in parts))
    return list(items.values())


def is_large(row: StateResult) -> bool:
    """Whether `store_large` stored the row's item in parts."""
    return isinstance(row.value, list)


def parts_prefix(folder: str, row: Any) -> str:
    """The prefix of the parts of a large item."""
    return f"{folder}{row.value[0]}/"


async def append_all(
    client: AsyncStatehouse, tx: AsyncTransaction, agent_id: str, prefix: str, values: Sequence[Any]
) -> None:
    """Appends values after the last key with the prefix.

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
