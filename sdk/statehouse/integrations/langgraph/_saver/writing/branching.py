"""Reuses stored chunks for a checkpoint whose parent is not known to be the latest.

That is the first checkpoint of a branch, of a repeated import, or after a conflict. A checkpoint
reads the chunks that are current at its commit, whoever wrote them. So it can keep those that
already have the right bytes, provided that they do not change before the commit.
"""

from collections.abc import Mapping
from typing import Any, Final

from statehouse import AsyncStatehouse, Scan
from statehouse._toolkit.batching import OPERATIONS_MAX
from statehouse.integrations.langgraph._format.chunks import (
    Layout,
    is_delta_snapshot,
    layout_of_chunks,
    leading_rows,
)
from statehouse.integrations.langgraph._format.layout import GraphKeys, Serialized

REUSED_BYTES_MIN: Final = 64 * 1024
"""A smaller value is written again, which spares a chat the read."""

_REUSED_CHUNKS_MAX: Final = 3000
"""Each takes one of the transaction's 4,096 preconditions."""


async def read_reusable(
    client: AsyncStatehouse, graph: GraphKeys, values: Mapping[str, Serialized]
) -> tuple[dict[str, Layout], list[Any]]:
    """Return what is stored now in the channels of the large values, as layouts and as rows."""
    names = [name for name, value in values.items() if len(value.data) >= REUSED_BYTES_MIN]
    del names[OPERATIONS_MAX:]
    if not names:
        return {}, []
    scans = [Scan(graph.thread, f"{graph.channel(name)}/") for name in names]
    results = await client.read(*scans)
    layouts, all_rows = {}, list[Any]()
    for name, found in zip(names, results, strict=True):
        rows = leading_rows(graph.channel(name), {row.key: row for row in found})
        if not is_delta_snapshot(*values[name]):
            rows = _without_leftovers(rows)
        del rows[_REUSED_CHUNKS_MAX - len(all_rows) :]
        layouts[name] = layout_of_chunks([row.value for row in rows])
        all_rows += rows
    return layouts, all_rows


def _without_leftovers(rows: list[Any]) -> list[Any]:
    """Stop at a chunk that is older than the one before it, and so is left from a longer value.

    The decoder assumes that two lists which share a chunk also share all chunks before it.
    """
    for index in range(1, len(rows)):
        if rows[index].commit_ts < rows[index - 1].commit_ts:
            return rows[:index]
    return rows
