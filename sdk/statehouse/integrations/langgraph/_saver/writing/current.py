"""Keeps retention from trimming what a graph's latest checkpoint needs.

Retention trims only replaced versions, and a checkpoint writes the current version of all its
chunks. But a `DeltaChannel` is rebuilt from its *seed*, the snapshot in an ancestor. A branch from
an older checkpoint may need a seed that a later snapshot has replaced. Its commit stores the
replaced chunks again; see `_format/seeds.py`. The node keeps all else that a thread or a copy
needs.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from statehouse.errors import LostValueError
from statehouse.integrations.langgraph._format.chunks import Layout
from statehouse.integrations.langgraph._format.seeds import seed_commits
from statehouse.integrations.langgraph._saver.cached_rows import by_key
from statehouse.integrations.langgraph._saver.loading.reader import (
    ancestors,
    channel_rows,
    check_well_formed,
    join_channels,
    read_seed,
)
from statehouse.integrations.langgraph._saver.parent import Parent


class _Unstored(NamedTuple):
    """Stands for the record of a checkpoint that is about to be stored."""

    value: dict[str, Any]


@dataclass(slots=True)
class Seeds:
    """The seeds of a new checkpoint whose parent may not be the latest.

    Attributes:
        layouts: The layout of each channel's seed.
        restored: The channels whose seed was replaced, and can also be read as of this commit.
        chunks: The chunks that must be stored again, by key.
        current: The rows that must not change before the commit: the other chunks, and the records
            that say how the restored seeds are cut.
        missing_parent: The id of the checkpoint at which the way to a seed ends, because it is not
            stored. Otherwise empty.
        lost: The channels whose seed was trimmed or erased.
    """

    layouts: dict[str, Layout] = field(default_factory=dict)
    restored: set[str] = field(default_factory=set)
    chunks: dict[str, bytes] = field(default_factory=dict)
    current: list[Any] = field(default_factory=list)
    missing_parent: str = ""
    lost: set[str] = field(default_factory=set)


async def seeds_of(parent: Parent, checkpoint_id: str, channels: set[str]) -> Seeds:
    """Read the seeds of a new checkpoint's delta channels."""
    client, graph = parent.client, parent.graph
    seeds, start = Seeds(), _Unstored({"id": checkpoint_id, "parent": parent.id})
    walk = await ancestors(client, None, graph, start, channels, prefetched=parent.known_records)
    if walk.lost:
        seeds.missing_parent = (walk.records or [start])[-1].value["parent"]
    for name, record in walk.seeds.items():
        rows = present = await channel_rows(client, graph, record, name, None)
        restored_at = walk.restored_at[name]
        try:
            if _has_changed(present, since=record.commit_ts):
                seed = await read_seed(
                    client, graph, record, name, restored_at, cached=by_key(present)
                )
                check_well_formed(graph, record, name, seed.value)
                rows = list(seed.chunks.values())
            ((_, seeds.layouts[name], _),) = join_channels(graph, record, rows, [name])
        except LostValueError:
            seeds.lost.add(name)
            continue
        kept = _count_equal(rows, present)
        seeds.current += present[:kept]
        seeds.chunks |= {row.key: row.value for row in rows[kept:]}
        last_stored_at = max(seed_commits(record.commit_ts, restored_at))
        if rows[kept:] or _has_changed(present, since=last_stored_at):
            seeds.restored.add(name)
            seeds.current.append(record)
    return seeds


def _has_changed(rows: list[Any], *, since: int) -> bool:
    return not all(row.exists and row.commit_ts <= since for row in rows)


def _count_equal(rows: list[Any], present: list[Any]) -> int:
    """Return how many of a seed's first chunks are stored with the same bytes now."""
    for index, (row, now) in enumerate(zip(rows, present, strict=True)):
        if not now.exists or now.value != row.value:
            return index
    return len(rows)
