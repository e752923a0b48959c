"""Sends new events to watchers, encoding each event once and without slowing down commits.

Watchers with the same scope share a feed. If commits arrive faster than the node can send them, the
watchers lag together: each message then carries more events, and they catch up when there is time.
A client that reads too slowly for its feed catches up from the store.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator
from dataclasses import replace
from typing import Final

from statehouse_server.core import limits, system_records
from statehouse_server.core.errors import RequestError
from statehouse_server.rpc.backend import Backend, StateView
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.services.events import EventReader, EventScope
from statehouse_server.rpc.wire.events import event_field, replay_response

PROGRESS_INTERVAL_S = 5.0
"""The longest interval between progress reports to a watcher."""
BUSY_PROGRESS_INTERVAL_S = 0.25
"""The interval between progress reports while there are commits, but none in its scope."""

_FEED_BYTES_MAX: Final = 1024 * 1024
_FEEDS_BYTES_MAX: Final = 32 * 1024 * 1024
_MESSAGES_MAX: Final = 16
"""The size of a feed's message cache. Most watchers are at the same position."""
_STALLED_S: Final = 1.0
"""A client that has not read its message for this long no longer delays its feed."""
_WAKE_BATCH_SIZE: Final = 32
"""The number of messages sent before yielding to other calls: about 2 ms."""
_WAKE_BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
_THROTTLE_FACTOR: Final = 4.0
"""Allows for unmeasured CPU time: gRPC's half of the send cost, and as much for the client."""
_SENT_BYTES_PER_SECOND: Final = 100_000_000
"""The bandwidth limit while commits are in flight."""
_LAGGING_WATCHERS_MAX: Final = 256
_READ_S_MAX: Final = 0.002
_TOUCHED_COMMITS_MAX: Final = 64
"""Up to this many new commits, only the feeds whose agents they write to are read."""


class WatchHub:
    """All watch streams of one node."""

    def __init__(self, backend: Backend, pacer: Pacer) -> None:
        self._backend = backend
        self._pacer = pacer
        self._feeds: dict[EventScope, _Feed] = {}
        self._send_queue: deque[_Watcher] = deque()
        self._has_watchers = asyncio.Event()
        self._has_work = asyncio.Event()
        self._read_through = 0

    async def run(self) -> None:
        """Serve all watchers until cancelled."""
        # If one fails, both end, so that a restart does not run one of them twice.
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._read())
            tasks.create_task(self._wake())

    async def follow(
        self, scope: EventScope, through: int, *, applied: int, stale: bool
    ) -> AsyncGenerator[bytes, None]:
        """Yield encoded ReplayResponses with every event after `through`, indefinitely.

        `applied` is a commit_ts that this node has applied; `through` may be later. Fails if this
        node stops or, unless `stale`, loses leadership.
        """
        scope = replace(scope, follows=True)
        feed = self._feeds.get(scope)
        if feed is None:
            feed = self._feeds[scope] = _Feed(scope, min(through, applied))
            # The node may have applied more while the client was catching up.
            self._read_through = min(self._read_through, feed.through)
        watcher = _Watcher(feed, through, stale, self._pacer.now_s())
        feed.watchers.add(watcher)
        self._has_watchers.set()
        try:
            while True:
                if watcher.through >= feed.start:
                    await self._turn(watcher)
                    await self._pacer.wait_for_share()
                if watcher.through < feed.start:
                    # The feed has moved on while the client was reading.
                    async for message in self._catch_up(watcher):
                        yield message
                else:
                    message, watcher.through = feed.message_after(watcher.through)
                    watcher.taken_at_s = self._pacer.now_s()
                    yield message
                watcher.sent_at_s = self._pacer.now_s()
        finally:
            feed.watchers.discard(watcher)
            if not feed.watchers:
                del self._feeds[scope]

    async def _turn(self, watcher: _Watcher) -> None:
        """Wait until the watcher has something to send and is scheduled."""
        watcher.turn = asyncio.get_running_loop().create_future()
        if watcher.failure is not None:
            raise watcher.failure
        if watcher.through < watcher.feed.last:
            self._queue(watcher)
        await watcher.turn

    def _queue(self, watcher: _Watcher) -> None:
        if not watcher.is_queued:
            watcher.is_queued = True
            self._send_queue.append(watcher)
            self._has_work.set()

    async def _catch_up(self, watcher: _Watcher) -> AsyncGenerator[bytes, None]:
        reader = EventReader(watcher.feed.scope, self._pacer, throttled=True)
        with await self._backend.view(stale=True) as view:
            start, end = watcher.through + 1, watcher.feed.start
            async for message in reader.batch(view, start, end, limits.CHUNK_ROWS_MAX):
                yield message
            watcher.through = reader.through

    # -- New events

    async def _read(self) -> None:
        """Read new events into the feeds, and fail watchers that the node can no longer serve."""
        progress_at_s = 0.0
        while True:
            await self._has_watchers.wait()
            watchers = [
                watcher
                for feed in self._feeds.values()
                for watcher in feed.watchers
                if watcher.failure is None
            ]
            if not watchers:
                self._has_watchers.clear()
                continue
            stale = all(watcher.stale for watcher in watchers)
            try:
                async with asyncio.timeout(BUSY_PROGRESS_INTERVAL_S):
                    await self._backend.wait_for_commit_after(self._read_through, stale=stale)
                await self._read_commits()
            except TimeoutError:
                pass
            except Exception as error:
                lost_leadership = isinstance(error, RequestError) and not stale
                for watcher in watchers:
                    if not (lost_leadership and watcher.stale):
                        watcher.fail(error)
            now_s = self._pacer.now_s()
            if now_s >= progress_at_s:
                self._report_progress(watchers, now_s)
                progress_at_s = now_s + BUSY_PROGRESS_INTERVAL_S
            # Wait until most watchers have caught up, which batches the events in between.
            while len(self._send_queue) > _LAGGING_WATCHERS_MAX:
                await asyncio.sleep(_READ_S_MAX)

    async def _read_commits(self) -> None:
        feeds = list(self._feeds.values())
        size_bytes = sum(feed.size_bytes for feed in feeds)
        if size_bytes > _FEEDS_BYTES_MAX // 2:
            for feed in feeds:
                feed.drop_sent(self._pacer.now_s())
            size_bytes = sum(feed.size_bytes for feed in feeds)
        with await self._backend.view(stale=True) as view:
            touched = self._written_agents(view)
            # Feeds that had to wait for memory last time go first.
            for feed in sorted(feeds, key=lambda feed: feed.through):
                if touched is None or feed.is_touched(touched, self._read_through):
                    if size_bytes >= _FEEDS_BYTES_MAX:
                        break
                    size_bytes -= feed.size_bytes
                    try:
                        await self._read_feed(feed, view)
                    except RequestError as failure:
                        # For example, its agent is being erased. Other feeds continue.
                        feed.fail(failure)
                    size_bytes += feed.size_bytes
                else:
                    feed.advance(view.commit_ts)
        if all(feed.through >= view.commit_ts for feed in self._feeds.values()):
            self._read_through = view.commit_ts
        else:
            # A feed is new or full, so give its watchers time.
            await asyncio.sleep(_READ_S_MAX)

    def _written_agents(self, view: StateView) -> set[tuple[str, str]] | None:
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
        """Read new events up to the feed's memory limit."""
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
        for watcher in feed.watchers:
            if watcher.is_waiting and watcher.through < feed.last:
                self._queue(watcher)

    def _report_progress(self, watchers: list[_Watcher], now_s: float) -> None:
        """Queue the watchers that are due for a progress report."""
        # Scale the interval, so that thousands of watchers do not keep the node busy.
        lagging_interval_s = max(BUSY_PROGRESS_INTERVAL_S, len(watchers) / 1000)
        for watcher in watchers:
            is_behind = watcher.through < watcher.feed.through
            interval_s = lagging_interval_s if is_behind else PROGRESS_INTERVAL_S
            if watcher.is_waiting and now_s - watcher.sent_at_s >= interval_s:
                self._queue(watcher)

    # -- Turns

    async def _wake(self) -> None:
        """Schedule watchers, throttled while commits are in flight."""
        while True:
            await self._has_work.wait()
            # Stalled clients are disconnected before they exhaust memory.
            await self._pacer.wait_for_capacity()
            started_s = self._pacer.cpu_time_s()
            sent_bytes = self._wake_some()
            # One event loop iteration for their writes, and one for all other calls.
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            cpu_used_s = self._pacer.cpu_time_s() - started_s
            if self._pacer.is_busy():
                delay_s = max(cpu_used_s * _THROTTLE_FACTOR, sent_bytes / _SENT_BYTES_PER_SECOND)
                await asyncio.sleep(delay_s)

    def _wake_some(self) -> int:
        """Wake the watchers that have waited longest. Returns the bytes they will send."""
        size_bytes = 0
        for _ in range(min(_WAKE_BATCH_SIZE, len(self._send_queue))):
            watcher = self._send_queue.popleft()
            watcher.is_queued = False
            if watcher.turn is not None and not watcher.turn.done():
                watcher.turn.set_result(None)
                size_bytes += watcher.next_bytes()
            if size_bytes >= _WAKE_BATCH_BYTES_MAX:
                break
        if not self._send_queue:
            self._has_work.clear()
        return size_bytes


class _Watcher:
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
        """End the stream with an error, now or after its current message."""
        self.failure = error
        if self.turn is not None and not self.turn.done():
            self.turn.set_exception(error)


class _Feed:
    """The latest events of one scope, encoded: those with `start` < commit_ts <= `through`."""

    def __init__(self, scope: EventScope, through: int) -> None:
        self.scope = scope
        self.start = through
        self.through = through
        self.last = through
        """The commit_ts of the last event."""
        self.size_bytes = 0
        self.watchers: set[_Watcher] = set()
        self._commit_timestamps: list[int] = []
        self._fields: list[bytes] = []
        self._messages: dict[int, tuple[bytes, int]] = {}

    def fail(self, failure: RequestError) -> None:
        """Fail all watchers of this feed."""
        for watcher in self.watchers:
            watcher.fail(failure)

    def is_touched(self, agents: set[tuple[str, str]], read_through: int) -> bool:
        """Whether commits after `read_through` that write to these agents may concern this feed."""
        if self.through < read_through or self.scope.namespace is None:
            return True
        if self.scope.agent_id is not None:
            return (self.scope.namespace, self.scope.agent_id) in agents
        return any(namespace == self.scope.namespace for namespace, _ in agents)

    def add(self, commit_ts: int, field: bytes) -> None:
        """Append an event, encoded as a field of a ReplayResponse."""
        self._commit_timestamps.append(commit_ts)
        self._fields.append(field)
        self.size_bytes += len(field)
        self.through = self.last = commit_ts
        self._messages.clear()

    def advance(self, through: int) -> None:
        """Record that there are no further events up to `through`."""
        if through > self.through:
            self.through = through
            self._messages.clear()

    def drop_sent(self, now_s: float) -> None:
        """Drop the events that every watcher has received, ignoring stalled watchers."""
        positions = [
            watcher.through
            for watcher in self.watchers
            if watcher.is_waiting or now_s - watcher.taken_at_s < _STALLED_S
        ]
        sent_through = min(positions, default=self.through)
        count = bisect_right(self._commit_timestamps, sent_through)
        if count:
            self.start = self._commit_timestamps[count - 1]
            self.size_bytes -= sum(map(len, self._fields[:count]))
            del self._commit_timestamps[:count], self._fields[:count]
            self._messages.clear()

    def message_after(self, through: int) -> tuple[bytes, int]:
        """A ReplayResponse with the next events after `through`, and the commit_ts it covers."""
        message = self._messages.get(through)
        if message is None:
            if len(self._messages) == _MESSAGES_MAX:
                self._messages.clear()
            message = self._messages[through] = self._message_after(through)
        return message

    def _message_after(self, through: int) -> tuple[bytes, int]:
        first = end = bisect_right(self._commit_timestamps, through)
        size_bytes = 0
        while end < len(self._fields) and size_bytes < limits.CHUNK_BYTES_MAX:
            size_bytes += len(self._fields[end])
            end += 1
        covered_ts = self.through if end == len(self._fields) else self._commit_timestamps[end - 1]
        covered_ts = max(covered_ts, through)
        return replay_response(self._fields[first:end], covered_ts), covered_ts
