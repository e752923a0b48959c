"""Edits, deletes and restores one memory.

A repair is planned first, so that it can be previewed, and is then committed on the condition that
the item has not changed.
"""

from __future__ import annotations

from contextlib import aclosing
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, Unpack

from statehouse._shared.replicated import markers
from statehouse._toolkit.both_clients import for_both_clients
from statehouse._values.embedding import Attached
from statehouse.conversations._attribution.attribution import CORRECTION
from statehouse.errors import (
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    TrimmedError,
)
from statehouse.memories import store_layout as layout
from statehouse.models.diff import ABSENT, same
from statehouse.models.events import Metadata, MetadataFields
from statehouse.models.state import StateResult

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


Address = tuple[str, str]
"""An item's agent id and key."""

CLI_ACTOR: Final = "statehousectl"
"""The actor of every command's commits."""

RECHECKS_MAX: Final = 8
"""How often a restore is tried again because something else in its agent was erased."""


@dataclass(frozen=True, slots=True)
class Repair:
    """A planned change of one item.

    Attributes:
        agent_id: The item's agent.
        current: The record that it replaces.
        value: The new value, or `ABSENT` to delete the item.
        source: The version whose details and TTL the new one gets. Its vectors are kept if it has
            the same value.
        ttl: The TTL that `source` was written with. It starts again.
    """

    agent_id: str
    current: StateResult
    value: Any
    source: StateResult
    ttl: timedelta | None = None

    @property
    def before(self) -> Any:
        """The value that is replaced, or `ABSENT`."""
        return self.current.value if self.current.exists else ABSENT

    @property
    def restores(self) -> bool:
        """Whether it writes the value of an earlier version again."""
        return self.value is not ABSENT and self.source.version != self.current.version

    @property
    def keeps_vectors(self) -> bool:
        """False if a store with an index has to embed the new value."""
        return self.source.embedding is not None and same(self.source.value, self.value)

    @property
    def stored(self) -> Attached:
        """The new value with its attachment."""
        return Attached(self.value, _attachment(self))


@for_both_clients
async def plan_edit(client: AsyncStatehouse, address: Address, value: Any) -> Repair:
    """Plan to replace the value of an existing item."""
    if not isinstance(value, dict):
        raise InvalidRequestError(
            'a memory is a JSON object, such as {"text": "..."}; nothing was written'
        )
    return await edit_of(client, address, await _existing(client, address), value)


async def edit_of(
    client: AsyncStatehouse, address: Address, current: StateResult, value: Any
) -> Repair:
    """Plan to replace a record that has been read."""
    return Repair(address[0], current, value, current, await _ttl(client, address, current))


@for_both_clients
async def plan_write(client: AsyncStatehouse, address: Address, value: Any) -> Repair | None:
    """Plan a tool's write of any key as an edit. Returns None unless it is an existing item."""
    if not layout.is_memory(*address):
        return None
    try:
        current = await _existing(client, address)
    except (NotFoundError, PermissionDeniedError):  # A user may write without reading.
        return None
    return await edit_of(client, address, current, value)


@for_both_clients
async def plan_delete(client: AsyncStatehouse, address: Address) -> Repair:
    """Plan to delete an item. Its history is kept."""
    current = await _existing(client, address)
    return Repair(address[0], current, ABSENT, current)


@for_both_clients
async def plan_restore(
    client: AsyncStatehouse, address: Address, version: int | None = None, before: int | None = None
) -> Repair:
    """Plan to write a version again: by default the last other value before `before`, or now."""
    current = await _read(client, address)
    if version is None:
        replaced = current if before is None else await _read(client, address, before)
        version = await _previous_version(client, address, replaced)
    source = await _read(client, address, version)
    if not source.exists:
        problem = "was erased" if source.erased else "has no value"
        raise NotFoundError(
            f"version {version} of {layout.memory_name(*address)} {problem}; nothing was written"
        )
    return Repair(address[0], current, source.value, source, await _ttl(client, address, source))


@for_both_clients
async def commit(
    client: AsyncStatehouse,
    repair: Repair,
    previewed: tuple[int, int] | None = None,
    **metadata: Unpack[MetadataFields],
) -> int:
    """Commit a repair, and return its commit_ts.

    Args:
        client: The client.
        repair: The plan.
        previewed: The `version` and `served_at` of the record that the user saw, if that was in an
            earlier plan.
        **metadata: Stored with the commit.

    Raises:
        ConflictError: The item has changed since, or was erased. Nothing was written.
    """
    metadata["extra"] = markers.kept_entries({CORRECTION: "true"}, metadata.get("extra"))
    rechecks = 0
    while True:
        tx = client.begin_transaction(**metadata)
        buffer(tx, repair, previewed)
        try:
            commit_ts: int = await tx.commit()
        except ConflictError as error:
            has_changed = any(not conflict.is_erasure for conflict in error.conflicts)
            if has_changed or rechecks == RECHECKS_MAX:
                raise
            rechecked = await recheck(client, repair)
            if rechecked is None:
                name = layout.memory_name(repair.agent_id, repair.current.key)
                raise ConflictError(
                    f"the memory {name} was erased meanwhile; nothing was written", error.conflicts
                ) from None
            repair, rechecks = rechecked, rechecks + 1
        else:
            return commit_ts


def operator_extra(agent_id: str) -> dict[str, str] | None:
    """Return the `extra` with which a tool marks a person's change to any of the store's keys."""
    is_store = agent_id.startswith(layout.AGENTS)
    return markers.kept_entries({CORRECTION: "true"}) if is_store else None


def is_by_operator(metadata: Metadata) -> bool:
    """Return whether a commit is a repair or a person's change, and not the application's."""
    return CORRECTION in metadata.extra or metadata.actor == CLI_ACTOR


async def recheck(client: AsyncStatehouse, repair: Repair) -> Repair | None:
    """Renew a restore after an erasure in its agent. Return None if its value is gone.

    Many customers' items share an agent, so the erasure is usually about another item.
    """
    try:
        source = await _read(client, (repair.agent_id, repair.current.key), repair.source.version)
    except (NotFoundError, TrimmedError):
        return None
    return replace(repair, source=source) if source.exists else None


def buffer(tx: Any, repair: Repair, previewed: tuple[int, int] | None = None) -> None:
    """Add a repair and its conditions to a transaction of either client. See `commit`."""
    current = repair.current
    version, served_at = previewed or (current.version, current.served_at)
    conditions: dict[str, Any] = {"if_version": version, "if_unchanged_since": served_at}
    if repair.restores:
        # Erasing a deleted key, or only older values, makes no new version, so those
        # conditions would miss it.
        tx.require_not_erased(repair.agent_id, since=repair.source.served_at)
    if repair.value is ABSENT:
        tx.delete(repair.agent_id, current.key, **conditions)
    else:
        tx.put(repair.agent_id, current.key, repair.stored, ttl=repair.ttl, **conditions)


def _attachment(repair: Repair) -> bytes:
    source, oldest = repair.source, repair.current if repair.current.exists else repair.source
    details = layout.details_in(source.attachment) | {"edited": True}
    details["has_ttl"] = repair.ttl is not None
    for name in ("updated_at", "imported", "origin"):
        details.pop(name, None)
    if oldest.committed_at is not None:
        created_at = layout.details_in(oldest.attachment).get("created_at")
        details["created_at"] = created_at or oldest.committed_at.isoformat()
    return layout.attachment_of(details, source.embedding if repair.keeps_vectors else None)


async def _read(
    client: AsyncStatehouse, address: Address, version: int | None = None
) -> StateResult:
    if not layout.is_memory(*address):
        raise InvalidRequestError(f"{'/'.join(address)} is not an item of the LangGraph store")
    record: StateResult = await client.get_state(
        *address, version=version, verified=True, stale=False
    )
    if not record.version:
        subject = "does not exist" if version is None else f"has no version {version}"
        raise NotFoundError(f"the memory {layout.memory_name(*address)} {subject}")
    return record


async def _existing(client: AsyncStatehouse, address: Address) -> StateResult:
    record = await _read(client, address)
    if not record.exists:
        state = "erased" if record.erased else "deleted"
        raise NotFoundError(f"the memory {layout.memory_name(*address)} was {state}")
    return record


async def _previous_version(client: AsyncStatehouse, address: Address, record: StateResult) -> int:
    """Skip backfills and repeated writes of the same value: restoring those would fix nothing."""
    versions = client.history(*address, after_version=record.version, reverse=True, stale=False)
    async with aclosing(versions) as older:
        async for row in older:
            if row.trimmed or row.erased:
                cause = "erased" if row.erased else "removed by retention"
                raise NotFoundError(
                    f"the previous value of {layout.memory_name(*address)} was {cause}; edit or"
                    " delete it instead"
                )
            if row.exists and not (record.exists and same(row.value, record.value)):
                return row.version
    raise NotFoundError(
        f"{layout.memory_name(*address)} had no other value before version {record.version}; edit"
        " or delete it instead"
    )


async def _ttl(client: AsyncStatehouse, address: Address, record: StateResult) -> timedelta | None:
    ttls = await client.tooling.get_ttls(address[0], [record.key], at=record.commit_ts)
    return ttls.get(record.key)
