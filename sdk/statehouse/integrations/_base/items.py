"""Reads and appends to the lists of JSON items in which integrations store conversations."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from statehouse import AsyncStatehouse, AsyncTransaction, StateResult
from statehouse.conversations.content import decoded
from statehouse.integrations._base.batching import BYTES_MAX, encoded

_APPENDED_BYTES_MAX: Final = 1_000_000
"""`tx.append` takes at most 1 MiB."""


def items_of(rows: Iterable[StateResult]) -> list[Any]:
    """Return the items in rows that were written with `encoded`."""
    return [decoded(row.value) for row in rows]


async def append_items(
    client: AsyncStatehouse, tx: AsyncTransaction, agent_id: str, prefix: str, items: Sequence[Any]
) -> None:
    """Buffer writes of JSON items after the last key with the prefix.

    Normally the server assigns the keys (`tx.append`), so concurrent writers do not conflict. The
    client assigns them in two cases: the items are too large to be appended, or the last key is
    numbered above the current commit_ts, as after loading another cluster's dump.
    """
    last_key_options: dict[str, Any] = {"limit": 1, "reverse": True}
    last = await client.scan_prefix(agent_id, prefix, preview_bytes=0, **last_key_options)
    is_ahead = last and _position(prefix, last[0].key) > last[0].served_at
    values = [encoded(item) for item in items]
    sizes = [len(data) for _, data in values]
    if not is_ahead and sum(sizes) <= BYTES_MAX and max(sizes, default=0) <= _APPENDED_BYTES_MAX:
        for value, _ in values:
            tx.append(agent_id, prefix, value)
        return
    # Read again in the transaction, so that concurrent writers conflict.
    keys = [row.key for row in last]
    keys += await tx.list_keys(agent_id, prefix=prefix, **last_key_options)
    current_commit_ts = (await client.get_state(agent_id, prefix, preview_bytes=0)).served_at
    position = max([current_commit_ts, *(_position(prefix, key) for key in keys)]) + 1
    for index, (value, _) in enumerate(values):
        tx.put(agent_id, f"{prefix}{position:016}-{index:04}", value)


def _position(prefix: str, key: str) -> int:
    """Return the commit_ts in the name of an appended key, or 0 for any other key."""
    position, _, index = key.removeprefix(prefix).partition("-")
    return int(position) if position.isdecimal() and index.isdecimal() else 0
