"""A checkpoint that amends a thread's latest one, and can never hide a concurrent run's.

It is committed only while its parent is the latest. But a run may have read that parent already,
and commit later. LangGraph continues from the highest id, so the amendment takes the id directly
after its parent's: such a run supersedes it, and no message is lost.
"""

from dataclasses import dataclass, field
from uuid import UUID

from statehouse import AsyncStatehouse, Get, Scan
from statehouse.integrations.langgraph._format.layout import GraphKeys


class ThreadChangedError(Exception):
    """The checkpoint to amend is no longer the latest. Nothing was written."""


@dataclass(slots=True)
class Amendment:
    """The records of the pending writes that are committed with the checkpoint, by key."""

    records: dict[str, bytes] = field(default_factory=dict)


def id_after(parent_id: str, default: str) -> str:
    """Return the lowest UUID above a checkpoint's id, or `default` if that is not a UUID."""
    try:
        return str(UUID(int=UUID(parent_id).int + 1))
    except ValueError:
        return default


async def require_latest(
    client: AsyncStatehouse, graph: GraphKeys, parent_id: str | None
) -> dict[str, int]:
    """Return the versions that keys have for as long as a checkpoint is the latest."""
    newest, latest = await client.read(
        Get(graph.thread, graph.newest),
        Scan(graph.thread, graph.checkpoints, limit=1, reverse=True),
    )
    if not latest or latest[0].value["id"] != parent_id:
        raise ThreadChangedError
    return {graph.newest: newest.version}
