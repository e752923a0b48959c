"""Finds out when imported data was written in its source. Its commits have the import's time."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Final

from statehouse.conversations._decoding.source import Source
from statehouse.conversations._formats.content import as_time
from statehouse.conversations.model import Placeholder
from statehouse.integrations.langgraph._format import layout
from statehouse.memories import store_layout
from statehouse.models import Get
from statehouse.models.events import Read
from statehouse.provenance._history.turns import Agent
from statehouse.provenance.model import time_order

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_KEYS_OF_A_GRAPH: Final = (layout.CHANNELS, layout.CHECKPOINTS, layout.TRANSCRIPTS, layout.WRITES)
"""In these keys, the next segment names the outer graph or a subgraph."""


async def read_update_time(client: AsyncStatehouse, version: Read) -> datetime | None:
    """Return when an imported memory was last updated in its source, if that is stored."""
    source = Source(client, version.agent_id, version.commit_ts)
    (row,) = await source.versions([source.key(version.key)])
    if isinstance(row, Placeholder):
        return None
    try:
        return as_time(store_layout.details_in(row.attachment)["updated_at"])
    except (KeyError, TypeError, ValueError):  # Any client can write any attachment.
        return None


async def earliest_and_latest(
    client: AsyncStatehouse, matches: Mapping[Agent, Sequence[Read]], count: int
) -> set[Agent]:
    """Choose threads without decoding them: half by the earliest match, and half by the latest.

    Args:
        client: A client for the agents' namespace.
        matches: The versions in which a search found some words, by thread.
        count: How many to choose.
    """
    moments = await _moments_of(client, matches)
    in_order = sorted(moments, key=lambda agent: min(moments[agent]))
    earliest_count = math.ceil(count / 2)
    others = sorted(in_order[earliest_count:], key=lambda agent: max(moments[agent]), reverse=True)
    return {*in_order[:earliest_count], *others[: count - earliest_count]}


async def _moments_of(
    client: AsyncStatehouse, matches: Mapping[Agent, Sequence[Read]]
) -> dict[Agent, list[tuple[datetime, int]]]:
    """Return a time and a commit_ts for the first and the last match in each thread's graphs.

    The time is in the id of the checkpoint that the match was written for. The threads of other
    frameworks have no such id, so they come last, in the order of their commits.
    """
    # An import copies one graph after the other, so commits are in order only within a graph.
    by_graph: dict[tuple[Agent, str], list[Read]] = {}
    for agent, versions in matches.items():
        # A key with messages is rewritten as the thread goes on. Only its first match counts, or
        # an old answer would seem as recent as the customer's last "Thanks".
        seen_keys: set[str] = set()
        for version in sorted(versions, key=lambda version: version.commit_ts):
            if version.key.startswith(_KEYS_OF_A_GRAPH) and version.key not in seen_keys:
                seen_keys.add(version.key)
                graph = version.key.split("/")[2]
                by_graph.setdefault((agent, graph), []).append(version)
    points = []
    for (agent, graph), in_graph in by_graph.items():
        points += [(agent, graph, version) for version in {in_graph[0], in_graph[-1]}]

    queries = [
        Get(agent.agent_id, layout.NEWEST + graph, at=version.commit_ts)
        for agent, graph, version in points
    ]
    rows = await Source(client, "", 0).versions(queries)
    moments: dict[Agent, list[tuple[datetime, int]]] = {}
    for (agent, _, version), newest in zip(points, rows, strict=True):
        if version.key.startswith(layout.WRITES):
            # LangGraph commits in the background, so a task's writes may precede their checkpoint.
            # The newest checkpoint is then that of an earlier turn, or there is none.
            _, _, checkpoint_path = version.key.removeprefix(layout.WRITES).partition("/")
            time = layout.time_of_id(checkpoint_path.partition("/")[0])
        else:
            time = None if isinstance(newest, Placeholder) else layout.time_of_id(str(newest.value))
        if time is not None:
            moments.setdefault(agent, []).append((time, version.commit_ts))
    for agent, versions in matches.items():
        if agent not in moments:
            moments[agent] = [(time_order(None), version.commit_ts) for version in versions]
    return moments
