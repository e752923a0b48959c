"""Copies a thread in one transaction, which commits only if LangGraph's saver reads it back."""

from dataclasses import replace
from hashlib import sha256
from typing import Final

from statehouse.integrations.langgraph.exporter.savers import TargetSaver
from statehouse.integrations.langgraph.exporter.source import (
    INCOMPLETE,
    SavedCheckpoint,
    SourceThread,
)
from statehouse.integrations.langgraph.layout import GraphKeys, Serialized

_REPLACE: Final = "to replace it, delete the thread there and export again"


async def copy_thread(thread: SourceThread, target: TargetSaver) -> bool:
    """Copy what the database lacks of a thread, and return whether there was anything.

    Raises:
        ValueError: The thread does not fit, was changed in the database, or reads back differently.
        LostValueError: Its latest state is erased or trimmed.
    """
    with target.database.transaction():
        target.begin(thread)
        stored = set(target.tables.checkpoint_ids(thread.thread_id))
        is_ahead = await _is_ahead(thread, target, stored)
        has_written, expected = False, []
        async for checkpoint in thread.checkpoints():
            is_stored = (checkpoint.ns, checkpoint.id) in stored
            found = target.read(checkpoint.ns, checkpoint.id) if is_stored else None
            prepared = target.prepare(
                thread.encrypted_as(found, checkpoint) if found else checkpoint
            )
            if found and checkpoint.metadata.get(INCOMPLETE) and found.writes == prepared.writes:
                prepared = found  # It was copied before its values were trimmed.
            if found != prepared:
                if found and not is_ahead:
                    raise ValueError(f"the database has other content for it; {_REPLACE}")
                target.write(checkpoint, prepared)
                has_written = True
            expected.append(_digested(prepared))
        _verify(thread, target, expected)
    return has_written


async def _is_ahead(
    thread: SourceThread, target: TargetSaver, stored: set[tuple[str, str]]
) -> bool:
    """Return whether the thread has a latest checkpoint, or a write, that the database lacks.

    Only then is it known which side has the later form of a checkpoint that both have: resuming a
    run replaces interrupts and errors.

    Raises:
        ValueError: The database has something that the thread never had.
    """
    is_ahead = not stored.issuperset(thread.latest.items())
    for ns, checkpoint_id in dict(sorted(stored)).items():
        is_known = await thread.has_ever_had(ns, checkpoint_id)
        if (ns, checkpoint_id) in thread.records:
            theirs = target.tables.writes(GraphKeys(thread.thread_id, ns), checkpoint_id)
            their_positions = {(write.task, write.idx) for write in theirs}
            positions = {(write.task, write.idx) for write in thread.writes(ns, checkpoint_id)}
            is_known = their_positions <= positions
            is_ahead |= their_positions < positions
        if not is_known:
            raise ValueError(
                "the database has continued it, or has another thread with its id, and was left"
                f" unchanged; {_REPLACE}"
            )
    return is_ahead


def _verify(thread: SourceThread, target: TargetSaver, expected: list[SavedCheckpoint]) -> None:
    for checkpoint in expected:
        found = target.read(checkpoint.ns, checkpoint.id)
        if found is None or _digested(found) != checkpoint:
            raise ValueError(f"LangGraph's saver reads its checkpoint {checkpoint.id} differently")
    for ns, checkpoint_id in thread.latest.items():
        found = target.read(ns)
        if found is None or found.id != checkpoint_id:
            raise ValueError(f"the database has a later checkpoint, since deleted; {_REPLACE}")


def _digested(checkpoint: SavedCheckpoint) -> SavedCheckpoint:
    """Replace the values by their digests: those of a whole thread may not fit in memory."""
    values = {name: _digest(value) for name, value in checkpoint.values.items()}
    writes = [(task, channel, _digest(value)) for task, channel, value in checkpoint.writes]
    return replace(checkpoint, values=values, writes=writes)


def _digest(value: Serialized) -> Serialized:
    return Serialized(value.kind, sha256(value.data).digest())
