"""Finds the commits that read a version of a key."""

from collections.abc import Callable
from contextlib import aclosing

from statehouse_proto.v2 import history_pb2 as wire
from statehouse_proto.v2 import state_pb2

from statehouse._client.calls import history
from statehouse._client.session.session import Session
from statehouse._client.wire import decode, requests
from statehouse.errors import InvalidRequestError, NotFoundError
from statehouse.models.events import ReplayEvent
from statehouse.models.impact import Impact


def target(version: tuple[str, str, int]) -> wire.ImpactTarget:
    """Build one entry of a request's `also`."""
    match version:
        case (agent_id, key, number):
            return requests.build(wire.ImpactTarget, agent_id=agent_id, key=key, version=number)
    raise InvalidRequestError(f"also has {version!r:.60}; pass tuples of agent, key and version")


async def page(
    session: Session,
    request: wire.ImpactRequest,
    version: int | None,
    limit: int | None,
    progress: Callable[[int, int], object] | None,
) -> Impact[ReplayEvent]:
    """Return one page of readers. Version None is the latest, and 0 the key's absence."""
    written_at = 0
    if version != 0:
        request.version, written_at = await _find_version(session, request)
    start, trimmed, end = max(request.after, written_at), version != 0 and not written_at, 0
    readers: list[ReplayEvent] = []
    while True:
        request.limit = 0 if limit is None else limit - len(readers)
        responses: list[wire.ImpactResponse] = await session.collect(request)
        readers += [_reader(event) for response in responses for event in response.events]
        last = responses[-1]
        # Stop at the first response's head, so that concurrent commits cannot prolong the scan.
        request.after, trimmed, end = last.through, trimmed or last.trimmed, end or last.served_at
        if progress is not None:
            progress(max(min(last.through, end) - start, 0), end - start)
        if last.through >= end or len(readers) == limit:
            break
    return Impact(
        request.namespace,
        request.agent_id,
        request.key,
        version=request.version,
        commit_ts=written_at,
        readers=tuple(readers),
        next=last.through if last.through < end else None,
        trimmed=trimmed,
        served_at=last.served_at,
    )


async def _find_version(session: Session, request: wire.ImpactRequest) -> tuple[int, int]:
    """Return the requested version and its commit_ts, which is 0 if retention removed it."""
    version = request.version
    lookup = requests.build(
        wire.VersionsRequest,
        namespace=request.namespace,
        agent_id=request.agent_id,
        key=request.key,
        after_version=version and version + 1,
        newest_first=True,
        limit=1,
        preview_bytes=0,
        consistency=request.consistency,
    )
    async with aclosing(history.versions(session, lookup)) as batches:
        rows = [row async for batch in batches for row in batch]
    if rows and (rows[0].trimmed or version in (0, rows[0].version)):
        return version or rows[0].version or 1, 0 if rows[0].trimmed else rows[0].commit_ts
    subject = f"has no version {version}" if version else "was never written"
    raise NotFoundError(f"key {request.key!r} of agent {request.agent_id!r} {subject}")


def _reader(message: state_pb2.Event) -> ReplayEvent:
    event = decode.event_of(message, "", "")
    event.reads = decode.from_wire(message.reads)
    return event
