"""Adds or replaces the vectors of existing records, one batch per commit."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse._calls import ownership, reads
from statehouse._calls.attachments import Attacher
from statehouse._search.embedder import Embedder
from statehouse._session.session import Session
from statehouse._values.embedding import fields_of, pack
from statehouse._values.names import RESERVED
from statehouse._wire import requests
from statehouse.limits import ATTACHMENT_BYTES_MAX
from statehouse.models.search import Backfill
from statehouse.models.state import StateResult

_BATCH_RECORDS: Final = 64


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
        progress = Backfill(len(keys))
        for start in range(0, len(keys), _BATCH_RECORDS):
            batch = keys[start : start + _BATCH_RECORDS]
            embedded = await self._embed(session, batch)
            within_limit = [pair for pair in embedded if len(pair[1]) <= ATTACHMENT_BYTES_MAX]
            written_count = len(await self.target.attach(session, within_limit))
            progress = progress.advanced(len(batch), written_count, len(embedded) - written_count)
            if on_progress is not None:
                on_progress(progress)
        return progress

    async def _embed(self, session: Session, keys: list[str]) -> list[tuple[StateResult, bytes]]:
        """Return the records that need vectors, each with its new attachment."""
        request = self._request(state.GetManyRequest, keys=keys, verified=True)
        records = [
            record
            for record in await reads.get_many(session, request)
            if record.exists
            and not self.embedder.matches(record.embedding)
            # An attachment in another format is the application's.
            and fields_of(record.attachment) is not None
            and not record.key.startswith(RESERVED)
        ]
        record_values = [record.value for record in records]
        if session.is_blocking:
            embedded = self.embedder.embed_many(record_values)
        else:
            embedded = await self.embedder.aembed_many(record_values)
        return [
            (record, pack(fields_of(record.attachment) or {}, value.embedding))
            for record, value in zip(records, embedded, strict=True)
            if value.embedding
        ]

    def _request(self, kind: Callable[..., Any], **fields: Any) -> Any:
        target = self.target
        return requests.build(kind, namespace=target.namespace, agent_id=target.agent_id, **fields)
