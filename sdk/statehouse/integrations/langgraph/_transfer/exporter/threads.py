"""Copies a thread in one transaction, which commits only if LangGraph's saver reads it back."""

from collections.abc import AsyncIterator
from dataclasses import replace
from hashlib import sha256
from typing import Final

from statehouse.integrations.langgraph._format.layout import ERROR, INTERRUPT, Serialized
from statehouse.integrations.langgraph._transfer.exporter.savers import TargetSaver
from statehouse.integrations.langgraph._transfer.exporter.source import (
    SavedCheckpoint,
    SourceThread,
)

_CHANGED: Final = "the database was written during the export; stop its writer, and export again"


async def has_other_data(thread: SourceThread, target: TargetSaver) -> bool:
    """Return whether the database has anything for a thread that its copy would not have.

    Raises:
        ValueError: The thread does not fit.
        LostValueError: Its latest state is erased or trimmed.
    """
    with target.database.rejections():
        target.begin(thread)
        unmatched = set(target.tables.checkpoint_ids(thread.thread_id))
        async for _, prepared, found in _with_copies(thread, target):
            if found is not None:
                if not _is_earlier_form(found, prepared):
                    return True
                unmatched.remove((found.ns, found.id))
    return bool(unmatched)


async def copy_thread(thread: SourceThread, target: TargetSaver, replace_copy: bool) -> bool:
    """Copy what the database lacks of a thread, and return whether there was anything.

    With `replace_copy`, the same transaction first deletes all that the database has of it.

    Raises:
        ValueError: The thread does not fit, was changed in the database, or reads back differently.
        LostValueError: Its latest state is erased or trimmed.
    """
    with target.database.transaction():
        if replace_copy:
            target.delete(thread.thread_id)
        target.begin(thread)
        has_written, expected = False, []
        async for checkpoint, prepared, found in _with_copies(thread, target):
            if found != prepared:
                if found is not None and not _is_earlier_form(found, prepared):
                    raise ValueError(_CHANGED)
                target.write(checkpoint, prepared)
                has_written = True
            expected.append(_digested(prepared))
        # The receipt comes first, so that it covers no rows that were not verified.
        target.receipts.put(thread.thread_id, thread.last_commit, thread.receipt)
        _verify(thread, target, expected)
    return has_written


async def _with_copies(
    thread: SourceThread, target: TargetSaver
) -> AsyncIterator[tuple[SavedCheckpoint, SavedCheckpoint, SavedCheckpoint | None]]:
    """Yield each checkpoint, the form that the database should have, and what it has."""
    stored = set(target.tables.checkpoint_ids(thread.thread_id))
    async for checkpoint in thread.checkpoints():
        found, comparable = None, checkpoint
        if (checkpoint.ns, checkpoint.id) in stored:
            found = target.read(checkpoint.ns, checkpoint.id)
        if found is not None:
            comparable = thread.encrypted_as(found, checkpoint)
        yield checkpoint, target.prepare(comparable), found


def _is_earlier_form(found: SavedCheckpoint, prepared: SavedCheckpoint) -> bool:
    """Return whether a copy lacks at most what a task has written since.

    A task that runs again replaces its interrupt or its error, so those may differ.
    """
    if replace(found, writes=[]) != replace(prepared, writes=[]):
        return False
    our_channels = {(task, channel) for task, channel, _ in prepared.writes}
    for task, channel, value in found.writes:
        was_replaced = channel in (INTERRUPT, ERROR) and (task, channel) in our_channels
        if not (was_replaced or (task, channel, value) in prepared.writes):
            return False
    return True


def _verify(thread: SourceThread, target: TargetSaver, expected: list[SavedCheckpoint]) -> None:
    for checkpoint in expected:
        found = target.read(checkpoint.ns, checkpoint.id)
        if found is None or _digested(found) != checkpoint:
            raise ValueError(f"LangGraph's saver reads its checkpoint {checkpoint.id} differently")
    for ns, checkpoint_id in thread.latest.items():
        found = target.read(ns)
        if found is None or found.id != checkpoint_id:
            raise ValueError(_CHANGED)


def _digested(checkpoint: SavedCheckpoint) -> SavedCheckpoint:
    """Replace the values by their digests: those of a whole thread may not fit in memory."""
    values = {name: _digest(value) for name, value in checkpoint.values.items()}
    writes = [(task, channel, _digest(value)) for task, channel, value in checkpoint.writes]
    return replace(checkpoint, values=values, writes=writes)


def _digest(value: Serialized) -> Serialized:
    return Serialized(value.kind, sha256(value.data).digest())
