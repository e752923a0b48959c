"""Finds in the history which TTL a value was written with, and whether that TTL has run out."""

from collections.abc import Generator, Iterable, Iterator
from functools import cached_property
from typing import NamedTuple

from statehouse_server.core.feature_levels import FORK_EXPIRY_LEVEL
from statehouse_server.core.model import Action, ActionRow, Record
from statehouse_server.core.pages import PageRow
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import DiffRow, ForkRow, VersionRow
from statehouse_server.rpc.backend import StateView

_CACHED_MAX = 65_536
"""How many commits and actions a scan keeps in memory."""
_EXPIRY = (Action.EXPIRE,)
_KEEPING_EXPIRY = (Action.ATTACH, Action.ADD)


class Lifetime(NamedTuple):
    """A value's TTL in microseconds, or 0 for none, and whether it has expired."""

    ttl_us: int = 0
    has_expired: bool = False


class Lifetimes:
    """The lifetimes of the values that one agent has at one point."""

    def __init__(self, view: StateView, namespace: str, agent_id: str, at: int | None) -> None:
        self._view = view
        self._namespace = namespace
        self._agent_id = agent_id
        self._at = at
        self._removed_at = view.removed_at(namespace, agent_id, at)
        self._actions_by_commit: dict[int, dict[tuple[str, str, int], ActionRow]] = {}
        self._cached_count = 0

    @cached_property
    def _forks(self) -> list[tuple[ForkRow, bool]]:
        """The forks that lead to the agent, the nearest first, and whether each inherited TTLs."""
        forks = self._view.lineage(self._namespace, self._agent_id, self._at)
        events = [self._view.event(fork.forked_at) for fork in forks]
        return [
            (fork, event is not None and event.body.level >= FORK_EXPIRY_LEVEL)
            for fork, event in zip(forks, events, strict=True)
        ]

    def has_actions(self, commit_ts: int) -> bool:
        """If not, no value that this commit wrote has a TTL."""
        return bool(self._actions(commit_ts))

    def own_ttl_us(self, record: Record | PageRow) -> int:
        """The TTL that a value has in the agent. Forks of earlier feature levels inherit none."""
        writer = self._writer_of_ttl(record) if self._actions(record.commit_ts) else None
        return 0 if writer is None else self._action(writer, record).ttl_us

    def without_inherited_expiries(
        self, rows: Iterable[DiffRow | Pause], now_us: int
    ) -> Iterator[DiffRow | Pause]:
        """Omits the keys whose value, on the side of this agent, was ended by an inherited TTL."""
        inherits_ttls = bool(self._forks) and self._forks[0][1]
        for row in rows:
            if row is None or not inherits_ttls:
                yield row
            else:
                is_omitted = yield from self._ends_by_inheritance(row, now_us)
                yield None if is_omitted else row

    def _ends_by_inheritance(
        self, difference: DiffRow, now_us: int
    ) -> Generator[Pause, None, bool]:
        """Whether a key has expired by now, and the fork did nothing that starts another TTL."""
        forked_at, names = self._forks[0][0].forked_at, (self._namespace, self._agent_id)
        if difference.b is not None and not (yield from self.of(difference.b, now_us)).has_expired:
            return False
        expected = _EXPIRY if difference.b is None else _KEEPING_EXPIRY
        for row in self._view.versions(*names, difference.key, 1, self._at, True):
            if row is not None and row.record.commit_ts < forked_at:
                return expected is _KEEPING_EXPIRY and self.own_ttl_us(row.record) > 0
            # A trimmed version may have kept the expiry. If in doubt, the parent keeps its value.
            if row is not None and not row.record.trimmed:
                if self._action(self._agent_id, row.record).action not in expected:
                    return False
                expected = _KEEPING_EXPIRY
            yield
        return False

    def _writer_of_ttl(self, record: Record | PageRow) -> str | None:
        """The agent that wrote a version, unless a fork on the way did not inherit its TTL."""
        writer = self._agent_id
        for fork, inherits_ttls in self._forks:
            if record.commit_ts >= fork.forked_at:
                break
            if not inherits_ttls:
                return None
            writer = fork.parent_id
        return writer

    def of(self, record: Record, now_us: int) -> Generator[Pause, None, Lifetime]:
        """The lifetime of a value: in this agent if it has the TTL, or else in its writer."""
        ttl_us, written = yield from self._written_ttl(record)
        if written is None:
            return Lifetime()
        return Lifetime(ttl_us, (yield from self._has_expired(written, ttl_us, now_us)))

    def differs_from(
        self, other: "Lifetimes", theirs: Record, ours: Record
    ) -> Generator[Pause, None, bool]:
        """Whether a value of another state was written with another TTL than one of this state."""
        their_ttl_us, _ = yield from other._written_ttl(theirs)
        our_ttl_us, _ = yield from self._written_ttl(ours)
        yield  # Each side may have read a large event.
        return their_ttl_us != our_ttl_us

    def _written_ttl(self, record: Record) -> Generator[Pause, None, tuple[int, VersionRow | None]]:
        """A value's TTL and the version that gave it, or 0 and None."""
        if not self._actions(record.commit_ts):
            return 0, None
        names = self._namespace, self._agent_id, record.key
        generation_at = self._view.commit_ts if self._at is None else self._at
        for row in self._view.versions(*names, 1, record.commit_ts, True, generation_at):
            if row is not None:
                if ttl_us := self._action(row.agent_id, row.record).ttl_us:
                    return ttl_us, row
                # A fork's attach to an inherited value has no TTL of its own.
                if not row.attached:
                    break
            yield
        return 0, None

    def _has_expired(
        self, written: VersionRow, ttl_us: int, now_us: int
    ) -> Generator[Pause, None, bool]:
        """Whether a value's next version is its expiry, or it was replaced over a TTL ago.

        A touch leaves no trace, so a value may have had all of its TTL left when it was replaced.
        """
        holder, record, held_since = written.agent_id, written.record, written.record.commit_ts
        if self._writer_of_ttl(record) is not None:
            holder, held_since = self._agent_id, max(held_since, self._removed_at)
        removed_at = self._next_removal(holder, held_since)
        end_ts = removed_at - 1 if removed_at else None
        names = self._namespace, holder, record.key
        for row in self._view.versions(*names, record.commit_ts + 1, end_ts):
            # In a fork, the marker of an ancestor's trimmed versions may come first.
            if row is not None and row.record.commit_ts > record.commit_ts and not row.attached:
                is_expiry = self._action(row.agent_id, row.record).action == Action.EXPIRE
                return is_expiry or row.record.committed_at_us + ttl_us <= now_us
            yield
        removal = self._view.event(removed_at)
        return removal is not None and removal.body.committed_at_us + ttl_us <= now_us

    def _next_removal(self, agent_id: str, commit_ts: int) -> int:
        """The commit_ts of an agent's first removal after a commit, or 0."""
        first, at = 0, None
        while (removed_at := self._view.removed_at(self._namespace, agent_id, at)) > commit_ts:
            first, at = removed_at, removed_at - 1
        return first

    def _action(self, writer: str, record: Record | PageRow) -> ActionRow:
        version = writer, record.key, record.version
        return self._actions(record.commit_ts).get(version) or ActionRow(0, 0)

    def _actions(self, commit_ts: int) -> dict[tuple[str, str, int], ActionRow]:
        """The actions of a commit in the namespace, by agent, key and version."""
        actions = self._actions_by_commit.get(commit_ts)
        if actions is None:
            if self._cached_count > _CACHED_MAX:
                self._actions_by_commit.clear()
                self._cached_count = 0
            actions = self._actions_by_commit[commit_ts] = {}
            event = self._view.event(commit_ts)
            if event is not None and event.body.actions:
                for row, action in zip(event.rows, event.actions, strict=True):
                    if action is not None and row.namespace == self._namespace:
                        actions[row.agent_id, row.key, row.version] = action
            self._cached_count += 1 + len(actions)
        return actions
