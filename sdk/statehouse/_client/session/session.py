"""The loop of attempts: makes each call, and retries it when that is safe. Its parts decide:

methods       how each method is treated
admission     when a call may be sent, and how long an attempt may take
nodes         which node to try next
membership    who the members are, and how to reach a particular one
retry         whether to try again, and when
streams       where and when to resume a stream
downloads     which large values a response still lacks
"""

import logging
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from functools import partial
from typing import Any, Final, Self

from statehouse._client.session import diversion, downloads, streams
from statehouse._client.session.admission import Admission, is_resource_quota_error
from statehouse._client.session.ids import OpIds
from statehouse._client.session.membership import Membership, despite_stalls
from statehouse._client.session.methods import (
    TRAITS,
    for_follower,
    for_leader,
    is_load_balanced,
    is_stale,
    method_of,
)
from statehouse._client.session.nodes import Nodes, reader_timeout_s
from statehouse._client.session.read_limit import counted
from statehouse._client.session.resumption import StreamPosition
from statehouse._client.session.retry import ATTEMPT_TIMEOUT_S, RetryState, Rule
from statehouse._client.transport import after_fork
from statehouse._client.transport.channel import CallSpec, ChannelPool
from statehouse._client.transport.failure import FailedAttempt
from statehouse._client.transport.framing import FIELDS
from statehouse._client.transport.idle_timeouts import IdleTimeouts
from statehouse._client.transport.local.transport import LocalTransport
from statehouse._values.cache import SharingCache
from statehouse.config import ClientConfig
from statehouse.errors import HistoryRewrittenError, ServerError

Attempt = Callable[[str, CallSpec, Any, float, float], Awaitable[Any]]
"""Has the signature of `ChannelPool.call`."""

_log = logging.getLogger("statehouse")

LONG_READS_MAX: Final = 10_000
"""How many requests with multi-message results a session remembers. See `Session.collect`."""


class Session:
    """One client's view of the cluster, and its op ids (idempotency keys). Thread-safe."""

    clean_up: Callable[..., None]
    """Makes a call in the background for an interrupted caller, in a thread or an asyncio task."""
    is_blocking = False
    """Whether its calls run without an event loop, and so must never suspend."""

    def __init__(self, config: ClientConfig, transport: ChannelPool[Any] | LocalTransport) -> None:
        self.config = config
        self.nodes = Nodes(config.endpoints, transport)
        self.membership = Membership(self.nodes)
        self.admission = Admission(is_blocking=self.is_blocking)
        self.op_ids = OpIds()
        self.watch_starts: set[Any] = set()
        """The `WatchStart` of each watch that was opened, and does not know its position yet."""
        self.timeout_s = config.timeout_s
        self.search_cache = _new_search_cache(config.search_cache_bytes)
        self._follower_reads = config.follower_reads
        self.epoch: int | None = None
        """The cluster's epoch, once `calls.cluster.epoch` has learned it."""
        self.reached_commit_ts = 0
        """A commit_ts that the cluster has reached, from recent commits and reads."""
        self._long_read_hashes: set[int] = set()
        """The hashes of requests whose last result had several messages."""
        after_fork.register(self)

    def without_root_spans(self) -> Self:
        """Return a view of this session that traces a call only if there is a current span."""
        return self

    def after_fork(self) -> None:
        """Use new op ids in a forked child, or its commits would look like the parent's retries."""
        self.op_ids = OpIds()
        self.watch_starts = set()
        self.nodes.after_fork()
        self.admission.after_fork()
        # Another thread may have been updating an index.
        self.search_cache = _new_search_cache(self.search_cache.capacity_bytes)

    @property
    def cluster_id(self) -> str:
        """The id of this client's cluster, or empty until a node has responded."""
        return self.nodes.transport.cluster_id

    def deadline_s(self) -> float:
        """Return the monotonic deadline for a call that starts now."""
        return time.monotonic() + self.timeout_s

    def jitter(self) -> float:
        """Return a random factor from 0.5 to 1 that desynchronizes waiting clients."""
        return self.nodes.random.uniform(0.5, 1.0)

    def retry_state(
        self, name: str, *, uncertain: bool = False, timeout_s_max: float = math.inf
    ) -> RetryState:
        """Return the retry state for a call to the named method that starts now."""
        started_s = time.monotonic()
        return RetryState(
            TRAITS[name].rule,
            started_s,
            started_s + min(self.timeout_s, timeout_s_max),
            self.nodes.random.random,
            self.nodes.endpoints.contacted,
            uncertain,
            self.admission.attempt_timeout_s,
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
        traits = TRAITS[name]
        for reads_left in reversed(range(downloads.READS_MAX)):
            result = await self._call_with_slot(name, request, stale, retry, attempt)
            if not isinstance(result, list):
                counted(result)
            try:
                if traits.has_values:
                    for response in result if isinstance(result, list) else (result,):
                        if downloads.has_manifests(response):
                            await downloads.load(self.get_part, request, response)
                break
            except downloads.ValueGoneError:
                if not reads_left:
                    raise
                retry = None
        last = result[-1] if isinstance(result, list) and result else result
        reached = getattr(last, traits.reached_field, 0)
        if reached > self.reached_commit_ts:
            self.reached_commit_ts = reached
        return result

    def get_part(self, request: Any) -> Awaitable[Any]:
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
            limit = await self.admission.acquire(name, retry)
            try:
                return await self._retry_call(
                    name, request, stale, retry, attempt or self.nodes.transport.call
                )
            except FailedAttempt as failure:
                if not is_resource_quota_error(failure):
                    raise
                rejection = failure
            finally:
                if limit is not None:
                    limit.release()
            await self.pause_or_raise(retry, rejection)

    async def _retry_call(
        self, name: str, request: Any, stale: bool, retry: RetryState, attempt: Attempt
    ) -> Any:
        traits, nodes = TRAITS[name], self.nodes
        if stale:
            request = nodes.with_minimum_ts(request)
        size_bytes = len(request) if isinstance(request, bytes) else request.ByteSize()
        is_balanced = is_load_balanced(request)
        if self._follower_reads and traits.may_use_follower and not is_balanced:
            response = await self._try_follower(name, request, retry, attempt)
            if response is not None:
                return response
        while True:
            reader = nodes.next_reader(stale=stale) if is_balanced else ""
            address = reader or ("" if stale else nodes.endpoints.confirmed_leader)
            if not address:
                address = await nodes.choose(retry, leader=not stale)
            now_s = time.monotonic()
            timeout_s = retry.timeout_s(now_s, size_bytes)
            if reader:
                timeout_s = min(timeout_s, reader_timeout_s(retry))
            message = for_leader(request) if is_balanced and not reader else request
            try:
                response = await attempt(
                    address, traits.spec, message, timeout_s, retry.deadline.at_s
                )
            except FailedAttempt as failure:
                nodes.note_failure(address, failure, is_reader=bool(reader))
                self.admission.note_overload(name, now_s, failure)
                needs_new_op_id = failure.needs_new_op_id and traits.rule is Rule.OP_ID
                if needs_new_op_id or is_resource_quota_error(failure):
                    raise
                await self.pause_or_raise(retry, failure)
                continue
            self.admission.note_latency(name, now_s)
            if stale:
                nodes.note_served_at(response)
            if address != nodes.endpoints.confirmed_leader:
                nodes.note_success(address, as_leader=not (stale or reader))
            if now_s >= nodes.members_expire_s:
                await self.membership.refresh(address)
            return response

    async def _try_follower(
        self, name: str, request: Any, retry: RetryState, attempt: Attempt
    ) -> Any:
        """Make one attempt of a read at a follower. Returns None if the leader must serve it.

        A failure says nothing about the leader, so it changes neither the call's retries nor the
        client's timeouts and concurrency limits.
        """
        now_s = time.monotonic()
        address = self.nodes.next_follower(now_s)
        if not address:
            return None
        # The calls that wait for this one's slot may give up after half of their time.
        timeout_s = min(ATTEMPT_TIMEOUT_S, retry.time_left_s(now_s) / 4)
        try:
            response = await attempt(
                address, TRAITS[name].spec, for_follower(request), timeout_s, now_s + timeout_s
            )
        except FailedAttempt as failure:
            # If the leader's data was altered too, the leader reports that.
            is_damaged = isinstance(failure.error, ServerError | HistoryRewrittenError)
            if not (failure.retry or is_damaged):
                raise failure.error from None
            self.nodes.skip_follower(address, failure)
            return None
        self.admission.note_latency(name, now_s)
        self.nodes.note_success(address, as_leader=False)
        if now_s >= self.nodes.members_expire_s:
            await self.membership.refresh(address)
        return response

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
            if may_be_short and self.nodes.transport.has_exchange:
                response = await self.nodes.transport.call(address, spec, request, *limits)
                if response is not None:
                    if stale:
                        self.nodes.note_served_at(response)
                    return [counted(response)]
                # A retry would spend the user's read quota here, and leave none for the stream.
                may_be_short = False
            timeouts = streams.collect_timeouts(
                self, name, request, retry, has_timed_out=has_timed_out
            )
            stream = self.stream(name, address, request, *timeouts)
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
        return streams.resume(
            self, name, position, self.stream, stale=stale, follow=follow, until_s=until_s
        )

    def sleep(self, wait_s: float) -> Awaitable[None]:
        return self.nodes.transport.sleep(wait_s)

    async def pause_or_raise(self, retry: RetryState, failure: FailedAttempt) -> None:
        """Back off before the next attempt, or raise the final error."""
        now_s = time.monotonic()
        delay_s = retry.next_delay_s(failure, now_s)
        if retry.should_log(now_s):
            _log.info("retrying: %s", failure.error)
        await self.sleep(delay_s)

    # -- Single attempts

    async def call_node(self, name: str, address: str, request: Any, timeout_s: float) -> Any:
        """Make one attempt at the given node, and raise its public error on failure."""
        try:
            call = partial(self.call, name, request, await self.membership.route_to(address))
            if TRAITS[name].rule is Rule.READ:
                return await despite_stalls(call, timeout_s)
            return await call(timeout_s)
        except FailedAttempt as failure:
            raise failure.error from None

    def call(self, name: str, request: Any, address: str, timeout_s: float) -> Awaitable[Any]:
        """Make one attempt at the given node, and raise FailedAttempt on failure."""
        if (past := diversion.current.get()) is not None:
            past.check(name, request)
        return self.nodes.transport.call(address, TRAITS[name].spec, request, timeout_s)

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
            request = self.nodes.with_minimum_ts(request)
        messages = self.nodes.transport.stream(
            address, TRAITS[name].spec, request, timeout_s, idle_timeouts
        )
        return self._track_served_at(messages) if stale else messages

    async def _track_served_at(
        self, messages: AsyncGenerator[Any, None]
    ) -> AsyncGenerator[Any, None]:
        async with aclosing(messages):
            async for message in messages:
                self.nodes.note_served_at(message)
                yield message


def _new_search_cache(capacity_bytes: int) -> SharingCache:
    return SharingCache(capacity_bytes, small_share=1 / 8)
