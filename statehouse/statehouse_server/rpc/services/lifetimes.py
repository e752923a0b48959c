"""Finds in the history which TTL a value was written with, and whether that TTL has run out."""

from collections.abc import Generator, Iterable, Iterator
from functools import cached_property
from typing import NamedTuple

from statehouse._shared.replicated import markers

from statehouse_server.core.feature_levels import FORK_EXPIRY_LEVEL
from statehouse_server.core.large_values import is_same_value
from statehouse_server.core.model import Action, ActionRow, Kind, Record
from statehouse_server.core.pages import PageRow
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import DiffRow, ForkRow, VersionRow
from statehouse_server.rpc.backend import StateView

_CACHED_MAX = 65_536
"""How many commits and actions a scan keeps in memory."""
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

    def without_expired_bases(
        self, base: "Lifetimes", rows: Iterable[DiffRow | Pause], now_us: int, *, is_source: bool
    ) -> Iterator[DiffRow | Pause]:
        """Omits the keys that differ from a merge base only because its value has run out here.

        The source's timer says nothing about the target's. The target's own expiry is a change,
        unless it is a fork and merely inherited the value.
        """
        for row in rows:
            if row is None or row.a is None or not (is_source or self._has_inherited(row.a)):
                yield row
                continue
            ttl_us, _ = yield from base._written_ttl(row.a)
            has_run_out = ttl_us and (yield from self._has_run_out(row.a, row.b, now_us))
            yield None if has_run_out else row

    def _has_inherited(self, record: Record) -> bool:
        return bool(self._forks) and record.commit_ts < self._forks[0][0].forked_at

    def _has_run_out(
        self, base: Record, current: Record | None, now_us: int
    ) -> Generator[Pause, None, bool]:
        """Whether a key has expired by now, and its last value was the base's or a count on it."""
        if current is not None and not (yield from self.of(current, now_us)).has_expired:
            return False
        at = self._at if current is not None else (yield from self._before_expiry(base.key))
        for row in self._versions_before(base.key, at):
            # A trimmed version may have kept the value. If in doubt, the parent keeps its own.
            if row is not None and not row.record.trimmed:
                if is_same_value(row.record.kind, row.record.value, base.kind, base.value):
                    return True
                if self._action(row.agent_id, row.record).action not in _KEEPING_EXPIRY:
                    return False
            yield
        return False

    def _before_expiry(self, key: str) -> Generator[Pause, None, int]:
        """The point with the value whose expiry explains why a key is missing; otherwise 0.

        A rollback or a revert deletes a key whose value at the restored point has expired.
        """
        at, restored_at = self._at, 0
        while True:
            last = next(filter(None, self._versions_before(key, at)), None)
            if last is None or last.record.trimmed or last.record.kind != Kind.TOMBSTONE:
                return restored_at
            if self._action(last.agent_id, last.record).action == Action.EXPIRE:
                return last.record.commit_ts - 1
            points = markers.points_in(dict(last.metadata.extra), markers.RESTORED_AT)
            if not points or points[0] >= last.record.commit_ts:
                return 0
            at = restored_at = points[0]
            yield

    def _versions_before(self, key: str, at: int | None) -> Iterator[VersionRow | Pause]:
        """The versions of a key up to a point, the newest first."""
        return self._view.versions(self._namespace, self._agent_id, key, 1, at, True)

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
