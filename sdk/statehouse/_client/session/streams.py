"""Resumes a long stream after failures, and decides how long each attempt of a stream may take."""

import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from typing import Any, Final, Protocol

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.session import downloads
from statehouse._client.session.admission import Admission, is_resource_quota_error
from statehouse._client.session.membership import Membership
from statehouse._client.session.methods import TRAITS, for_leader, is_load_balanced
from statehouse._client.session.nodes import Nodes, reader_timeout_s
from statehouse._client.session.resumption import TIME_FACTORS, Stalls, StreamPosition
from statehouse._client.session.retry import RetryState
from statehouse._client.transport import status_codes
from statehouse._client.transport.failure import FailedAttempt
from statehouse._client.transport.idle_timeouts import IdleTimeouts

STREAM_S_MAX: Final = 20.0
"""A stream is reopened after this long, on another node if this one has sent nothing. For a watch,
the time restarts with each message, and is shorter if the node says how often it sends one.

gRPC's keepalive detects a node that is gone, but not one that has stopped responding.
"""

WATCH_S_MAX: Final = 300.0
"""A watch is reopened within this time, so that watches spread out again after a failover."""

_TIMER_SLACK_S: Final = 0.02
"""Keeps a transport's timer, which is rounded, from ending a stream before its caller's limit."""

LEADER_IDLE_TIMEOUT_S: Final = 5.0
"""How long a stream waits for a silent leader, before it asks the other nodes who leads.

A node sends a keepalive every half second while it works on a stream. The silence may also be due
to a slow network, so each call gives up on the leader only once.
"""

_LONG_METHOD_S_MAX: Final = 3600.0
"""A long method or a selection times out only after this, or if its node stops its keepalives."""


class Caller(Protocol):
    """What a stream needs of its session."""

    nodes: Nodes
    membership: Membership
    admission: Admission
    timeout_s: float

    def retry_state(self, name: str) -> RetryState: ...
    def jitter(self) -> float: ...
    def get_part(self, request: Any) -> Awaitable[Any]: ...
    async def pause_or_raise(self, retry: RetryState, failure: FailedAttempt) -> None: ...


async def resume(
    session: Caller,
    name: str,
    position: StreamPosition,
    attempt: Callable[..., AsyncGenerator[Any, None]],
    *,
    stale: bool,
    follow: bool = False,
    until_s: float = math.inf,
) -> AsyncGenerator[Iterable[Any], None]:
    """Implement `Session.resume`. `attempt` opens one stream, like `Session.stream`."""
    retry, reads_left = session.retry_state(name), downloads.READS_MAX
    stalls = Stalls(position, session.timeout_s, time.monotonic())
    has_timed_out = False
    while time.monotonic() < until_s and (request := position.next_request()) is not None:
        # The slot is held until the first message only, because the caller sets the pace.
        limit = await session.admission.acquire(name, retry)
        responded = False
        try:
            address, is_reader, request = await _route(session.nodes, request, retry, stale=stale)
            timeouts = _resume_timeouts(
                session,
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
                        session.nodes.note_success(address, as_leader=not (stale or is_reader))
                    await session.membership.refresh_unless_current(address, response)
                    async with aclosing(_items(session, name, request, response, position)) as new:
                        async for items in new:
                            reads_left = downloads.READS_MAX
                            yield items
            if not follow:
                return
            raise _watch_ended(session.nodes, address)
        except downloads.ValueGoneError:
            retry, reads_left = session.retry_state(name), reads_left - 1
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
                retry = session.retry_state(name)
                if failure.timed_out and not failure.broken:
                    continue
            else:
                session.admission.note_overload(name, started_s, failure)
            session.nodes.note_failure(address, failure, is_reader=is_reader)
            if limit is not None and is_resource_quota_error(failure):
                limit.release()
                limit = None
            await session.pause_or_raise(retry, failure)
        finally:
            if limit is not None:
                limit.release()


def _watch_ended(nodes: Nodes, address: str) -> FailedAttempt:
    """Return the failure of a watch that its node has ended."""
    # The node is stopping, and may restart as part of another cluster.
    nodes.transport.require_recheck(address)
    return status_codes.stream_ended(address)


async def _route(
    nodes: Nodes, request: Any, retry: RetryState, *, stale: bool
) -> tuple[str, bool, Any]:
    """Return the node for a stream, whether `next_reader` chose it, and its request."""
    if is_load_balanced(request) and (reader := nodes.next_reader(stale=stale)):
        return reader, True, request
    return await nodes.choose(retry, leader=not stale), False, for_leader(request)


async def _items(
    session: Caller, name: str, request: Any, response: Any, position: StreamPosition
) -> AsyncGenerator[Iterable[Any], None]:
    """Yield the new items of a message, downloading the large values of one at a time."""
    is_large = TRAITS[name].has_values and downloads.has_manifests(response)
    for message in downloads.single_rows(response) if is_large else (response,):
        if is_large:
            await downloads.load(session.get_part, request, message)
        if (items := position.new_items(message)) is not None:
            yield items


def _resume_timeouts(
    session: Caller,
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
        first_s = min(timeout_s, reader_timeout_s(retry))
    if follow:
        later_s = min(session.timeout_s, STREAM_S_MAX)
        left_s = max(until_s - time.monotonic(), 0) + _TIMER_SLACK_S
        return min(WATCH_S_MAX * session.jitter(), left_s), IdleTimeouts(first_s, later_s)
    if stalls.time_factor > 1:
        # A short timeout of the client limits the wait for a response, but not the node's work.
        timeout_s = max(timeout_s, STREAM_S_MAX * stalls.time_factor)
        return timeout_s, IdleTimeouts(first_s, max(first_s, STREAM_S_MAX))
    if is_reader:
        return timeout_s, IdleTimeouts(first_s, first_s)
    return timeout_s, None if has_timed_out else _leader_idle_timeouts(session.nodes, timeout_s)


def collect_timeouts(
    session: Caller, name: str, request: Any, retry: RetryState, *, has_timed_out: bool
) -> tuple[float, IdleTimeouts | None]:
    """Like `_resume_timeouts`, for a stream that must be read in one attempt."""
    timeout_s = retry.time_left_s(time.monotonic())
    if has_timed_out:
        idle_timeouts = None
    elif is_load_balanced(request) and len(session.nodes.endpoints.addresses) > 1:
        wait_s = reader_timeout_s(retry)
        idle_timeouts = IdleTimeouts(wait_s, wait_s, is_promised=True)
    else:
        idle_timeouts = _leader_idle_timeouts(session.nodes, timeout_s)
    is_selection = isinstance(request, state.ScanRequest) and request.HasField("selection")
    if TRAITS[name].is_long or is_selection:
        idle_timeouts = idle_timeouts or IdleTimeouts(timeout_s, session.timeout_s)
        timeout_s = max(timeout_s, _LONG_METHOD_S_MAX)
    return timeout_s, idle_timeouts


def _leader_idle_timeouts(nodes: Nodes, timeout_s: float) -> IdleTimeouts | None:
    """Return None unless there is another node to try, and time to do so."""
    addresses = nodes.endpoints.members or nodes.endpoints.configured
    if len(addresses) <= 1 or timeout_s <= LEADER_IDLE_TIMEOUT_S:
        return None
    return IdleTimeouts(LEADER_IDLE_TIMEOUT_S, LEADER_IDLE_TIMEOUT_S, is_promised=True)


def _gave_up_waiting(failure: FailedAttempt, *, responded: bool) -> bool:
    """Return whether a stream timed out for want of a message, and not at its regular end."""
    return failure.timed_out and (failure.broken or not responded)
