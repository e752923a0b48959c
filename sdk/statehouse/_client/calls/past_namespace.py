"""Finds the namespace of the transaction that made a commit.

A transaction that names another namespace records its own. Up to 0.17.0 it did not. A run then
starts in the caller's namespace, and moves if it uses an agent that the commit had elsewhere.
"""

from statehouse_proto.v2 import state_pb2 as state

from statehouse._shared.replicated import markers


class PastNamespace:
    """The namespace in which a commit is rerun."""

    def __init__(self, event: state.Event, callers: str) -> None:
        self.name: str = event.metadata.extra.get(markers.NAMESPACE, "")
        self.evident = ""
        """Where the commit had an agent that the run has used in `name`."""
        self._agents: set[tuple[str, str]] = set()
        """What the commit used, as long as `name` is only assumed."""
        if self.name:
            return
        rows = *event.reads, *event.ranges, *event.operations
        used = {row.namespace for row in rows} - {""}
        self.name = min(used) if len(used) == 1 else callers
        if len(used) > 1:
            self._agents = {(row.namespace, row.agent_id) for row in rows}

    def contradiction(self, namespace: str, agent_id: str) -> str:
        """Return where the commit had an agent, if that shows the assumed namespace to be wrong."""
        if not self._agents or namespace != self.name or (namespace, agent_id) in self._agents:
            return ""
        other = min((place for place, agent in self._agents if agent == agent_id), default="")
        self.evident = self.evident or other
        return other
