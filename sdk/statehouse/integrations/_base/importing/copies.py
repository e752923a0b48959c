"""Tells what an agent has lost in Statehouse from what was never copied to it.

Both are simply missing, so an importer asks the agent's events before it writes. Each commit then
requires that nothing else has written the agent, so an erasure during the import holds too.

Nothing is kept in a list of its own, which an erasure or a restore would have to know of. Each
import's commit is marked with the position of its source, and those positions are compared.
"""

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Self

from statehouse import AsyncStatehouse, AsyncTransaction, StateResult
from statehouse.conversations._threads.generations import last_removal, replay_generations
from statehouse.conversations.model import IMPORT_REASON
from statehouse.errors import TrimmedError
from statehouse.integrations._base.importing.commits import POSITION, begin_import
from statehouse.integrations._base.importing.erasures import erasures_in
from statehouse.models.events import ErasureChange, RemovalChange, ReplayEvent


@dataclass(slots=True)
class Copy:
    """What has happened to the agent that an importer is about to write.

    Attributes:
        agent_id: The agent.
        unchanged_since: The commit at which it was read, or this import's latest one.
        removed_at: The commit that last removed an agent of this id, or 0.
        erasures: The erasures of the importer's keys, in any agent of this id.
        keys: Those of the importer's keys that were written since `removed_at`.
        imports: The position of the source, by the commit_ts of each import.
        imported_at: The last of those commits that wrote each key.
        position: That of the last import. None if it recorded none, or retention has trimmed it.
    """

    _client: AsyncStatehouse
    _actor: str
    agent_id: str
    unchanged_since: int
    removed_at: int
    erasures: list[ErasureChange] = field(default_factory=list)
    keys: set[str] = field(default_factory=set)
    imports: dict[int, float] = field(default_factory=dict)
    imported_at: dict[str, int] = field(default_factory=dict)
    position: float | None = None
    _erased_through: float = -math.inf
    _is_removed_by_operator: bool = False
    _removal_time: float = math.inf
    _has_history: bool = False
    """Whether a write of the importer's keys is left, which retention has not trimmed."""

    @classmethod
    async def read(
        cls,
        client: AsyncStatehouse,
        agent_id: str,
        actor: str,
        prefixes: tuple[str, ...],
        since: StateResult,
        *,
        is_shared: bool = False,
    ) -> Self:
        """Read an agent's events.

        Args:
            client: The client to use.
            agent_id: The agent, which need not exist.
            actor: The actor of the framework's commits, and of the import's.
            prefixes: Those of the keys that the importer writes.
            since: A result of the read that found the agent to differ from its source.
            is_shared: Whether the framework writes this agent only together with another one.
        """
        copy = cls(client, actor, agent_id, since.served_at, await last_removal(client, agent_id))
        async for event in replay_generations(client, agent_id, preview_bytes=0):
            is_import = event.metadata.reason == IMPORT_REASON
            if is_shared and event.metadata.erased and not event.metadata.reason:
                # An import of 0.15.0 has no marker, so erasing one of its keys took its reason.
                is_import = await _wrote_one_agent(client, event.commit_ts)
            # A fork inherits the imports of its parent, whose source is another one.
            is_own = any(operation.agent_id == agent_id for operation in event.operations)
            copy._note(event, prefixes, is_import=is_import and is_own)
        return copy

    def was_erased(self, began_at: float) -> bool:
        """Return whether an erasure may have hit the entry that began at a position."""
        return began_at <= self._erased_through

    def was_key_erased(self, key: str) -> bool:
        """Return whether an erasure has covered a key, whatever its value was."""
        return any(erasure.covers(key, 0) for erasure in self.erasures)

    def was_removed(self, began_at: float, position: float, changed_at: float) -> bool:
        """Return whether the entry between two positions stays out, now that its agent is gone.

        `remove-agent` is how an operator gives up a copy that has diverged. So unlike the
        application's deletion, it holds only until the source changes.

        Once retention has trimmed the agent, `forget` finds nothing to erase, and no position is
        left. So `changed_at`, the Unix time of the entry's last change in the source, decides.
        """
        if not self.removed_at:
            return False
        if self._is_removed_by_operator and not self._has_history:
            return changed_at <= self._removal_time
        if self._is_removed_by_operator:
            return position == self.position
        return self.position is None or began_at <= self.position

    def is_newer(self, commit_ts: int, position: float) -> bool:
        """Return whether a commit imported from a source that was beyond a position."""
        return self.imports.get(commit_ts, -math.inf) > position

    @asynccontextmanager
    async def commit(self, position: float, run_id: str = "") -> AsyncIterator[AsyncTransaction]:
        """Commit what a block writes, from the source at a position.

        Raises:
            ConflictError: Something else has written or erased the agent. Read it again.
        """
        tx = begin_import(self._client, self._actor, position=position, run_id=run_id)
        async with tx:
            tx.require(self.agent_id, unchanged_since=self.unchanged_since)
            yield tx
            self.unchanged_since = await tx.commit()
        self.imports[self.unchanged_since] = position

    async def scan(self, prefix: str) -> list[StateResult]:
        """Read keys as this import has left them."""
        return await self._client.scan_prefix(self.agent_id, prefix, at=self.unchanged_since)

    def _note(self, event: ReplayEvent, prefixes: tuple[str, ...], *, is_import: bool) -> None:
        keys = [each.key for each in event.operations if each.key.startswith(prefixes)]
        self._has_history |= bool(keys)
        if event.commit_ts > self.removed_at:
            self.keys.update(keys)
        if is_import:
            self._note_import(event, keys)
        if erasures := erasures_in(event, prefixes):
            self.erasures += erasures
            position = math.inf if self.position is None else self.position
            self._erased_through = max(self._erased_through, position)
        if any(isinstance(each.system_change, RemovalChange) for each in event.operations):
            is_last = event.commit_ts == self.removed_at
            self._is_removed_by_operator = is_last and event.metadata.actor != self._actor
            self._removal_time = _time_of(event)

    def _note_import(self, event: ReplayEvent, keys: list[str]) -> None:
        self.position = None
        with suppress(KeyError, ValueError):
            self.position = float(event.metadata.extra[POSITION])
        # Imports of 0.15.0 have no position, but their source cannot have been ahead of its time.
        self.imports[event.commit_ts] = _time_of(event) if self.position is None else self.position
        self.imported_at |= dict.fromkeys(keys, event.commit_ts)


def _time_of(event: ReplayEvent) -> float:
    return event.committed_at.timestamp() if event.committed_at else math.inf


async def _wrote_one_agent(client: AsyncStatehouse, commit_ts: int) -> bool:
    with suppress(TrimmedError):
        async for event in client.replay("", commit_ts, commit_ts, preview_bytes=0):
            return len({operation.agent_id for operation in event.operations}) == 1
    return False
