"""Adds or replaces the vectors of existing records, one batch per commit."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse._calls import reads
from statehouse._calls.managed import check_unmanaged
from statehouse._calls.transaction import BaseTransaction, committed
from statehouse._search.embedder import Embedder
from statehouse._session.session import Session
from statehouse._values import codec
from statehouse._values.names import RESERVED
from statehouse._values.parts import is_reference
from statehouse._wire import requests
from statehouse.errors import ConflictError, TooLargeError
from statehouse.limits import TRANSACTION_BYTES_MAX, TTL_US_MIN
from statehouse.models.leases import HeldLease
from statehouse.models.search import Backfill
from statehouse.models.state import StateResult

_BATCH_RECORDS: Final = 64
_BATCH_BYTES_MAX: Final = TRANSACTION_BYTES_MAX // 2
"""A batch may exceed this by one value, which is at most a third of the transaction limit."""

Write = tuple[StateResult, Any]
"""A record, and its value with vectors."""


@dataclass(frozen=True)
class BackfillJob:
    """One run of `AsyncStatehouse.backfill_embeddings`."""

    namespace: str
    agent_id: str
    prefix: str
    embedder: Embedder
    metadata: bytes | None
    now: Callable[[], datetime]
    claims: tuple[HeldLease, ...] = ()

    async def run(
        self, session: Session, on_progress: Callable[[Backfill], object] | None
    ) -> Backfill:
        """Embed every record that has no embedding from this model. Rerun it to resume."""
        request = self._request(state.ListKeysRequest, prefix=self.prefix)
        keys = await reads.items(session, request, "keys")
        check_unmanaged("edit", self.agent_id, keys)
        progress = Backfill(len(keys))
        for start in range(0, len(keys), _BATCH_RECORDS):
            batch = keys[start : start + _BATCH_RECORDS]
            writes = await self._embed(session, batch)
            written_count = await self._write(session, writes)
            progress = progress.advanced(len(batch), written_count, len(writes) - written_count)
            if on_progress is not None:
                on_progress(progress)
        return progress

    async def _embed(self, session: Session, keys: list[str]) -> list[Write]:
        request = self._request(state.GetManyRequest, keys=keys, verified=True)
        records = [
            record
            for record in await reads.get_many(session, request)
            if record.exists
            and not self.embedder.matches(record.embedding)
            and not (record.key.startswith(RESERVED) or is_reference(record.value))
        ]
        record_values = [record.value for record in records]
        if session.is_blocking:
            embedded = self.embedder.embed_many(record_values)
        else:
            embedded = await self.embedder.aembed_many(record_values)
        return [write for write in zip(records, embedded, strict=True) if write[1].embedding]

    async def _write(self, session: Session, writes: list[Write]) -> int:
        """Commit the writes whose records are unchanged, and return their number."""
        if not writes:
            return 0
        keys = [record.key for record, _ in writes]
        request = self._request(state.GetManyRequest, keys=keys, with_ttl=True, preview_bytes=0)
        ttls = await reads.get_ttls(session, request)
        pending, written_count = dict(zip(keys, writes, strict=True)), 0
        while pending:
            tx = BaseTransaction(self.namespace, None, self.metadata, self.claims)
            buffered = self._buffer(tx, pending, ttls)
            try:
                if buffered:
                    await committed(session, tx, "a batch of vectors", "run the backfill again")
                    written_count += len(buffered)
            except ConflictError as error:
                conflicts = {conflict.key for conflict in error.conflicts}
                pending |= {key: write for key, write in buffered.items() if key not in conflicts}
                if conflicts.isdisjoint(buffered):
                    raise
        return written_count

    def _buffer(
        self, tx: BaseTransaction, pending: dict[str, Write], ttls: dict[str, timedelta]
    ) -> dict[str, Write]:
        """Move writes from `pending` into a transaction, dropping those that are not possible."""
        buffered: dict[str, Write] = {}
        size_bytes = 0
        while pending and size_bytes < _BATCH_BYTES_MAX:
            key, (record, value) = pending.popitem()
            ttl = ttls.get(key)
            if ttl is not None and record.committed_at is not None:
                # The new version expires when the old one would have.
                ttl -= max(self.now() - record.committed_at, timedelta(0))
                if ttl < timedelta(microseconds=TTL_US_MIN):
                    continue
            try:
                size_bytes += len(codec.encode(value).data)
            except TooLargeError:
                continue
            tx.require(self.agent_id, key, version=record.version, unchanged_since=record.served_at)
            tx.put(self.agent_id, key, value, ttl=ttl)
            buffered[key] = record, value
        return buffered

    def _request(self, kind: Callable[..., Any], **fields: Any) -> Any:
        return requests.build(kind, namespace=self.namespace, agent_id=self.agent_id, **fields)
