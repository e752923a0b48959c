"""Tracks agents during an apply: first writes, forks, and the versions that forks inherit.

A fork stores only its own writes. Its other keys read as the parent's at the point of the fork, and
their versions continue from there. So do the numbers of its events.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from statehouse_server.core import generations, limits
from statehouse_server.core.apply.erasure import completed_erasures
from statehouse_server.core.erasures import NO_MASK
from statehouse_server.core.errors import InvariantViolation
from statehouse_server.core.feature_levels import MASKED_ERASURE_LEVEL
from statehouse_server.core.generations import AgentGeneration
from statehouse_server.core.keys import (
    Table,
    escaped,
    names,
    namespace_of,
    number_of,
    terminated,
    u64,
)
from statehouse_server.core.system_records import LEASE

if TYPE_CHECKING:
    from statehouse_server.core.apply.records import Records, Version
    from statehouse_server.core.erasures import Mask
    from statehouse_server.core.view import Put, StoredRows


class Ancestor(NamedTuple):
    """An agent whose versions a fork inherits."""

    agent: bytes
    """Its key."""
    through: int
    """The last commit_ts that the fork sees of it."""
    since: int
    """The commit_ts of the removal before; earlier versions are of another life."""


Ancestry = tuple[Ancestor, ...]
"""The ancestors of an agent, the parent first."""

_LEASE = escaped(LEASE)


class Agents:
    """The agents as of the last transaction of an apply."""

    def __init__(self, rows: StoredRows, puts: list[Put], records: Records) -> None:
        """puts: the new rows of this apply; the engine appends to it."""
        self._rows = rows
        self._puts = puts
        self._records = records
        self._facts: dict[bytes, AgentGeneration | None] = {}
        self._ended: dict[bytes, list[tuple[int, AgentGeneration]]] = {}
        """The lives that this apply has ended, each with the commit_ts of the removal."""
        self._ancestries: dict[bytes, Ancestry] = {}
        self._inherited: dict[bytes, tuple[Version, int] | None] = {}
        """Each with the index of the ancestor that stores it."""
        self._masks: dict[bytes, list[Mask]] = {}
        self._made: dict[bytes, list[tuple[int, int]]] = {}
        """The new events of each agent: commit_ts and number."""
        self._looked_through = 0

    def facts(self, agent: bytes) -> AgentGeneration | None:
        """Returns the present life of an agent, by its key; None: it has none."""
        life = self.life(agent)
        return life if life is not None and life.first_commit_ts else None

    def life(self, agent: bytes) -> AgentGeneration | None:
        """Returns the last life of an agent, also one that only knows of its removal."""
        try:
            return self._facts[agent]
        except KeyError:
            row = self._rows.get(Table.AGENTS, agent)
            facts = None if row is None else generations.decode_agent(row)
            self._facts[agent] = facts
            return facts

    def version_floor(self, agent: bytes) -> int:
        """Returns the version that every write to the agent exceeds; 0 if it was never removed."""
        life = self.life(agent)
        return 0 if life is None else life.version

    def forked_at(self, agent: bytes) -> int:
        """Returns the commit_ts at which the agent began as a fork; 0 if it is none."""
        life = self.life(agent)
        return 0 if life is None or life.parent_id is None else life.first_commit_ts

    def generation_at(self, agent: bytes, commit_ts: int) -> AgentGeneration | None:
        """Returns the life that an agent had at `commit_ts`."""
        life = self.life(agent)
        if life is None or life.removed_at <= commit_ts:
            return life if life is not None and life.first_commit_ts else None
        row = self._rows.first(Table.LIVES, agent + u64(commit_ts + 1))
        if row is not None and row[0][:-8] == agent:
            return generations.decode_agent(row[1])
        return next(ended for ended_at, ended in self._ended[agent] if ended_at > commit_ts)

    def begin(self, agent: bytes, commit_ts: int) -> None:
        """Begins the life of an agent with its first write."""
        self._begin(agent, AgentGeneration(commit_ts))

    def begin_fork(
        self, agent: bytes, agent_id: str, commit_ts: int, parent_id: str, point: int
    ) -> None:
        """Begins the life of an agent as its parent was at `point`."""
        self._begin(agent, AgentGeneration(commit_ts, parent_id, point))
        parent = namespace_of(agent) + terminated(parent_id)
        self._puts.append((Table.FORKS, parent + u64(commit_ts), agent_id.encode()))

    def _begin(self, agent: bytes, facts: AgentGeneration) -> None:
        before = self.life(agent)
        if before is not None:
            facts = facts._replace(removed_at=before.removed_at, version=before.version)
        self._set(agent, facts)

    def end(self, agent: bytes, commit_ts: int, version: int) -> None:
        """Ends the life of an agent. Later versions of its keys are above `version`."""
        life = self.facts(agent)
        if life is not None:
            self._puts.append((Table.LIVES, agent + u64(commit_ts), generations.encode_agent(life)))
            self._ended.setdefault(agent, []).append((commit_ts, life))
        self._set(agent, AgentGeneration(0, removed_at=commit_ts, version=version))

    def _set(self, agent: bytes, facts: AgentGeneration) -> None:
        self._facts[agent] = facts
        self._ancestries.pop(agent, None)
        self._inherited.clear()
        self._masks.pop(agent, None)
        self._puts.append((Table.AGENTS, agent, generations.encode_agent(facts)))

    def ancestry(self, agent: bytes) -> Ancestry:
        """Returns the ancestors of a fork, each with the last commit_ts that counts; else ()."""
        known = self._ancestries.get(agent)
        if known is not None:
            return known
        facts = self.facts(agent)
        if facts is None:
            return ()
        ancestors = self._ancestries[agent] = self.ancestors(agent, facts)
        return ancestors

    def ancestors(self, agent: bytes, facts: AgentGeneration) -> Ancestry:
        """Returns the ancestors of an agent in one of its lives."""
        ancestors: list[Ancestor] = []
        namespace, bound = namespace_of(agent), facts.point
        life: AgentGeneration | None = facts
        while life is not None and life.parent_id is not None:
            ancestor = namespace + terminated(life.parent_id)
            bound = min(bound, life.point)
            life = self.generation_at(ancestor, bound)
            if life is None or len(ancestors) == limits.FORK_DEPTH_MAX:
                raise InvariantViolation(f"the fork {names(agent)} comes from no agent")
            ancestors.append(Ancestor(ancestor, bound, life.removed_at))
        return tuple(ancestors)

    def inherited(self, agent: bytes, key: bytes, level: int) -> Version | None:
        """Returns the version that a fork inherits for a key it has not written; None: none.

        key: starts with the agent's key. Leases are never inherited: a fork copies a moment.
        """
        life = self.life(agent)
        if life is None or life.parent_id is None or key.startswith(_LEASE, len(agent)):
            return None
        name = key[len(agent) :]
        if key not in self._inherited:
            self._inherited[key] = self._find_inherited(agent, name)
        found = self._inherited[key]
        if found is None:
            return None
        version, index = found
        if level < MASKED_ERASURE_LEVEL:
            return version
        return self._masks_of(agent)[index].erased(name, version[0]) or version

    def _find_inherited(self, agent: bytes, name: bytes) -> tuple[Version, int] | None:
        for index, (ancestor, through, since) in enumerate(self.ancestry(agent)):
            version = self._records.at(ancestor + name, through)
            if version is not None and version[0][1] > since:
                return version, index
        return None

    def _masks_of(self, agent: bytes) -> list[Mask]:
        """Returns the mask through which a fork reads each of its ancestors."""
        if agent not in self._masks:
            ancestry = self.ancestry(agent)
            forks = [(agent, self.life(agent))]
            forks += [
                (fork, self.generation_at(fork, through)) for fork, through, _ in ancestry[:-1]
            ]
            mask, masks = NO_MASK, []
            for fork, life in forks:
                began = 0 if life is None else life.first_commit_ts
                mask = mask.extended(completed_erasures(self._rows, fork, began))
                masks.append(mask)
            self._masks[agent] = masks
        return self._masks[agent]

    def events_at(self, agent: bytes, commit_ts: int) -> int:
        """Counts the events of an agent up to `commit_ts`, its ancestors' included."""
        life = self.generation_at(agent, commit_ts)
        if life is None:
            return 0
        own = self.last_number(agent, commit_ts, life.removed_at)
        if own or life.parent_id is None:
            return own
        parent = namespace_of(agent) + terminated(life.parent_id)
        return self.events_at(parent, min(commit_ts, life.point))

    def last_number(self, agent: bytes, commit_ts: int, since: int = 0) -> int:
        """Returns the number of an agent's last own event after `since`, up to `commit_ts`.

        Numbers go on from life to life. 0: there is no such event.
        """
        for made_ts, number in reversed(self.new_events(agent)):
            if since < made_ts <= commit_ts:
                return number
        last = self._rows.last(Table.AGENT_EVENTS, agent + u64(commit_ts))
        if last is not None and last[0][:-8] == agent and number_of(last[0]) > since:
            return number_of(last[1])
        return 0

    def new_events(self, agent: bytes) -> list[tuple[int, int]]:
        """Returns commit_ts and number of the events that this apply has made."""
        puts = self._puts
        for place in range(self._looked_through, len(puts)):
            table, key, row = puts[place]
            if table == Table.AGENT_EVENTS:
                self._made.setdefault(key[:-8], []).append((number_of(key), number_of(row)))
        self._looked_through = len(puts)
        return self._made.get(agent, [])
