"""Reads history: points in time, versions, diffs, provenance, activity and proofs."""

import math
import re
import time
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import Any, Final

from statehouse_proto.v2 import cluster_pb2, common_pb2
from statehouse_proto.v2 import history_pb2 as wire
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.algorithms.verify import Chain, Link
from statehouse._client.calls import cluster, reads
from statehouse._client.session.methods import is_stale, method_of
from statehouse._client.session.resumption import StreamPosition
from statehouse._client.session.session import Session
from statehouse._client.transport import status_codes
from statehouse._client.transport.failure import FailedAttempt
from statehouse._client.transport.node_version import too_old_to
from statehouse._client.wire import decode, requests
from statehouse._values.times import unix_time_in
from statehouse.config import DEFAULT_NAMESPACE
from statehouse.errors import (
    HistoryReplacedError,
    HistoryRewrittenError,
    InvalidRequestError,
    PointOutOfRangeError,
    UnverifiableError,
)
from statehouse.models.activity import RecentAgents, RecentRuns
from statehouse.models.diff import Diff, KeyChange
from statehouse.models.explanation import Explanation
from statehouse.models.history import FieldBlame, Head, KeyVersion, Verification

_INSIDE_COMMIT: Final = re.compile(r"([0-9]{1,19}):(.+)", re.DOTALL)
"""A `next` of `RecentAgents`: a commit_ts, and the last of its agents that was listed."""

_LINKS_PER_CALL: Final = 20_000
"""Each call has a deadline, so that a node that hangs cannot hold up its caller for good."""


# -- Points


async def resolve(session: Session, request: wire.ResolveRequest) -> Head:
    """Resolve a point to its commit."""
    response = await reads.read_one(session, request)
    return decode.to_model(Head, response, cluster_id=session.cluster_id)


async def head(session: Session, request: wire.ResolveRequest, address: str | None) -> Head:
    """Like `resolve`, but a trimmed commit resolves to the next one that still has a hash.

    `address` selects the node to ask.
    """
    if address is not None:
        response = await session.call_node("Resolve", address, request, session.timeout_s)
    else:
        response = await reads.read_one(session, request)
    commit_ts = response.hash_of or response.commit_ts
    return decode.to_model(Head, response, commit_ts=commit_ts, cluster_id=session.cluster_id)


async def now(session: Session, namespace: str, *, stale: bool = False) -> Head:
    """Return the latest commit."""
    return await resolve(session, requests.resolve(namespace, None, None, stale=stale))


async def read_range(
    session: Session,
    request: Any,
    position: StreamPosition,
    *,
    follow: bool = False,
    until_s: float = math.inf,
) -> AsyncGenerator[Iterable[Any], None]:
    """Stream the range from the request's `start` to its `end`; see `Session.resume`.

    Labels are resolved first, because they may move during a long read.
    """
    stale = is_stale(request)
    for point in (request.start, request.end):
        if point.WhichOneof("point") == "label":
            label = requests.resolve(request.namespace, request.agent_id, point.label)
            label.consistency = request.consistency
            point.commit_ts = (await resolve(session, label)).commit_ts
        elif not follow:  # The node refuses to follow from any commit in the future.
            await _reject_unix_time(session, request, point.commit_ts)
    stream = session.resume(
        method_of(request), position, stale=stale, follow=follow, until_s=until_s
    )
    async with aclosing(stream):
        async for batch in stream:
            yield batch


async def _reject_unix_time(session: Session, request: Any, number: int) -> None:
    """Raise PointOutOfRangeError for a plausible Unix time that is no plausible commit_ts."""
    # A range may reach beyond the last commit, and a busy store does get to such numbers.
    if number <= 2 * session.reached_commit_ts or unix_time_in(number) is None:
        return
    last = await now(session, request.namespace or DEFAULT_NAMESPACE, stale=is_stale(request))
    if number > 2 * last.commit_ts:
        raise PointOutOfRangeError(
            f"{number} looks like a Unix time, but a number is a commit_ts, and the last commit is"
            f" {last.commit_ts}; to pass a time, use a timezone-aware datetime"
        )


# -- Versions, diffs and provenance


class _VersionsPosition:
    """How far the versions of one key have been read."""

    def __init__(self, request: wire.VersionsRequest) -> None:
        self._request = request
        self._remaining = request.limit or math.inf
        self._pinned_at = 0
        """The commit_ts of the first response with versions. Later versions are omitted."""

    def next_request(self) -> wire.VersionsRequest | None:
        if self._request.limit:
            self._request.limit = int(self._remaining)
        return self._request if self._remaining else None

    def new_items(self, response: wire.VersionsResponse) -> Iterable[KeyVersion] | None:
        pinned_at = self._pinned_at or response.served_at
        versions = [row for row in response.versions if row.record.commit_ts <= pinned_at]
        if not versions:
            return None
        self._pinned_at = pinned_at
        self._remaining -= len(versions)
        self._request.after_version = versions[-1].record.version
        return map(decode.from_wire, versions)

    def resume_point(self) -> int:
        return self._request.after_version

    def describe(self) -> str:
        return f"reading the versions of key {self._request.key!r} of {self._request.agent_id!r}"


def versions(
    session: Session, request: wire.VersionsRequest
) -> AsyncGenerator[Iterable[Any], None]:
    """Yield the versions of a key, as of the start of the read."""
    return read_range(session, request, _VersionsPosition(request))


async def diff(session: Session, request: wire.DiffRequest) -> Diff:
    """Fetch the differences between two points or two agents."""
    return decode.diff_of(request, await session.collect(request))


async def diff_with_ttls(
    session: Session, request: wire.DiffRequest
) -> tuple[Diff, list[KeyChange]]:
    """Fetch a diff, and the keys that it leaves out because only their TTL differs."""
    request.with_ttls = True
    responses = await session.collect(request)
    if not responses[-1].with_ttls:
        raise too_old_to("compare TTLs for a merge or a rollback")
    diff = decode.diff_of(request, responses)
    listed = {change.key for change in diff.keys}
    retimed = [
        decode.key_change_of(key, response)
        for response in responses
        for key in response.keys
        if key.ttl_differs and key.key not in listed
    ]
    return diff, retimed


async def blame_fields(session: Session, request: wire.BlameRequest) -> dict[str, FieldBlame]:
    """Fetch the origin of each field of one key."""
    responses = await session.collect(request)
    if not responses[-1].is_narrowed:
        raise too_old_to("blame a single key")
    rows = [row for response in responses for key in response.keys for row in key.fields]
    return {row.field: decode.from_wire(row) for row in rows}


async def explain(session: Session, request: wire.ExplainRequest) -> Explanation:
    """Fetch the commits that led to a value."""
    return decode.explanation_of(request, await session.collect(request))


async def cursor(session: Session, namespace: str, name: str) -> wire.Cursor:
    """Fetch a cursor. It has a version even if it does not exist."""
    request = requests.build(wire.GetCursorRequest, namespace=namespace, name=name)
    response: wire.GetCursorResponse = await reads.read_one(session, request)
    return response.cursor


# -- Activity


def position_fields(before: int | str | None) -> dict[str, Any]:
    """Return the fields of a request for the recent agents after a position."""
    if not isinstance(before, str):
        return {"before": before, "after_id": ""}
    if not (position := _INSIDE_COMMIT.fullmatch(before)):
        raise InvalidRequestError(f"before is {before!r}; pass a commit_ts, or a page's next")
    return {"before": int(position[1]), "after_id": position[2]}


def _position(commit_ts: int, after_id: str) -> int | str | None:
    return f"{commit_ts}:{after_id}" if after_id else commit_ts or None


async def recent_agents(session: Session, request: wire.RecentAgentsRequest) -> RecentAgents:
    """Fetch one page of recent agents."""
    if not request.limit:
        return RecentAgents((), _position(request.before, request.after_id))
    responses = await session.collect(request)
    agents = [item for response in responses for item in decode.from_wire(response.agents)]
    last = responses[-1]
    if not last.HasField("next_after_id") and (request.after_id or len(agents) > request.limit):
        raise too_old_to("divide the agents of one commit into pages")
    return RecentAgents(tuple(agents), _position(last.next, last.next_after_id))


async def recent_runs(session: Session, request: wire.RecentRunsRequest) -> RecentRuns:
    """Fetch one page of recent runs."""
    if not request.limit:
        return RecentRuns((), request.before or None)
    responses = await session.collect(request)
    runs = [item for response in responses for item in decode.from_wire(response.runs)]
    return RecentRuns(tuple(runs), responses[-1].next or None)


# -- Proofs


async def verify(
    session: Session, request: wire.VerifyRequest, address: str | None
) -> AsyncGenerator[Iterable[Any], None]:
    """Yield the progress of a node that verifies its own history.

    Without an address, nodes are tried until one responds. After that, a failure is final, because
    another node would start over on a different replica.
    """
    if not address:
        await cluster.require_one_cluster(session)
    retry = session.retry_state("Verify")
    while True:
        node = address or (await session.nodes.choose(retry, leader=False))
        last: Verification | None = None
        try:
            route = await session.membership.route_to(address) if address else node
            if not address:
                # Verification has no deadline, so skip an unresponsive node first.
                timeout_s = retry.timeout_s(time.monotonic())
                await session.call("Status", cluster_pb2.StatusRequest(), node, timeout_s)
            async with aclosing(session.stream("Verify", route, request)) as responses:
                async for response in responses:
                    bad_commit_ts = response.bad_commit_ts or None
                    last = decode.to_model(
                        Verification, response, address=node, bad_commit_ts=bad_commit_ts
                    )
                    yield (last,)
            if last is None or not last.finished:
                raise status_codes.stream_ended(node)
            return
        except FailedAttempt as failure:
            if not address:
                session.nodes.note_failure(node, failure)
            if address or last is not None:
                raise failure.error from None
            await session.pause_or_raise(retry, failure)


class _ChainPosition:
    """How far the hash chain has been read and verified."""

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

    def new_items(self, response: state.ReplayResponse) -> list[Link]:
        return [self._advance(event) for event in response.events]

    def _advance(self, event: state.Event) -> Link:
        """Check the next event or trimmed range. Raises HistoryRewrittenError."""
        first = self._chain.commit_ts + 1
        if event.trimmed_from:
            problem = self._chain.skip_trimmed(
                event.trimmed_from, event.commit_ts, event.previous_hash, event.hash
            )
        else:
            problem = self._chain.advance(event.previous_hash, event.body, event.hash)
        if problem is not None:
            raise _rewritten_error(first, problem)
        chain, is_trimmed = self._chain, event.trimmed_from > 0
        return Link(first, chain.commit_ts, chain.chain_hash, is_trimmed, event.body)

    def resume_point(self) -> int:
        return self._chain.commit_ts

    def describe(self) -> str:
        return f"the verification of the history after commit {self._chain.commit_ts}"


async def links(
    session: Session, address: str, through: int
) -> AsyncGenerator[Iterable[Any], None]:
    """Yield the `Link`s of one node's own copy of the history, which needs no leader."""
    position = _ChainPosition(Chain(), through)
    while (request := position.next_request()) is not None:
        request.consistency = common_pb2.CONSISTENCY_STALE
        request.limit = _LINKS_PER_CALL
        retry, start = session.retry_state("Replay"), position.resume_point()
        while position.resume_point() == start:
            try:
                route = await session.membership.route_to(address)
                stream = session.stream("Replay", route, request, session.timeout_s)
                async with aclosing(stream) as responses:
                    async for response in responses:
                        yield position.new_items(response)
                if position.resume_point() == start:
                    raise status_codes.stream_ended(address)  # The node has yet to apply it.
            except FailedAttempt as failure:
                if position.resume_point() == start:
                    await session.pause_or_raise(retry, failure)


async def verify_consistency(session: Session, old: Head, namespace: str) -> Head:
    """Prove that the current history extends `old`, and return the current head."""
    try:
        return await _verify_chain_from(session, old, namespace)
    except HistoryRewrittenError as error:
        if old.cluster_id in ("", session.cluster_id):
            raise
        status = await cluster.status(session, None)
        raise HistoryReplacedError(
            f"the head belongs to cluster {old.cluster_id}, but this is cluster"
            f" {session.cluster_id}, restored from commit {status.restored_at} of"
            f" {status.restored_from or 'none'}: {error}",
            status.restored_from,
            status.restored_at,
        ) from None


async def _verify_chain_from(session: Session, old: Head, namespace: str) -> Head:
    latest = await reads.read_one(session, requests.resolve(namespace, None, None, stale=False))
    new = decode.to_model(Head, latest, cluster_id=session.cluster_id)
    if new.commit_ts < old.commit_ts:
        raise _rewritten_error(
            new.commit_ts + 1, f"the commit is missing, and the latest is commit {new.commit_ts}"
        )
    chain = Chain(old.commit_ts, old.chain_hash)
    position = _ChainPosition(chain, new.commit_ts)
    async for _ in session.resume("Replay", position, stale=False):
        pass
    if chain.commit_ts < new.commit_ts:
        raise _rewritten_error(chain.commit_ts + 1, "the cluster returned no such event")
    if chain.chain_hash != new.chain_hash:
        raise _rewritten_error(
            new.commit_ts,
            f"its hash is {new.chain_hash.hex()}, but the events up to it hash to"
            f" {chain.chain_hash.hex()}",
        )
    if chain.trimmed or (latest.has_trimmed and await _has_trimmed_range(session, old.commit_ts)):
        raise UnverifiableError(
            f"retention has trimmed commits, so the head at commit {old.commit_ts} cannot vouch"
            " for the history beyond them. Check it with `statehousectl verify --witness FILE`"
        )
    return new


async def _has_trimmed_range(session: Session, through: int) -> bool:
    """Return whether a whole commit was trimmed. Trimming only values leaves the chain intact."""
    chain = Chain()
    position = _ChainPosition(chain, through)
    async with aclosing(session.resume("Replay", position, stale=False)) as batches:
        async for _ in batches:
            if chain.trimmed:
                break
    return chain.trimmed > 0


def _rewritten_error(commit_ts: int, problem: str) -> HistoryRewrittenError:
    return HistoryRewrittenError(
        f"history has changed at commit {commit_ts}: {problem}; compare the nodes with verify"
        " before you trust any of them",
        commit_ts,
    )
