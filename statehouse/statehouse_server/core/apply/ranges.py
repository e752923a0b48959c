"""Checks the lists and scans that a transaction has read: nobody may have written into them since.

It looks through the agent's later events instead of the keys, so a list of a million keys costs
nothing unless somebody writes. A fork's own events are enough: what it inherits never changes,
unless it is erased.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from typing import TYPE_CHECKING

from statehouse_server.core import codec, feature_levels, limits, system_records
from statehouse_server.core.apply import preconditions
from statehouse_server.core.apply.erasure import erased_between
from statehouse_server.core.apply.retention.pins import merged_agents
from statehouse_server.core.errors import Reason
from statehouse_server.core.keys import Table, agent_key, number_of, u64
from statehouse_server.core.model import Conflict, Expectation, Kind, Precondition, Rejected

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from statehouse_server.core.apply.commits import Commits
    from statehouse_server.core.model import EventOperationRow, KeyRange, Transaction
    from statehouse_server.core.view import View

_Write = tuple[int, "EventOperationRow"]
"""An operation and its commit_ts."""

_UNCHANGED = Expectation.UNCHANGED_SINCE.value
_ORDINARY = "\x01"
"""No name that a client gives sorts before this, and no mark behind it."""


class _Writes:
    """The last write to each key of an agent after commit_ts `since`, as far as it was needed."""

    def __init__(self, stored_through: int) -> None:
        self.since = self.through = stored_through
        self.events: list[int] = []
        """The commit_ts of each event."""
        self._last: dict[str, _Write] = {}
        self._keys: list[str] = []
        """Sorted."""

    def add(self, writes: Iterable[_Write], *, earlier: bool = False) -> None:
        """Adds writes in commit order; earlier: they come before those that are known."""
        last = self._last
        for write in reversed(list(writes)) if earlier else writes:
            key = write[1].key
            if key not in last:
                last[key] = write
                insort(self._keys, key)
            elif not earlier:
                last[key] = write

    def within(self, one: KeyRange) -> _Write | None:
        """The first key of the range, as names sort, that was written after it was read."""
        for key in (system_records.ERASED, system_records.FORK, system_records.REMOVED):
            # A fork brings all keys of its parent; a removal takes all, an erasure any.
            if key in self._last and self._last[key][0] > one.commit_ts:
                return self._last[key]
        low, high = (one.last, one.after) if one.reverse else (one.after, one.last)
        keys = self._keys
        for place in range(bisect_left(keys, max(low, one.prefix, _ORDINARY)), len(keys)):
            key = keys[place]
            if not key.startswith(one.prefix) or (high and key > high):
                return None
            if self._last[key][0] > one.commit_ts and key != one.after:
                return self._last[key]
        return None


class Ranges:
    """The later writes to agents whose keys were listed."""

    def __init__(self, view: View, commits: Commits) -> None:
        self._view = view
        self._commits = commits
        self._stored_through = commits.stored_through
        self._erased_through = self._erased_since = view.head().erased[0]
        self._erased: dict[bytes, int] = {}
        """When agents were erased last, since `_erased_since`; each row is read once."""
        self._writes: dict[bytes, _Writes] = {}
        self._index = 0
        """The log index of the current group."""
        self._counts: dict[bytes, int] = {}
        """The events that the current group has looked through, by agent."""
        self._events = 0
        """Their sum."""

    def refusal(self, ranges: Sequence[KeyRange], index: int) -> Rejected | None:
        """Refuses a transaction that read a range into which somebody wrote; None: nobody did.

        index: of its group; each may look through events anew.
        """
        if index != self._index:
            self._index, self._counts, self._events = index, {}, 0
        commits = self._commits
        counts: dict[bytes, int] = {}
        for one in ranges:
            if one.commit_ts > commits.commit_ts:
                what = f"a range of agent {one.agent_id!r} was read at commit_ts {one.commit_ts}"
                return preconditions.future(what, commits.commit_ts)
            agent = agent_key(one.namespace, one.agent_id)
            if self._loses_inherited(agent, one.commit_ts):
                return _erased(one)
            events = commits.events_after(agent, one.commit_ts)
            if not events:
                continue
            counts[agent] = max(events, counts.get(agent, 0))
            if not self._may_look_through(counts):
                return _busy(one)
            writes = self._writes_after(agent, one.commit_ts)
            write = writes.within(one)
            if write is not None:
                return _changed(one, *write)
            if len(writes.events) - bisect_right(writes.events, one.commit_ts) < events:
                # Some were trimmed, and nobody knows what they wrote.
                return _busy(one)
        return None

    def merge_refusal(self, transaction: Transaction) -> Rejected | None:
        """Refuses a merge if values of what it merges were erased after it had read them."""
        if self._commits.level < feature_levels.MERGED_ERASURE_LEVEL:
            return None
        # A merge requires of each key it writes that it is unchanged since the merge read it.
        since = [one.number for one in transaction.preconditions if one.expectation == _UNCHANGED]
        if not since or self._erased_through <= min(since):
            return None
        for agent_id, agents in merged_agents(transaction, self._commits):
            if self._is_erased(agents, min(since)):
                return _erased_source(agent_id)
        return None

    def _loses_inherited(self, agent: bytes, commit_ts: int) -> bool:
        """Whether values were erased after `commit_ts` that a fork may have inherited."""
        if self._erased_through <= commit_ts:
            return False
        if self._commits.level < feature_levels.INHERITED_ERASURE_LEVEL:
            return False
        ancestry = self._commits.agents.ancestry(agent)
        return self._is_erased([one.agent for one in ancestry], commit_ts)

    def _is_erased(self, agents: list[bytes], commit_ts: int) -> bool:
        """Whether values of one of these agents were erased after `commit_ts`."""
        if agents and commit_ts < self._erased_since:
            earlier = erased_between(self._view, commit_ts, self._erased_since)
            self._erased = earlier | self._erased
            self._erased_since = commit_ts
        return any(self._erased.get(agent, 0) > commit_ts for agent in agents)

    def _may_look_through(self, counts: dict[bytes, int]) -> bool:
        """Whether these numbers of events are within the limits of transaction and group.

        The limits count what the log says, not what is read: groups may share an apply.
        """
        if sum(counts.values()) > limits.RANGE_EVENTS_MAX:
            return False
        known = self._counts
        more = {agent: count for agent, count in counts.items() if count > known.get(agent, 0)}
        events = self._events + sum(count - known.get(agent, 0) for agent, count in more.items())
        if events > limits.GROUP_RANGE_EVENTS_MAX:
            return False
        self._events = events
        known.update(more)
        return True

    def _writes_after(self, agent: bytes, after: int) -> _Writes:
        writes = self._writes.get(agent)
        if writes is None:
            writes = self._writes[agent] = _Writes(self._stored_through)
        if after < writes.since:
            stored = list(self._stored_events(agent, after, writes.since))
            writes.add(self._rows_of(agent, stored), earlier=True)
            writes.events[:0] = stored
            writes.since = after
        made = self._commits.agents.new_events(agent)
        new = [commit_ts for commit_ts, _ in made[bisect_right(made, (writes.through + 1,)) :]]
        writes.add(self._rows_of(agent, new))
        writes.events += new
        writes.through = self._commits.commit_ts
        return writes

    def _stored_events(self, agent: bytes, after: int, through: int) -> Iterator[int]:
        """Yields the commit_ts of an agent's events before this apply."""
        while after < through:
            found = self._view.first(Table.AGENT_EVENTS, agent + u64(after + 1))
            if found is None or not found[0].startswith(agent):
                return
            after = number_of(found[0])
            if after <= through:
                yield after

    def _rows_of(self, agent: bytes, events: Iterable[int]) -> list[_Write]:
        commits = self._commits
        return [
            (commit_ts, row)
            for commit_ts in events
            for row in codec.decode_event(commits.event_row(commit_ts)).operations
            if agent_key(row.namespace, row.agent_id) == agent
        ]


def _changed(one: KeyRange, commit_ts: int, row: EventOperationRow) -> Rejected:
    precondition = Precondition(row.namespace, row.agent_id, row.key, _UNCHANGED, one.commit_ts)
    exists = row.kind != Kind.TOMBSTONE
    return Rejected(
        Reason.CONFLICT.value,
        f"key {system_records.display_name(row.agent_id, row.key)!r} of agent "
        f"{row.agent_id!r} was written after its keys with prefix {one.prefix!r} were read; "
        "nothing was written: read again and retry",
        (Conflict(precondition, row.version, commit_ts, exists),),
    )


def _erased(one: KeyRange) -> Rejected:
    return Rejected(
        Reason.CONFLICT.value,
        f"values that agent {one.agent_id!r} had inherited were erased after its keys with prefix "
        f"{one.prefix!r} were read; nothing was written: read again and retry",
    )


def _erased_source(agent_id: str) -> Rejected:
    return Rejected(
        Reason.CONFLICT.value,
        f"values of agent {agent_id!r} were erased after the merge had read them; nothing was "
        "written: merge again",
    )


def _busy(one: KeyRange) -> Rejected:
    return Rejected(
        Reason.CONFLICT.value,
        f"range too busy: since the keys of agent {one.agent_id!r} with prefix {one.prefix!r} were "
        f"read, it had more commits than are kept or looked through (range_events_max = "
        f"{limits.RANGE_EVENTS_MAX}); nothing was written: read again and retry",
    )
