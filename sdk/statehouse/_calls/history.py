"""Reads history: points, versions, diffs, blame, marks and proofs."""

from __future__ import annotations

import math
import time
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, TypeVar

from statehouse_proto.v2 import cluster_pb2
from statehouse_proto.v2 import history_pb2 as wire
from statehouse_proto.v2 import state_pb2 as state

from statehouse._calls import cluster, reads
from statehouse._session.session import is_stale, method_of
from statehouse._transport import status_codes
from statehouse._transport.failure import FailedAttempt
from statehouse._verify import Chain
from statehouse._wire import decode, requests
from statehouse.errors import HistoryReplacedError, HistoryRewrittenError, TrimmedError
from statehouse.models.activity import RecentAgents, RecentRuns
from statehouse.models.history import Head, Verification

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterable

    from statehouse._session.session import Session
    from statehouse._session.streams import StreamPosition
    from statehouse.models.diff import Diff
    from statehouse.models.explanation import Explanation
    from statehouse.models.history import KeyVersion


Page = TypeVar("Page", RecentAgents, RecentRuns)


# -- Points


async def resolve(session: Session, request: wire.ResolveRequest) -> Head:
    """The commit that a point names."""
    response = await reads.ask(session, request)
    return decode.facts_of(Head, response, cluster_id=session.cluster_id)


async def head(session: Session, request: wire.ResolveRequest, address: str | None) -> Head:
    """The same, but for a trimmed commit the next one whose hash is left; address: of this node."""
    if address is not None:
        response = await session.call_node("Resolve", address, request, session.timeout_s)
    else:
        response = await reads.ask(session, request)
    commit_ts = response.hash_of or response.commit_ts
    return decode.facts_of(Head, response, commit_ts=commit_ts, cluster_id=session.cluster_id)


async def now(session: Session, namespace: str, *, stale: bool = False) -> Head:
    """The last commit."""
    return await resolve(session, requests.resolve(namespace, None, None, stale=stale))


async def read_range(
    session: Session,
    request: Any,
    position: StreamPosition,
    *,
    follow: bool = False,
    from_now: bool = False,
) -> AsyncGenerator[Iterable[Any], None]:
    """Yields what there is from the request's point `start` to its `end`, or from now on.

    Labels are resolved first, as they may move during a long read.
    """
    stale = is_stale(request)
    if from_now:
        last = await now(session, request.namespace, stale=stale)
        request.start.commit_ts = last.commit_ts + 1
    for point in (request.start, request.end):
        if point.WhichOneof("point") == "label":
            label = requests.resolve(request.namespace, request.agent_id, point.label)
            label.consistency = request.consistency
            point.commit_ts = (await resolve(session, label)).commit_ts
    stream = session.resume(method_of(request), position, stale=stale, follow=follow)
    async with aclosing(stream):
        async for batch in stream:
            yield batch


# -- Versions, differences and causes


class _VersionsPosition:
    """How far the versions of one key have been read."""

    def __init__(self, request: wire.VersionsRequest) -> None:
        self._request = request
        self._left = request.limit or math.inf
        self._pinned_at = 0
        """The commit_ts of the first response with versions: later versions are left out."""

    def next_request(self) -> wire.VersionsRequest | None:
        if self._request.limit:
            self._request.limit = int(self._left)
        return self._request if self._left else None

    def new_items(self, response: wire.VersionsResponse) -> Iterable[KeyVersion] | None:
        if self._request.HasField("verified"):
            reads.check_verified(response)
        pinned_at = self._pinned_at or response.served_at
        versions = [row for row in response.versions if row.record.commit_ts <= pinned_at]
        if not versions:
            return None
        self._pinned_at = pinned_at
        self._left -= len(versions)
        self._request.after_version = versions[-1].record.version
        return map(decode.as_read, versions)


def versions(
    session: Session, request: wire.VersionsRequest
) -> AsyncGenerator[Iterable[Any], None]:
    """Yields the versions of a key, as of the moment the read began."""
    return read_range(session, request, _VersionsPosition(request))


async def diff(session: Session, request: wire.DiffRequest) -> Diff:
    """The differences between two points, or two agents."""
    return decode.diff_of(request, await session.collect(request))


async def explain(session: Session, request: wire.ExplainRequest) -> Explanation:
    """The commits that led to a value."""
    return decode.explanation_of(request, await session.collect(request))


async def cursor(session: Session, namespace: str, name: str) -> wire.Cursor:
    """One cursor; even one that does not exist has a version."""
    request = requests.build(wire.GetCursorRequest, namespace=namespace, name=name)
    response: wire.GetCursorResponse = await reads.ask(session, request)
    return response.cursor


# -- Activity


async def recent(session: Session, request: Any, kind: type[Page], field: str) -> Page:
    """One page of agents or runs by their last commit: the `field` of each response."""
    if not request.limit:
        return kind((), request.before or None)
    responses = await session.collect(request)
    found = [one for response in responses for one in decode.as_read(getattr(response, field))]
    return kind(tuple(found), responses[-1].next or None)


# -- Proofs


async def verify(
    session: Session, request: wire.VerifyRequest, address: str | None
) -> AsyncGenerator[Iterable[Any], None]:
    """Yields the progress of one node that checks its own history.

    Without an address, nodes are tried until one responds. After that a failure is final: another
    node would start again, on another copy.
    """
    retry = session.retry_state("Verify")
    while True:
        node = address or (await session.choose_node(retry, leader=False))
        last: Verification | None = None
        try:
            if not address:
                # The check has no deadline, so a node that hangs must be skipped before it.
                timeout_s = retry.timeout_s(time.monotonic())
                await session.call("Status", cluster_pb2.StatusRequest(), node, timeout_s)
            async with aclosing(session.stream("Verify", node, request)) as responses:
                async for response in responses:
                    bad = response.bad_commit_ts or None
                    last = decode.facts_of(Verification, response, address=node, bad_commit_ts=bad)
                    yield (last,)
            if last is None or not last.finished:
                raise status_codes.stream_ended(node)
            return
        except FailedAttempt as failure:
            if not address:
                session.note_failure(node, failure)
            if address or last is not None:
                raise failure.error from None
            await session.pause_or_raise(retry, failure)


class _ChainPosition:
    """How far the chain of hashes has been read and checked."""

    def __init__(self, chain: Chain, through: int) -> None:
        self._chain = chain
        self._through = through

    def next_request(self) -> state.ReplayRequest | None:
        if self._chain.commit_ts >= self._through:
            return None
        request = state.ReplayRequest(proof_only=True)
        request.start.commit_ts = self._chain.commit_ts + 1
        request.end.commit_ts = self._through
        return request

    def new_items(self, response: state.ReplayResponse) -> None:
        for event in response.events:
            first, last = event.trimmed_from, event.commit_ts
            if first and first <= self._chain.commit_ts:
                raise TrimmedError(
                    f"commit {self._chain.commit_ts} was trimmed, so its head can no longer be"
                    f" verified: use the head of commit {last} or later",
                    last,
                )
            if first:
                fault = self._chain.pass_over(first, last, event.previous_hash, event.hash)
            else:
                fault = self._chain.advance(event.previous_hash, event.body, event.hash)
            if fault is not None:
                raise _rewritten(self._chain.commit_ts + 1, fault)


async def verify_consistency(session: Session, old: Head, namespace: str) -> Head:
    """The present head, once its history is proved to contain `old`."""
    try:
        return await _prove_extension(session, old, namespace)
    except HistoryRewrittenError as error:
        if old.cluster_id in ("", session.cluster_id):
            raise
        status = await cluster.status(session, None)
        raise HistoryReplacedError(
            f"the head belongs to cluster {old.cluster_id}, but this is cluster"
            f" {session.cluster_id}, restored from commit {status.restored_at} of"
            f" {status.restored_from or 'none'}: "
            f"{error}",
            status.restored_from,
            status.restored_at,
        ) from None


async def _prove_extension(session: Session, old: Head, namespace: str) -> Head:
    new = await now(session, namespace)
    if new.commit_ts < old.commit_ts:
        raise _rewritten(new.commit_ts + 1, f"history ends at commit_ts {new.commit_ts} before it")
    chain = Chain(old.commit_ts, old.chain_hash)
    position = _ChainPosition(chain, new.commit_ts)
    async for _ in session.resume("Replay", position, stale=False):
        pass
    if chain.commit_ts < new.commit_ts:
        raise _rewritten(chain.commit_ts + 1, "the cluster returned no such event")
    if chain.chain_hash != new.chain_hash:
        raise _rewritten(
            new.commit_ts,
            f"its hash is {new.chain_hash.hex()}, but the events up to it hash to"
            f" {chain.chain_hash.hex()}",
        )
    return new


def _rewritten(commit_ts: int, fault: str) -> HistoryRewrittenError:
    return HistoryRewrittenError(
        f"history has changed at commit_ts {commit_ts}: {fault}; compare the nodes with verify"
        " before you trust any of them",
        commit_ts,
    )
