"""Finds the namespace of the transaction that made a commit.

A transaction that names another namespace records its own. Up to 0.17.0 it did not. A run then
starts in the caller's namespace, and moves if it uses an agent that the commit had elsewhere.
"""

from collections.abc import Iterable

from statehouse_proto.v2 import state_pb2 as state

from statehouse._shared.replicated import markers


class PastNamespace:
    """The namespace in which a commit is rerun."""

    def __init__(
        self, event: state.Event, read: Iterable[tuple[str, str, str]], callers: str
    ) -> None:
        """`read` has the names in the event's reads, and `callers` is the caller's namespace."""
        self.name: str = event.metadata.extra.get(markers.NAMESPACE, "")
        self.evident = ""
        """Where the commit had an agent that the run has used in `name`."""
        self._agents: set[tuple[str, str]] = set()
        """What the commit used, as long as `name` is only assumed."""
        if self.name:
            return
        agents = {names[:2] for names in read}
        for rows in (event.operations, event.ranges):
            for row in rows:
                agents.add((row.namespace, row.agent_id))
        used = {namespace for namespace, _ in agents if namespace}
        self.name = min(used) if len(used) == 1 else callers
        if len(used) > 1:
            self._agents = agents

    def contradiction(self, namespace: str, agent_id: str) -> str:
        """Return where the commit had an agent, if that shows the assumed namespace to be wrong."""
        if not self._agents or namespace != self.name or (namespace, agent_id) in self._agents:
            return ""
        other = min((place for place, agent in self._agents if agent == agent_id), default="")
        self.evident = self.evident or other
        return other
