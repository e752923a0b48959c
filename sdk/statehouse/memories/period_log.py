"""Finds in the log what a period wrote to the memories, and where to return each of them to."""

from __future__ import annotations

import re
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Literal

from statehouse._toolkit.progress import StageProgress
from statehouse.errors import (
    PermissionDeniedError,
    TrimmedError,
)
from statehouse.memories import editing
from statehouse.memories import store_layout as layout
from statehouse.memories.committing import ID_PREFIX, REVERT_SUFFIX
from statehouse.memories.store_layout import Namespace
from statehouse.models.events import Metadata, Operation, ReplayEvent

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

PERIOD_ID: Final = re.compile(
    rf"{ID_PREFIX}(?P<since>\d{{1,19}})-(?P<until>\d{{1,19}})-[0-9a-f]{{8}}"
)

Obstacle = Literal["operator", "written", "erased", "expired", "trimmed", "deleted"]
"""Why a memory stays as it is."""


def reverted_period(metadata: Metadata) -> range | None:
    """Return the commits of a period, if this commit reverts it, or undoes that revert."""
    match = PERIOD_ID.fullmatch(metadata.run_id.removesuffix(REVERT_SUFFIX))
    return range(int(match["since"]) + 1, int(match["until"]) + 1) if match else None


@dataclass(slots=True)
class WrittenMemory:
    """What a period did to one memory.

    Attributes:
        agent_id: The memory's agent.
        key: Its key.
        base_ts: The commit to return to.
        base_cause: What that commit did, if it is in the period.
        versions: The versions to undo, oldest first.
        last_ts: The last commit that changed its value.
        has_deletion: Whether one of `versions` is a deletion.
    """

    agent_id: str
    key: str
    base_ts: int
    base_cause: Obstacle | None = None
    versions: list[int] = field(default_factory=list)
    last_ts: int = 0
    has_deletion: bool = False

    def add(self, event: ReplayEvent, operation: Operation, since: int) -> None:
        """Note the next operation on the memory of the period that begins after `since`."""
        reverted = reverted_period(event.metadata)
        reverts_part_of_period = reverted is not None and reverted.start > since
        # Either only repeats the value of an earlier version.
        if operation.action == "attach" or reverts_part_of_period:
            if self.versions:
                self.versions.append(operation.version)
            return
        self.last_ts = event.commit_ts
        if operation.action == "expire":
            # If the period wrote nothing before, it has had no part in this.
            self.restart(event.commit_ts, "expired" if self.versions else None)
        elif editing.is_by_operator(event.metadata):
            self.restart(event.commit_ts, "operator")
        else:
            self.versions.append(operation.version)
            self.has_deletion |= operation.deleted

    def restart(self, commit_ts: int, cause: Obstacle | None) -> None:
        """Undo nothing up to this commit."""
        self.base_ts, self.base_cause = commit_ts, cause
        self.versions, self.has_deletion = [], False


@dataclass(slots=True)
class PeriodLog:
    """The memories that the commits after `since` and up to `until` wrote."""

    since: int
    until: int
    progress: StageProgress
    is_trimmed: bool = False
    _by_agent: dict[str, dict[str, WrittenMemory]] = field(default_factory=dict)

    @property
    def memories(self) -> list[WrittenMemory]:
        """What `read` has found."""
        return [written for keys in self._by_agent.values() for written in keys.values()]

    async def read(self, client: AsyncStatehouse, folder: Namespace) -> None:
        """Read the period's commits to a folder, or to all memories."""
        if self.since == self.until:
            return
        if folder:
            await self._read_agent(client, layout.agent_of(folder), layout.key_prefix(folder))
            return
        try:
            await self._replay(client, "", "", self.since + 1)
        except (PermissionDeniedError, TrimmedError):
            # The caller may have access only to the store, or threads may have been trimmed.
            self._by_agent = {}
            for agent_id in await client.list_agents(prefix=layout.AGENTS):
                await self._read_agent(client, agent_id, "")

    async def _read_agent(self, client: AsyncStatehouse, agent_id: str, prefix: str) -> None:
        try:
            await self._replay(client, agent_id, prefix, self.since + 1)
        except TrimmedError:
            # Only a replay without a start returns what retention has left.
            self.is_trimmed = True
            self._by_agent.pop(agent_id, None)
            await self._replay(client, agent_id, prefix, None)

    async def _replay(
        self, client: AsyncStatehouse, agent_id: str, prefix: str, start: int | None
    ) -> None:
        replay = client.replay(
            agent_id, start, self.until, prefix=prefix, preview_bytes=0, stale=False
        )
        async with aclosing(replay) as events:
            async for event in events:
                if event.commit_ts > self.since:
                    self._add(event, agent_id)
                    done = event.commit_ts - self.since
                    self.progress("reading commits", done, self.until - self.since)

    def _add(self, event: ReplayEvent, replayed_agent: str) -> None:
        for operation in event.operations:
            agent_id, key = replayed_agent or operation.agent_id, operation.key
            if operation.system_change is None and layout.is_memory(agent_id, key):
                keys = self._by_agent.setdefault(agent_id, {})
                written = keys.setdefault(key, WrittenMemory(agent_id, key, self.since))
                written.add(event, operation, self.since)
