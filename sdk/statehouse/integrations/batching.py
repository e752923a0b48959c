"""Splits large writes into transactions, and encodes JSON items."""

import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeVar

import msgspec

Item = TypeVar("Item")

# A transaction is limited to 1,024 operations and 3 MiB, and a read to 1,024 keys. These limits
# leave headroom for key names and framing.
OPERATIONS_MAX: Final = 1000
BYTES_MAX: Final = 2 * 1024 * 1024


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


def to_bytes(value: Any) -> bytes:
    """Encode a value as JSON. Bytes are returned unchanged."""
    if isinstance(value, bytes):
        return value
    try:
        return msgspec.json.encode(value)
    except (TypeError, ValueError):  # msgspec rejects subclasses of str, and lone surrogates.
        return json.dumps(value).encode()
