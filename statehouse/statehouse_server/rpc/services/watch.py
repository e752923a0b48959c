"""Sends new events to followers: encoded once for all, and so that commits keep their pace.

Followers with the same scope share a feed. When commits come faster than a node can send them to
everybody, followers fall behind together: each message then carries more events, and they catch up
as soon as there is time. A client that reads too slowly for its feed catches up from the store.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING

from statehouse_server.core import limits, system_records
from statehouse_server.core.errors import RequestError
from statehouse_server.rpc.services.events import EventReader
from statehouse_server.rpc.wire.events import event_field, replay_response

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator
    from typing import Final

    from statehouse_server.rpc.backend import Backend, StateView
    from statehouse_server.rpc.backpressure.scheduler import Pacer
    from statehouse_server.rpc.services.events import EventScope

PROGRESS_INTERVAL_S = 5.0
"""A follower hears at least this often how far the node is."""
MARK_INTERVAL_S = 0.25
"""How often it hears that there were commits, but none in its scope."""

_FEED_BYTES_MAX: Final = 1024 * 1024
_FEEDS_BYTES_MAX: Final = 32 * 1024 * 1024
_MESSAGES_MAX: Final = 16
"""Messages of one feed that are kept: most followers are at the same place."""
_STALLED_S: Final = 1.0
"""A client that has not accepted its message for this long no longer holds up its feed."""
_WOKEN_AT_ONCE: Final = 32
"""For how many messages all other calls wait: about 2 ms."""
_WOKEN_BYTES_MAX: Final = 4 * 1024 * 1024
_REST_FACTOR: Final = 4.0
"""Half of what a message costs comes later, or in threads of gRPC; its client needs as much."""
_SENT_BYTES_A_SECOND: Final = 100_000_000
"""While commits are under way."""
_BEHIND_MAX: Final = 256
_READ_S_MAX: Final = 0.002
_TOUCHED_COMMITS_MAX: Final = 64
"""Up to this many new commits, only the feeds whose agents they write to are read."""


class WatchHub:
    """The followers of one node."""

    def __init__(self, backend: Backend, pacer: Pacer) -> None:
        self._backend = backend
        self._pacer = pacer
        self._feeds: dict[EventScope, _Feed] = {}
        self._behind: deque[_Follower] = deque()
        self._has_followers = asyncio.Event()
        self._has_work = asyncio.Event()
        self._read_through = 0

    async def run(self) -> None:
        """Serves all followers until cancelled."""
        # If one fails, both end, so that a restart does not run one of them twice.
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._read())
            tasks.create_task(self._wake())

    async def follow(
        self, scope: EventScope, through: int, *, applied: int, stale: bool
    ) -> AsyncGenerator[bytes, None]:
        """Yields encoded ReplayResponses with every event after `through`; has no end.

        applied: a commit_ts that this node has applied; `through` may lie beyond it.
        Fails when this node stops or, unless `stale`, no longer leads.
        """
        scope = replace(scope, follows=True)
        feed = self._feeds.get(scope)
        if feed is None:
            feed = self._feeds[scope] = _Feed(scope, min(through, applied))
            # The node may have applied more while the client read the past.
            self._read_through = min(self._read_through, feed.through)
        follower = _Follower(feed, through, stale, self._pacer.now_s())
        feed.followers.add(follower)
        self._has_followers.set()
        try:
            while True:
                if follower.through >= feed.start:
                    await self._turn(follower)
                if follower.through < feed.start:
                    # The feed has moved on while the client was reading.
                    async for message in self._catch_up(follower):
                        yield message
                else:
                    message, follower.through = feed.message_after(follower.through)
                    follower.taken_at_s = self._pacer.now_s()
                    yield message
                follower.sent_at_s = self._pacer.now_s()
        finally:
            feed.followers.discard(follower)
            if not feed.followers:
                del self._feeds[scope]

    async def _turn(self, follower: _Follower) -> None:
        """Returns when there is something to send to the follower, and time for it."""
        follower.turn = asyncio.get_running_loop().create_future()
        if follower.failure is not None:
            raise follower.failure
        if follower.through < follower.feed.last:
            self._queue(follower)
        await follower.turn

    def _queue(self, follower: _Follower) -> None:
        if not follower.is_queued:
            follower.is_queued = True
            self._behind.append(follower)
            self._has_work.set()

    async def _catch_up(self, follower: _Follower) -> AsyncGenerator[bytes, None]:
        reader = EventReader(follower.feed.scope, self._pacer, rests=True)
        view = await self._backend.view(stale=True)
        try:
            start, end = follower.through + 1, follower.feed.start
            async for message in reader.batch(view, start, end, limits.CHUNK_ROWS_MAX):
                yield message
            follower.through = reader.through
        finally:
            view.close()

    # -- New events

    async def _read(self) -> None:
        """Reads new events into the feeds, and fails followers when the node cannot serve them."""
        progress_at_s = 0.0
        while True:
            await self._has_followers.wait()
            followers = [
                follower
                for feed in self._feeds.values()
                for follower in feed.followers
                if follower.failure is None
            ]
            if not followers:
                self._has_followers.clear()
                continue
            stale = all(follower.stale for follower in followers)
            try:
                async with asyncio.timeout(MARK_INTERVAL_S):
                    await self._backend.wait_beyond(self._read_through, stale=stale)
                await self._read_commits()
            except TimeoutError:
                pass
            except Exception as error:
                is_lead_lost = isinstance(error, RequestError) and not stale
                for follower in followers:
                    if not (is_lead_lost and follower.stale):
                        follower.fail(error)
            now_s = self._pacer.now_s()
            if now_s >= progress_at_s:
                self._report_progress(followers, now_s)
                progress_at_s = now_s + MARK_INTERVAL_S
            # Read on only when most have what was read: that makes batches of what comes meanwhile.
            while len(self._behind) > _BEHIND_MAX:
                await asyncio.sleep(_READ_S_MAX)

    async def _read_commits(self) -> None:
        feeds = list(self._feeds.values())
        size_bytes = sum(feed.size_bytes for feed in feeds)
        if size_bytes > _FEEDS_BYTES_MAX // 2:
            for feed in feeds:
                feed.drop_sent(self._pacer.now_s())
            size_bytes = sum(feed.size_bytes for feed in feeds)
        view = await self._backend.view(stale=True)
        try:
            touched = self._touched(view)
            # Those that had to wait for memory the last time come first.
            for feed in sorted(feeds, key=lambda one: one.through):
                if touched is None or feed.is_touched(touched, self._read_through):
                    if size_bytes >= _FEEDS_BYTES_MAX:
                        break
                    size_bytes -= feed.size_bytes
                    try:
                        await self._read_feed(feed, view)
                    except RequestError as failure:
                        # What this one follows is being erased, say: others go on.
                        feed.fail(failure)
                    size_bytes += feed.size_bytes
                else:
                    feed.advance(view.commit_ts)
        finally:
            view.close()
        if all(feed.through >= view.commit_ts for feed in self._feeds.values()):
            self._read_through = view.commit_ts
        else:
            # A feed is new, or full: then its followers need time.
            await asyncio.sleep(_READ_S_MAX)

    def _touched(self, view: StateView) -> set[tuple[str, str]] | None:
        """The agents that new commits write to; None if any agent may be affected."""
        first, last = self._read_through + 1, view.commit_ts
        if last - first >= _TOUCHED_COMMITS_MAX:
            return None
        events = [view.event(commit_ts) for commit_ts in range(first, last + 1)]
        operations = [row for event in events if event is not None for row in event.body.operations]
        if any(operation.key == system_records.ERASED for operation in operations):
            # It also affects the forks of its agent.
            return None
        return {(operation.namespace, operation.agent_id) for operation in operations}

    async def _read_feed(self, feed: _Feed, view: StateView) -> None:
        """Reads new events up to the memory that a feed may take."""
        feed.drop_sent(self._pacer.now_s())
        if feed.size_bytes >= _FEED_BYTES_MAX:
            return
        now_s = self._pacer.now_s
        pause_at_s = now_s() + _READ_S_MAX
        first = feed.through + 1
        for event in feed.scope.events(view, first, view.commit_ts, limits.CHUNK_ROWS_MAX):
            if event is not None:
                feed.add(event.body.commit_ts, event_field(event))
                if feed.size_bytes >= _FEED_BYTES_MAX:
                    break
            if now_s() >= pause_at_s:
                await asyncio.sleep(0)
                pause_at_s = now_s() + _READ_S_MAX
        else:
            feed.advance(view.commit_ts)
        for follower in feed.followers:
            if follower.is_waiting and follower.through < feed.last:
                self._queue(follower)

    def _report_progress(self, followers: list[_Follower], now_s: float) -> None:
        """Queues followers that have not heard of this node for a while."""
        # Thousands of followers must not keep the node busy with news of nothing.
        mark_s = max(MARK_INTERVAL_S, len(followers) / 1000)
        for follower in followers:
            is_behind = follower.through < follower.feed.through
            interval_s = mark_s if is_behind else PROGRESS_INTERVAL_S
            if follower.is_waiting and now_s - follower.sent_at_s >= interval_s:
                self._queue(follower)

    # -- Turns

    async def _wake(self) -> None:
        """Gives followers their turns; while commits are under way, rests longer than they work."""
        while True:
            await self._has_work.wait()
            # Clients that read nothing are disconnected before they take all memory.
            await self._pacer.room()
            began_s = self._pacer.processor_s()
            sent_bytes = self._wake_some()
            # One round of the event loop for their writes, one for everybody else.
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            worked_s = self._pacer.processor_s() - began_s
            if self._pacer.is_busy():
                rest_s = max(worked_s * _REST_FACTOR, sent_bytes / _SENT_BYTES_A_SECOND)
                await asyncio.sleep(rest_s)

    def _wake_some(self) -> int:
        """Gives those their turns who wait longest; returns the bytes that they will send."""
        size_bytes = 0
        for _ in range(min(_WOKEN_AT_ONCE, len(self._behind))):
            follower = self._behind.popleft()
            follower.is_queued = False
            if follower.turn is not None and not follower.turn.done():
                follower.turn.set_result(None)
                size_bytes += follower.next_bytes()
            if size_bytes >= _WOKEN_BYTES_MAX:
                break
        if not self._behind:
            self._has_work.clear()
        return size_bytes


class _Follower:
    """One stream."""

    def __init__(self, feed: _Feed, through: int, stale: bool, now_s: float) -> None:
        self.feed = feed
        self.through = through
        self.stale = stale
        self.sent_at_s = self.taken_at_s = now_s
        self.is_queued = False
        self.turn: asyncio.Future[None] | None = None
        self.failure: Exception | None = None

    @property
    def is_waiting(self) -> bool:
        return self.turn is not None and not self.turn.done()

    def next_bytes(self) -> int:
        """The size of its next message, unless it must read that from the store."""
        is_behind = self.through < self.feed.start
        return 0 if is_behind else len(self.feed.message_after(self.through)[0])

    def fail(self, error: Exception) -> None:
        """Ends the stream with an error, now or after its current message."""
        self.failure = error
        if self.turn is not None and not self.turn.done():
            self.turn.set_exception(error)


class _Feed:
    """The latest events of one scope, encoded: all from after `start` up to `through`."""

    def __init__(self, scope: EventScope, through: int) -> None:
        self.scope = scope
        self.start = through
        self.through = through
        self.last = through
        """The commit_ts of the last event."""
        self.size_bytes = 0
        self.followers: set[_Follower] = set()
        self._numbers: list[int] = []
        self._fields: list[bytes] = []
        self._messages: dict[int, tuple[bytes, int]] = {}

    def fail(self, failure: RequestError) -> None:
        """Ends the streams of all who follow this."""
        for follower in self.followers:
            follower.fail(failure)

    def is_touched(self, agents: set[tuple[str, str]], read_through: int) -> bool:
        """Whether commits after `read_through` that write to these agents may concern this feed."""
        if self.through < read_through or self.scope.namespace is None:
            return True
        if self.scope.agent_id is not None:
            return (self.scope.namespace, self.scope.agent_id) in agents
        return any(namespace == self.scope.namespace for namespace, _ in agents)

    def add(self, commit_ts: int, field: bytes) -> None:
        """Appends an event, encoded as a field of a ReplayResponse."""
        self._numbers.append(commit_ts)
        self._fields.append(field)
        self.size_bytes += len(field)
        self.through = self.last = commit_ts
        self._messages.clear()

    def advance(self, through: int) -> None:
        """Notes that there are no further events up to `through`."""
        if through > self.through:
            self.through = through
            self._messages.clear()

    def drop_sent(self, now_s: float) -> None:
        """Drops the events that every follower has, except those that have stalled."""
        active = [
            follower.through
            for follower in self.followers
            if follower.is_waiting or now_s - follower.taken_at_s < _STALLED_S
        ]
        sent = min(active, default=self.through)
        count = bisect_right(self._numbers, sent)
        if count:
            self.start = self._numbers[count - 1]
            self.size_bytes -= sum(map(len, self._fields[:count]))
            del self._numbers[:count], self._fields[:count]
            self._messages.clear()

    def message_after(self, through: int) -> tuple[bytes, int]:
        """A ReplayResponse with the next events after `through`, and how far it reaches."""
        message = self._messages.get(through)
        if message is None:
            if len(self._messages) == _MESSAGES_MAX:
                self._messages.clear()
            message = self._messages[through] = self._message_after(through)
        return message

    def _message_after(self, through: int) -> tuple[bytes, int]:
        first = end = bisect_right(self._numbers, through)
        size_bytes = 0
        while end < len(self._fields) and size_bytes < limits.CHUNK_BYTES_MAX:
            size_bytes += len(self._fields[end])
            end += 1
        reached = self.through if end == len(self._fields) else self._numbers[end - 1]
        reached = max(reached, through)
        return replay_response(self._fields[first:end], reached), reached
