"""Finds in the history which TTL a value was written with, and whether that TTL has run out."""

from collections.abc import Generator
from typing import NamedTuple

from statehouse_server.core.model import Action, ActionRow, Record
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import VersionRow
from statehouse_server.rpc.backend import StateView

_CACHED_MAX = 65_536
"""How many commits and actions a scan keeps in memory."""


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

    def own_ttl_us(self, record: Record) -> int:
        """The TTL with which the agent wrote a value. An inherited value has none."""
        if record.commit_ts <= self._removed_at:
            return 0  # Inherited, perhaps from an earlier generation with the same name.
        if not self._actions(record.commit_ts):
            return 0
        return self._action(self._agent_id, record).ttl_us

    def of(self, record: Record, now_us: int) -> Generator[Pause, None, Lifetime]:
        """The lifetime of a value in the agent that wrote it, which may be an ancestor."""
        if not self._actions(record.commit_ts):
            return Lifetime()
        names = self._namespace, self._agent_id, record.key
        generation_at = self._view.commit_ts if self._at is None else self._at
        for row in self._view.versions(*names, 1, record.commit_ts, True, generation_at):
            if row is not None:
                if ttl_us := self._action(row.agent_id, row.record).ttl_us:
                    return Lifetime(ttl_us, (yield from self._has_expired(row, ttl_us, now_us)))
                # A fork's attach to an inherited value has no TTL of its own.
                if not row.attached:
                    break
            yield
        return Lifetime()

    def _has_expired(
        self, written: VersionRow, ttl_us: int, now_us: int
    ) -> Generator[Pause, None, bool]:
        """Whether a value's next version is its expiry, or it was replaced over a TTL ago.

        A touch leaves no trace, so a value may have had all of its TTL left when it was replaced.
        """
        writer, record = written.agent_id, written.record
        removed_at = self._next_removal(writer, record.commit_ts)
        end_ts = removed_at - 1 if removed_at else None
        names = self._namespace, writer, record.key
        for row in self._view.versions(*names, record.commit_ts + 1, end_ts):
            # In a fork, the marker of an ancestor's trimmed versions may come first.
            if row is not None and row.record.commit_ts > record.commit_ts and not row.attached:
                is_expiry = self._action(writer, row.record).action == Action.EXPIRE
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

    def _action(self, writer: str, record: Record) -> ActionRow:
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
