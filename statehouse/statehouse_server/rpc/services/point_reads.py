"""Serves Get and GetMany from a view."""

from collections.abc import Iterator

from statehouse_proto.v2 import common_pb2, state_pb2

from statehouse_server.core import limits
from statehouse_server.core.errors import invalid_argument, too_large
from statehouse_server.core.model import Record
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.services import point_resolution
from statehouse_server.rpc.services.lifetimes import Lifetimes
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
    wants_ttls = request.with_ttl or request.with_expiry
    lifetimes = Lifetimes(view, request.namespace, request.agent_id, at) if wants_ttls else None
    for key in request.keys:
        record = view.get(request.namespace, request.agent_id, key, at)
        if record is not None and max_bytes is not None:
            record = truncate_record(record, max_bytes)
        size_bytes += len(key) * 4 + (0 if record is None else state.value_bytes(record.value))
        _check_bytes(size_bytes)
        record_message = response.records.add()
        state.fill_record(record_message, key, record)
        if lifetimes is not None and record is not None:
            if request.with_expiry:
                for _ in _fill_lifetime(record_message, lifetimes, record, now_us):
                    yield size_bytes
            else:
                record_message.ttl_us = lifetimes.own_ttl_us(record)
        yield size_bytes


def _fill_lifetime(
    message: state_pb2.Record, lifetimes: Lifetimes, record: Record, now_us: point_resolution.NowUs
) -> Iterator[Pause]:
    message.ttl_us, message.expired = yield from lifetimes.of(record, now_us())


def _check_bytes(size_bytes: int) -> None:
    max_bytes = limits.MESSAGE_BYTES_MAX - _MESSAGE_OVERHEAD_BYTES
    if size_bytes > max_bytes:
        raise too_large(
            "message_bytes_max",
            size_bytes,
            f"the records exceed {max_bytes} bytes together; read fewer keys at once",
        )
