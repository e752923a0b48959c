"""What a LangGraph step used, as a client carries it from the store's call to the saver's.

All of it is the caller's claim, with the authority of `tx.observe`, `tx.link` and `extra=`: the
node omits reads of agents that the caller may not read, and links stay within the thread.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from statehouse import AsyncStatehouse
from statehouse._toolkit.cluster import location_of
from statehouse.gateway.call import Body, Count, Name
from statehouse.gateway.receipts import Receipt, ThreadPosition, require_current
from statehouse.integrations._base.fence import Fence
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.integrations.langgraph._format.thread_ids import thread_agent
from statehouse.integrations.langgraph._runtime.step_inputs import WRITES_MAX, Inputs
from statehouse.limits import PROVENANCE_ENTRIES_MAX

# One more than a commit can hold marks it as truncated.
Reads = Annotated[list[Receipt], Meta(max_length=PROVENANCE_ENTRIES_MAX + 1)]


class SaverLocation(Body):
    """Where a thread is stored. A store in another cluster records no provenance."""

    cluster_id: str
    namespace: Name


class CallerPosition(Body):
    """Where a run is that has started a subagent in another thread of the same cluster."""

    namespace: Name
    thread_id: Name
    position: ThreadPosition


class RunSources(Body):
    """What a run holds besides its own thread. Pass it to each write of that run.

    The write fails with the reason `ThreadDeleted` if the thread of one of `callers` was erased.
    """

    callers: Annotated[list[CallerPosition], Meta(max_length=100)] = msgspec.field(
        default_factory=list
    )

    def caller_fences(self) -> list[Fence]:
        return [
            caller.position.fence(caller.namespace, thread_agent(caller.thread_id))
            for caller in self.callers
        ]


class ThreadLink(Body):
    """A cause in the same thread: a checkpoint, or the results of one or all of its tasks."""

    to: Literal["checkpoint", "writes"]
    checkpoint_ns: str
    checkpoint_id: Name
    task_id: Name | None = None

    def prefix(self, thread: str) -> str:
        graph = GraphKeys(thread, self.checkpoint_ns)
        if self.to == "checkpoint":
            return graph.checkpoint(self.checkpoint_id)
        if self.task_id is None:
            return graph.writes(self.checkpoint_id)
        return graph.task_writes(self.checkpoint_id, self.task_id)


class StepInputs(Body):
    """The provenance of a commit. `reads` and `store_writes` are from `langgraph/store/batch`.

    `cluster_id` is the saver's when the run began. Inputs from another cluster are rejected.
    """

    reads: Reads = msgspec.field(default_factory=list)
    store_writes: Annotated[list[Count], Meta(max_length=WRITES_MAX)] = msgspec.field(
        default_factory=list
    )
    links: Annotated[list[ThreadLink], Meta(max_length=PROVENANCE_ENTRIES_MAX + 1)] = msgspec.field(
        default_factory=list
    )
    cluster_id: str = ""

    async def in_thread(self, client: AsyncStatehouse, thread: str) -> Inputs:
        """Check and convert for the saver."""
        await require_current(client, self, *self.reads)
        reads = {
            (read.namespace, read.agent_id, read.key, read.version): (read.served_at, read.rank)
            for read in self.reads
        }
        return Inputs(reads, [link.prefix(thread) for link in self.links], self.store_writes)


def receipts_of(client: AsyncStatehouse, inputs: Inputs) -> list[Receipt]:
    """Return the reads of a step."""
    cluster_id = location_of(client).cluster_id
    return [Receipt(*version, *read, cluster_id) for version, read in inputs.reads.items()]
