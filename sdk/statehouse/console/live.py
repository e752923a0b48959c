"""Live updates: one watch per namespace, fanned out to all browsers as commit counts per agent.

Counts are coalesced, so a slow browser needs no buffer; it refetches what it displays. An empty
message tells the browser that the watch has started. `changes_since` covers the gap between
rendering a page and that message.
"""

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Final

from statehouse import AsyncStatehouse, PermissionDeniedError, ReplayEvent, StatehouseError
from statehouse.models.events import ForkChange

MESSAGE_INTERVAL_S: Final = 0.5
"""Minimum interval between messages."""
HEARTBEAT_S: Final = 2.0
RETRY_S: Final = 1.0
POLL_INTERVAL_S: Final = 3.0
AGENTS_PER_MESSAGE_MAX: Final = 200
COUNTED_MAX: Final = 500
"""The most events that `changes_since` counts before it reports that everything changed."""


class Listener:
    """The changes that have not yet been sent to one browser."""

    def __init__(self) -> None:
        self._commits: Counter[str] = Counter()
        self._changed = asyncio.Event()
        self.is_closed = False

    def note(self, event: ReplayEvent) -> None:
        """Count an event for each agent that it wrote to."""
        self._commits.update({operation.agent_id for operation in event.operations})
        for operation in event.operations:
            if isinstance(operation.system_change, ForkChange):
                # The parent has no new commit, but its page lists its forks.
                self._commits[operation.system_change.parent_id] += 0
        self._changed.set()

    def wake(self) -> None:
        """Trigger a message, even an empty one."""
        self._changed.set()

    def invalidate_all(self) -> None:
        """Report that any agent may have changed."""
        self._commits["*"] = 1
        self._changed.set()

    def end(self) -> None:
        """End this listener's stream."""
        self.is_closed = True
        self._changed.set()

    async def wait(self) -> bool:
        """Wait for a change. Return False if a heartbeat is due first."""
        try:
            async with asyncio.timeout(HEARTBEAT_S):
                await self._changed.wait()
        except TimeoutError:
            return False
        return True

    def take(self) -> dict[str, int]:
        """Return the counts of the most active agents, with "*" for any others, and reset all."""
        commits, self._commits = self._commits, Counter()
        self._changed.clear()
        others = {"*": 1} if len(commits) > AGENTS_PER_MESSAGE_MAX else {}
        return dict(commits.most_common(AGENTS_PER_MESSAGE_MAX)) | others


class ChangeFeed:
    """The change feed of one namespace. It watches only while a browser is listening."""

    def __init__(self, client: AsyncStatehouse, namespace: str) -> None:
        self._client = client.with_options(namespace=namespace, stale=True)
        self._listeners: set[Listener] = set()
        self._reading: asyncio.Task[None] | None = None
        self._is_watching = False

    async def messages(self, health: Callable[[], tuple[str, bool]]) -> AsyncIterator[str]:
        """Yield server-sent events with `{agent: commits}`, at most twice a second.

        A `health` event, with a summary and a healthy flag, is the heartbeat. One comes at least
        every `HEARTBEAT_S`, plus the interval between messages.
        """
        listener = Listener()
        self._listeners.add(listener)
        if self._reading is None:
            self._is_watching = False
            self._reading = asyncio.create_task(self._read())
        if self._is_watching:
            listener.wake()
        try:
            yield "retry: 1000\n\n"
            while not listener.is_closed:
                yield f"event: health\ndata: {json.dumps(health())}\n\n"
                if await listener.wait():
                    yield f"data: {json.dumps(listener.take())}\n\n"
                    await asyncio.sleep(MESSAGE_INTERVAL_S)
        finally:
            self._listeners.discard(listener)
            if not self._listeners and self._reading is not None:
                self._reading.cancel()
                self._reading = None

    def end(self) -> None:
        """End all streams, which would otherwise delay shutdown."""
        for listener in self._listeners:
            listener.end()

    async def _read(self) -> None:
        start: int | None = None
        while True:
            try:
                if start is None:
                    now = await self._client.as_of(None)
                    start = now.commit_ts + 1
                    self._is_watching = True
                    for listener in self._listeners:
                        listener.wake()
                events = self._client.replay("", start, follow=True, preview_bytes=0)
                async for event in events:
                    start = event.commit_ts + 1
                    for listener in self._listeners:
                        listener.note(event)
            except PermissionDeniedError:
                # Without permission to watch the whole namespace, fall back to polling.
                await asyncio.sleep(POLL_INTERVAL_S)
                for listener in self._listeners:
                    listener.invalidate_all()
            except StatehouseError:
                # The cluster is unreachable, which the pages already show.
                await asyncio.sleep(RETRY_S)


async def changes_since(client: AsyncStatehouse, namespace: str, commit_ts: int) -> dict[str, int]:
    """Return commit counts per agent since `commit_ts`, or `{"*": 1}` if there are too many."""
    listener = Listener()
    client = client.with_options(namespace=namespace, stale=True)
    count = 0
    try:
        async for event in client.replay("", commit_ts + 1, limit=COUNTED_MAX, preview_bytes=0):
            listener.note(event)
            count += 1
    except PermissionDeniedError:
        return {}  # Such users are served by polling.
    return {"*": 1} if count == COUNTED_MAX else listener.take()
