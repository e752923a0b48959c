"""Keeps the conversations of Pydantic AI, all of a store in one agent.

Each message is stored once, in a line of messages that follow each other. A branch begins a line of
its own, so a history is read by one scan for each branch that led to it. The keys:

    record/<conversation>      what a conversation has besides its messages
    entry/<id>                 where an entry lies: its line and its place there
    line/<first id>/<place>    the entry
    part/<name>/<number>       parts of a large entry, which names them: [name, count]
    deleted/<conversation>/<n> a deleted conversation whose messages are not erased yet
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from functools import partial
from secrets import token_hex
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from pydantic import TypeAdapter
from pydantic_ai.conversation_store import (
    ConversationConflict,
    ConversationDetails,
    ConversationEntry,
    ConversationRecord,
    ConversationStore,
)

from statehouse import Get, Scan
from statehouse.integrations.batching import (
    OPERATIONS_MAX,
    is_large,
    load_large,
    new_salt,
    parts_prefix,
    store_large,
)
from statehouse.integrations.clients import arun, verifying
from statehouse.integrations.deletion import delete_job, erase_values
from statehouse.integrations.errors import LostValueError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from statehouse import AsyncStatehouse, AsyncTransaction, StateResult

_ACTOR: Final = "pydantic-ai"
_PARTS: Final = "part/"
_DELETED: Final = "deleted/"
_DELETION: Final[dict[str, Any]] = {"actor": _ACTOR, "reason": "conversation deleted"}
_ENTRIES_AT_ONCE: Final = 500
"""Each takes two of the 1,024 operations of a transaction."""
_RECORD: Final = TypeAdapter(ConversationRecord)
_ENTRY: Final = TypeAdapter(ConversationEntry)


class _LostEntryError(LostValueError, LookupError):
    """Pydantic AI expects a LookupError, and reads again if the conversation changed meanwhile."""


class StatehouseConversationStore(ConversationStore):
    """A `ConversationStore`; the client stays yours.

    Besides the errors that Pydantic AI knows, every method raises the client's, and
    `LostValueError` for a history of which a message was erased.

    Args:
        client: The client to use.
        agent_id: The agent that holds all conversations of the store.
        erase_on_delete: Whether deleting a conversation erases its record from history, and the
            messages that no other conversation shares. Otherwise all its messages stay.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        agent_id: str = "pydantic-ai",
        *,
        erase_on_delete: bool = False,
    ) -> None:
        self._client = verifying(client)
        self._agent_id = agent_id
        self._erase_on_delete = erase_on_delete

    async def read_record(self, conversation_id: str) -> ConversationRecord | None:
        """What is kept of a conversation besides its messages, or None."""
        row = await self._client.get_state(self._agent_id, _record_key(conversation_id))
        return _decoded(_RECORD, row.value) if row.exists else None

    async def read_records(
        self, *, scope: str | None = None, limit: int | None = None
    ) -> Sequence[ConversationRecord]:
        """The records of a scope, or all, the last saved first."""
        rows = await self._client.scan_prefix(self._agent_id, "record/")
        records = [_decoded(_RECORD, row.value) for row in rows]
        records = [record for record in records if scope is None or record.scope == scope]
        records.sort(key=lambda record: record.updated_at, reverse=True)
        return records[:limit]

    async def write_record(
        self,
        record: ConversationRecord,
        *,
        new_entries: Sequence[ConversationEntry] = (),
        expected_revision: str | None,
    ) -> None:
        """Stores a record and its new entries in one commit. Raises ConversationConflict.

        Of more than 500 entries, the first are committed before: until then, nothing leads to them.
        """
        about: dict[str, Any] = {"record": record, "expected_revision": expected_revision}
        about["salt"] = new_salt()
        while len(new_entries) > _ENTRIES_AT_ONCE:
            first, new_entries = new_entries[:_ENTRIES_AT_ONCE], new_entries[_ENTRIES_AT_ONCE:]
            await self._client.transact(
                partial(self._write, entries=first, is_whole=False, **about), actor=_ACTOR
            )
        await self._client.transact(
            partial(self._write, entries=new_entries, **about), actor=_ACTOR
        )

    async def write_details(
        self,
        conversation_id: str,
        details: ConversationDetails,
        *,
        expected_revision: str,
        expected: ConversationDetails | None = None,
    ) -> ConversationRecord:
        """Changes the title or the metadata. Raises ConversationConflict."""

        async def write(tx: AsyncTransaction) -> ConversationRecord:
            # A revision is expected, so there is a record.
            stored: Any = await self._stored(tx, conversation_id, expected_revision)
            if any(getattr(stored, name) != value for name, value in (expected or {}).items()):
                raise ConversationConflict(conversation_id)
            changed: ConversationRecord = replace(stored, **details)
            tx.write(self._agent_id, _record_key(conversation_id), _encoded(_RECORD, changed))
            return changed

        return await self._client.transact(write, actor=_ACTOR)

    async def delete(self, conversation_id: str, *, scope: str | None = None) -> None:
        """Deletes a conversation; also finishes the erasures of deletes that were interrupted."""
        await super().delete(conversation_id, scope=scope)
        if self._erase_on_delete:
            await self._finish_erasures()

    async def delete_record(self, conversation_id: str, *, expected_revision: str) -> None:
        """Deletes a record. Raises ConversationConflict."""

        async def delete(tx: AsyncTransaction) -> None:
            stored: Any = await self._stored(tx, conversation_id, expected_revision)
            tx.delete(self._agent_id, _record_key(conversation_id))
            if self._erase_on_delete:
                job = {"conversation_id": conversation_id, "lines": await self._lines([stored])}
                tx.write(self._agent_id, _jobs_prefix(conversation_id) + token_hex(16), job)

        await self._client.transact(delete, **_DELETION)
        if self._erase_on_delete:
            await self._finish_erasures()

    async def _finish_erasures(self) -> None:
        """Erases what deleted conversations held and no remaining one shares.

        The remaining ones are read after the delete is committed. From then on nothing can fork
        the deleted conversation, so a message that is unused now stays unused.
        """
        jobs: list[Any] = await self._client.scan_prefix(self._agent_id, _DELETED)
        used = await self._lines(await self.read_records()) if jobs else {}
        for job in jobs:
            keys, prefixes = [_record_key(job.value["conversation_id"])], []
            parts: list[str] = []
            for line, last in job.value["lines"].items():
                after = _line_key(line, used[line]) if line in used else ""
                rows = await self._client.scan_prefix(self._agent_id, _line_key(line), after=after)
                if line in used:
                    rows = [row for row in rows if row.key <= _line_key(line, last)]
                    keys += [row.key for row in rows]
                else:
                    prefixes.append(_line_key(line))
                parts += [parts_prefix(_PARTS, row) for row in rows if is_large(row)]
            erase = partial(erase_values, self._client, self._agent_id, before=job.commit_ts)
            # Parts go first: only their entries name them.
            await arun(erase(prefixes=parts, **_DELETION))
            await arun(erase(keys=keys, prefixes=prefixes, **_DELETION))
            await arun(delete_job(self._client, self._agent_id, job, **_DELETION))

    async def _lines(self, records: Iterable[ConversationRecord]) -> dict[str, int]:
        """The last place that the histories and branches of these records use in each line."""
        lines: dict[str, int] = {}
        tips = [tip for record in records for tip in (record.head_id, *record.branches) if tip]
        while tips:
            batch, tips = tips[:OPERATIONS_MAX], tips[OPERATIONS_MAX:]
            places = list(map(_place, await self._existing(map(_entry_key, batch))))
            new_lines = {line for line, _ in places} - lines.keys()
            for line, place in places:
                lines[line] = max(place, lines.get(line, 0))
            for row in await self._existing(_line_key(line, 0) for line in new_lines):
                # A history cannot be read past a lost entry, so it uses nothing before it.
                with suppress(LostValueError):
                    (first,) = await load_large(self._client, self._agent_id, _PARTS, [row])
                    tips += [first["parent_id"]] if first["parent_id"] else []
        return lines

    async def _existing(self, keys: Iterable[str]) -> list[StateResult]:
        rows = await self._client.get_many(self._agent_id, list(keys))
        return [row for row in rows.values() if row.exists]

    async def read_entry(self, entry_id: str) -> ConversationEntry:
        """The entry. Raises LookupError."""
        return (await self.read_history(entry_id, limit=1))[0]

    async def read_history(
        self, head_id: str | None, *, limit: int | None = None
    ) -> list[ConversationEntry]:
        """The last `limit` entries up to this one, or all, in order. Raises LookupError."""
        newest_first: list[ConversationEntry] = []
        while head_id is not None and (limit is None or len(newest_first) < limit):
            row = await self._client.get_state(self._agent_id, _entry_key(head_id))
            if not row.exists:
                raise _LostEntryError(f"no entry {head_id!r} in agent {self._agent_id!r}")
            line, place = _place(row)
            rows = await self._client.scan_prefix(
                self._agent_id,
                _line_key(line),
                limit=None if limit is None else limit - len(newest_first),
                reverse=True,
                after=_line_key(line, place + 1),
            )
            stored = await load_large(self._client, self._agent_id, _PARTS, rows)
            entries = [_decoded(_ENTRY, entry) for entry in stored]
            # A scan skips what was erased, so each entry must be the parent of the one after it.
            expected = [head_id, *(entry.parent_id for entry in entries[:-1])]
            if [entry.id for entry in entries] != expected:
                raise _LostEntryError(
                    f"a message at or before entry {head_id!r} of agent {self._agent_id!r} was"
                    " erased; load only later messages with limit=, or delete the conversation"
                )
            newest_first += entries
            head_id = entries[-1].parent_id
        return newest_first[::-1]

    async def _stored(
        self, tx: AsyncTransaction, conversation_id: str, expected_revision: str | None
    ) -> ConversationRecord | None:
        """The stored record, if it has the expected revision. Raises ConversationConflict."""
        row = await tx.get_state(self._agent_id, _record_key(conversation_id))
        stored = _decoded(_RECORD, row.value) if row.exists else None
        if (stored.revision if stored else None) != expected_revision:
            raise ConversationConflict(conversation_id)
        return stored

    async def _write(
        self,
        tx: AsyncTransaction,
        record: ConversationRecord,
        entries: Sequence[ConversationEntry],
        expected_revision: str | None,
        salt: bytes,
        is_whole: bool = True,
    ) -> None:
        conversation_id = record.conversation_id
        stored = await self._stored(tx, conversation_id, expected_revision)
        encoded = [_encoded(_ENTRY, entry) for entry in entries]
        large = self._agent_id, _PARTS, encoded, _ACTOR, salt
        before, line, place = None, "", 0
        for entry, value in zip(entries, await store_large(self._client, tx, *large), strict=True):
            if before is not None and entry.parent_id == before:
                place += 1
            else:
                line, place = await self._place_behind_parent(tx, entry, conversation_id)
            tx.write(self._agent_id, _line_key(line, place), value)
            tx.write(self._agent_id, _entry_key(entry.id), [line, place])
            before = entry.id
        if not is_whole:
            return
        if record.head_id is not None and record.head_id != before:
            await self._find(tx, record.head_id, conversation_id)
            if stored is None and record.forked_from is not None and before is None:
                await self._require_source(tx, record.forked_from, conversation_id)
        if stored:
            record = replace(record, title=stored.title, metadata=stored.metadata)
        tx.write(self._agent_id, _record_key(conversation_id), _encoded(_RECORD, record))

    async def _place_behind_parent(
        self, tx: AsyncTransaction, entry: ConversationEntry, conversation_id: str
    ) -> tuple[str, int]:
        """The place behind the parent, or the first of a new line if that one is taken."""
        if entry.parent_id is None:
            return entry.id, 0
        line, place = await self._find(tx, entry.parent_id, conversation_id)
        following = await tx.get_state(self._agent_id, _line_key(line, place + 1))
        return (entry.id, 0) if following.exists else (line, place + 1)

    async def _find(
        self, tx: AsyncTransaction, entry_id: str, conversation_id: str
    ) -> tuple[str, int]:
        """The line and place of a stored entry. Raises ConversationConflict if it is gone."""
        row = await tx.get_state(self._agent_id, _entry_key(entry_id))
        if not row.exists or not await tx.get_state(self._agent_id, _line_key(*_place(row))):
            raise ConversationConflict(conversation_id)
        return _place(row)

    async def _require_source(
        self, tx: AsyncTransaction, source_id: str, conversation_id: str
    ) -> None:
        """Rejects a fork of a conversation whose messages may be about to be erased."""
        source, jobs = await tx.read(
            Get(self._agent_id, _record_key(source_id)),
            Scan(self._agent_id, _jobs_prefix(source_id), limit=1),
        )
        if jobs or not source.exists:
            raise ConversationConflict(conversation_id)


def _encoded(adapter: TypeAdapter[Any], item: Any) -> Any:
    return json.loads(adapter.dump_json(item))


def _decoded(adapter: TypeAdapter[Any], value: Any) -> Any:
    """From JSON text: bytes are in base64 there, which the adapter takes from text alone."""
    return adapter.validate_json(json.dumps(value))


def _place(row: StateResult) -> tuple[str, int]:
    """Where the entry lies that the row is of."""
    value: Any = row.value
    line, place = value
    return line, place


def _record_key(conversation_id: str) -> str:
    return f"record/{quote(conversation_id, safe='')}"


def _jobs_prefix(conversation_id: str) -> str:
    return f"{_DELETED}{quote(conversation_id, safe='')}/"


def _entry_key(entry_id: str) -> str:
    return f"entry/{quote(entry_id, safe='')}"


def _line_key(line: str, place: int | None = None) -> str:
    """The key of a place in a line, or what all keys of the line begin with."""
    return f"line/{quote(line, safe='')}/" + ("" if place is None else f"{place:012}")
