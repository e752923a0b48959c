"""Reads parts of many records cheaply. A node that ignores a skim sends them whole."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls.scope import Scope
from statehouse._client.session.session import Session
from statehouse._client.wire import decode
from statehouse._values import codec
from statehouse.models.state import Get, Scan


class Skim(NamedTuple):
    """A scan, and what the node may leave out of its result. See the message `Skim`."""

    scan: Scan
    members: Sequence[str] = ()
    containing: Sequence[bytes] = ()
    until: str = ""


class Skimmed(msgspec.Struct, array_like=True, gc=False):
    """One version of a key, with what a `Skim` has left of its value."""

    key: str
    commit_ts: int
    committed_at_us: int
    is_json: bool
    data: bytes | None
    """None if the value was omitted."""
    _value: Any = None

    @property
    def value(self) -> Any:
        if self._value is None and self.data is not None:
            self._value = codec.decode(self.data, self.is_json)
        return self._value


_unpack: Final = msgspec.msgpack.Decoder(list[Skimmed]).decode


def build(scope: Scope, reads: Sequence[tuple[Get | Skim, int]]) -> state.ReadManyRequest:
    """Build a read from queries, each with its `values_after`."""
    request = scope.read_changed(
        (read.scan if isinstance(read, Skim) else read, after) for read, after in reads
    )
    for number, (read, _) in enumerate(reads):
        if isinstance(read, Skim):
            request.skims.add(
                query=number, members=read.members, containing=read.containing, until=read.until
            )
    return request


async def read(session: Session, request: state.ReadManyRequest) -> list[Any]:
    """Return a result for each `Get`, and a list of `Skimmed` for each `Skim`.

    If a reply ends early, the rest is read at a later commit. So no query sees an earlier state
    than the one before it, but together they are no snapshot.
    """
    results: list[Any] = [[] for _ in request.queries]
    while True:
        first, unfinished = len(results) - len(request.queries), None
        skims = {skim.query: skim for skim in request.skims}
        counts = [len(found) if type(found) is list else 0 for found in results[first:]]
        for response in await session.collect(request):
            for result in response.results:
                number = result.query
                if result.HasField("unfinished_after"):
                    unfinished = result
                elif number in skims:
                    results[first + number] += _rows_of(result, skims[number].until)
                elif result.HasField("omitted"):
                    results[first + number] = result.omitted
                else:
                    served_at = response.points[number] if response.points else response.served_at
                    results[first + number] = decode.result_of(result.record, served_at)
        if unfinished is None:
            return results
        count = len(results[first + unfinished.query]) - counts[unfinished.query]
        request = _rest_of(request, unfinished, count)


def _rows_of(result: state.QueryResult, until: str) -> list[Skimmed]:
    if packed := result.skimmed:
        return _unpack(packed)
    if result.HasField("omitted"):
        omitted = result.omitted
        row = Skimmed(omitted.key, omitted.commit_ts, omitted.committed_at_us, False, None)
    else:
        record, text = result.record, result.record.value.json
        times = record.commit_ts, record.committed_at_us
        row = Skimmed(record.key, *times, bool(text), text or record.value.raw)
    return [] if until and row.key >= until else [row]


def _rest_of(
    request: state.ReadManyRequest, unfinished: state.QueryResult, count: int
) -> state.ReadManyRequest:
    """Return the request that follows a reply with `count` rows of its unfinished query."""
    rest = state.ReadManyRequest()
    rest.CopyFrom(request)
    del rest.queries[: unfinished.query]
    del rest.skims[: sum(skim.query < unfinished.query for skim in request.skims)]
    for skim in rest.skims:
        skim.query -= unfinished.query
    if unfinished.unfinished_after:
        page = rest.queries[0].page
        page.after = unfinished.unfinished_after
        if page.HasField("limit"):
            page.limit -= count
    return rest
