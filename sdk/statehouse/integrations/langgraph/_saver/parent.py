"""The parent of a new checkpoint, for the reads of one attempt to store it."""

from typing import Any, NamedTuple

from statehouse import AsyncStatehouse, Get, Scan, StateResult
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.integrations.langgraph._saver.checkpoint import GraphState


class Surroundings(NamedTuple):
    """The records of a new checkpoint, of its parent, and of the graph's latest, if it has any."""

    own: StateResult
    parent: StateResult
    latest: list[Any]


class Parent:
    """Reads the parent's record at most once, and only if somebody asks for it.

    Attributes:
        client: The client.
        graph: The graph or subgraph that both checkpoints belong to.
        id: None if the new checkpoint is its graph's first.
        state: What the graph has stored, if that is known. The commit then requires that it has no
            later checkpoint. The saver passes only the parent's state. An import passes that of
            the checkpoint which it wrote last, which at a branch is not the parent.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        graph: GraphKeys,
        parent_id: str | None,
        state: GraphState | None,
    ) -> None:
        self.client = client
        self.graph = graph
        self.id = parent_id
        self.state = state
        self._record: StateResult | None = None

    @property
    def is_latest(self) -> bool:
        """Whether `state` is the parent's."""
        return self.state is not None and self.state.checkpoint_id == self.id

    @property
    def known_records(self) -> dict[str, Any]:
        """The parent's record by key, if it was read and exists. A walk can begin with it."""
        record = self._record
        return {record.key: record} if record is not None and record.exists else {}

    async def record(self) -> Any:
        """Return the parent's record, or None if there is none."""
        if not self.id:
            return None
        if self._record is None:
            key = self.graph.checkpoint(self.id)
            self._record = await self.client.get_state(self.graph.thread, key)
        return self._record if self._record.exists else None

    async def read_surroundings(self, checkpoint_id: str) -> Surroundings:
        """Read the parent's record in one snapshot with its neighbors. Call this first."""
        graph = self.graph
        own, parent, latest = await self.client.read(
            Get(graph.thread, graph.checkpoint(checkpoint_id)),
            Get(graph.thread, graph.checkpoint(self.id or "-")),
            Scan(graph.thread, graph.checkpoints, limit=1, reverse=True),
        )
        self._record = parent
        return Surroundings(own, parent, latest)
