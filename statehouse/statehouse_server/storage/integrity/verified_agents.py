"""Remembers which agents and records a node has verified since it opened its database."""

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final, NamedTuple

from statehouse_server.core.generations import AgentGeneration
from statehouse_server.core.keys import agent_key
from statehouse_server.storage.integrity.event_summaries import EventSummaries

SMALL_SCOPES_MAX: Final = 16 * 1024

Names = tuple[str, str]
"""An agent's namespace and id."""

Generations = tuple[tuple[bytes, int], ...]
"""An agent and its ancestors, each with the commit_ts after which its generation starts."""

VerifiedScope = Generations | tuple[Generations, str]
"""A verified agent, or one verified key of it."""


AgentRow = tuple[bytes, AgentGeneration | None]
"""An agent's key, and what one of its rows says about a generation; None if it has no row."""


class Fault(NamedTuple):
    """Where stored data differs from what was committed, and how."""

    commit_ts: int
    problem: str


@dataclass(slots=True)
class LargeAgent:
    """An agent that takes too long to verify during a read, and the result of its check."""

    names: Names
    generations: Generations
    is_verified: bool = False
    fault: Fault | None = None


class VerifiedAgents:
    """What all views of one database share. Not thread-safe: a node uses it on its event loop.

    A small agent is cheap to verify again, so the least recently read ones are forgotten. A large
    one never is; there is at most one for every few thousand writes.

    Attributes:
        summaries: What the events that reads have verified wrote.
        bad_commit_ts: Where a verified read or the check of a large agent last failed, or 0.
    """

    def __init__(self) -> None:
        self._small: OrderedDict[VerifiedScope, None] = OrderedDict()
        self._large: dict[Names, LargeAgent] = {}
        self._queue: dict[Names, LargeAgent] = {}
        """The large agents that wait for their check, in order."""
        self._agent_rows: set[AgentRow] = set()
        self.summaries = EventSummaries()
        self.bad_commit_ts = 0

    # -- The rows of agents. They are remembered by content, so an altered one is checked again.

    def is_row_verified(self, row: AgentRow) -> bool:
        return row in self._agent_rows

    def remember_row(self, row: AgentRow) -> None:
        if len(self._agent_rows) >= SMALL_SCOPES_MAX:
            self._agent_rows.clear()  # Checking one again takes only a few seeks.
        self._agent_rows.add(row)

    # -- Small agents, and single keys

    def is_verified(self, scope: VerifiedScope) -> bool:
        """Whether a read has verified this scope, which then counts as recently read."""
        if scope not in self._small:
            return False
        self._small.move_to_end(scope)
        return True

    def remember(self, scope: VerifiedScope) -> None:
        self._small[scope] = None
        if len(self._small) > SMALL_SCOPES_MAX:
            self._small.popitem(last=False)

    def has_passed(self, names: Names) -> bool:
        """Whether the first agent of this name, which is no fork, has passed its whole check."""
        generations = ((agent_key(*names), 0),)
        large = self.large(names, generations)
        return generations in self._small or (large is not None and large.is_verified)

    # -- Large agents

    def verified_large(self) -> list[Names]:
        return [names for names, agent in self._large.items() if agent.is_verified]

    def large(self, names: Names, generations: Generations) -> LargeAgent | None:
        """Returns the agent if this generation of it is known to be large."""
        agent = self._large.get(names)
        return agent if agent is not None and agent.generations == generations else None

    def add_large(self, names: Names, generations: Generations) -> LargeAgent:
        """Queues an agent for its check, unless it was verified while it was small."""
        agent = LargeAgent(names, generations, is_verified=generations in self._small)
        self._large[names] = agent
        if not agent.is_verified:
            self._queue[names] = agent
        return agent

    def next_unchecked(self) -> LargeAgent | None:
        """Returns the large agent that has waited longest. It stays queued until `finish`."""
        return next(iter(self._queue.values()), None)

    def postpone(self, agent: LargeAgent) -> None:
        """Moves an agent to the end of the queue."""
        self._queue[agent.names] = self._queue.pop(agent.names)

    def finish(self, agent: LargeAgent, fault: Fault | None) -> None:
        """Records the result of a large agent's check."""
        agent.is_verified, agent.fault = fault is None, fault
        if fault is not None:
            self.bad_commit_ts = fault.commit_ts
        # The name may have been reused meanwhile, by another large agent.
        if self._queue.get(agent.names) is agent:
            del self._queue[agent.names]
