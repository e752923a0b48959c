"""Streams an agent's records with their TTLs, holding one message at a time."""

from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import aclosing
from datetime import timedelta
from functools import cache
from typing import Final

import msgspec
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.session.methods import is_stale
from statehouse._client.session.session import Session
from statehouse._client.wire import decode
from statehouse._values import codec
from statehouse.models.state import StateResult, datetime_of_us

Row = tuple[StateResult, timedelta | None]
_unpack: Final = msgspec.msgpack.Decoder(
    list[tuple[str, int, int, int, bool, bytes, bytes, int]]
).decode


class _ScanPosition:
    """How far a scan has been read. It resumes at the commit of its first message."""

    def __init__(self, request: state.ScanRequest) -> None:
        self._request = request
        self._count = 0

    def next_request(self) -> state.ScanRequest:
        return self._request

    def new_items(self, response: state.ScanResponse) -> list[state.ScanResponse] | None:
        if not response.records:
            return None
        self._request.at.commit_ts = response.served_at
        self._request.page.after = response.records[-1].key
        self._count += len(response.records)
        return [response]

    def resume_point(self) -> int:
        return self._count

    def describe(self) -> str:
        return f"the scan of {self._request.agent_id!r}"


async def records_with_ttls(
    session: Session, request: state.ScanRequest
) -> AsyncGenerator[Iterable[Row], None]:
    """Yield batches of live records, each with the TTL that it was written with."""
    stream = session.resume("Scan", _ScanPosition(request), stale=is_stale(request))
    async with aclosing(stream):
        async for (response,) in stream:
            yield _rows_in(response)


def _rows_in(response: state.ScanResponse) -> Iterator[Row]:
    """Decode lazily: values that are dropped soon cost the garbage collector less."""
    served_at, datetime_of = response.served_at, cache(datetime_of_us)
    for record in response.records:
        if not (packed := record.packed):
            yield decode.result_of(record, served_at), _ttl_of(record.ttl_us)
            continue
        for key, version, commit_ts, time_us, is_json, data, attachment, ttl_us in _unpack(packed):
            fields = codec.decode(data, is_json), version, commit_ts, True, key
            result = StateResult(*fields, datetime_of(time_us), served_at, attachment=attachment)
            yield result, _ttl_of(ttl_us)


def _ttl_of(ttl_us: int) -> timedelta | None:
    return timedelta(microseconds=ttl_us) if ttl_us else None
