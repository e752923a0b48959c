"""Adds or replaces the vectors of existing records, one batch per commit."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.algorithms.search import same_model
from statehouse._client.algorithms.search.embedder import Embedder
from statehouse._client.algorithms.search.refusals import BATCH_RECORDS, Unembedded, embed_accepted
from statehouse._client.calls import ownership, reads
from statehouse._client.calls.attachments import Attacher
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse._values.embedding import fields_of, pack
from statehouse._values.names import RESERVED
from statehouse.limits import ATTACHMENT_BYTES_MAX
from statehouse.models.search import Backfill
from statehouse.models.state import StateResult


@dataclass(frozen=True)
class BackfillJob:
    """One run of `AsyncStatehouse.backfill_embeddings`."""

    target: Attacher
    prefix: str
    embedder: Embedder

    async def run(
        self, session: Session, on_progress: Callable[[Backfill], object] | None
    ) -> Backfill:
        """Embed every record that has no embedding from this model. Rerun it to resume."""
        request = self._request(state.ListKeysRequest, prefix=self.prefix)
        keys = await reads.items(session, request, "keys")
        namespace, agent_id = self.target.namespace, self.target.agent_id
        ownerships = await ownership.declared_at(session, namespace, agent_id)
        ownership.check(ownerships, "edit", agent_id, keys)
        is_name_reused = await self._is_name_reused(session, keys)
        progress = Backfill(len(keys))
        for start in range(0, len(keys), BATCH_RECORDS):
            batch = keys[start : start + BATCH_RECORDS]
            records = [
                record
                for record in await self._read(session, batch)
                if is_name_reused or not self.embedder.matches(record.embedding)
            ]
            embedded, refused = await self._embed(session, records)
            within_limit = [pair for pair in embedded if len(pair[1]) <= ATTACHMENT_BYTES_MAX]
            written = len(await self.target.attach(session, within_limit))
            progress = progress.advanced(len(batch), written, len(embedded) - written, refused)
            if on_progress is not None:
                on_progress(progress)
        return progress

    async def _is_name_reused(self, session: Session, keys: list[str]) -> bool:
        """Return whether another model has stored vectors under this one's name."""
        writes = []
        for start in range(0, len(keys), BATCH_RECORDS):
            for record in await self._read(session, keys[start : start + BATCH_RECORDS]):
                if self.embedder.matches(record.embedding):
                    writes.append((record.commit_ts, record.key))
        if not writes:
            return False
        sample = await self._read(session, [key for _, key in same_model.sample(sorted(writes))])
        return await same_model.has_computed(self.embedder, sample, session.is_blocking) is False

    async def _read(self, session: Session, keys: Sequence[str]) -> list[StateResult]:
        """Return those records that may be given vectors."""
        request = self._request(state.GetManyRequest, keys=keys, verified=True)
        return [
            record
            for record in await reads.get_many(session, request)
            if record.exists
            # An attachment in another format is the application's.
            and fields_of(record.attachment) is not None
            and not record.key.startswith(RESERVED)
        ]

    async def _embed(
        self, session: Session, records: list[StateResult]
    ) -> tuple[list[tuple[StateResult, bytes]], list[str]]:
        """Return records with their new attachments, and the keys that the model refused."""
        batch = [Unembedded(row.key, self.embedder._texts_of(row.value)) for row in records]
        embeddings, refused = await embed_accepted(self.embedder, batch, session.is_blocking)
        embedded = [
            (record, pack(fields_of(record.attachment) or {}, embedding))
            for record, embedding in zip(records, embeddings, strict=True)
            if embedding
        ]
        return embedded, refused

    def _request(self, kind: Callable[..., Any], **fields: Any) -> Any:
        target = self.target
        return requests.build(kind, namespace=target.namespace, agent_id=target.agent_id, **fields)
