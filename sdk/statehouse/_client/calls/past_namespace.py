"""Finds the namespace of the transaction that made a commit.

A transaction that names another namespace notes which is its own. If the commit has nothing there,
a run takes the caller's, and is marked if it uses that. Up to 0.17.0 there was no note. A run then
starts in the caller's namespace, and moves if it uses an agent that the commit had elsewhere.
"""

from collections.abc import Iterable

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls.transactions import own_namespace
from statehouse._shared.replicated import markers


class PastNamespace:
    """The namespace in which a commit is rerun."""

    def __init__(
        self, event: state.Event, read: Iterable[tuple[str, str, str]], callers: str
    ) -> None:
        """`read` has the names in the event's reads, and `callers` is the caller's namespace."""
        agents = {names[:2] for names in read}
        for rows in (event.operations, event.ranges):
            for row in rows:
                agents.add((row.namespace, row.agent_id))
        used = {namespace for namespace, _ in agents if namespace}
        note = event.metadata.extra.get(markers.NAMESPACE)
        noted = own_namespace.named_by(note, used) if note else None
        only = min(used) if len(used) == 1 and not note else None
        self.name = noted or only or callers
        self.evident = ""
        """Where the commit had an agent that the run has used in `name`."""
        self._is_unknown = bool(note) and noted is None
        self._agents = set() if noted or only else agents
        """What the commit used, as long as `name` is only assumed."""

    def is_stand_in(self, namespace: str, agent_id: str) -> bool:
        """Whether the caller's agent takes the place of one in the commit's unknown namespace."""
        is_new = namespace == self.name and (namespace, agent_id) not in self._agents
        return self._is_unknown and is_new

    def contradiction(self, namespace: str, agent_id: str) -> str:
        """Return where the commit had an agent, if that shows the assumed namespace to be wrong."""
        if self._is_unknown or namespace != self.name or (namespace, agent_id) in self._agents:
            return ""
        other = min((place for place, agent in self._agents if agent == agent_id), default="")
        self.evident = self.evident or other
        return other
