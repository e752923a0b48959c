"""Streams events in order, without gaps or duplicates."""

import math
import time
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import aclosing
from itertools import chain
from typing import Any, Final

from statehouse_proto.v2 import history_pb2
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls import history
from statehouse._client.session.methods import is_stale
from statehouse._client.session.session import Session
from statehouse._client.session.watches import WatchStart
from statehouse._client.transport.node_version import too_old_to
from statehouse._client.wire import decode, requests
from statehouse.errors import WatchTimeoutError
from statehouse.models.events import Progress, ReplayEvent

GRACE_S: Final = 5.0
"""How long past its time limit a watch tries to reach the cluster. Enough to elect a leader."""


class _ReplayPosition:
    """How far a replay has been read."""

    def __init__(self, request: state.ReplayRequest, *, progress: bool) -> None:
        self._request = request
        self._remaining = request.limit or math.inf
        self._progress = progress
        self._is_narrowed = bool(request.removed_at or request.agent_prefix)
        self._delivered_through = 0
        """Every event in scope up to this commit_ts was delivered."""
        self.head_at_start = 0
        """For a watch from the oldest retained event: the latest commit when it began."""

    def next_request(self) -> state.ReplayRequest | None:
        request = self._request
        if self._delivered_through:
            request.start.commit_ts = self._delivered_through + 1
            request.last = 0
            if request.follow and self._delivered_through >= self.head_at_start:
                # From here on, events that were trimmed before they were read must be an error.
                request.skip_trimmed = False
        if request.limit:
            request.limit = int(self._remaining)
        return request if self._remaining else None

    def end_at(self, commit_ts: int) -> bool:
        """Stop following, and return whether any commits up to this one are still to be read."""
        self.next_request()
        request = self._request
        request.follow = request.progress_notify = False
        request.end.commit_ts = commit_ts
        return request.start.commit_ts <= commit_ts

    def new_items(self, response: state.ReplayResponse) -> Iterable[Any] | None:
        if self._is_narrowed and not response.is_narrowed:
            raise too_old_to("replay a removed agent, or the agents with a prefix")
        events = [event for event in response.events if event.commit_ts > self._delivered_through]
        if events:
            self._delivered_through = events[-1].commit_ts
            self._remaining -= len(events)
            decoded = self._decode(events)
            if not self._progress:
                return decoded
            return chain(decoded, (Progress(max(self._delivered_through, response.served_at)),))
        if response.events or not self._is_progress(response.served_at):
            return None
        self._delivered_through = max(self._delivered_through, response.served_at)
        return (Progress(self._delivered_through),) if self._progress else None

    def resume_point(self) -> int:
        return self._delivered_through

    def describe(self) -> str:
        agent_id = self._request.agent_id
        return f"the replay of {agent_id!r}" if agent_id else "the replay"

    def _decode(self, events: Iterable[state.Event]) -> Iterator[ReplayEvent]:
        """Decode events lazily, as the caller iterates."""
        request, event_of = self._request, decode.event_of
        namespace, agent_id = request.namespace, request.agent_id
        with_proof = request.with_proof
        context = {"with_reads": request.with_reads, "with_before": request.with_before}
        has_context = any(context.values())
        for event in events:
            decoded = event_of(event, namespace, agent_id, with_proof)
            if has_context:
                decode.add_context(decoded, event, **context)
            yield decoded

    def _is_progress(self, served_at: int) -> bool:
        """Return whether the replay can resume after the commit of a message without events."""
        request = self._request
        if self._delivered_through or (request.follow and not request.last):
            return True
        # The node reports a commit before the range while it searches for the last N events, and if
        # the range is in the future. If it starts at a time, the client cannot recognize that.
        is_in_range = served_at >= max(request.start.commit_ts, 1)
        return is_in_range and not request.start.time_us


def start_now(request: state.ReplayRequest, timeout_s: float) -> WatchStart:
    """Return the start of a watch that is being opened, and that lasts for `timeout_s`."""
    return WatchStart(
        lambda session, wait_s: _latest(session, request, wait_s), timeout_s + GRACE_S
    )


async def events(
    session: Session,
    request: state.ReplayRequest,
    progress: bool = False,
    start: WatchStart | None = None,
    timeout_s: float = math.inf,
) -> AsyncGenerator[Iterable[Any], None]:
    """Yield a replay's events in commit order, with a Progress after each batch if requested.

    Raises if no node responds within the client's timeout. A resumed replay without an end stops at
    the commit that is latest when it resumes. A watch raises WatchTimeoutError after `timeout_s`.
    """
    until_s = time.monotonic() + timeout_s
    position = _ReplayPosition(request, progress=progress)
    if request.follow and request.skip_trimmed:
        position.head_at_start = await _latest(session, request, timeout_s + GRACE_S)
    if start is not None:
        request.start.commit_ts = await start.commit_ts(session) + 1
    async with aclosing(
        history.read_range(session, request, position, follow=request.follow, until_s=until_s)
    ) as batches:
        async for batch in batches:
            yield batch
    if timeout_s == math.inf:
        return
    # The stream may have been lagging or reconnecting, so its silence proves nothing.
    latest = await _latest(session, request, GRACE_S)
    if position.end_at(latest):
        async with aclosing(history.read_range(session, request, position)) as batches:
            async for batch in batches:
                yield batch
    if progress:
        yield (Progress(latest),)
    raise WatchTimeoutError(
        f"the timeout of {timeout_s:g} s has passed, and all events up to commit {latest} were"
        " delivered; to wait longer, continue after that commit",
        latest,
    )


async def _latest(session: Session, request: state.ReplayRequest, timeout_s_max: float) -> int:
    """Return the latest commit_ts, with the consistency of the request."""
    stale = is_stale(request)
    response: history_pb2.ResolveResponse = await session.unary(
        "Resolve",
        requests.resolve(request.namespace, None, None, stale=stale),
        stale=stale,
        retry=session.retry_state("Resolve", timeout_s_max=timeout_s_max),
    )
    return response.commit_ts
