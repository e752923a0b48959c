"""Keeps retention from trimming what a graph's latest checkpoint needs.

Retention trims only replaced versions, and a checkpoint normally writes the current version of all
its chunks. There are two exceptions:

- A `DeltaChannel` is rebuilt from its *seed*, the snapshot in an ancestor. A branch from an older
  checkpoint may need a seed that a later snapshot has replaced. Its commit stores the replaced
  chunks again.
- A checkpoint becomes the latest when those after it are deleted, or stays it when a concurrent run
  commits an older id. A label then keeps its values.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from statehouse import AsyncStatehouse, AsyncTransaction, TransactionAbortedError
from statehouse.errors import LostValueError, TrimmedError
from statehouse.integrations.langgraph._format.chunks import Layout
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.integrations.langgraph._saver.cached_rows import by_key
from statehouse.integrations.langgraph._saver.reader import ancestors, channel_rows, join_channels


class _Unstored(NamedTuple):
    """Stands for the record of a checkpoint that is about to be stored."""

    value: dict[str, Any]


@dataclass(slots=True)
class Seeds:
    """The seeds of a new checkpoint whose parent may not be the latest.

    Attributes:
        layouts: The layout of each channel's seed.
        restored: The channels whose seed was replaced, and is read as of this commit from now on.
        chunks: The chunks that must be stored again, by key.
        current: The rows of the other chunks. They must not change before the commit.
    """

    layouts: dict[str, Layout] = field(default_factory=dict)
    restored: set[str] = field(default_factory=set)
    chunks: dict[str, bytes] = field(default_factory=dict)
    current: list[Any] = field(default_factory=list)


async def seeds_of(
    client: AsyncStatehouse,
    graph: GraphKeys,
    checkpoint_id: str,
    parent_id: str | None,
    channels: set[str],
) -> Seeds:
    """Read the seeds of a new checkpoint's delta channels. Those that are lost are left out."""
    seeds, start = Seeds(), _Unstored({"id": checkpoint_id, "parent": parent_id})
    walk = await ancestors(client, None, graph, start, channels)
    for name, record in walk.seeds.items():
        at = walk.restored_at.get(name, record.commit_ts)
        rows = present = await channel_rows(client, graph, record, name, None)
        is_replaced = not all(row.exists and row.commit_ts <= at for row in present)
        with suppress(LostValueError):
            if is_replaced:
                rows = await channel_rows(client, graph, record, name, at, by_key(present))
            ((_, seeds.layouts[name], _),) = join_channels(graph, record, rows, [name])
            kept = _count_equal(rows, present)
            seeds.current += present[:kept]
            seeds.chunks |= {row.key: row.value for row in rows[kept:]}
            if is_replaced:
                seeds.restored.add(name)
    return seeds


def _count_equal(rows: list[Any], present: list[Any]) -> int:
    """Return how many of a seed's first chunks are stored with the same bytes now."""
    for index, (row, now) in enumerate(zip(rows, present, strict=True)):
        if not now.exists or now.value != row.value:
            return index
    return len(rows)


async def label_latest(tx: AsyncTransaction, graph: GraphKeys, record: Any) -> None:
    """Commit a label that keeps a checkpoint's values, unless they are trimmed already."""
    tx.label(graph.thread, graph.latest_label, record.commit_ts)
    try:
        await tx.commit()
    except TransactionAbortedError as error:
        if not isinstance(error.cause, TrimmedError):
            raise
