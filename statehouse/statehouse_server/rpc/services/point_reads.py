"""Serves Get and GetMany from a view."""

from collections.abc import Iterator

from statehouse_proto.v2 import common_pb2, state_pb2

from statehouse_server.core import limits
from statehouse_server.core.errors import invalid_argument, too_large
from statehouse_server.core.model import Record
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.services import point_resolution
from statehouse_server.rpc.wire import state
from statehouse_server.rpc.wire.previews import truncate_record

_MESSAGE_OVERHEAD_BYTES = 64 * 1024
_STALE = common_pb2.CONSISTENCY_STALE
_CONSISTENCIES = (common_pb2.CONSISTENCY_LINEARIZABLE, _STALE)


def is_stale(consistency: int) -> bool:
    """Whether the request accepts a stale read. Rejects an unknown consistency level."""
    if consistency not in _CONSISTENCIES:
        raise invalid_argument(f"consistency {consistency} is unknown; use linearizable or stale")
    return consistency == _STALE


def get(
    view: StateView, request: state_pb2.GetRequest, now_us: point_resolution.NowUs
) -> state_pb2.GetResponse:
    """Serve a validated request."""
    response = state_pb2.GetResponse()
    fill_get(response, view, request, now_us)
    return response


def fill_get(
    response: state_pb2.GetResponse,
    view: StateView,
    request: state_pb2.GetRequest,
    now_us: point_resolution.NowUs,
) -> None:
    """Serve a validated request into the empty message `response`."""
    namespace, agent_id, key = request.namespace, request.agent_id, request.key
    if request.version:
        record: Record | None = view.get_version(namespace, agent_id, key, request.version)
        served_at = view.commit_ts
    elif request.HasField("at"):
        served_at = _at(view, request, now_us)
        record = view.get(namespace, agent_id, key, served_at)
    else:
        record, served_at = view.get(namespace, agent_id, key), view.commit_ts
    if record is not None and request.HasField("preview_bytes"):
        record = truncate_record(record, request.preview_bytes)
    state.fill_record(response.record, key, record)
    response.served_at = served_at


def _at(
    view: StateView,
    request: state_pb2.GetRequest | state_pb2.GetManyRequest,
    now_us: point_resolution.NowUs,
) -> int:
    scope = point_resolution.LabelScope(request.namespace, request.agent_id)
    return point_resolution.state_at(request.at, view, now_us, scope)


def fill_get_many(
    response: state_pb2.GetManyResponse,
    view: StateView,
    request: state_pb2.GetManyRequest,
    now_us: point_resolution.NowUs,
) -> Iterator[int]:
    """Serve a validated request into the empty message `response`, up to the message size limit.

    Yields the size so far after each key, because one key can take a millisecond even as a preview.
    """
    at = _at(view, request, now_us) if request.HasField("at") else None
    response.served_at = view.commit_ts if at is None else at
    size_bytes = 0
    max_bytes = request.preview_bytes if request.HasField("preview_bytes") else None
    ttls_us = _Ttls(view, request.namespace, request.agent_id, at) if request.with_ttl else None
    for key in request.keys:
        record = view.get(request.namespace, request.agent_id, key, at)
        if record is not None and max_bytes is not None:
            record = truncate_record(record, max_bytes)
        size_bytes += len(key) * 4 + (0 if record is None else state.value_bytes(record.value))
        _check_bytes(size_bytes)
        record_message = response.records.add()
        state.fill_record(record_message, key, record)
        if ttls_us is not None and record is not None:
            record_message.ttl_us = ttls_us.of(record)
        yield size_bytes


class _Ttls:
    """Looks up the TTL that an agent's values were written with. Inherited values have none."""

    def __init__(self, view: StateView, namespace: str, agent_id: str, at: int | None) -> None:
        self._view = view
        self._agent = namespace, agent_id
        self._removed_at = view.removed_at(namespace, agent_id, at)
        self._by_commit: dict[int, dict[tuple[str, int], int]] = {}

    def of(self, record: Record) -> int:
        """The TTL in microseconds, or 0 for none."""
        if record.commit_ts <= self._removed_at:
            return 0  # Inherited, perhaps from an earlier generation with the same name.
        ttls_us = self._by_commit.get(record.commit_ts)
        if ttls_us is None:
            ttls_us = self._by_commit[record.commit_ts] = self._ttls_in_commit(record.commit_ts)
        return ttls_us.get((record.key, record.version), 0)

    def _ttls_in_commit(self, commit_ts: int) -> dict[tuple[str, int], int]:
        event = self._view.event(commit_ts)
        if event is None or not event.body.actions:
            return {}
        return {
            (row.key, row.version): action.ttl_us
            for row, action in zip(event.rows, event.actions, strict=True)
            if action is not None and (row.namespace, row.agent_id) == self._agent
        }


def _check_bytes(size_bytes: int) -> None:
    max_bytes = limits.MESSAGE_BYTES_MAX - _MESSAGE_OVERHEAD_BYTES
    if size_bytes > max_bytes:
        raise too_large(
            "message_bytes_max",
            size_bytes,
            f"the records exceed {max_bytes} bytes together; read fewer keys at once",
        )
