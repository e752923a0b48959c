"""List agents by their last commit, for a user who may read only some of them.

The node does that only for a prefix that the user may read entirely, and it does not tell a user's
grants. So the names that it lists are split into such prefixes.
"""

import asyncio
import os.path
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from statehouse import AsyncStatehouse, PermissionDeniedError
from statehouse.models import RecentAgent, RecentAgents

MAX_CHARACTER: Final = "\U0010ffff"
"""Appended to a prefix, this sorts after all names with that prefix."""
_READ_SINGLY_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class ReadableAgents:
    """One page of them: about `limit` agents whose last commit is before `before`."""

    client: AsyncStatehouse
    head: int
    before: int | None
    limit: int

    async def recent(self, prefix: str) -> RecentAgents:
        """Return the page of the readable agents with a prefix, newest first."""
        names = await self.client.list_agents(prefix=prefix, limit=_READ_SINGLY_MAX + 1)
        if len(names) <= _READ_SINGLY_MAX:
            return self._merged(await asyncio.gather(*map(self._one, names)))
        last = await self.client.list_agents(prefix=prefix, limit=1, reverse=True)
        common = os.path.commonprefix([names[0], *last])  # noqa: RUF071 (these are no paths)
        with suppress(PermissionDeniedError):
            return await self.client.activity.recent_agents(
                common, before=self.before, limit=self.limit
            )
        pages = [await self._one(common)] if names[0] == common else []
        after = common
        while following := await self.client.list_agents(prefix=common, after=after, limit=1):
            branch = following[0][: len(common) + 1]
            if not after.startswith(branch):  # A name may itself contain MAX_CHARACTER.
                pages.append(await self.recent(branch))
            after = max(branch + MAX_CHARACTER, following[0])
        return self._merged(pages)

    async def _one(self, name: str) -> RecentAgents:
        events = self.client.replay(name, end_ts=self.head, last=1, preview_bytes=0)
        return RecentAgents(tuple([RecentAgent(name, event) async for event in events]), None)

    def _merged(self, pages: list[RecentAgents]) -> RecentAgents:
        agents = [agent for page in pages for agent in page.agents]
        agents = [item for item in agents if not self.before or item.last.commit_ts < self.before]
        agents.sort(key=lambda agent: -agent.last.commit_ts)
        # The page ends where the shortest one does, and never within the agents of one commit.
        oldest = max((page.next or 0 for page in pages), default=0)
        commits = [agent.last.commit_ts for agent in agents]
        if len(commits) > self.limit and commits[-1] < commits[self.limit - 1]:
            oldest = max(oldest, commits[self.limit - 1])
        kept = tuple(agent for agent in agents if agent.last.commit_ts >= oldest)
        return RecentAgents(kept, oldest or None)
