"""Keeps lists of messages as logs: each message is stored once, and checkpoints point into them.

The record of a transcript says how many entries it has and where it forked from another one. Behind
it lie the entries, those of one put together, by the number of the first.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from langgraph.checkpoint.base import TranscriptConflictError
from langgraph.checkpoint.serde.types import (
    _Transcript,
    _TranscriptEntry,
    _TranscriptRef,
    _TranscriptWrite,
)

from statehouse import Get, Scan
from statehouse.integrations.langgraph.chunks import told_keys
from statehouse.integrations.langgraph.reading import read_channels
from statehouse.integrations.langgraph.records import LostValueError, unpack_records

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from statehouse import StateResult
    from statehouse.integrations.clients import Plan
    from statehouse.integrations.langgraph.records import Codec, Packed, Place


@dataclass(frozen=True, slots=True)
class Growth:
    """What one put writes to a transcript, unless its record has another version by then."""

    key: str
    version: int
    record: dict[str, Any]
    entries: Packed | None


def prepare(
    client: Any, codec: Codec, place: Place, parent_id: str | None, checkpoint: Any, changed: Any
) -> Plan[tuple[dict[str, Any], list[Growth]]]:
    """The values to store, with pointers in place of transcripts, and how these grow.

    changed: the channels with a new version. Raises ValueError for what does not continue the
    parent's transcripts, TranscriptConflictError if another branch has put other entries there.
    """
    values = checkpoint["channel_values"]
    writes = {
        name: _write_of(value)
        for name, value in values.items()
        if isinstance(value, _TranscriptWrite | _TranscriptRef)
    }
    if not writes:
        return values, []
    refs = {name: _TranscriptRef(one.transcript_id, one.head) for name, one in writes.items()}
    ids = {one.transcript_id for one in writes.values()}
    if len(ids) < len(writes):
        raise ValueError("two channels write the same transcript")
    ids |= {one.parent_transcript_id for one in writes.values()} - {None}
    keys = {transcript_id: place.transcript(transcript_id) for transcript_id in ids}
    this, parent = place.checkpoint(checkpoint["id"]), place.checkpoint(parent_id or "-")
    records = yield client.get_many(place.thread, [*keys.values(), this, parent])
    if records[this].exists:
        yield from _check_repeated(client, codec, place, records[this], writes)
        return values | refs, []
    stored = yield from _refs(client, codec, place, records[parent], writes)
    heads = {ref.transcript_id: ref.head for ref in stored.values()}
    logs = {transcript_id: records[key].value for transcript_id, key in keys.items()}
    growths = []
    for name, write in writes.items():
        record = _grown(write, name in changed, logs, heads)
        if record is not None:
            key = keys[write.transcript_id]
            entries = _pack(codec, key, write.entries)
            growths.append(Growth(key, records[key].version, record, entries))
    return values | refs, growths


def read(client: Any, codec: Codec, place: Place, ref: Any) -> Plan[Any]:
    """The transcript up to a pointer, with the entries it has from those it forked from."""
    entries: list[Any] = []
    has_later, was_stored = None, False
    transcript_id, head = ref.transcript_id, ref.head
    while transcript_id is not None:
        key = place.transcript(transcript_id)
        log, rows = yield client.read(Get(place.thread, key), Scan(place.thread, f"{key}/"))
        record = log.value or {"fork": None, "last": 0}
        if has_later is None:
            has_later = record["last"] > ref.head
            was_stored = record["last"] >= ref.head if log.exists else log.version > 0
        for packed in unpack_records(place.thread, rows)[0]:
            first = int(packed.key.rpartition("/")[2])
            if first <= head:
                pairs = zip(packed.about["ids"], codec.unpack(packed), strict=True)
                numbered = enumerate(pairs, first)
                entries += [_TranscriptEntry(n, *pair) for n, pair in numbered if n <= head]
        fork = record["fork"]
        transcript_id, head = (fork[0], min(head, fork[1])) if fork else (None, 0)
    if len(entries) != ref.head:
        raise (LostValueError if was_stored else ValueError)(
            f"transcript {ref.transcript_id} of thread {place.thread} has {len(entries)} entries up"
            f" to {ref.head}"
        )
    return _Transcript(ref.transcript_id, sorted(entries, key=lambda one: one.seq), has_later)


def pointers(values: Iterable[Any]) -> list[Any]:
    """The channel values that point to transcripts."""
    return [value for value in values if isinstance(value, _TranscriptRef)]


def unreachable_entries(place: Place, refs: Iterable[Any], rows: Iterable[Any]) -> set[str]:
    """The keys of entries, and of their parts, to which none of the pointers leads.

    Args:
        place: The graph that the pointers belong to.
        refs: The pointers of all its checkpoints.
        rows: Rows of the thread that include all its transcripts.
    """
    values = {row.key: row.value for row in rows if row.key.startswith(place.transcript(""))}
    heads: dict[str, int] = {}
    for ref in refs:
        pointer: tuple[str, int] | None = (ref.transcript_id, ref.head)
        while pointer is not None:
            key, head = place.transcript(pointer[0]), pointer[1]
            heads[key] = max(head, heads.get(key, 0))
            fork = values[key]["fork"] if key in values else None
            pointer = (fork[0], min(head, fork[1])) if fork else None
    unreachable = set()
    for key, value in values.items():
        log, _, entry = key.rpartition("/")
        if isinstance(value, bytes) and int(entry.partition(".")[0]) > heads.get(log, 0):
            unreachable.add(key)
    return unreachable


def _write_of(value: Any) -> Any:
    """A pointer that is carried on is a write without entries."""
    if isinstance(value, _TranscriptRef):
        return _TranscriptWrite(value.transcript_id, value.head, value.head)
    if any(not (isinstance(entry.message_id, str) and entry.message_id) for entry in value.entries):
        raise ValueError(f"transcript {value.transcript_id}: each entry needs a message_id")
    return value


def _grown(
    write: Any, is_changed: bool, logs: Mapping[str, Any], heads: Mapping[str, int]
) -> dict[str, Any] | None:
    """The record of a transcript after a write; None if its channel only carries a pointer on."""
    log, name = logs[write.transcript_id], f"transcript {write.transcript_id}"
    fork = [write.parent_transcript_id, write.fork_seq]
    if fork.count(None) == 1:
        raise ValueError(f"{name}: a fork needs both a parent and its fork_seq")
    if None not in fork and log is not None and fork != log["fork"]:
        raise ValueError(f"{name} forked from {log['fork']}, not from {fork}")
    if not is_changed:
        if write.entries or log is None or not 0 <= write.base == write.head <= log["last"]:
            raise ValueError(
                f"{name}: a channel without a new version must point to stored entries"
            )
        return None
    if log is None:
        if None not in fork:
            _check_origin(name, fork, logs, heads)
        base = fork[1] or 0
        log = {"fork": None if None in fork else fork, "last": base}
    else:
        base = heads.get(write.transcript_id)
    if write.base != base:
        raise ValueError(f"{name}: the write begins at {write.base}, the parent ends at {base}")
    if [entry.seq for entry in write.entries] != list(range(write.base + 1, write.head + 1)):
        raise ValueError(f"{name}: the entries are not {write.base + 1} to {write.head}")
    if write.entries and log["last"] > write.base:
        raise TranscriptConflictError(f"{name} already has an entry {write.base + 1}")
    return {"fork": log["fork"], "last": max(log["last"], write.head)}


def _check_origin(
    name: str, fork: list[Any], logs: Mapping[str, Any], heads: Mapping[str, int]
) -> None:
    origin, seq = logs[fork[0]], fork[1]
    if origin is None or not 0 <= seq <= min(origin["last"], heads.get(fork[0], -1)):
        raise ValueError(
            f"{name}: the parent checkpoint has no entry {seq} of {fork[0]} to fork at"
        )


def _check_repeated(
    client: Any, codec: Codec, place: Place, record: StateResult, writes: Mapping[str, Any]
) -> Plan[None]:
    """A checkpoint that is put again must say the same."""
    refs = yield from _refs(client, codec, place, record, writes)
    for name, write in writes.items():
        ref = _TranscriptRef(write.transcript_id, write.head)
        if refs.get(name) != ref:
            raise ValueError(f"the checkpoint was put before with another transcript in {name}")
        if write.entries:
            transcript = yield from read(client, codec, place, ref)
            stored = {entry.seq: entry.message_id for entry in transcript.entries}
            if any(stored.get(entry.seq) != entry.message_id for entry in write.entries):
                raise TranscriptConflictError(
                    f"the checkpoint was put before with other entries in {name}"
                )


def _refs(
    client: Any, codec: Codec, place: Place, record: Any, names: Mapping[str, Any]
) -> Plan[dict[str, Any]]:
    """The pointers to transcripts that the channels held at a checkpoint."""
    if not record.exists:
        return {}
    told = record.value["values"]
    there = [name for name in names if name in told]
    keys = [key for name in there for key in told_keys(place.channel(name), told[name])]
    rows = yield client.get_many(place.thread, keys, at=record.commit_ts)
    channels = read_channels(codec, place, record, rows.values(), there)
    return {
        name: value for name, (_, value) in channels.items() if isinstance(value, _TranscriptRef)
    }


def _pack(codec: Codec, key: str, entries: Any) -> Packed | None:
    if not entries:
        return None
    values, ids = [one.value for one in entries], [one.message_id for one in entries]
    return codec.pack(f"{key}/{entries[0].seq:010}", values, ids=ids)
