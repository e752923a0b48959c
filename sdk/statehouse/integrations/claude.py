"""Keeps the transcripts of the Claude Agent SDK, each session in an agent of its own.

The agent is called `claude/<project>/<session>`. Its keys:

    entry/<subpath>/<order>    an entry; the main transcript has no subpath, a subagent's has one
    uuid/<subpath>/<mark>      marks an entry that is stored, so that a repeated one is not: its
                               uuid, or its offset from an entry beside it that has one. The second
                               kind holds the hashes of the entries that were stored there.
    part/<subpath>/<name>/<n>  parts of an entry above 1 MiB; the entry names them: [name, count]
    subpath/<subpath>          marks a transcript beside the main one
    summary                    what the SDK lists the session by, written with each main entry
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, unquote

from claude_agent_sdk import SessionStore, fold_session_summary

from statehouse import Get, InvalidRequestError
from statehouse.integrations.batching import (
    OPERATIONS_MAX,
    append_all,
    batches,
    decoded,
    encoded,
    load_large,
    new_salt,
    store_large,
)
from statehouse.integrations.clients import arun, verifying
from statehouse.integrations.deletion import delete_agent, finish_erasures, schedule_erasure

if TYPE_CHECKING:
    from collections.abc import Mapping

    from claude_agent_sdk import (
        SessionKey,
        SessionListSubkeysKey,
        SessionStoreEntry,
        SessionStoreListEntry,
        SessionSummaryEntry,
    )

    from statehouse import AsyncStatehouse, AsyncTransaction, StateResult

_ACTOR: Final = "claude-agent-sdk"
_TRANSCRIPT_KINDS: Final = ("entry", "uuid", "part")
"""Deleted in this order: no entry is ever there without its mark and its parts."""


@dataclass(frozen=True, slots=True)
class _Marked:
    """An entry, and the mark by which it is recognized if its batch is repeated."""

    entry: SessionStoreEntry
    mark: str = ""
    """Empty if no entry of the batch has a uuid."""
    digest: str = ""
    """The hash of an entry without a uuid. It is only stored in values, which can be erased."""


class StatehouseSessionStore(SessionStore):
    """A `SessionStore` for ``ClaudeAgentOptions(session_store=...)``; the client stays yours.

    Every method raises the client's errors.

    Args:
        client: The client to use.
        erase_on_delete: Whether `delete` also erases the transcripts from history, and from forks
            of the session.
    """

    def __init__(self, client: AsyncStatehouse, *, erase_on_delete: bool = False) -> None:
        self._client = verifying(client)
        self._erase_on_delete = erase_on_delete

    async def append(self, key: SessionKey, entries: list[SessionStoreEntry]) -> None:
        """Adds entries behind all others; leaves out those that a repeated batch brings again.

        A batch without any uuid is always new, as the SDK asks.
        """
        for batch in batches(_marked(entries), lambda item: len(json.dumps(item.entry)), 2):
            append = partial(self._append, key=key, batch=batch, salt=new_salt())
            await self._client.transact(append, actor=_ACTOR)

    async def load(self, key: SessionKey) -> list[SessionStoreEntry] | None:
        """All entries in order, or None if there are none."""
        rows = await self._client.scan_prefix(_agent_id(key), f"entry/{_subpath(key)}/")
        return await load_large(self._client, _agent_id(key), _parts(key), rows) or None

    async def list_sessions(self, project_key: str) -> list[SessionStoreListEntry]:
        """The sessions of a project, each with the time of its last entry."""
        summaries = await self._summaries(project_key, preview_bytes=0)
        return [{"session_id": name, "mtime": _mtime_ms(row)} for name, row in summaries.items()]

    async def list_session_summaries(self, project_key: str) -> list[SessionSummaryEntry]:
        """The sessions of a project, each with what the SDK shows of it."""
        return [
            {"session_id": name, "mtime": _mtime_ms(row), "data": decoded(row.value)}
            for name, row in (await self._summaries(project_key)).items()
        ]

    async def delete(self, key: SessionKey) -> None:
        """Deletes a session with all its transcripts, or the one transcript of a subpath.

        Raises:
            InvalidRequestError: The subpath is an empty string.
        """
        agent_id, erase = _agent_id(key), self._erase_on_delete
        if key.get("subpath") is None:
            metadata = {"actor": _ACTOR, "reason": "session deleted"}
            await arun(delete_agent(self._client, agent_id, erase=erase, **metadata))
            return
        if not key["subpath"]:
            raise InvalidRequestError(
                "subpath is empty, so nothing was deleted; omit it to delete the whole session"
            )
        reason, delete_some = "transcript deleted", partial(_delete_some, key=key, erase=erase)
        while await self._client.transact(delete_some, actor=_ACTOR, reason=reason):
            pass
        if erase:
            await arun(finish_erasures(self._client, agent_id, actor=_ACTOR, reason=reason))

    async def list_subkeys(self, key: SessionListSubkeysKey) -> list[str]:
        """The subpaths of a session's other transcripts."""
        keys = await self._client.list_keys(_agent_id(key), prefix="subpath/")
        return [unquote(name.removeprefix("subpath/")) for name in keys]

    async def _summaries(self, project_key: str, **options: Any) -> dict[str, StateResult]:
        """The summary of each session of a project, by the session's id."""
        prefix = f"claude/{_quoted(project_key)}/"
        agents = await self._client.list_agents(prefix=prefix, live=True)
        summaries: dict[str, StateResult] = {}
        for start in range(0, len(agents), OPERATIONS_MAX):
            some = agents[start : start + OPERATIONS_MAX]
            rows = await self._client.read(*[Get(one, "summary") for one in some], **options)
            summaries |= {
                unquote(agent_id.removeprefix(prefix)): row
                for agent_id, row in zip(some, rows, strict=True)
                if row.exists
            }
        return summaries

    async def _append(
        self, tx: AsyncTransaction, key: SessionKey, batch: list[_Marked], salt: bytes
    ) -> None:
        agent_id, subpath = _agent_id(key), _subpath(key)
        entries = await self._mark_new(tx, agent_id, f"uuid/{subpath}/", batch)
        if not entries:
            tx.abort()
            return
        stored = await store_large(self._client, tx, agent_id, _parts(key), entries, _ACTOR, salt)
        await append_all(self._client, tx, agent_id, f"entry/{subpath}/", stored)
        if subpath:
            tx.create(agent_id, f"subpath/{subpath}", None)
            return
        before = await tx.get_state(agent_id, "summary")
        summary: SessionSummaryEntry | None = None
        if before.exists:
            data = decoded(before.value)
            summary = {"session_id": key["session_id"], "mtime": 0, "data": data}
        folded = fold_session_summary(summary, key, entries)
        tx.write(agent_id, "summary", encoded(folded["data"])[0])

    async def _mark_new(
        self, tx: AsyncTransaction, agent_id: str, prefix: str, batch: list[_Marked]
    ) -> list[SessionStoreEntry]:
        """The entries that are not stored yet; marks them."""
        rows = await tx.get_many(agent_id, [prefix + item.mark for item in batch if item.mark])
        digests: dict[str, Any] = {key: row.value or [] for key, row in rows.items() if row.exists}
        # Earlier releases put the hash in the key. A transaction would store the names it reads.
        old_keys = [f"{prefix}+{item.digest}" for item in batch if item.digest]
        old_marks = await self._client.get_many(agent_id, old_keys)
        new = []
        for item in batch:
            key = prefix + item.mark
            if item.digest:
                if item.digest in digests.get(key, []) or old_marks[f"{prefix}+{item.digest}"]:
                    continue
                digests[key] = [*digests.get(key, []), item.digest]
                tx.write(agent_id, key, digests[key])
            elif item.mark:
                if key in digests:
                    continue
                digests[key] = []
                tx.write(agent_id, key, None)
            new.append(item.entry)
        return new


def _marked(entries: list[SessionStoreEntry]) -> list[_Marked]:
    """The entries of a batch with their marks."""
    uuid_indexes = [index for index, entry in enumerate(entries) if entry.get("uuid")]
    if not uuid_indexes:
        return [_Marked(entry) for entry in entries]
    marked = []
    near = uuid_indexes[0]
    for index, entry in enumerate(entries):
        if entry.get("uuid"):
            near = index
            marked.append(_Marked(entry, _quoted(entry["uuid"])))
        else:
            uuid, offset = entries[near]["uuid"], index - near
            digest = sha256(json.dumps([uuid, offset, entry], sort_keys=True).encode()).hexdigest()
            marked.append(_Marked(entry, f"{_quoted(uuid)}/{offset}", digest))
    return marked


async def _delete_some(tx: AsyncTransaction, key: SessionKey, erase: bool) -> bool:
    """Deletes what one transaction can of a transcript; returns whether more may be left."""
    agent_id, subpath = _agent_id(key), _subpath(key)
    prefixes = [f"{kind}/{subpath}/" for kind in _TRANSCRIPT_KINDS]
    keys: list[str] = []
    for prefix in prefixes:
        keys += await tx.list_keys(agent_id, prefix=prefix, limit=OPERATIONS_MAX - len(keys))
    has_more = len(keys) == OPERATIONS_MAX
    listing = await tx.get_state(agent_id, f"subpath/{subpath}")
    if listing.exists and not has_more:
        keys.append(listing.key)
    for name in keys:
        tx.delete(agent_id, name)
    # A transcript that was deleted earlier is still in history.
    if erase and (keys or listing.version):
        schedule_erasure(tx, agent_id, prefixes=prefixes)
    elif not keys:
        tx.abort()
    return has_more


def _agent_id(key: Mapping[str, Any]) -> str:
    return f"claude/{_quoted(key['project_key'])}/{_quoted(key['session_id'])}"


def _subpath(key: Mapping[str, Any]) -> str:
    return _quoted(key.get("subpath") or "")


def _parts(key: Mapping[str, Any]) -> str:
    """What the keys of parts begin with."""
    return f"part/{_subpath(key)}/"


def _quoted(name: str) -> str:
    """Without slashes, which divide the parts of keys, and without control characters."""
    return quote(name, safe="")


def _mtime_ms(row: StateResult) -> int:
    return int(row.committed_at.timestamp() * 1000) if row.committed_at else 0
