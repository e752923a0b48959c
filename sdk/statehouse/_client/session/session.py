"""Routes each call to the right node and retries it when that is safe."""

from __future__ import annotations

import copy
import logging
import math
import random
import threading
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final, Self

from statehouse_proto import members
from statehouse_proto.services import (
    ACCESS_SERVICE,
    CLUSTER_SERVICE,
    HISTORY_SERVICE,
    STATE_SERVICE,
    methods,
)
from statehouse_proto.v2 import cluster_pb2 as cluster
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.session import diversion, downloads
from statehouse._client.session.concurrency import ConcurrencyLimit
from statehouse._client.session.endpoints import Endpoints
from statehouse._client.session.ids import OpIds
from statehouse._client.session.read_limit import counted
from statehouse._client.session.resumption import TIME_FACTORS, Stalls, StreamPosition
from statehouse._client.session.retry import (
    ATTEMPT_TIMEOUT_S,
    RULES,
    RetryState,
    Rule,
    next_attempt_timeout_s,
)
from statehouse._client.transport import after_fork, routes, status_codes
from statehouse._client.transport.channel import (
    CONNECT_TIMEOUT_S,
    CallSpec,
    ChannelPool,
    advertised_address,
)
from statehouse._client.transport.failure import FailedAttempt
from statehouse._client.transport.framing import FIELDS
from statehouse._client.transport.idle_timeouts import IdleTimeouts
from statehouse._client.transport.local.transport import LocalTransport
from statehouse._client.transport.shared_loop import SharedTransport
from statehouse._shared.deadline import Deadline
from statehouse._values.cache import SharingCache
from statehouse.config import ClientConfig
from statehouse.errors import (
    HistoryReplacedError,
    HistoryRewrittenError,
    MixedClustersError,
    OverloadedError,
    ServerError,
    StatehouseError,
)

Attempt = Callable[[str, CallSpec, Any, float, float], Awaitable[Any]]
"""Has the signature of `ChannelPool.call`."""

_log = logging.getLogger("statehouse")

SERVICES: Final = (STATE_SERVICE, HISTORY_SERVICE, CLUSTER_SERVICE, ACCESS_SERVICE)
METHODS: Final = {name: method for service in SERVICES for name, method in methods(service).items()}

_VALUE_METHODS: Final = frozenset({"Get", "GetMany", "GetPart"})
"""The unary methods that return values."""

_SPECS: Final = {
    name: CallSpec(
        METHODS[name],
        probe=rule is Rule.NEVER,
        exchange_field=FIELDS.get(name),
        may_be_large=name in _VALUE_METHODS,
    )
    for name, rule in RULES.items()
}

_SHORT_METHODS: Final = frozenset({"Commit", "Get"})
"""Their latency reflects the cluster's load, rather than the size of the result."""

_FOLLOWER_METHODS: Final = frozenset({"Get", "GetMany", "ListKeys", "Scan", "ReadMany"})
"""The reads that the setting `follower_reads` takes off the leader."""

_ALLOW_FOLLOWER_FIELD: Final = state.GetRequest(allow_follower=True).SerializeToString()
"""Appended to a GetRequest, the only read that arrives here already encoded."""

_LONG_METHODS: Final = frozenset({"ListAttributeHistory", "FindMemories"})
"""A node may first have to index a namespace, which a busy one does slowly. Like a selection, they
time out only if it stops sending keepalives, or after `_LONG_METHOD_S_MAX`.
"""
_LONG_METHOD_S_MAX: Final = 3600.0

_RESOURCE_QUOTAS: Final = frozenset({"watchers", "user_leases_max", "user_expiry_backlog_max"})
"""Quotas on the number of watchers, leases and pending expiries. A call that exceeds one releases
its concurrency slot while it backs off, so that it does not delay unaffected calls.
"""

LONG_READS_MAX: Final = 10_000
"""How many requests with multi-message results a session remembers. See `Session.collect`."""

MEMBERS_AGE_S_MAX: Final = 5.0
"""How often the member list is refreshed. All members may be replaced while a client is open."""

MEMBERS_AGE_AFTER_FAILURE_S_MAX: Final = 1.0
"""The refresh interval after a node failure or a leader change."""

MEMBERS_TIMEOUT_S: Final = 0.5

PROBE_INTERVAL_S_MAX: Final = 60.0
"""A client that relies on forwarding probes the leader's own address at intervals that double up
to this. Each probe delays a call, and behind a load balancer none will ever succeed.
"""

PROBE_SLACK_S: Final = 0.02
"""A client that relies on forwarding waits two round trips and this long for the leader's own
address to respond. gRPC keeps connecting in the background, so a later probe finds it connected.
"""


STREAM_S_MAX: Final = 20.0
"""A stream is reopened after this long, on another node if this one has sent nothing. For a watch,
the time restarts with each message, and is shorter if the node says how often it sends one.

gRPC's keepalive detects a node that is gone, but not one that has stopped responding.
"""

WATCH_S_MAX: Final = 300.0
"""A watch is reopened within this time, so that watches spread out again after a failover."""

_TIMER_SLACK_S: Final = 0.02
"""Keeps a transport's timer, which is rounded, from ending a stream before its caller's limit."""

READER_IDLE_TIMEOUT_S: Final = 5.0
"""How long a stream waits for a node that was chosen to share the load, before it tries another.

The silence may also be due to a large message on a slow link, so the next attempt waits longer.
"""

LEADER_IDLE_TIMEOUT_S: Final = 5.0
"""How long a stream waits for a silent leader, before it asks the other nodes who leads.

A node sends a keepalive every half second while it works on a stream. The silence may also be due
to a slow network, so each call gives up on the leader only once.
"""


class Session:
    """One client's view of the cluster, and its op ids (idempotency keys). Thread-safe."""

    clean_up: Callable[..., None]
    """Makes a call in the background for an interrupted caller, in a thread or an asyncio task."""
    is_blocking = False
    """Whether its calls run without an event loop, and so must never suspend."""

    def __init__(self, config: ClientConfig, transport: ChannelPool[Any] | LocalTransport) -> None:
        self._transport: ChannelPool[Any] | LocalTransport | SharedTransport = transport
        self.config = config
        self.op_ids = OpIds()
        self.watch_starts: set[Any] = set()
        """The `WatchStart` of each watch that was opened, and does not know its position yet."""
        self.timeout_s = config.timeout_s
        self.search_cache = _new_search_cache(config.search_cache_bytes)
        self._endpoints = Endpoints(config.endpoints)
        self._follower_reads = config.follower_reads
        self._lock = threading.Lock()
        self._limits = _new_limits()
        """By method, so that slow scans do not hold up commits."""
        self._attempt_timeout_s = ATTEMPT_TIMEOUT_S
        self._epoch: int | None = None
        self._highest_seen_ts = 0
        """The highest commit_ts of any stale read."""
        self.reached_commit_ts = 0
        """A commit_ts that the cluster has reached, from recent commits and reads."""
        self._long_read_hashes: set[int] = set()
        """The hashes of requests whose last result had several messages."""
        self._members_learned_s = time.monotonic()
        self._members_expire_s = self._members_learned_s + MEMBERS_AGE_S_MAX
        self._probe_at_s = self._probe_interval_s = 0.0
        # SystemRandom, so that the clients of a forked pool do not back off in lockstep.
        self._random: random.Random = random.SystemRandom()
        after_fork.register(self)

    def without_root_spans(self) -> Self:
        """Return a view of this session that traces a call only if there is a current span."""
        return self

    def after_fork(self) -> None:
        """Use new op ids in a forked child, or its commits would look like the parent's retries."""
        self.op_ids = OpIds()
        self.watch_starts = set()
        self._lock = threading.Lock()
        self._limits = _new_limits()
        # Another thread may have been updating an index.
        self.search_cache = _new_search_cache(self.search_cache.capacity_bytes)

    @property
    def cluster_id(self) -> str:
        """The id of this client's cluster, or empty until a node has responded."""
        return self._transport.cluster_id

    def deadline_s(self) -> float:
        """Return the monotonic deadline for a call that starts now."""
        return time.monotonic() + self.timeout_s

    def jitter(self) -> float:
        """Return a random factor from 0.5 to 1 that desynchronizes waiting clients."""
        return self._random.uniform(0.5, 1.0)

    def retry_state(
        self, name: str, *, uncertain: bool = False, timeout_s_max: float = math.inf
    ) -> RetryState:
        """Return the retry state for a call to the named method that starts now."""
        started_s = time.monotonic()
        return RetryState(
            RULES[name],
            started_s,
            started_s + min(self.timeout_s, timeout_s_max),
            self._random.random,
            self._endpoints.contacted,
            uncertain,
            self._attempt_timeout_s,
        )

    # -- Calls

    async def unary(
        self,
        name: str,
        request: Any,
        *,
        stale: bool = False,
        retry: RetryState | None = None,
        attempt: Attempt | None = None,
    ) -> Any:
        """Make a unary call, retrying as the method's retry rule and the timeout allow.

        `attempt` replaces the function that makes a single attempt. FailedAttempt escapes only if a
        commit needs a new op id, because the request must then change.
        """
        if (past := diversion.current.get()) is not None:
            send = partial(Session.unary, self, name, stale=stale, retry=retry, attempt=attempt)
            return await past.unary(self, name, request, send)
        for reads_left in reversed(range(downloads.READS_MAX)):
            result = await self._call_with_slot(name, request, stale, retry, attempt)
            if not isinstance(result, list):
                counted(result)
            try:
                if name in downloads.METHODS:
                    for response in result if isinstance(result, list) else (result,):
                        if downloads.has_manifests(response):
                            await downloads.load(self._get_part, request, response)
                break
            except downloads.ValueGoneError:
                if not reads_left:
                    raise
                retry = None
        last = result[-1] if isinstance(result, list) and result else result
        reached = getattr(last, "commit_ts" if name == "Commit" else "served_at", 0)
        if reached > self.reached_commit_ts:
            self.reached_commit_ts = reached
        return result

    def _get_part(self, request: Any) -> Awaitable[Any]:
        return self.unary("GetPart", request, stale=is_stale(request))

    async def _call_with_slot(
        self,
        name: str,
        request: Any,
        stale: bool,
        retry: RetryState | None,
        attempt: Attempt | None,
    ) -> Any:
        retry = retry or self.retry_state(name)
        while True:
            limit = await self._acquire_slot(name, retry)
            try:
                return await self._retry_call(
                    name, request, stale, retry, attempt or self._transport.call
                )
            except FailedAttempt as failure:
                if not _is_resource_quota_error(failure):
                    raise
                rejection = failure
            finally:
                if limit is not None:
                    limit.release()
            await self.pause_or_raise(retry, rejection)

    async def _acquire_slot(self, name: str, retry: RetryState) -> ConcurrencyLimit | None:
        """Wait until the call may be sent, and return the limit to release afterwards.

        Blocking calls need no slot, because their threads already bound them.
        """
        if self.is_blocking or retry.skips_queue:
            return None
        limit = self._limits[name]
        while not limit.try_acquire():
            now_s = time.monotonic()
            wait_s = retry.queue_time_s(now_s)
            if await limit.acquire(wait_s):
                break
            if not retry.deadline.extend_if_stalled(time.monotonic(), now_s + wait_s):
                raise retry.unsent_error(_not_sent_error(name))
        return limit

    async def _retry_call(
        self, name: str, request: Any, stale: bool, retry: RetryState, attempt: Attempt
    ) -> Any:
        if stale:
            request = self._with_minimum_ts(request)
        size_bytes = len(request) if isinstance(request, bytes) else request.ByteSize()
        is_balanced = _is_load_balanced(request)
        if self._follower_reads and name in _FOLLOWER_METHODS and not is_balanced:
            response = await self._try_follower(name, request, retry, attempt)
            if response is not None:
                return response
        while True:
            reader = self._next_reader(stale=stale) if is_balanced else ""
            address = reader or ("" if stale else self._endpoints.confirmed_leader)
            if not address:
                address = await self.choose_node(retry, leader=not stale)
            now_s = time.monotonic()
            timeout_s = retry.timeout_s(now_s, size_bytes)
            if reader:
                timeout_s = min(timeout_s, _reader_timeout_s(retry))
            message = _for_leader(request) if is_balanced and not reader else request
            try:
                response = await attempt(
                    address, _SPECS[name], message, timeout_s, retry.deadline.at_s
                )
            except FailedAttempt as failure:
                self.note_failure(address, failure, is_reader=bool(reader))
                self._note_overload(name, now_s, failure)
                if (failure.needs_new_op_id and name == "Commit") or _is_resource_quota_error(
                    failure
                ):
                    raise
                await self.pause_or_raise(retry, failure)
                continue
            self._note_latency(name, now_s)
            if stale:
                self._record_served_at(response)
            if address != self._endpoints.confirmed_leader:
                self.note_success(address, as_leader=not (stale or reader))
            if now_s >= self._members_expire_s:
                await self.refresh_members(address)
            return response

    async def _try_follower(
        self, name: str, request: Any, retry: RetryState, attempt: Attempt
    ) -> Any:
        """Make one attempt of a read at a follower. Returns None if the leader must serve it.

        A failure says nothing about the leader, so it changes neither the call's retries nor the
        client's timeouts and concurrency limits.
        """
        now_s = time.monotonic()
        with self._lock:
            address = self._endpoints.next_follower(now_s, self._random.random)
        if not address:
            return None
        # The calls that wait for this one's slot may give up after half of their time.
        timeout_s = min(ATTEMPT_TIMEOUT_S, retry.time_left_s(now_s) / 4)
        try:
            response = await attempt(
                address, _SPECS[name], _for_follower(request), timeout_s, now_s + timeout_s
            )
        except FailedAttempt as failure:
            # If the leader's data was altered too, the leader reports that.
            is_damaged = isinstance(failure.error, ServerError | HistoryRewrittenError)
            if not (failure.retry or is_damaged):
                raise failure.error from None
            self._skip_follower(address, failure)
            return None
        self._note_latency(name, now_s)
        self.note_success(address, as_leader=False)
        if now_s >= self._members_expire_s:
            await self.refresh_members(address)
        return response

    def _skip_follower(self, address: str, failure: FailedAttempt) -> None:
        """Stop reading from a follower for a while."""
        _log.info("reading from the leader instead of %s: %s", address, failure.error)
        if failure.broken or failure.timed_out:
            self.note_failure(address, failure, is_reader=True)
            return
        # Its redirect is ignored, because a follower that is cut off may name a former leader.
        with self._lock:
            self._endpoints.skip_reader(address, time.monotonic())

    async def collect(
        self,
        request: Any,
        is_enough: Callable[[list[Any]], bool] | None = None,
        *,
        timeout_s_max: float = math.inf,
    ) -> list[Any]:
        """Return all messages of a finite stream from one attempt, so they share one commit_ts.

        A result that fits in one message arrives on the shared `Exchange` stream, which saves an
        RPC. For a longer result that attempt is wasted, so requests whose last result was long,
        such as reads of a growing conversation, open their own stream immediately.

        The stream is closed early once `is_enough` is true of the messages so far.
        """
        name = method_of(request)
        retry = self.retry_state(name, timeout_s_max=timeout_s_max)
        stale = is_stale(request)
        request_hash = hash((name, request.SerializeToString()))
        may_be_short = name in FIELDS and request_hash not in self._long_read_hashes
        has_timed_out = False

        async def attempt(address: str, spec: CallSpec, request: Any, *limits: float) -> list[Any]:
            nonlocal may_be_short, has_timed_out
            if may_be_short and self._transport.has_exchange:
                response = await self._transport.call(address, spec, request, *limits)
                if response is not None:
                    if stale:
                        self._record_served_at(response)
                    return [counted(response)]
                # A retry would spend the user's read quota here, and leave none for the stream.
                may_be_short = False
            timeout_s = retry.time_left_s(time.monotonic())
            idle_timeouts = None
            if not has_timed_out:
                idle_timeouts = self._collect_idle_timeouts(request, retry, timeout_s)
            if name in _LONG_METHODS or (name == "Scan" and request.HasField("selection")):
                idle_timeouts = idle_timeouts or IdleTimeouts(timeout_s, self.timeout_s)
                timeout_s = max(timeout_s, _LONG_METHOD_S_MAX)
            stream = self.stream(name, address, request, timeout_s, idle_timeouts)
            received = []
            try:
                async with aclosing(stream):
                    async for message in stream:
                        received.append(counted(message))
                        if is_enough is not None and is_enough(received):
                            break
            except FailedAttempt as failure:
                has_timed_out |= failure.timed_out and failure.broken
                raise
            return received

        messages: list[Any] = await self.unary(
            name, request, stale=stale, retry=retry, attempt=attempt
        )
        if len(messages) <= 1:
            self._long_read_hashes.discard(request_hash)
        elif name in FIELDS:
            if len(self._long_read_hashes) >= LONG_READS_MAX:
                self._long_read_hashes.clear()
            self._long_read_hashes.add(request_hash)
        return messages

    async def call_node(self, name: str, address: str, request: Any, timeout_s: float) -> Any:
        """Make one attempt at the given node, and raise its public error on failure."""
        try:
            call = partial(self.call, name, request, await self.route_to(address))
            if RULES[name] is Rule.READ:
                return await _despite_stalls(call, timeout_s)
            return await call(timeout_s)
        except FailedAttempt as failure:
            raise failure.error from None

    def call(self, name: str, request: Any, address: str, timeout_s: float) -> Awaitable[Any]:
        """Make one attempt at the given node, and raise FailedAttempt on failure."""
        if (past := diversion.current.get()) is not None:
            past.check(name, request)
        return self._transport.call(address, _SPECS[name], request, timeout_s)

    def stream(
        self,
        name: str,
        address: str,
        request: Any,
        timeout_s: float | None = None,
        idle_timeouts: IdleTimeouts | None = None,
    ) -> AsyncGenerator[Any, None]:
        """Yield the messages of one attempt of a streaming call, which fails after `timeout_s`."""
        if (past := diversion.current.get()) is not None:
            past.check(name, request)
        stale = is_stale(request)
        if stale:
            request = self._with_minimum_ts(request)
        messages = self._transport.stream(address, _SPECS[name], request, timeout_s, idle_timeouts)
        return self._track_served_at(messages) if stale else messages

    def resume(
        self,
        name: str,
        position: StreamPosition,
        *,
        stale: bool,
        follow: bool = False,
        until_s: float = math.inf,
    ) -> AsyncGenerator[Iterable[Any], None]:
        """Yield the new items of each message of a long stream, resuming it after failures.

        With `follow`, the stream ends only at the monotonic time `until_s`. Raises if no node
        responds within the client's timeout, or if a stream that should end makes no progress;
        see `Stalls`.
        """
        return self._resume_stream(
            name, position, self.stream, stale=stale, follow=follow, until_s=until_s
        )

    async def _resume_stream(
        self,
        name: str,
        position: StreamPosition,
        attempt: Callable[..., AsyncGenerator[Any, None]],
        *,
        stale: bool,
        follow: bool = False,
        until_s: float = math.inf,
    ) -> AsyncGenerator[Iterable[Any], None]:
        """Implement `resume`. `attempt` opens one stream, like `stream`."""
        retry, reads_left = self.retry_state(name), downloads.READS_MAX
        stalls = Stalls(position, self.timeout_s, time.monotonic())
        has_timed_out = False
        while time.monotonic() < until_s and (request := position.next_request()) is not None:
            # The slot is held until the first message only, because the caller sets the pace.
            limit = await self._acquire_slot(name, retry)
            responded = False
            try:
                address, is_reader, request = await self._route_stream(request, retry, stale=stale)
                timeouts = self._stream_timeouts(
                    retry,
                    stalls,
                    until_s,
                    is_reader=is_reader,
                    follow=follow,
                    has_timed_out=has_timed_out,
                )
                started_s = time.monotonic()
                async with aclosing(attempt(name, address, request, *timeouts)) as responses:
                    async for response in responses:
                        if not responded:
                            if limit is not None:
                                limit.record_response(started_s, time.monotonic())
                                limit.release()
                                limit = None
                            responded = True
                            self.note_success(address, as_leader=not (stale or is_reader))
                        await self._check_members(address, response)
                        async with aclosing(self._items(name, request, response, position)) as new:
                            async for items in new:
                                reads_left = downloads.READS_MAX
                                yield items
                if not follow:
                    return
                raise self._watch_ended(address)
            except downloads.ValueGoneError:
                retry, reads_left = self.retry_state(name), reads_left - 1
                if not reads_left:
                    raise
            except FailedAttempt as failure:
                if time.monotonic() >= until_s:
                    return  # The caller's limit ended the attempt, so the node is not to blame.
                # A watch may run for days, so it forgets a timeout once a message has arrived.
                has_timed_out = _gave_up_waiting(failure, responded=responded) or (
                    has_timed_out and not (follow and responded)
                )
                if responded:
                    # A watch makes no progress while nothing is committed.
                    if failure.retry and not follow:
                        stalls.record_attempt(failure.error, time.monotonic())
                    # The stream worked until now, so the client's timeout restarts.
                    retry = self.retry_state(name)
                    if failure.timed_out and not failure.broken:
                        continue
                else:
                    self._note_overload(name, started_s, failure)
                self.note_failure(address, failure, is_reader=is_reader)
                if limit is not None and _is_resource_quota_error(failure):
                    limit.release()
                    limit = None
                await self.pause_or_raise(retry, failure)
            finally:
                if limit is not None:
                    limit.release()

    def _watch_ended(self, address: str) -> FailedAttempt:
        """Return the failure of a watch that its node has ended."""
        # The node is stopping, and may restart as part of another cluster.
        self._transport.require_recheck(address)
        return status_codes.stream_ended(address)

    async def _route_stream(
        self, request: Any, retry: RetryState, *, stale: bool
    ) -> tuple[str, bool, Any]:
        """Return the node for a stream, whether `_next_reader` chose it, and its request."""
        if _is_load_balanced(request) and (reader := self._next_reader(stale=stale)):
            return reader, True, request
        return await self.choose_node(retry, leader=not stale), False, _for_leader(request)

    async def _check_members(self, address: str, response: Any) -> None:
        """Refresh the member list, unless a stream's message shows that it is current."""
        checksum = getattr(response, "members_checksum", 0)
        if not checksum or checksum != members.checksum(self._endpoints.members):
            await self.refresh_members(address)

    async def _items(
        self, name: str, request: Any, response: Any, position: StreamPosition
    ) -> AsyncGenerator[Iterable[Any], None]:
        """Yield the new items of a message, downloading the large values of one at a time."""
        is_large = name in downloads.METHODS and downloads.has_manifests(response)
        for message in downloads.single_rows(response) if is_large else (response,):
            if is_large:
                await downloads.load(self._get_part, request, message)
            if (items := position.new_items(message)) is not None:
                yield items

    def _note_latency(self, name: str, started_s: float) -> None:
        now_s = time.monotonic()
        if not self.is_blocking:
            self._limits[name].record_response(started_s, now_s)
        self._adapt_attempt_timeout(name, now_s - started_s)

    def _adapt_attempt_timeout(self, name: str, latency_s: float) -> None:
        if name in _SHORT_METHODS:
            self._attempt_timeout_s = next_attempt_timeout_s(self._attempt_timeout_s, latency_s)

    def _note_overload(self, name: str, started_s: float, failure: FailedAttempt) -> None:
        if failure.timed_out:
            # As in Karn's algorithm: if every attempt times out, no response can raise the timeout.
            self._adapt_attempt_timeout(name, time.monotonic() - started_s)
        is_overload = failure.timed_out or isinstance(failure.error, OverloadedError)
        if is_overload and not (self.is_blocking or _is_resource_quota_error(failure)):
            self._limits[name].record_overload(started_s, time.monotonic())

    def _stream_timeouts(
        self,
        retry: RetryState,
        stalls: Stalls,
        until_s: float,
        *,
        is_reader: bool,
        follow: bool,
        has_timed_out: bool,
    ) -> tuple[float, IdleTimeouts | None]:
        """Return the timeout and the idle timeouts for one attempt of a resumable stream.

        `has_timed_out` means that an earlier attempt gave up waiting for a message. That message
        may be large and the link slow, so this attempt waits for it until the call's deadline.
        """
        time_left_s = retry.time_left_s(time.monotonic())
        attempt_s_max = STREAM_S_MAX * TIME_FACTORS[-1] if has_timed_out else STREAM_S_MAX
        first_s = timeout_s = min(time_left_s, attempt_s_max)
        if is_reader and not has_timed_out:
            first_s = min(timeout_s, _reader_timeout_s(retry))
        if follow:
            later_s = min(self.timeout_s, STREAM_S_MAX)
            left_s = max(until_s - time.monotonic(), 0) + _TIMER_SLACK_S
            return min(WATCH_S_MAX * self.jitter(), left_s), IdleTimeouts(first_s, later_s)
        if stalls.time_factor > 1:
            # A short timeout of the client limits the wait for a response, but not the node's work.
            timeout_s = max(timeout_s, STREAM_S_MAX * stalls.time_factor)
            return timeout_s, IdleTimeouts(first_s, max(first_s, STREAM_S_MAX))
        if is_reader:
            return timeout_s, IdleTimeouts(first_s, first_s)
        return timeout_s, None if has_timed_out else self._leader_idle_timeouts(timeout_s)

    def _collect_idle_timeouts(
        self, request: Any, retry: RetryState, timeout_s: float
    ) -> IdleTimeouts | None:
        if _is_load_balanced(request) and len(self._endpoints.addresses) > 1:
            wait_s = _reader_timeout_s(retry)
            return IdleTimeouts(wait_s, wait_s, is_promised=True)
        return self._leader_idle_timeouts(timeout_s)

    def _leader_idle_timeouts(self, timeout_s: float) -> IdleTimeouts | None:
        """Return None unless there is another node to try, and time to do so."""
        nodes = self._endpoints.members or self._endpoints.configured
        if len(nodes) <= 1 or timeout_s <= LEADER_IDLE_TIMEOUT_S:
            return None
        return IdleTimeouts(LEADER_IDLE_TIMEOUT_S, LEADER_IDLE_TIMEOUT_S, is_promised=True)

    def sleep(self, wait_s: float) -> Awaitable[None]:
        return self._transport.sleep(wait_s)

    async def pause_or_raise(self, retry: RetryState, failure: FailedAttempt) -> None:
        """Back off before the next attempt, or raise the final error."""
        now_s = time.monotonic()
        delay_s = retry.next_delay_s(failure, now_s)
        if retry.should_log(now_s):
            _log.info("retrying: %s", failure.error)
        await self.sleep(delay_s)

    def _with_minimum_ts(self, request: Any) -> Any:
        """Make a stale read monotonic: require a state at least as new as earlier reads saw."""
        if hasattr(request, "at_least"):
            request.at_least = self._highest_seen_ts
        return request

    async def _track_served_at(
        self, messages: AsyncGenerator[Any, None]
    ) -> AsyncGenerator[Any, None]:
        async with aclosing(messages):
            async for message in messages:
                self._record_served_at(message)
                yield message

    def _record_served_at(self, response: Any) -> None:
        served_at = getattr(response, "served_at", 0)
        if served_at:
            self._transport.is_cluster_pinned = True
        with self._lock:
            self._highest_seen_ts = max(self._highest_seen_ts, served_at)

    # -- Nodes

    async def choose_node(self, retry: RetryState, *, leader: bool) -> str:
        """Return the address to call, waiting within the deadline if all nodes are in backoff."""
        now_s = time.monotonic()
        with self._lock:
            address, wait_s = self._endpoints.choose(now_s, leader=leader)
        if wait_s > 0:
            await self.sleep(min(wait_s, retry.time_until_give_up_s(now_s)))
        return address

    def _next_reader(self, *, stale: bool) -> str:
        """Return the address of the node for the next load-balanced read (the "reader"), or ""."""
        if stale and not self._endpoints.contacted:
            # Use the first address, because the others may belong to a cluster that was replaced.
            return ""
        with self._lock:
            return self._endpoints.next_reader(time.monotonic(), self._random.random)

    def note_success(self, address: str, *, as_leader: bool) -> None:
        """Record a response. `as_leader` means that only a leader could have sent it."""
        if as_leader:
            self._transport.is_cluster_pinned = True
        with self._lock:
            self._endpoints.succeeded(address, as_leader=as_leader)

    def note_failure(
        self, address: str, failure: FailedAttempt, *, is_reader: bool = False
    ) -> None:
        """Record a broken connection, a timeout, or a rejection that may name the leader.

        `is_reader` means that the node was chosen to share the load of reads.
        """
        is_overloaded = isinstance(failure.error, OverloadedError)
        is_redirect = failure.leader_address and address == routes.address_of(address)
        if failure.retry and not (is_overloaded or is_redirect):
            self._transport.redial(address)
        with self._lock:
            if is_reader and failure.retry and not is_overloaded:
                self._endpoints.skip_reader(address, time.monotonic())
            # An advertised address such as localhost:50051 may mean something else to this client.
            is_other_cluster = isinstance(failure.error, HistoryReplacedError) and not (
                self._endpoints.is_confirmed(routes.address_of(address))
            )
            if failure.broken or failure.retry:
                self._members_expire_s = self._members_learned_s + MEMBERS_AGE_AFTER_FAILURE_S_MAX
                self._probe_at_s = self._probe_interval_s = 0.0
            if failure.broken or failure.timed_out or is_other_cluster:
                self._endpoints.contacted |= failure.reached
                self._endpoints.failed(address, time.monotonic(), timed_out=failure.timed_out)
            elif is_overloaded:
                self._endpoints.overloaded(address)
            elif failure.retry:
                self._endpoints.redirected(address, failure.leader_address, failure.leader_term)
                self._endpoints.not_served(address, time.monotonic())
            else:
                self._endpoints.succeeded(address, as_leader=False)

    def addresses(self) -> tuple[str, ...]:
        """Return the addresses of all known nodes."""
        with self._lock:
            return self._endpoints.addresses

    def learn_members(self, addresses: list[str], *, has_leader: bool = True) -> None:
        """Adopt the members' client addresses, as reported by a node.

        A node without a leader may have been removed, or wait to be added, so its list never
        replaces another.
        """
        with self._lock:
            if addresses and (has_leader or not self._endpoints.members):
                self._endpoints.set_members(addresses)

    def _learn_from(self, status: cluster.StatusResponse) -> None:
        addresses = [member.client_address for member in status.members]
        self.learn_members(addresses, has_leader=bool(status.leader_name))

    async def status(self) -> cluster.StatusResponse:
        """Fetch any node's status, and learn the members and the leader from it."""

        async def attempt(address: str, *call: Any) -> cluster.StatusResponse:
            status: cluster.StatusResponse = await self._transport.call(address, *call)
            is_leader = status.role == cluster.ROLE_LEADER
            self._learn_from(status)
            with self._lock:
                self._endpoints.expect_leader(address if is_leader else status.leader_address)
            return status

        status: cluster.StatusResponse = await self.unary(
            "Status", cluster.StatusRequest(), stale=True, attempt=attempt
        )
        return status

    async def epoch(self) -> int:
        """Return the cluster's epoch, the first component of its fencing tokens.

        Only the leader's response is accepted, and it pins this client to that cluster. Another
        node may have no state yet, or be left over from the cluster before a restore.
        """

        async def attempt(address: str, *call: Any) -> cluster.StatusResponse:
            status: cluster.StatusResponse = await self._transport.call(address, *call)
            if status.role != cluster.ROLE_LEADER:
                raise status_codes.not_leader(address, status)
            return status

        if self._epoch is None:
            status = await self.unary("Status", cluster.StatusRequest(), attempt=attempt)
            self._epoch = status.epoch
        return self._epoch

    async def status_of(self, address: str, timeout_s: float) -> cluster.StatusResponse:
        """Fetch the given node's status, even if it belongs to another cluster."""
        try:
            return (await self._locate(address, timeout_s))[1]
        except FailedAttempt as failure:
            raise failure.error from None

    async def route_to(self, address: str) -> str:
        """Return the route for calls that this node must serve. Raises FailedAttempt."""
        if address not in self._endpoints.members:
            return address
        return (await self._locate(address, 2 * CONNECT_TIMEOUT_S))[0]

    async def _locate(self, address: str, timeout_s: float) -> tuple[str, cluster.StatusResponse]:
        """Return a route to the node and its status. Another node may forward to a member."""
        endpoints = self._endpoints
        if address not in endpoints.members:
            return address, await self._status_at(address, timeout_s)
        is_confirmed = endpoints.is_confirmed(address)
        if not (is_confirmed or endpoints.is_forwarding):
            with suppress(FailedAttempt):
                status = await self._status_at(address, min(timeout_s, MEMBERS_TIMEOUT_S))
                if self._is_member_at(address, status):
                    self.note_success(address, as_leader=False)
                    return address, status
        if not is_confirmed and (located := await self._locate_via_gateway(address, timeout_s)):
            return located
        status = await self._status_at(address, timeout_s)
        if is_confirmed and not self._is_member_at(address, status):
            # A balancer or a tunnel may have the address that a member advertises.
            return await self._locate_via_gateway(address, timeout_s) or (address, status)
        return address, status

    async def _locate_via_gateway(
        self, address: str, timeout_s: float
    ) -> tuple[str, cluster.StatusResponse] | None:
        with self._lock:
            route = routes.to_member(address, self._endpoints.gateway())
        with suppress(FailedAttempt):
            status = await self._status_at(route, timeout_s)
            if self._is_member_at(address, status):
                with self._lock:
                    self._endpoints.unreachable(address)
                return route, status
        self._transport.redial(route)
        return None

    async def _status_at(self, route: str, timeout_s: float) -> cluster.StatusResponse:
        fetch = partial(self._transport.status, route)
        status: cluster.StatusResponse = await _despite_stalls(fetch, timeout_s)
        return status

    def _is_member_at(self, address: str, status: cluster.StatusResponse) -> bool:
        return status.cluster_id == self.cluster_id and advertised_address(status) == address

    async def reject_mixed_clusters(self, status: cluster.StatusResponse) -> None:
        """Raise MixedClustersError if a configured address belongs to another writable cluster.

        Only addresses that are not connected members are probed; a recovered cluster may still list
        the addresses of lost members. Unreachable nodes are ignored. Afterwards, this client is
        permanently pinned to the cluster.
        """
        connected = {
            member.client_address
            for member in status.members
            if member.connected or member.name == status.name
        }
        configured = self._endpoints.configured
        non_members = [address for address in configured if address not in connected]
        self._transport.is_cluster_pinned = True
        if not status.cluster_id or len(configured) == 1:
            return
        for address in non_members:
            try:
                other = await self.status_of(address, MEMBERS_TIMEOUT_S / len(non_members))
            except StatehouseError:
                continue
            # A node without a leader, such as one left over from a lost cluster, accepts no writes.
            if other.leader_name and other.cluster_id not in ("", status.cluster_id):
                raise MixedClustersError(
                    f"{address} belongs to cluster {other.cluster_id}, {status.leader_address} to "
                    f"{status.cluster_id}, and both accept writes: remove one of them from "
                    "STATEHOUSE_URL, or stop the one that was replaced"
                )

    async def refresh_members(self, address: str) -> None:
        """Refresh an outdated member list from a node that has just responded."""
        now_s = time.monotonic()
        with self._lock:
            if now_s < self._members_expire_s:
                return
            self._members_learned_s, self._members_expire_s = now_s, now_s + MEMBERS_AGE_S_MAX
            should_probe = self._endpoints.is_forwarding and now_s >= self._probe_at_s
            if should_probe:
                interval_s = max(2 * self._probe_interval_s, MEMBERS_AGE_S_MAX)
                self._probe_interval_s = min(interval_s, PROBE_INTERVAL_S_MAX)
                self._probe_at_s = now_s + self._probe_interval_s
        if not should_probe and self._has_same_members(address):
            return
        try:
            status: cluster.StatusResponse = await self.call(
                "Status", cluster.StatusRequest(), address, MEMBERS_TIMEOUT_S
            )
        except FailedAttempt:
            return
        self._learn_from(status)
        if should_probe and status.leader_address:
            round_trip_s = time.monotonic() - now_s
            await self._probe_leader(status.leader_address, 2 * round_trip_s + PROBE_SLACK_S)

    def _has_same_members(self, address: str) -> bool:
        """Return whether the node's replies show that this client's member list is current."""
        transport = self._transport
        checksum = transport.has_exchange and transport.take_members_checksum(address)
        return bool(checksum) and checksum == members.checksum(self._endpoints.members)

    async def _probe_leader(self, address: str, timeout_s: float) -> None:
        """Stop relying on forwarding if the leader responds at its own address."""
        with suppress(FailedAttempt):
            status = await self.call("Status", cluster.StatusRequest(), address, timeout_s)
            if status.role == cluster.ROLE_LEADER:
                with self._lock:
                    self._endpoints.reached_leader(address)


def is_stale(request: Any) -> bool:
    """Return whether any node may serve the request, even one that lags."""
    return bool(getattr(request, "consistency", 0) == common.CONSISTENCY_STALE)


async def _despite_stalls(read: Callable[[float], Awaitable[Any]], timeout_s: float) -> Any:
    """Make one attempt of `read(timeout_s)`, not counting those during which the client stalled."""
    deadline = Deadline(time.monotonic(), timeout_s)
    while True:
        try:
            return await read(timeout_s)
        except FailedAttempt as failure:
            now_s = time.monotonic()
            if not (failure.retry and deadline.extend_if_stalled(now_s)):
                raise
            timeout_s = deadline.time_left_s(now_s)


def _gave_up_waiting(failure: FailedAttempt, *, responded: bool) -> bool:
    """Return whether a stream timed out for want of a message, and not at its regular end."""
    return failure.timed_out and (failure.broken or not responded)


def _not_sent_error(name: str) -> OverloadedError:
    return OverloadedError(
        f"the {name} call was not sent, because this client's earlier calls are still "
        "waiting for the cluster, which is overloaded or unavailable; make fewer calls"
    )


def _new_limits() -> defaultdict[str, ConcurrencyLimit]:
    """The limit of short calls may drop to 1, because hundreds of clients may share the cluster."""
    return defaultdict(ConcurrencyLimit, {name: ConcurrencyLimit(1) for name in _SHORT_METHODS})


def _is_resource_quota_error(failure: FailedAttempt) -> bool:
    return isinstance(failure.error, OverloadedError) and failure.error.quota in _RESOURCE_QUOTAS


def _is_load_balanced(request: Any) -> bool:
    """Return whether such requests are distributed round-robin over the nodes."""
    return getattr(request, "allow_follower", False) or is_stale(request)


def _for_leader(request: Any) -> Any:
    """Return the request in a form that a follower redirects, so that the leader is found."""
    if not getattr(request, "allow_follower", False):
        return request
    request = copy.copy(request)
    request.allow_follower = False
    return request


def _for_follower(request: Any) -> Any:
    """Return the request in a form that a follower serves, once it has caught up."""
    if isinstance(request, bytes):
        return request + _ALLOW_FOLLOWER_FIELD
    request = copy.copy(request)
    request.allow_follower = True
    return request


def _reader_timeout_s(retry: RetryState) -> float:
    """Return how long to wait for a node, so that there is still time to try another."""
    return min(retry.time_left_s(time.monotonic()) / 2, READER_IDLE_TIMEOUT_S)


def method_of(request: Any) -> str:
    """``GetRequest`` -> ``Get``."""
    return type(request).__name__.removesuffix("Request")


def _new_search_cache(capacity_bytes: int) -> SharingCache:
    return SharingCache(capacity_bytes, small_share=1 / 8)
