"""Streams an agent's records with their TTLs, holding one message at a time."""

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from datetime import timedelta

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls import reads
from statehouse._client.session.methods import is_stale
from statehouse._client.session.session import Session
from statehouse._client.wire import decode
from statehouse.models.state import StateResult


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
) -> AsyncGenerator[Iterable[tuple[StateResult, timedelta | None]], None]:
    """Yield batches of live records, each with the TTL that it was written with."""
    stream = session.resume("Scan", _ScanPosition(request), stale=is_stale(request))
    async with aclosing(stream):
        async for (response,) in stream:
            records, served_at = response.records, response.served_at
            ttls = reads.ttls_of(records)
            yield [
                (decode.result_of(record, served_at), ttls.get(record.key)) for record in records
            ]
