"""Follows the cluster once for all browsers, and tells each which agents moved and how often.

A reader that is slow loses nothing it needs: it hears the sums, and asks for what it shows. An
empty message says that from now on it hears of everything. What came between its page and that
message, `moved_since` tells.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from statehouse import PermissionDeniedError, StatehouseError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from statehouse import AsyncStatehouse, ReplayEvent

PAUSE_S: Final = 0.5
"""Between two messages."""
HEARTBEAT_S: Final = 2.0
RETRY_S: Final = 1.0
LOOK_AGAIN_S: Final = 3.0
AGENTS_TOLD_MAX: Final = 200
COUNTED_MAX: Final = 500


class Listener:
    """What one browser has not been told yet."""

    def __init__(self) -> None:
        self._commits: Counter[str] = Counter()
        self._moved = asyncio.Event()
        self.is_over = False

    def note(self, event: ReplayEvent) -> None:
        """Counts an event for each agent that it wrote to."""
        self._commits.update({operation.agent_id for operation in event.operations})
        self._moved.set()

    def wake(self) -> None:
        """Has the next message sent, be it empty."""
        self._moved.set()

    def nudge(self) -> None:
        """Says that something may have moved."""
        self._commits["*"] = 1
        self._moved.set()

    def end(self) -> None:
        """Lets its stream end."""
        self.is_over = True
        self._moved.set()

    async def wait(self) -> bool:
        """Whether anything moved before the next heartbeat is due."""
        try:
            async with asyncio.timeout(HEARTBEAT_S):
                await self._moved.wait()
        except TimeoutError:
            return False
        return True

    def take(self) -> dict[str, int]:
        """The agents that moved most since it was last asked."""
        told, self._commits = self._commits, Counter()
        self._moved.clear()
        return dict(told.most_common(AGENTS_TOLD_MAX))


class Live:
    """The stream of one namespace; it is read while anybody listens."""

    def __init__(self, client: AsyncStatehouse, namespace: str) -> None:
        self._client, self._namespace = client, namespace
        self._listeners: set[Listener] = set()
        self._reading: asyncio.Task[None] | None = None
        self._follows = False

    async def messages(self, health: Callable[[], tuple[str, bool]]) -> AsyncIterator[str]:
        """Server-sent events: `{agent: commits}`, twice a second at most.

        And an event `health` whenever that changes: how the cluster is, and whether it is well.
        """
        listener = Listener()
        self._listeners.add(listener)
        if self._reading is None:
            self._follows = False
            self._reading = asyncio.create_task(self._read())
        if self._follows:
            listener.wake()
        try:
            yield "retry: 1000\n\n"
            told = None
            while not listener.is_over:
                if told != (told := health()):
                    yield f"event: health\ndata: {json.dumps(told)}\n\n"
                if await listener.wait():
                    yield f"data: {json.dumps(listener.take())}\n\n"
                    await asyncio.sleep(PAUSE_S)
                else:
                    yield ": still here\n\n"
        finally:
            self._listeners.discard(listener)
            if not self._listeners and self._reading is not None:
                self._reading.cancel()
                self._reading = None

    def end(self) -> None:
        """Ends all streams: the console is about to end, and browsers would hold it up."""
        for listener in self._listeners:
            listener.end()

    async def _read(self) -> None:
        start: int | None = None
        while True:
            try:
                if start is None:
                    now = await self._client.as_of(None, namespace=self._namespace, stale=True)
                    start = now.commit_ts + 1
                    self._follows = True
                    for listener in self._listeners:
                        listener.wake()
                events = self._client.replay(
                    "", start, follow=True, preview_bytes=0, namespace=self._namespace, stale=True
                )
                async for event in events:
                    start = event.commit_ts + 1
                    for listener in self._listeners:
                        listener.note(event)
            except PermissionDeniedError:
                # Who may not read the whole namespace looks again now and then.
                await asyncio.sleep(LOOK_AGAIN_S)
                for listener in self._listeners:
                    listener.nudge()
            except StatehouseError:
                # Nobody answers: pages say so.
                await asyncio.sleep(RETRY_S)


async def moved_since(client: AsyncStatehouse, namespace: str, commit_ts: int) -> dict[str, int]:
    """The agents that moved after a commit, as a message tells them; `*`: too many to count."""
    listener = Listener()
    about: dict[str, Any] = {"namespace": namespace, "stale": True, "limit": COUNTED_MAX}
    count = 0
    try:
        async for event in client.replay("", commit_ts + 1, preview_bytes=0, **about):
            listener.note(event)
            count += 1
    except PermissionDeniedError:
        return {}  # who may not read the whole namespace looks again anyway
    return {"*": 1} if count == COUNTED_MAX else listener.take()
