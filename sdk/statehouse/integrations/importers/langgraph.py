"""Copies the threads of LangGraph's official savers, and compares each copy with its source."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final

from statehouse import ConflictError
from statehouse.integrations.langgraph import writing
from statehouse.integrations.langgraph.reading import read_channels, stored_writes
from statehouse.integrations.langgraph.records import (
    CHECKPOINTS,
    LostValueError,
    Place,
    RawCodec,
    quoted,
    unpack_records,
)
from statehouse.integrations.langgraph.thread_ids import check_thread_id

if TYPE_CHECKING:
    from statehouse.integrations.clients import Plan
    from statehouse.integrations.importers.counts import Counts
    from statehouse.integrations.importers.langgraph_tables import SaverTables
    from statehouse.integrations.langgraph.reading import StoredWrite

_CODEC: Final = RawCodec()


def copy_thread(client: Any, source: SaverTables, thread: str, counts: Counts) -> Plan[None]:
    """Copies what Statehouse lacks of a thread, unless the thread was continued there."""
    yield from check_thread_id(client, thread)
    ids = [(Place(thread, ns), name) for ns, name in source.checkpoint_ids(thread)]
    copier = _ThreadCopier(client, source, (yield from _was_continued(client, source, thread, ids)))
    skipped = 0
    for place, checkpoint_id in ids:
        try:
            skipped += not (yield from copier.copy(place, checkpoint_id, counts))
        except (ValueError, LostValueError) as error:
            counts.refused.append(f"thread {thread}: checkpoint {checkpoint_id}: {error}")
    if skipped:
        counts.refused.append(
            f"thread {thread}: it was continued in Statehouse, so {skipped} checkpoints were not"
            " copied"
        )


def _was_continued(
    client: Any, source: SaverTables, thread: str, ids: list[tuple[Place, str]]
) -> Plan[bool]:
    """Whether Statehouse has checkpoints, or writes after its newest, that the source lacks."""
    keys = yield client.list_keys(thread, prefix=CHECKPOINTS)
    stored = [Place.of_checkpoint(thread, key) for key in keys]
    if not set(ids).issuperset(stored):
        return True
    for place, newest_id in dict(stored).items():
        writes = yield from _stored_writes(client, place, newest_id)
        if _positions(writes) - _positions(source.writes(place, newest_id)):
            return True
    return False


class _ThreadCopier:
    """Copies the checkpoints of one thread, oldest first."""

    def __init__(self, client: Any, source: SaverTables, is_continued: bool) -> None:
        self._client = client
        self._source = source
        self._is_continued = is_continued
        self._written: dict[Place, writing.Written] = {}

    def copy(self, place: Place, checkpoint_id: str, counts: Counts) -> Plan[bool]:
        """Copies a checkpoint and its writes; returns False if the thread may not be written.

        Raises:
            ValueError: The source is corrupt, exceeds a limit, or differs from its copy.
        """
        checkpoint = self._source.checkpoint(place, checkpoint_id)
        writes = self._source.writes(place, checkpoint_id)
        is_missing = checkpoint is not None and not (yield from self._is_stored(place, checkpoint))
        stored = yield from _stored_writes(self._client, place, checkpoint_id)
        if self._is_continued:
            # Resuming a thread replaces its interrupts and errors, so only positions are compared.
            is_complete = not is_missing and _positions(writes) <= _positions(stored)
            counts.present += is_complete and checkpoint is not None
            return is_complete
        if checkpoint is not None and is_missing:
            yield from self._put(place, checkpoint)
        if stored != writes:
            yield from self._put_writes(place, checkpoint_id, writes)
        if checkpoint is not None:
            counts.new += is_missing or stored != writes
            counts.present += not is_missing and stored == writes
        return True

    def _is_stored(self, place: Place, checkpoint: writing.Checkpoint) -> Plan[bool]:
        """Whether Statehouse has the checkpoint; ValueError if it has it with other content."""
        key = place.checkpoint(checkpoint.content["id"])
        record = yield self._client.get_state(place.thread, key)
        if not record.exists:
            return False
        rows = yield self._client.scan_prefix(place.thread, place.channels, at=record.commit_ts)
        channels = read_channels(_CODEC, place, record, rows)
        values = {name: value for name, (_, value) in channels.items()}
        is_equal = record.value | {"values": {}} == checkpoint.record(_CODEC, {})
        if not is_equal or values != checkpoint.content["channel_values"]:
            advice = "; to replace it, delete the thread there and import again"
            raise ValueError(
                f"Statehouse has it with different bytes{'' if self._is_continued else advice}"
            )
        return True

    def _put(self, place: Place, checkpoint: writing.Checkpoint) -> Plan[None]:
        # `delete_for_runs` finds checkpoints by the run id of their commits.
        begin = partial(self._begin, run_id=str(checkpoint.metadata.get("run_id") or ""))
        while True:
            written = self._written.pop(place, None)
            with suppress(ConflictError):
                _, self._written[place] = yield from writing.put(
                    self._client, _CODEC, begin, place, written, checkpoint
                )
                break
        if not (yield from self._is_stored(place, checkpoint)):
            raise ValueError("it was deleted during the import")

    def _put_writes(
        self, place: Place, checkpoint_id: str, writes: list[StoredWrite]
    ) -> Plan[None]:
        for (path, task), group in groupby(writes, key=lambda write: (write.path, write.task)):
            stem = f"{place.writes(checkpoint_id)}{quoted(task)}/"
            numbered = [(write.idx, write.channel, write.value) for write in group]
            yield from writing.put_writes(_CODEC, self._begin, place.thread, stem, numbered, path)
        if (yield from _stored_writes(self._client, place, checkpoint_id)) != writes:
            raise ValueError("Statehouse has different pending writes for it")

    def _begin(self, **metadata: Any) -> Any:
        return self._client.begin_transaction(actor="langgraph", reason="import", **metadata)


def _stored_writes(client: Any, place: Place, checkpoint_id: str) -> Plan[list[StoredWrite]]:
    rows = yield client.scan_prefix(place.thread, place.writes(checkpoint_id))
    return sorted(stored_writes(unpack_records(place.thread, rows)[0]))


def _positions(writes: list[StoredWrite]) -> set[tuple[str, int]]:
    return {(write.task, write.idx) for write in writes}
