"""Finds where an agent's state is stored: in its own rows and in those of its ancestors.

A read of a fork searches levels: the agent itself, its parent up to the point of the fork, the
parent's parent up to the lesser of both points, and so on. The nearest level with a version of a
key wins. Levels share no commit, and nearer ones are later.

A removed agent may begin anew, also as a fork. Its lives follow one another; a level counts from
the removal before. Which generation of each ancestor a fork descends from is decided by the fork
points alone. A read at an earlier point cuts these levels short; it never reaches another agent
that had the same name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from statehouse_server.core import generations, limits
from statehouse_server.core.erasures import NO_MASK, Mask, erasures_of
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table, agent_key, names, number_of, u64
from statehouse_server.core.query_results import ForkRow
from statehouse_server.storage.table_rows import MissingRowError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse_server.core.generations import AgentGeneration
    from statehouse_server.storage.table_rows import Rows


class LineageSegment(NamedTuple):
    """An agent whose rows count up to one commit_ts."""

    agent_id: str
    agent: bytes
    """The agent's key."""
    through: int
    since: int = 0
    """Rows up to this commit_ts do not count: they are from before a removal, or erase such."""
    mask: Mask = NO_MASK
    """The versions that erasures in nearer levels hide."""


def next_removal(rows: Rows, agent: bytes, commit_ts: int) -> int:
    """Returns the first removal of an agent after `commit_ts`; 0: there is none."""
    ended = rows.first(Table.LIVES, agent + u64(commit_ts + 1))
    return number_of(ended[0]) if ended is not None and ended[0][:-8] == agent else 0


def followed(levels: list[LineageSegment], first: int) -> list[LineageSegment]:
    """The levels of an agent's events for who has seen all before `first`: also how lives ended.

    The mark of a fork then says what the new life begins with, and its parent's past is left out.
    """
    return levels if levels[0].since < first else [levels[0]._replace(since=0)]


class Lineage:
    """The agents and forks up to commit_ts `last`; caches answers."""

    def __init__(
        self,
        rows: Rows,
        last: int,
        *,
        removals: bool = True,
        erasures: bool = False,
        trims: bool = False,
        masks: bool = False,
    ) -> None:
        """removals: whether any agent was ever removed. erasures: whether any are under way.

        trims: whether any history was ever trimmed. masks: whether erasures may hide versions that
        forks inherit.
        """
        self._masks = masks
        self.trims = trims
        self.erasures = erasures
        self._rows = rows
        self._last = last
        self.removals = removals
        self._levels: dict[tuple[str, str, int], tuple[LineageSegment, ...]] = {}

    def levels(self, namespace: str, agent_id: str, at: int) -> list[LineageSegment]:
        """Returns the levels of an agent's state at `at`, the nearest first."""
        if self.erasures:
            self.refuse_erased(agent_key(namespace, agent_id))
        # All points of one life have the same levels, but for their ends.
        known = (namespace, agent_id, at if self.removals else self._last)
        levels = self._levels.get(known)
        if levels is None:
            levels = self._levels[known] = self._masked(self._find_levels(*known))
        return [level if level.through <= at else level._replace(through=at) for level in levels]

    def ancestors(self, namespace: str, agent_id: str, at: int) -> list[LineageSegment]:
        """Returns the levels beyond the agent itself; none unless it is a fork."""
        return self.levels(namespace, agent_id, at)[1:]

    def refuse_erased(self, agent: bytes) -> None:
        """Raises RequestError if values of this agent, by its key, are being erased."""
        if self._rows.get(Table.ERASURES, agent) is not None:
            raise RequestError(
                Reason.OVERLOADED,
                f"values of agent {names(agent)[-1]!r} are being erased; try again in a moment",
            )

    def last_levels(self, namespace: str, agent_id: str, at: int) -> list[LineageSegment]:
        """Returns the levels of an agent's events up to `at`; of a removed one those before."""
        facts = self._row_at(agent_key(namespace, agent_id), at) if self.removals else None
        # A fork has its parent's past, back to the removal.
        begun_by = at if facts is None or facts.parent_id is None else self._last
        if facts is None or not facts.removed_at or 0 < facts.first_commit_ts <= begun_by:
            return self.levels(namespace, agent_id, at)
        own, *ancestors = self.levels(namespace, agent_id, facts.removed_at - 1)
        return [own._replace(through=at), *ancestors]

    def removed_at(self, namespace: str, agent_id: str, at: int) -> int:
        """Returns the commit_ts of the last removal of an agent up to `at`; 0: there is none."""
        return self.removal(namespace, agent_id, at)[0]

    def removal(self, namespace: str, agent_id: str, at: int) -> tuple[int, int]:
        """Returns that, and the number from which the versions of its keys went on."""
        facts = self._row_at(agent_key(namespace, agent_id), at)
        return (0, 0) if facts is None else (facts.removed_at, facts.version)

    def ancestry(self, namespace: str, agent_id: str, at: int) -> tuple[ForkRow, ...]:
        """Returns where the agent was forked in its life at `at`, then where its parent was."""
        facts = self._row_at(agent_key(namespace, agent_id), at)
        return tuple(fork for fork, _, _ in self._descent(namespace, agent_id, facts))

    def forks(self, namespace: str, agent_id: str, limit: int) -> tuple[ForkRow, ...]:
        """Returns the first `limit` forks of the agent's last life, the oldest first."""
        found: list[ForkRow] = []
        agent = agent_key(namespace, agent_id)
        removed_at = self.removed_at(namespace, agent_id, self._last)
        if removed_at and self.life(agent, self._last) is None:
            removed_at = self.removed_at(namespace, agent_id, removed_at - 1)
        for key, row in self._rows.forward(Table.FORKS, agent, agent):
            forked_at = number_of(key)
            if forked_at > self._last or len(found) == limit:
                break
            fork_id = row.decode()
            facts = self.life(agent_key(namespace, fork_id), self._last)
            if (
                facts is not None
                and facts.first_commit_ts == forked_at
                and self.removed_at(namespace, agent_id, facts.point) == removed_at
            ):
                found.append(ForkRow(fork_id, agent_id, facts.point, forked_at))
        return tuple(found)

    def has_agent(self, agent: bytes) -> bool:
        """Whether the agent with this key was ever written to, or is a fork."""
        return self._row_at(agent, self._last) is not None

    def life(self, agent: bytes, at: int) -> AgentGeneration | None:
        """Returns the life of an agent that had begun by `at`, and had not ended."""
        facts = self._row_at(agent, at)
        return facts if facts is not None and 0 < facts.first_commit_ts <= at else None

    def _row_at(self, agent: bytes, at: int) -> AgentGeneration | None:
        """Returns the life whose time `at` falls into: from one removal to the next."""
        row = self._rows.get(Table.AGENTS, agent)
        facts = None if row is None else generations.decode_agent(row)
        if facts is not None and facts.removed_at > at:
            ended = self._rows.first(Table.LIVES, agent + u64(at + 1))
            if ended is None or ended[0][:-8] != agent:
                raise MissingRowError(f"a life of the agent {agent!r} is not in the database")
            facts = generations.decode_agent(ended[1])
        if facts is None or (facts.first_commit_ts > self._last and not facts.removed_at):
            return None
        return facts

    def _masked(self, levels: tuple[LineageSegment, ...]) -> tuple[LineageSegment, ...]:
        """Gives each ancestor the mask of the erasures in the forks that lead to it."""
        if not self._masks or len(levels) == 1:
            return levels
        masked = [levels[0]]
        for level in levels[1:]:
            fork = masked[-1]
            # Also those after `last`: like destroyed values, masked ones are gone in older views.
            erasures = erasures_of(self._rows, fork.agent, fork.since)
            masked.append(level._replace(mask=fork.mask.extended(erasures)))
        return tuple(masked)

    def _find_levels(self, namespace: str, agent_id: str, at: int) -> tuple[LineageSegment, ...]:
        agent = agent_key(namespace, agent_id)
        facts = self._row_at(agent, at)
        levels = [LineageSegment(agent_id, agent, at, _before(facts))]
        for fork, point, parent in self._descent(namespace, agent_id, facts):
            agent = agent_key(namespace, fork.parent_id)
            if self.erasures:
                self.refuse_erased(agent)
            levels.append(LineageSegment(fork.parent_id, agent, min(at, point), _before(parent)))
        return tuple(levels)

    def _descent(
        self, namespace: str, agent_id: str, facts: AgentGeneration | None
    ) -> Iterator[tuple[ForkRow, int, AgentGeneration]]:
        """Yields the forks that lead to one generation of an agent, the nearest first.

        With each comes the last commit_ts inherited from that parent, and the parent's generation.
        """
        if facts is None or facts.first_commit_ts > self._last:
            return
        point, depth = facts.point, 0
        while facts.parent_id is not None:
            fork = ForkRow(agent_id, facts.parent_id, facts.point, facts.first_commit_ts)
            agent_id, point, depth = facts.parent_id, min(point, facts.point), depth + 1
            facts = self._row_at(agent_key(namespace, agent_id), point)
            if facts is None or depth > limits.FORK_DEPTH_MAX:
                raise MissingRowError(
                    f"agent {agent_id!r}, which was forked, is not in the database"
                )
            yield fork, point, facts


def _before(life: AgentGeneration | None) -> int:
    """The last commit_ts that does not belong to a life, since there was one before."""
    if life is None or not life.removed_at:
        return 0
    # Between two lives there may be erasures.
    return max(life.removed_at, life.first_commit_ts - 1)
