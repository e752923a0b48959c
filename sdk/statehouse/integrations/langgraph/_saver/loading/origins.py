"""Finds the agent whose history holds the values of a checkpoint.

Those values are read as of the checkpoint's commit, normally from the thread's own agent. But a
copy may take the id of a deleted thread, as when a draft replaces its original. A read of that id
at a commit before the deletion finds the deleted thread, so it must go to the copy's parent.

To spare all other threads a call, each such read also asks for the checkpoint's own record at that
commit. Only if this *witness* is missing does the reader look for the origin.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from statehouse import AsyncStatehouse, Get
from statehouse._toolkit.reading import NO_VALUES
from statehouse.errors import AgentNotFoundError
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.models.history import Lineage


def witness_query(graph: GraphKeys, record: Any, at: int) -> tuple[Get, int]:
    """Return the query for a checkpoint's record at a commit, without its value."""
    return Get(graph.thread, record.key, at=at), NO_VALUES


def is_witness(result: Any, record: Any) -> bool:
    """Return whether the result of `witness_query` is that record."""
    # A result whose value was omitted has no `exists`.
    return bool(getattr(result, "exists", True) and result.commit_ts == record.commit_ts)


async def origins_of(
    client: AsyncStatehouse, points: Sequence[tuple[GraphKeys, int]]
) -> list[GraphKeys]:
    """For each graph and commit_ts, return the graph in the agent that had its state then."""
    lineages: dict[tuple[str, int | None], Lineage] = {}

    async def lineage_of(agent_id: str, at: int | None) -> Lineage:
        if (agent_id, at) not in lineages:
            lineages[agent_id, at] = await client.lineage(agent_id, at=at, forks=False)
        return lineages[agent_id, at]

    origins = []
    for graph, at in points:
        origin = graph
        with suppress(AgentNotFoundError):  # The thread was deleted meanwhile.
            lineage = await lineage_of(graph.thread, None)
            while at < lineage.removed_at and lineage.ancestry:
                fork = lineage.ancestry[0]
                origin = GraphKeys(fork.parent_id, graph.ns)
                lineage = await lineage_of(fork.parent_id, fork.commit_ts)
        origins.append(origin)
    return origins
