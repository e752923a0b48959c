"""Replaces the manifests in a response by the large values that they stand for.

Every read passes through here, so the layers above never see a manifest.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from hashlib import sha256
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import history_pb2 as history
from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._values import manifests
from statehouse.limits import PART_BYTES_MAX

GetPart = Callable[[state.GetPartRequest], Awaitable[state.GetPartResponse]]

READS_MAX: Final = 4
"""How often a read is made if its large values keep being erased or trimmed under it."""


class ValueGoneError(errors.UnavailableError):
    """A large value was erased or trimmed while it was being read. A new read reports which."""


class _Scope(NamedTuple):
    """Where a part of a response was read."""

    readers: tuple[tuple[str, str], ...]
    """The namespaces and agents through which to ask for it; a fork before its ancestor."""
    commit_ts: int = 0


_skips_previews: Final = ContextVar("skips_previews", default=False)


@contextmanager
def without_large_previews() -> Iterator[None]:
    """Leave the previews of large values empty in the replays and histories of this context.

    Such a preview costs a request for a whole part, because only that can be checked against its
    digest. That is too much for one line in a list of changes.
    """
    token = _skips_previews.set(True)
    try:
        yield
    finally:
        _skips_previews.reset(token)


def has_manifests(response: Any) -> bool:
    """Return False if a response has no large value. Far cheaper than visiting its values."""
    if type(response) is state.GetResponse:
        return response.record.value.HasField("large")
    return manifests.MAGIC in response.SerializeToString()


def single_rows(response: Any) -> Iterator[Any]:
    """Split a message of a long stream, to hold one row's values at a time."""
    if isinstance(response, state.ScanResponse) and response.records:
        for record in response.records:
            yield state.ScanResponse(records=[record], served_at=response.served_at)
    elif isinstance(response, history.VersionsResponse) and response.versions:
        for version in response.versions:
            yield history.VersionsResponse(versions=[version], served_at=response.served_at)
    elif isinstance(response, state.ReplayResponse) and response.events:
        *earlier, last = response.events
        for event in earlier:
            yield state.ReplayResponse(events=[event], served_at=event.commit_ts)
        yield state.ReplayResponse(events=[last], served_at=response.served_at)
    else:
        yield response


async def load(get_part: GetPart, request: Any, response: Message) -> None:
    """Download the large values of a response into it.

    Raises:
        ValueGoneError: The read must be made again.
        HistoryRewrittenError: A part is not what was committed.
    """
    if isinstance(request, bytes):
        request = state.GetRequest.FromString(request)
    names = getattr(request, "namespace", ""), getattr(request, "agent_id", "")
    is_history = isinstance(request, state.ReplayRequest | history.VersionsRequest)
    for holder, scope in _holders(response, request, _Scope((names,) if names[1] else ())):
        if is_history and _skips_previews.get() and holder.value.large.HasField("preview_bytes"):
            holder.value.large.preview_bytes = 0
        version = state.GetPartRequest(
            key=holder.key,
            commit_ts=scope.commit_ts,
            version=holder.version,
            consistency=request.consistency,
        )
        await _load_value(get_part, version, scope, holder.value)


def _holders(message: Any, request: Any, scope: _Scope) -> Iterator[tuple[Any, _Scope]]:
    """Yield each record or operation in a message that has a large value."""
    if isinstance(message, state.QueryResult):
        query = request.queries[message.query]
        scope = _Scope(((query.namespace, query.agent_id),))
    elif isinstance(message, state.Record) and message.agent_id:
        scope = _Scope(((request.namespace, message.agent_id),), message.commit_ts)
    elif isinstance(message, state.Event | state.Record):
        scope = scope._replace(commit_ts=message.commit_ts)
    elif isinstance(message, state.EventOperation) and not _is_agent_replay(request):
        scope = scope._replace(readers=(*scope.readers, (message.namespace, message.agent_id)))
    for field, content in message.ListFields():
        if isinstance(content, common.Value):
            if content.HasField("large"):
                yield message, scope
        elif isinstance(message, history.KeyDiff) and field.name == "b":
            other = request.namespace, request.other_agent_id or request.agent_id
            yield from _holders(content, request, _Scope((other,)))
        elif field.message_type and not field.message_type.GetOptions().map_entry:
            for child in [content] if isinstance(content, Message) else content:
                yield from _holders(child, request, scope)


def _is_agent_replay(request: Any) -> bool:
    """Such a replay has no values but the agent's own, and those that it inherited."""
    return isinstance(request, state.ReplayRequest) and bool(request.agent_id)


async def _load_value(
    get_part: GetPart, version: state.GetPartRequest, scope: _Scope, value: common.Value
) -> None:
    manifest = manifests.decode(value.large.manifest)
    is_preview = value.large.HasField("preview_bytes")
    size_bytes = value.large.preview_bytes if is_preview else manifest.size_bytes
    digests = manifest.digests[: -(-size_bytes // PART_BYTES_MAX)]
    data = await _download(get_part, version, scope, digests)
    if is_preview:
        start = data[:size_bytes]
        if manifest.is_json:
            start = start.decode(errors="ignore").encode()
        preview = common.Preview(start=start, json=manifest.is_json, size_bytes=manifest.size_bytes)
        value.preview.CopyFrom(preview)
    elif manifest.is_json and manifests.is_valid_json(data):
        value.json = data
    else:
        value.raw = data


async def _download(
    get_part: GetPart, request: state.GetPartRequest, scope: _Scope, digests: list[bytes]
) -> bytes:
    subject = f"version {request.version} of key {request.key!r}"
    for request.namespace, request.agent_id in scope.readers:
        parts = []
        for request.part, request.digest in enumerate(digests):
            if not (data := (await get_part(request)).data):
                break
            if sha256(data).digest() != request.digest:
                raise errors.HistoryRewrittenError(
                    f"part {request.part} of {subject} is not what was committed; run"
                    " `statehousectl verify` to find the intact nodes",
                    request.commit_ts,
                )
            parts.append(data)
        else:
            return b"".join(parts)
    raise ValueGoneError(f"{subject} was erased or trimmed while it was being read; read again")
