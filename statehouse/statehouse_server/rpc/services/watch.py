"""Sends new events to watchers, encoding each event once and without slowing down commits.

Watchers with the same scope share a feed. If commits arrive faster than the node can send them, the
watchers lag together: each message then carries more events, and they catch up when there is time.
A client that reads too slowly for its feed catches up from the store.

A commit costs nothing for the feeds that it does not affect: they are not visited, and learn how
far the hub has read when they next send a message. A follower passes a read barrier before it reads
events, so it does not send what an acknowledged erasure or revocation would have prevented.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Collection
from dataclasses import replace
from itertools import islice, takewhile
from typing import Final

from statehouse_cluster.interfaces import MemberStatus
from statehouse_proto.members import checksum

from statehouse_server.core import limits, system_records
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.backend import Backend, StateView
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.services.events import EventReader, EventScope
from statehouse_server.rpc.wire.events import (
    event_field,
    progress_response,
    replay_response,
    with_progress_interval,
)

PROGRESS_INTERVAL_S = 5.0
"""The interval between progress reports to an idle watcher, unless there are many watchers."""
BUSY_PROGRESS_INTERVAL_S = 0.25
"""The interval for a watcher that asked for progress, while there are commits outside its scope."""

_PROGRESS_INTERVAL_S_MAX: Final = 13.0
"""The SDK reopens a watch after at most 20 s without a message."""
_IDLE_REPORTS_PER_SECOND: Final = 200
_BUSY_REPORTS_PER_SECOND: Final = 1000
_BARRIER_INTERVAL_S: Final = 1.0
"""How often a follower with idle watchers checks that it is in contact with the leader."""
_ISOLATED_S: Final = 3.0
"""After this long without a leader, stale watches fail, so that clients try another node."""
_FEED_BYTES_MAX: Final = 1024 * 1024
_FEEDS_BYTES_MAX: Final = 32 * 1024 * 1024
_CACHED_MESSAGES_MAX: Final = 16
"""The size of a feed's message cache. Most watchers are at the same position."""
_STALLED_S: Final = 1.0
"""A client that has not read its message for this long no longer delays its feed."""
_WAKE_BATCH_SIZE: Final = 32
"""The number of messages sent before yielding to other calls: about 2 ms."""
_WAKE_BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
_THROTTLE_FACTOR: Final = 4.0
"""Multiplies the measured CPU time of a send, to include what gRPC and the client spend."""
_SENT_BYTES_PER_SECOND: Final = 100_000_000
"""The bandwidth limit while commits are in flight."""
_LAGGING_WATCHERS_MAX: Final = 256
_READ_S_MAX: Final = 0.002
"""How long to read events before yielding to the event loop. Also used as a polling interval."""
_TOUCHED_COMMITS_MAX: Final = 64
"""All feeds are read if the number of new commits exceeds both this and the number of feeds."""

_FeedKey = tuple[str | None, str | None]
"""A namespace and an agent. None stands for all."""


class WatchHub:
    """All watch streams of one node."""

    def __init__(self, backend: Backend, pacer: Pacer) -> None:
        self._backend = backend
        self._pacer = pacer
        self._feeds: dict[_FeedKey, dict[EventScope, _Feed]] = {}
        self._pending_feeds: set[_Feed] = set()
        """Feeds that may have unread events. All others are complete up to `_read_through`."""
        self._nonempty_feeds: set[_Feed] = set()
        """Feeds that may hold events."""
        self._watchers: dict[_Watcher, None] = {}
        """Ordered by the time of their last message."""
        self._notified_watchers: set[_Watcher] = set()
        """The watchers that set `progress_notify`."""
        self._linearizable_watchers: set[_Watcher] = set()
        self._send_queue: deque[_Watcher] = deque()
        self._has_watchers = asyncio.Event()
        self._has_work = asyncio.Event()
        self._close_lock = asyncio.Lock()
        self._read_through = 0
        self._reported_at_s = 0.0
        self.members_checksum = 0
        """Identifies the members' client addresses. Updated while there are watchers."""

    async def run(self) -> None:
        """Serve all watchers until cancelled."""
        # If one fails, both end, so that a restart does not run one of them twice.
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._read())
            tasks.create_task(self._wake())

    async def follow(
        self,
        scope: EventScope,
        through: int,
        *,
        applied: int,
        stale: bool,
        progress_notify: bool = False,
    ) -> AsyncGenerator[bytes, None]:
        """Yield encoded ReplayResponses with every event after `through`, indefinitely.

        `applied` is a commit_ts that this node has applied; `through` may be later. Fails if this
        node stops or loses contact with the leader.
        """
        feed = self._feed_of(replace(scope, follows=True), min(through, applied))
        watcher = _Watcher(feed, through, stale, self._pacer.now_s())
        announced_s = self._interval_s()
        self._add(watcher, progress_notify=progress_notify)
        try:
            while True:
                if watcher.through >= feed.start:
                    await self._wait_for_turn(watcher)
                    await self._pacer.wait_for_share()
                if watcher.failure is not None:
                    raise watcher.failure
                if watcher.through < feed.start:
                    # The feed has moved on while the client was reading.
                    async for message in self._catch_up(watcher):
                        yield message
                elif watcher.through >= feed.last:
                    self._advance(feed)
                    watcher.through = max(watcher.through, feed.through)
                    watcher.taken_at_s = self._pacer.now_s()
                    announced_s = self._interval_s()
                    yield self.progress_report(watcher.through)
                else:
                    self._advance(feed)
                    message, watcher.through = feed.message_after(watcher.through)
                    watcher.taken_at_s = self._pacer.now_s()
                    # Watchers share the message, so it is copied only if the interval has grown.
                    if self._interval_s() > announced_s:
                        message, announced_s = self.with_interval(message), self._interval_s()
                    yield message
                watcher.sent_at_s = self._pacer.now_s()
                self._watchers[watcher] = self._watchers.pop(watcher)
        finally:
            self._remove(watcher)

    def progress_report(self, through: int) -> bytes:
        """Encode the message for a watcher that has no new events up to `through`."""
        return self.with_interval(progress_response(through, self.members_checksum))

    def with_interval(self, response: bytes) -> bytes:
        """Make an encoded ReplayResponse tell its watcher how often to expect a message."""
        return with_progress_interval(response, self._interval_s())

    def _interval_s(self) -> float:
        """The longest wait for a progress report, to the nearest second.

        After an event for all watchers, their reports become due together, and are sent in turn.
        """
        queued_s = round(len(self._watchers) / _IDLE_REPORTS_PER_SECOND)
        return PROGRESS_INTERVAL_S + min(queued_s, _PROGRESS_INTERVAL_S_MAX)

    def _feed_of(self, scope: EventScope, through: int) -> _Feed:
        """Return the scope's feed. A new one starts after `through`."""
        if not self._feeds:
            self._read_through = max(self._read_through, through)
        feeds = self._feeds.setdefault((scope.namespace, scope.agent_id), {})
        if scope not in feeds:
            feeds[scope] = _Feed(scope, through)
            if through < self._read_through:
                # The node has applied more while the client was catching up.
                self._pending_feeds.add(feeds[scope])
        return feeds[scope]

    def _add(self, watcher: _Watcher, *, progress_notify: bool) -> None:
        watcher.feed.watchers.add(watcher)
        self._watchers[watcher] = None
        if progress_notify:
            self._notified_watchers.add(watcher)
        if not watcher.stale:
            self._linearizable_watchers.add(watcher)
        self._has_watchers.set()

    def _remove(self, watcher: _Watcher) -> None:
        del self._watchers[watcher]
        self._notified_watchers.discard(watcher)
        self._linearizable_watchers.discard(watcher)
        if not self._watchers:
            self._has_watchers.clear()
        feed = watcher.feed
        feed.watchers.discard(watcher)
        if feed.watchers:
            return
        self._pending_feeds.discard(feed)
        self._nonempty_feeds.discard(feed)
        feed_key = feed.scope.namespace, feed.scope.agent_id
        del self._feeds[feed_key][feed.scope]
        if not self._feeds[feed_key]:
            del self._feeds[feed_key]

    def _advance(self, feed: _Feed) -> None:
        if feed not in self._pending_feeds:
            feed.advance(self._read_through)

    def _view(self, *, stale: bool) -> Awaitable[StateView]:
        """A view to read events from. The leader has applied every acknowledged commit."""
        return self._backend.view(stale=stale or self._backend.is_leader(), allow_follower=True)

    async def _wait_for_turn(self, watcher: _Watcher) -> None:
        """Wait until the watcher has something to send and is scheduled."""
        watcher.turn = asyncio.get_running_loop().create_future()
        if watcher.failure is not None:
            raise watcher.failure
        if watcher.through < watcher.feed.last:
            self._queue(watcher)
        try:
            await watcher.turn
        except asyncio.CancelledError:
            # A closed connection cancels all of its streams at once. Ending one per iteration of
            # the event loop lets other calls run in between.
            async with self._close_lock:
                await asyncio.sleep(0)
            raise

    def _queue(self, watcher: _Watcher) -> None:
        if not watcher.is_queued:
            watcher.is_queued = True
            self._send_queue.append(watcher)
            self._has_work.set()

    async def _catch_up(self, watcher: _Watcher) -> AsyncGenerator[bytes, None]:
        reader = EventReader(watcher.feed.scope, self._pacer, throttled=True)
        with await self._view(stale=watcher.stale) as view:
            start, end = watcher.through + 1, watcher.feed.start
            async for message in reader.batch(view, start, end, limits.CHUNK_ROWS_MAX):
                yield message
            watcher.through = reader.through

    # -- New events

    async def _read(self) -> None:
        """Read new events into the feeds, and fail watchers that the node can no longer serve."""
        barrier_at_s = 0.0
        while True:
            await self._has_watchers.wait()
            now_s = self._pacer.now_s()
            try:
                if now_s >= barrier_at_s:
                    barrier_at_s = now_s + _BARRIER_INTERVAL_S
                    self.members_checksum = _checksum_of(self._backend.status().members)
                    await self._check_leader_contact()
                if not self._pending_feeds:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(BUSY_PROGRESS_INTERVAL_S):
                            await self._backend.wait_for_commit_after(self._read_through)
                await self._find_touched_feeds()
                if self._pending_feeds:
                    await self._read_pending_feeds()
            except Exception as error:
                _fail_all(self._watchers, error)
                await asyncio.sleep(BUSY_PROGRESS_INTERVAL_S)
            if (now_s := self._pacer.now_s()) >= self._reported_at_s + BUSY_PROGRESS_INTERVAL_S:
                self._report_progress(now_s)
            # Wait until most watchers have caught up, which batches the events in between.
            while len(self._send_queue) > _LAGGING_WATCHERS_MAX:
                await asyncio.sleep(_READ_S_MAX)

    async def _check_leader_contact(self) -> None:
        """Fail the watchers that would miss events on this node, so that they try another."""
        (await self._view_for_all()).close()
        if self._backend.leader_silent_s() > _ISOLATED_S and not self._backend.is_leader():
            # If no node has a leader, each watcher reconnects once per interval.
            started_before_s = self._pacer.now_s() - _ISOLATED_S
            _fail_all(
                [watcher for watcher in self._watchers if watcher.started_at_s < started_before_s],
                RequestError(
                    Reason.NOT_READY,
                    "this node has lost contact with the leader, and receives no new events; "
                    "resume the watch on another node",
                ),
            )

    async def _view_for_all(self) -> StateView:
        """A view for all watchers. If only a stale one is available, linearizable watchers fail."""
        try:
            return await self._view(stale=not self._linearizable_watchers)
        except RequestError as failure:
            _fail_all(self._linearizable_watchers, failure)
            self._linearizable_watchers.clear()
            return await self._view(stale=True)

    async def _find_touched_feeds(self) -> None:
        """Advance `_read_through`, and mark the feeds that the new commits may affect."""
        with await self._backend.view(stale=True) as view:
            first, last = self._read_through + 1, view.commit_ts
            feed_keys = await self._affected_feed_keys(view, first, last)
        for feed_key in self._feeds.keys() if feed_keys is None else feed_keys:
            for feed in self._feeds.get(feed_key, {}).values():
                self._advance(feed)
                self._pending_feeds.add(feed)
        self._read_through = max(self._read_through, last)

    async def _affected_feed_keys(
        self, view: StateView, first: int, last: int
    ) -> set[_FeedKey] | None:
        """The keys of the feeds that these commits write to; None if any may be affected."""
        if last - first >= max(_TOUCHED_COMMITS_MAX, len(self._feeds)):
            return None
        feed_keys: set[_FeedKey] = set()
        for commit_ts in range(first, last + 1):
            event = view.event(commit_ts)
            if event is None:
                return None
            feed_keys.add((None, None))
            for operation in event.body.operations:
                if operation.key == system_records.ERASED:
                    # It also affects the forks of its agent.
                    return None
                feed_keys.add((operation.namespace, None))
                feed_keys.add((operation.namespace, operation.agent_id))
            if commit_ts % _TOUCHED_COMMITS_MAX == 0:
                await asyncio.sleep(0)
        return feed_keys

    async def _read_pending_feeds(self) -> None:
        now_s = self._pacer.now_s
        feeds = sorted(self._pending_feeds, key=lambda feed: feed.through)
        size_bytes = self._trim_feeds()
        with await self._view_for_all() as view:
            pause_at_s = now_s() + _READ_S_MAX
            # Feeds that had to wait for memory last time go first.
            for feed in feeds:
                if size_bytes >= _FEEDS_BYTES_MAX:
                    break
                size_bytes -= feed.size_bytes
                try:
                    await self._read_feed(feed, view)
                except RequestError as failure:
                    # For example, its agent is being erased. Other feeds continue.
                    _fail_all(feed.watchers, failure)
                size_bytes += feed.size_bytes
                if feed.size_bytes and feed.watchers:
                    self._nonempty_feeds.add(feed)
                if feed.through >= self._read_through:
                    self._pending_feeds.discard(feed)
                if now_s() >= pause_at_s:
                    await asyncio.sleep(0)
                    pause_at_s = now_s() + _READ_S_MAX
        # Give the watchers of a full feed time to read.
        await asyncio.sleep(_READ_S_MAX if self._pending_feeds else 0)

    def _trim_feeds(self) -> int:
        """Drop the events that have been sent. Returns the size of the remaining ones."""
        now_s = self._pacer.now_s()
        for feed in self._nonempty_feeds:
            feed.drop_sent(now_s)
        self._nonempty_feeds = {feed for feed in self._nonempty_feeds if feed.size_bytes}
        return sum(feed.size_bytes for feed in self._nonempty_feeds)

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

    def _report_progress(self, now_s: float) -> None:
        """Queue the watchers that are due for a progress report."""
        # Without a rate limit, thousands of reports would occupy the node and delay events.
        rate = max(_IDLE_REPORTS_PER_SECOND, len(self._watchers) / _PROGRESS_INTERVAL_S_MAX)
        count = math.ceil(rate * min(now_s - self._reported_at_s, _BARRIER_INTERVAL_S))
        self._reported_at_s = now_s
        due = takewhile(
            lambda watcher: now_s - watcher.sent_at_s >= PROGRESS_INTERVAL_S, self._watchers
        )
        for watcher in islice((watcher for watcher in due if watcher.is_waiting), count):
            self._queue(watcher)
        notified = self._notified_watchers
        interval_s = max(BUSY_PROGRESS_INTERVAL_S, len(notified) / _BUSY_REPORTS_PER_SECOND)
        for watcher in notified:
            is_due = now_s - watcher.sent_at_s >= interval_s
            if is_due and watcher.through < self._read_through and watcher.is_waiting:
                self._queue(watcher)

    # -- Turns

    async def _wake(self) -> None:
        """Schedule watchers, throttled while commits are in flight."""
        while True:
            await self._has_work.wait()
            # Stalled clients are disconnected before they exhaust memory.
            await self._pacer.wait_for_capacity()
            started_s = self._pacer.cpu_time_s()
            sent_bytes = self._wake_batch()
            # One event loop iteration for their writes, and one for all other calls.
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            cpu_used_s = self._pacer.cpu_time_s() - started_s
            if self._pacer.is_busy():
                delay_s = max(cpu_used_s * _THROTTLE_FACTOR, sent_bytes / _SENT_BYTES_PER_SECOND)
                await asyncio.sleep(delay_s)

    def _wake_batch(self) -> int:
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


def _checksum_of(members: Collection[MemberStatus]) -> int:
    return checksum(member.member.client_address for member in members)


def _fail_all(watchers: Collection[_Watcher], error: Exception) -> None:
    for watcher in watchers:
        watcher.fail(error)


class _Watcher:
    """One stream."""

    def __init__(self, feed: _Feed, through: int, stale: bool, now_s: float) -> None:
        self.feed = feed
        self.through = through
        self.stale = stale
        # `taken_at_s` is when its last message was handed to gRPC; `sent_at_s`, when that returned.
        self.started_at_s = self.sent_at_s = self.taken_at_s = now_s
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
            if len(self._messages) == _CACHED_MESSAGES_MAX:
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
