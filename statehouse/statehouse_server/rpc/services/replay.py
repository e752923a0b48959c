"""Serves Replay: a range of events and then, for a watcher, each new one."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace

from statehouse_proto.v2 import access_pb2, state_pb2

from statehouse_server.core import access, limits, system_records
from statehouse_server.rpc.auth.authorization import UNRESTRICTED, Caller
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.backpressure.scheduler import KEEPALIVE_INTERVAL_S
from statehouse_server.rpc.services import point_resolution
from statehouse_server.rpc.services.events import EventReader, EventScope
from statehouse_server.rpc.services.point_reads import is_stale
from statehouse_server.rpc.services.reads import Reads
from statehouse_server.rpc.services.watch import WatchHub
from statehouse_server.rpc.wire.events import as_narrowed, replay_response

_PROGRESS_INTERVAL_S = 0.25
"""The minimum interval between progress reports while the scan finds nothing."""

_COUNT_BATCH_SIZE = 256


class Replays:
    """The replays of one node."""

    def __init__(self, reads: Reads, watchers: WatchHub) -> None:
        self._reads = reads
        self._watchers = watchers

    async def replay(
        self, request: state_pb2.ReplayRequest, caller: Caller = UNRESTRICTED
    ) -> AsyncGenerator[bytes, None]:
        """Yield encoded ReplayResponses; the last one of a range names its end."""
        is_narrowed = request.removed_at or request.agent_prefix
        scope, stale = _scope_of(request), is_stale(request.consistency)
        if (request.with_reads or request.commits) and caller.is_restricted:
            # Even if the caller may read everything now: that may change during a watch.
            scope = replace(scope, caller=caller)
        if request.follow and scope.agent_id is not None:
            async for message in self._wait_for_agent(request, scope, stale):
                yield message
        with await self._reads.open(request, request.start, request.end) as view:
            start, end = point_resolution.commit_range(request, view)
            if request.follow and not stale:
                # A watcher resumes after its last event, which this cluster must have.
                point_resolution.check_reached(start - 1, view)
            if (
                request.follow
                and start > 1
                and not view.lineage(request.namespace, request.agent_id)
            ):
                # A resumed watch must see the removal of its agent, even if the name was reused.
                # Forks are excluded: their watchers may still be reading inherited events.
                scope = replace(scope, follows=True)
            if request.last:
                async for first in self._start_of_last(scope, view, start, end, request.last):
                    if first is None:
                        progress = replay_response([], start - 1)
                        yield as_narrowed(progress) if is_narrowed else progress
                    else:
                        start = first
            async for message in self._stream_range(scope, view, start, end, request.limit):
                if request.follow:
                    yield self._watchers.with_interval(message)
                else:
                    yield as_narrowed(message) if is_narrowed else message
        if not request.follow:
            return
        through = max(start - 1, end)
        updates = self._watchers.follow(
            scope, through, applied=end, stale=stale, progress_notify=request.progress_notify
        )
        async with aclosing(updates):
            async for message in updates:
                yield message

    async def replay_access(
        self, request: access_pb2.ReplayAccessRequest
    ) -> AsyncGenerator[bytes, None]:
        """Like `replay`, for the audit log of changes to users, roles and retention rules."""
        async with self._reads.view(request, request.start, request.end) as view:
            start, end = point_resolution.commit_range(request, view)
            scopes = [EventScope(access.NAMESPACE, access.AGENT)]
            if request.with_retention:
                scopes += [EventScope(name, system_records.RULES) for name in view.namespaces()]
            for scope in scopes:
                async for message in self._stream_range(scope, view, start, end, 0):
                    yield message

    async def _wait_for_agent(
        self, request: state_pb2.ReplayRequest, scope: EventScope, stale: bool
    ) -> AsyncGenerator[bytes, None]:
        """Wait until the agent exists. If it is created as a fork, it has history to send.

        Until then, report progress up to the requested start.
        """
        names = request.namespace, request.agent_id
        async with self._reads.view(request, request.start) as view:
            if view.has_agent(*names):
                return
            start, end = point_resolution.commit_range(request, view)
            if not stale:
                point_resolution.check_reached(start - 1, view)
        yield self._watchers.with_interval(replay_response([], start - 1))
        # The first write may lie outside the prefix.
        updates = self._watchers.follow(replace(scope, prefix=""), end, applied=end, stale=stale)
        async with aclosing(updates):
            async for _ in updates:
                with await self._reads.backend.view(stale=True) as view:
                    if view.has_agent(*names):
                        return
                yield self._watchers.progress_report(start - 1)

    async def _start_of_last(
        self, scope: EventScope, view: StateView, start: int, end: int, count: int
    ) -> AsyncGenerator[int | None, None]:
        """Yield where the last `count` events of the range start, if it has that many.

        Yields None every half second before that.
        """
        time_slices, now_s = self._reads.pacer.start(), self._reads.pacer.now_s
        match_count = 0
        # A scan may read many events for each match; an index lookup reads only matches.
        batch_size = min(count, _COUNT_BATCH_SIZE) if scope.is_indexed else _COUNT_BATCH_SIZE
        # Counting needs neither an event's context nor more than one of its operations.
        scope = replace(
            scope, with_proof=False, with_reads=False, with_before=False, operations_max=1
        )
        try:
            while not await time_slices.resume():
                yield None
            keepalive_at_s = now_s() + KEEPALIVE_INTERVAL_S
            for event in scope.events(view, start, end, batch_size, newest_first=True):
                match_count += event is not None
                if event is not None and match_count == count:
                    time_slices.pause()
                    yield event.commit_ts
                    return
                if time_slices.has_time():
                    continue
                time_slices.pause()
                if now_s() >= keepalive_at_s:
                    yield None
                    keepalive_at_s = now_s() + KEEPALIVE_INTERVAL_S
                while not await time_slices.resume():
                    yield None
        finally:
            time_slices.pause()

    async def _stream_range(
        self, scope: EventScope, view: StateView, start: int, end: int, limit: int
    ) -> AsyncGenerator[bytes, None]:
        """Stream at most `limit` events of [start, end], then report progress up to `end`."""
        now_s = self._reads.pacer.now_s
        reader = EventReader(scope, self._reads.pacer)
        sent_at_s, sent_through, remaining = now_s(), -1, limit
        # Start with small batches for low latency, then grow them for throughput.
        batch_size = limits.CHUNK_ROWS_MAX
        while start <= end:
            async for message in reader.batch(
                view, start, end, min(remaining or batch_size, batch_size)
            ):
                yield message
                sent_at_s = now_s()
            if reader.count:
                sent_through = reader.through
            elif now_s() - sent_at_s >= _PROGRESS_INTERVAL_S:
                yield replay_response([], reader.through)
                sent_at_s, sent_through = now_s(), reader.through
            if limit and reader.count == remaining:
                return
            remaining -= reader.count if limit else 0
            start = reader.through + 1
            batch_size = min(2 * batch_size, limits.READ_AHEAD_EVENTS_MAX)
        if sent_through != end:
            yield replay_response([], end)


def _scope_of(request: state_pb2.ReplayRequest) -> EventScope:
    return EventScope(
        request.namespace or None,
        request.agent_id or None,
        request.prefix,
        request.run_id,
        request.caused_by,
        request.with_proof,
        request.proof_only,
        request.with_reads,
        request.with_before,
        request.preview_bytes if request.HasField("preview_bytes") else None,
        complete=request.HasField("start") and not request.skip_trimmed,
        operations_max=request.operations_max,
        commits=tuple(sorted(set(request.commits))),
        removed_at=request.removed_at,
        agent_prefix=request.agent_prefix,
    )
