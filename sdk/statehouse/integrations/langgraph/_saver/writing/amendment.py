"""A checkpoint that amends a thread's latest one, and can never hide a concurrent run's.

It is committed only while its parent is the latest. But a run may have read that parent already,
and commit later. LangGraph continues from the highest id, so the amendment takes the id directly
after its parent's: such a run supersedes it, and no message is lost.
"""

from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

from statehouse import AsyncStatehouse, Get, Scan
from statehouse.integrations.langgraph._format.layout import THREAD_CORRECTED, GraphKeys
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint
from statehouse.integrations.langgraph._saver.records import pack_records
from statehouse.integrations.langgraph._saver.writing.group_commit import CheckpointCommit
from statehouse.integrations.langgraph._saver.writing.steps import PackedTask, Steps


class ThreadChangedError(Exception):
    """The checkpoint to amend is no longer the latest. Nothing was written."""


@dataclass(frozen=True, eq=False)
class AmendedSteps(Steps):
    """The single step of a correction, whose writes are committed with its checkpoint."""

    records: dict[str, bytes] = field(default_factory=dict)

    def with_final_id(self, checkpoint: Any, parent_id: str | None) -> Any:
        """Give a checkpoint the lowest UUID above its parent's id, if that is a UUID."""
        try:
            return checkpoint | {"id": str(UUID(int=UUID(parent_id or "").int + 1))}
        except ValueError:
            return checkpoint

    async def required_versions(
        self, client: AsyncStatehouse, graph: GraphKeys, parent_id: str | None
    ) -> dict[str, int]:
        """Return the versions that keys have for as long as the parent is the latest."""
        newest, latest = await client.read(
            Get(graph.thread, graph.newest),
            Scan(graph.thread, graph.checkpoints, limit=1, reverse=True),
        )
        if not latest or latest[0].value["id"] != parent_id:
            raise ThreadChangedError
        return {graph.newest: newest.version}

    async def defer_writes(self, task: PackedTask, may_wait: bool) -> bool:
        self.records.update(pack_records(task.packed))
        return True

    def take_writes(
        self, graph: GraphKeys, new: Checkpoint, group: CheckpointCommit | None
    ) -> tuple[dict[str, bytes], str]:
        return self.records, THREAD_CORRECTED
