"""Serves Nearest by a scan of one view.

It keeps no index or cache, so there is nothing to fork, erase, replicate or back up. Its memory
depends on the request's limit, and not on the number of records.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import aclosing
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

import msgspec
from statehouse._shared import conditions
from statehouse._shared.attachments import COMPONENT_BYTES, vectors_in
from statehouse_proto.v2.state_pb2 import NearestRequest, NearestResponse, UnrankedKeys

from statehouse_server.core import limits, validation
from statehouse_server.core.codec import attachment_of
from statehouse_server.core.errors import invalid_argument
from statehouse_server.core.model import Kind, Record
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.auth.authorization import UNRESTRICTED, Caller
from statehouse_server.rpc.backpressure.admission import Admission
from statehouse_server.rpc.services.point_resolution import LabelScope
from statehouse_server.rpc.services.reads import Reads

if TYPE_CHECKING:
    from statehouse._shared.cosines import Query

_BATCH_BYTES: Final = 192 * 1024
"""Vectors are scored when so many bytes of them wait, or `_BATCH_RECORDS` records."""
_BATCH_RECORDS: Final = 256
_THROTTLE_AFTER_S: Final = 0.05
"""Earlier than other reads, because many new workers search at once, as after a deployment."""
_GROUPS_MAX: Final = 8
"""Groups of unranked keys in a response."""
_TESTED_VALUE_BYTES_MAX: Final = 64 * 1024
"""A larger value passes all conditions, because testing it would delay other calls."""

_decode_object = msgspec.json.Decoder(dict[str, Any]).decode


def check_nearest(request: NearestRequest) -> None:
    validation.check_scope(request.namespace, request.agent_id, request.prefix)
    size_bytes = len(request.vector)
    if not 0 < size_bytes <= limits.ATTACHMENT_BYTES_MAX or size_bytes % COMPONENT_BYTES:
        raise invalid_argument(
            f"the vector has {size_bytes} bytes; give 1 to"
            f" {limits.ATTACHMENT_BYTES_MAX // COMPONENT_BYTES} 16-bit integers"
        )
    if not 0 < request.limit <= limits.GET_MANY_KEYS_MAX:
        raise invalid_argument(f"limit must be from 1 to {limits.GET_MANY_KEYS_MAX}")
    if len(request.models) > limits.GET_MANY_KEYS_MAX:
        raise invalid_argument(f"give at most {limits.GET_MANY_KEYS_MAX} models")
    if max(len(request.wanted_mark), len(request.unwanted_mark)) > limits.SEARCH_TEXT_BYTES_MAX:
        raise invalid_argument(f"a mark may have at most {limits.SEARCH_TEXT_BYTES_MAX} bytes")
    try:
        conditions.decode_in_node(request.conditions)
    except ValueError as error:
        raise invalid_argument(str(error)) from None


class NearestSearches:
    """Runs the searches of a node."""

    def __init__(self, reads: Reads) -> None:
        self._reads = reads
        self._admission = Admission(limits.RUNNING_SEARCHES_MAX)
        self._query_type: type[Query] | None = None

    def nearest(
        self, request: NearestRequest, caller: Caller = UNRESTRICTED
    ) -> AsyncGenerator[bytes, None]:
        keepalive = NearestResponse().SerializeToString()
        return self._admission.stream(caller.user, self._messages(request), keepalive)

    async def _messages(self, request: NearestRequest) -> AsyncGenerator[bytes, None]:
        if self._query_type is None:
            # Importing numpy takes memory that most nodes never need, and too long for the loop.
            module = await asyncio.to_thread(import_module, "statehouse._shared.cosines")
            self._query_type = module.Query
        ranking = _Ranking(request, self._query_type(request.vector))
        reads, names = self._reads, (request.namespace, request.agent_id)

        def build(parts: list[NearestResponse]) -> NearestResponse:
            response = NearestResponse(served_at=at)
            for part in parts:
                response.MergeFrom(part)
            return response

        async with reads.view(request, request.at) as view:
            at = reads.resolve(view, request, "at", LabelScope(*names))
            parts = ranking.run(view.scan_all(*names, request.prefix, at))
            size = NearestResponse.ByteSize
            messages = reads.stream_verified(
                view, request, [request], parts, size, build, throttle_after_s=_THROTTLE_AFTER_S
            )
            async with aclosing(messages):
                async for message in messages:
                    yield message


class _Ranking:
    """The best keys of one scan, and the keys that it could not score."""

    def __init__(self, request: NearestRequest, query: "Query") -> None:
        self._request = request
        self._query = query
        wanted = conditions.decode_in_node(request.conditions)
        self._is_match = conditions.compile_conditions(wanted) if wanted else None
        self._best: list[tuple[float, str]] = []
        """Negated scores and keys."""
        self._ranked_count = 0
        self._groups: dict[tuple[str, int, bool], UnrankedKeys] = {}
        self._has_unlisted_groups = False

    def run(self, records: Iterable[Record | Pause]) -> Iterator[NearestResponse | Pause]:
        """Pause after each record, and then yield the response in parts."""
        models, dims = frozenset(self._request.models), self._query.dims
        batch: dict[str, bytes] = {}
        batch_bytes = scanned_records = scanned_bytes = 0
        for record in records:
            yield None
            if record is None:
                continue
            attachment = attachment_of(record.value)
            scanned_records += 1
            scanned_bytes += len(record.key) + len(record.value) + len(attachment)
            if (vectors := vectors_in(attachment)) is None:
                self._note_without_vector(record, attachment)
                continue
            model, stored_dims, data = vectors
            if stored_dims != dims or model not in models:
                self._note_unranked(record.key, model, stored_dims)
            elif self._may_match(record):
                batch[record.key] = data
                batch_bytes += len(data)
                if batch_bytes >= _BATCH_BYTES or len(batch) == _BATCH_RECORDS:
                    self._score(batch)
                    batch, batch_bytes = {}, 0
        if batch:
            self._score(batch)
        for group in self._groups.values():
            yield NearestResponse(unranked=[group])
        best = sorted(self._best)[: self._request.limit]
        yield NearestResponse(
            keys=[key for _, key in best],
            scores=[-negated for negated, _ in best],
            ranked_records=self._ranked_count,
            has_unlisted_groups=self._has_unlisted_groups,
            scanned_records=scanned_records,
            scanned_bytes=scanned_bytes,
        )

    def _may_match(self, record: Record) -> bool:
        """False only if the value certainly fails a condition. The client tests each hit again."""
        if self._is_match is None:
            return True
        if record.kind != Kind.JSON or len(record.value) > _TESTED_VALUE_BYTES_MAX:
            return True
        try:
            return self._is_match(_decode_object(record.value))
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return True

    def _score(self, batch: dict[str, bytes]) -> None:
        scores, limit = self._query.best_cosines(list(batch.values())), self._request.limit
        self._ranked_count += len(batch)
        self._best += [(-score, key) for score, key in zip(scores, batch, strict=True)]
        if len(self._best) > 2 * limit:
            self._best.sort()
            del self._best[limit:]

    def _note_without_vector(self, record: Record, attachment: bytes) -> None:
        wanted_mark, unwanted_mark = self._request.wanted_mark, self._request.unwanted_mark
        is_wanted = not attachment or wanted_mark in attachment
        is_unwanted = not is_wanted and unwanted_mark and unwanted_mark in attachment
        if not is_unwanted and self._may_match(record):
            self._note_unranked(record.key, "", 0, is_wanted)

    def _note_unranked(self, key: str, model: str, dims: int, is_wanted: bool = False) -> None:
        group = self._groups.get((model, dims, is_wanted))
        if group is None:
            if len(self._groups) == _GROUPS_MAX:
                self._has_unlisted_groups = True
                return
            group = UnrankedKeys(model=model, dims=dims, is_wanted=is_wanted)
            self._groups[model, dims, is_wanted] = group
        group.count += 1
        if group.count <= self._request.limit:
            group.keys.append(key)
