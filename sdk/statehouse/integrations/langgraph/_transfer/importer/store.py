"""Copies the items of LangGraph's official stores for SQLite and PostgreSQL."""

import json
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from itertools import groupby
from typing import Any, Final

from msgspec import structs

from statehouse import AsyncStatehouse, AsyncTransaction, Scan
from statehouse._values.embedding import UNKNOWN_MODEL
from statehouse.conversations.model import IMPORT_REASON
from statehouse.errors import TrimmedError
from statehouse.integrations._base.database import utc
from statehouse.integrations._base.importing.commits import begin_import
from statehouse.integrations._base.importing.erasures import ErasedItems
from statehouse.integrations._base.migration import Migration
from statehouse.integrations.langgraph._format import sql_vectors
from statehouse.integrations.langgraph._format.sql_vectors import Vector, to_embedding
from statehouse.integrations.langgraph._store.items import StoredItem, server_ttl, stored_form
from statehouse.integrations.langgraph._transfer.importer.fingerprints import Stamp
from statehouse.integrations.langgraph._transfer.importer.inventory import Entry, Inventory
from statehouse.integrations.langgraph._transfer.importer.procedure import (
    PAGE_SIZE,
    Importer,
)
from statehouse.integrations.langgraph._transfer.importer.store_table import ItemRow, StoreTable
from statehouse.integrations.langgraph._transfer.importer.takeover import ImportRecord
from statehouse.integrations.langgraph._transfer.importer.workers import Step, Workers
from statehouse.limits import ATTACHMENT_BYTES_MAX
from statehouse.memories.store_layout import (
    AGENTS,
    STORE_ACTOR,
    VECTOR_FIELDS,
    is_item,
    item_address,
    memory_name,
)
from statehouse.models import Attached, Embedding

_IMPORTED: Final = "imported"
"""The detail that marks a copy. A repair or an edit in Statehouse drops it."""
_STAMP: Final = "origin"
_FIRST_PAGE_SIZE: Final = 8
"""With namespaces like `(user_id, "memories")`, there are many agents with a few items each."""


class ItemImporter(Importer):
    """Imports items with their timestamps and vectors.

    An item replaces the copy of an earlier import, but never what was repaired in Statehouse.
    """

    noun = "store items"
    counted_noun = noun
    table = "store"

    def __init__(self, client: AsyncStatehouse, migration: Migration, record: ImportRecord) -> None:
        super().__init__(client, migration, record)
        self._table = StoreTable(migration.database)
        self._listed_at = 0.0
        self._erased = ErasedItems(client)
        self._items_with_outdated_vectors = 0

    def _list_source(self) -> Iterator[Entry]:
        self._listed_at = self._table.now().timestamp()
        for item in self._table.fingerprints(PAGE_SIZE):
            rank, renewed_at = 0.0, None
            with suppress(ValueError):  # Copying it reports that.
                rank = utc(item.updated_at).timestamp() if item.updated_at else 0
                if item.expires_at and item.ttl_minutes:
                    renewed_at = utc(item.expires_at).timestamp() - 60 * item.ttl_minutes
            address = item_address(self._table.namespace(item.prefix), item.key)
            yield Entry(
                *address, item.key, item.prefix, item.fingerprint, rank=rank, renewed_at=renewed_at
            )

    async def _list_copies(self) -> AsyncIterator[tuple[Entry, Any]]:
        async for item in self._stored_items():
            if is_item(item.row.key) and item.details.get(_IMPORTED):
                yield Entry(item.agent_id, item.row.key), item.details.get(_STAMP)

    def _is_current(self, entry: Entry, stamp: Stamp | None) -> bool:
        is_renewed = entry.renewed_at is not None and entry.renewed_at >= self._source.renewed_until
        return super()._is_current(entry, stamp) and not is_renewed

    async def _stored_items(self) -> AsyncIterator[StoredItem]:
        async for agents in self._agent_pages(AGENTS):
            scans = [Scan(agent_id, limit=_FIRST_PAGE_SIZE) for agent_id in agents]
            while scans:
                pages = await self._client.read(*scans, verified=False)
                unfinished = []
                for scan, rows in zip(scans, pages, strict=True):
                    for row in rows:
                        yield StoredItem(scan.agent_id, row)
                    if len(rows) == scan.limit:
                        unfinished.append(replace(scan, after=rows[-1].key))
                limit = max(_FIRST_PAGE_SIZE, PAGE_SIZE // (len(unfinished) or 1))
                scans = [replace(scan, limit=limit) for scan in unfinished]

    def _describe(self, entry: Entry) -> str:
        if entry.prefix:
            return f"store item {entry.name!r} in {entry.prefix!r}"
        return f"store item {memory_name(entry.agent_id, entry.key)}"

    async def _add_notes(self, inventory: Inventory) -> None:
        if count := self._items_with_outdated_vectors:
            self._migration.note(
                f"{count} store items have vectors of an earlier value, which were not copied;"
                " store.backfill_embeddings() embeds those that now have none"
            )

    async def _copy_all(self, workers: Workers, entries: Iterable[Entry], copy: Step) -> None:
        # The store orders items with a future `updated_at` by their commits.
        now = self._table.now().timestamp()
        for is_future, group in groupby(entries, key=lambda entry: entry.rank > now):
            await workers.for_each(group, copy, in_order=is_future)
        self._source = structs.replace(self._source, renewed_until=self._listed_at)

    async def _delete(self, entry: Entry) -> None:
        old = await self._read(entry)
        if old.row.exists and old.details.get(_IMPORTED):
            async with self._begin_replacing(old) as tx:
                tx.delete(entry.agent_id, entry.key)
            self._counts.deleted += 1

    async def _copy(self, entry: Entry) -> None:
        old = await self._read(entry)
        with self._database.snapshot():
            row = self._table.row(entry.prefix, entry.name)
            vectors = self._current_vectors(entry)
        if row is None:
            await self._delete(entry)  # It was deleted after the listing.
        elif row.lifetime_minutes is not None and row.lifetime_minutes <= 0:
            await self._delete(entry)
            self._counts.expired += 1
        elif not old.row.exists and await self._erased.includes(entry.agent_id, old.row):
            self._counts.erased += 1
        elif not old.row.exists and await self._has_changed_only_here(old, row):
            self._counts.left_deleted += 1
        elif not old.row.exists or old.details.get(_IMPORTED):
            await self._update(entry, row, vectors, old)
        elif is_same(old.value, _value_of(row)) or await self._has_changed_only_here(old, row):
            self._counts.present += 1
        else:
            self._counts.skipped.append(
                f"{self._describe(entry)}: it was written in Statehouse, so the source's different"
                " value was not copied"
            )

    async def _has_changed_only_here(self, old: StoredItem, row: ItemRow) -> bool:
        """Return whether someone edited or deleted a copy of the value that the source has."""
        if not old.row.version:
            return False
        address = old.agent_id, old.row.key
        async for version in self._client.history(*address, reverse=True, preview_bytes=0):
            if version.erased or version.trimmed:
                return False
            if version.metadata.reason == IMPORT_REASON:
                copy = await self._client.get_state(*address, version=version.version)
                value = StoredItem(old.agent_id, copy).value
                return copy.exists and is_same(value, _value_of(row))
            if not version.exists and await self._is_expiry(old.agent_id, version.commit_ts):
                return False
        return False

    async def _is_expiry(self, agent_id: str, commit_ts: int) -> bool:
        with suppress(TrimmedError):
            async for event in self._client.replay(agent_id, commit_ts, commit_ts, preview_bytes=0):
                return event.operations[0].action == "expire"
        return True  # If in doubt, the source's item is copied.

    def _current_vectors(self, entry: Entry) -> list[Vector]:
        if not sql_vectors.has_table(self._database):
            return []
        item = self._database, entry.prefix, entry.name
        vectors = sql_vectors.read(*item)
        if vectors and (outdated := sql_vectors.outdated_fields(*item)):
            self._items_with_outdated_vectors += 1
            return [vector for vector in vectors if vector.field not in outdated]
        return vectors

    async def _update(
        self, entry: Entry, row: ItemRow, vectors: list[Vector], old: StoredItem
    ) -> None:
        """Write an item, unless its copy is the same. Its TTL restarts, as after a read."""
        has_same_value = old.row.exists and is_same(old.value, _value_of(row))
        embedding = to_embedding(vectors) if vectors else None
        fields = [vector.field for vector in vectors]
        if has_same_value and old.row.embedding and old.row.embedding.model != UNKNOWN_MODEL:
            embedding, fields = old.row.embedding, old.vector_fields  # They are a backfill's.
        is_present = has_same_value and old.row.embedding == embedding
        if is_present and super()._is_current(entry, Stamp.of_stored(old.details.get(_STAMP))):
            # A read has renewed its TTL in the source, which is not worth a version.
            await self._client.touch(entry.agent_id, entry.key)
        else:
            await self._put(entry, row, self._stored_form(entry, row, embedding, fields), old)
        self._counts.present += is_present
        self._counts.new += not is_present

    def _stored_form(
        self, entry: Entry, row: ItemRow, embedding: Embedding | None, fields: list[str]
    ) -> Attached:
        item = self._table.namespace(entry.prefix), entry.name, _value_of(row)
        stamp = Stamp(entry.fingerprint, self._source.epoch)
        details = _details_of(row) | {_IMPORTED: True, _STAMP: stamp.to_dict()}
        if embedding is not None:
            stored = stored_form(*item, details | {VECTOR_FIELDS: fields}, embedding)
            if len(stored.attachment) <= ATTACHMENT_BYTES_MAX:
                return stored
            self._counts.skipped.append(
                f"{self._describe(entry)}: its {len(fields)} vectors were not copied: they exceed"
                f" {ATTACHMENT_BYTES_MAX} bytes"
            )
        return stored_form(*item, details)

    async def _put(self, entry: Entry, row: ItemRow, stored: Attached, old: StoredItem) -> None:
        async with self._begin_replacing(old) as tx:
            tx.put(entry.agent_id, entry.key, stored, ttl=server_ttl(row.lifetime_minutes))
            commit_ts = await tx.commit()
        self._record.note_own_commit(commit_ts)
        copy = await self._read(entry, at=commit_ts)
        if not (is_same(copy.value, _value_of(row)) and copy.row.attachment == stored.attachment):
            # Otherwise a repeat would trust its fingerprint.
            async with self._begin_replacing(copy) as tx:
                tx.delete(entry.agent_id, entry.key)
            raise ValueError("its copy differed from the source, and was deleted")

    async def _read(self, entry: Entry, at: int | None = None) -> StoredItem:
        row = await self._client.get_state(entry.agent_id, entry.key, at=at)
        return StoredItem(entry.agent_id, row)

    def _begin_replacing(self, old: StoredItem) -> AsyncTransaction:
        tx = begin_import(self._client, STORE_ACTOR)
        read_at = old.row.served_at
        tx.require(old.agent_id, old.row.key, version=old.row.version, unchanged_since=read_at)
        if old.row.version and not old.row.exists:
            # Erasing a deleted key leaves its version the same.
            tx.require_not_erased(old.agent_id, since=read_at)
        return tx


def _value_of(row: ItemRow) -> dict[str, Any]:
    value = json.loads(row.value) if isinstance(row.value, bytes | str) else row.value
    if not isinstance(value, dict):
        raise ValueError("its value is not a JSON object")
    return value


def _details_of(row: ItemRow) -> dict[str, Any]:
    details: dict[str, Any] = {"has_ttl": row.ttl_minutes is not None}
    times = {"created_at": row.created_at, "updated_at": row.updated_at}
    return details | {name: utc(column).isoformat() for name, column in times.items() if column}


def is_same(first: Any, second: Any) -> bool:
    """Compare as JSON, where true is not 1, and PostgreSQL writes 1e20 as an integer."""

    def number(text: str) -> tuple[Decimal]:
        return (Decimal(text),)

    first, second = (
        json.loads(json.dumps(value), parse_int=number, parse_float=number, parse_constant=str)
        for value in (first, second)
    )
    return bool(first == second)
