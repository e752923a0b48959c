"""How a saver commits a graph's steps. A saver, or a copy of it, gets one `Steps` and keeps it.

`Steps` serves ordinary runs. `AmendedSteps` and the `RemoteSteps` of LangGraph.js override what
they do differently, so `putting.py` never asks which it has.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from statehouse import AsyncStatehouse, AsyncTransaction
from statehouse._shared.replicated import markers
from statehouse.integrations.langgraph._format.layout import GraphKeys, Packed
from statehouse.integrations.langgraph._runtime.step_inputs import Inputs, StepInputs
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint
from statehouse.integrations.langgraph._saver.claims import ThreadClaim
from statehouse.integrations.langgraph._saver.writing import reasons
from statehouse.integrations.langgraph._saver.writing.group_commit import (
    CheckpointCommit,
    GroupCommit,
    task_result,
)


class PackedTask(NamedTuple):
    """A task's serialized writes, with the provenance and the reason of their commit."""

    graph: GraphKeys
    checkpoint_id: str
    path: str
    packed: Sequence[Packed]
    inputs: Inputs
    reason: str


@dataclass(frozen=True, eq=False)
class Steps:
    """The steps of ordinary runs. Only results of the same `Steps` share a checkpoint's commit."""

    inputs: StepInputs
    group_commit: GroupCommit
    claim: ThreadClaim | None = None

    def has_claimed(self, thread: str) -> bool:
        """Return whether a thread is written under a claim."""
        return self.claim is not None and self.claim.agent_id == thread

    def begin(self, client: AsyncStatehouse, thread: str, **metadata: Any) -> AsyncTransaction:
        """Begin a transaction that writes a thread."""
        # Neither holds a user's text, so the node need not store them where it can erase them.
        metadata["extra"] = markers.keep("actor", "reason", extra=metadata.get("extra"))
        tx = client.begin_transaction(actor="langgraph", **metadata)
        if self.claim is not None and self.claim.agent_id == thread:
            tx.require(self.claim.lease)
        return tx

    def with_final_id(self, checkpoint: Any, parent_id: str | None) -> Any:
        """Return LangGraph's checkpoint with the id under which it is stored."""
        return checkpoint

    async def required_versions(
        self, client: AsyncStatehouse, graph: GraphKeys, parent_id: str | None
    ) -> dict[str, int]:
        """Return the versions of keys that a checkpoint requires, if its parent is not cached.

        None here: the client's own retries are deduplicated, and LangGraph makes no others.
        """
        return {}

    def checkpoint_inputs(
        self, graph: GraphKeys, new: Checkpoint, abandoned: Collection[str]
    ) -> Inputs:
        """Take the provenance of a checkpoint's commit."""
        return self.inputs.take_for_checkpoint(graph, new.id, new.parent_id, abandoned)

    def task_inputs(self, graph: GraphKeys, checkpoint_id: str, task_id: str) -> Inputs:
        """Take the provenance of a task's commit."""
        return self.inputs.take_for_task(graph, checkpoint_id, task_id)

    async def defer_writes(self, task: PackedTask, may_wait: bool) -> bool:
        """Leave a task's writes to the next checkpoint's commit, and return whether that worked."""
        if not may_wait:
            return False
        result = None if task.inputs else task_result(task.reason, task.packed, task.path)
        step = task.graph, task.checkpoint_id, self
        return await self.group_commit.offer(task.graph, step, result)

    def take_writes(
        self, graph: GraphKeys, new: Checkpoint, group: CheckpointCommit | None
    ) -> tuple[dict[str, bytes], str]:
        """Return the deferred records for a checkpoint's commit, by key, and its reason."""
        results = self.group_commit.take(group, (graph, new.parent_id, self)) if group else ()
        # The first result of a task wins.
        records = {result.key: result.record for result in reversed(results)}
        own_reason = reasons.of_checkpoint(new.content, new.metadata)
        return records, reasons.with_tasks([result.reason for result in results], own_reason)
