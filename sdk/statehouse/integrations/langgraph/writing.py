"""Commits checkpoints and pending writes, each in one transaction.

What is too large for one is written before it, and the last commit names it. If that one never
comes, nothing refers to what was written: the next checkpoint deletes it.
"""

from __future__ import annotations

from dataclasses import dataclass
from secrets import token_hex
from typing import TYPE_CHECKING, Any, Final

from statehouse import ConflictError
from statehouse.integrations.langgraph import transcripts
from statehouse.integrations.langgraph.chunks import cut
from statehouse.integrations.langgraph.records import (
    TOGETHER_BYTES_MAX,
    WRITES,
    Packed,
    Versions,
    as_json,
    delta_channels,
    pack_records,
    write_first,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from statehouse.integrations.clients import Plan
    from statehouse.integrations.langgraph.chunks import Value
    from statehouse.integrations.langgraph.records import Codec, Place

    Begin = Callable[[], Any]

DELETES_MAX: Final = 500
"""In one transaction, which may have 1,024 operations."""


@dataclass(frozen=True, slots=True)
class Written:
    """What a place holds, as of its newest checkpoint."""

    checkpoint_id: str
    version: int
    """Of the key `Place.newest`: while it has this version, nobody has written since."""
    channels: dict[str, tuple[Any, Value]]
    """The version of each channel, and how its value is stored."""
    unnamed: tuple[str, ...] = ()
    """Keys that no checkpoint names, or only older ones: these are read as of their commits."""
    read_at: int = 0
    """Not after the moment when nothing named them."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A checkpoint to store; changed: the channels with a new version."""

    content: Any
    metadata: dict[str, Any]
    parent_id: str | None
    changed: Any
    lost: tuple[str, ...] = ()
    """Channels of a rewritten checkpoint whose values were already erased or trimmed."""

    def record(self, codec: Codec, channels: dict[str, tuple[Any, Value]]) -> dict[str, Any]:
        """What is stored of it beside the values of its channels."""
        record = {name: part for name, part in self.content.items() if name != "channel_values"}
        values = {name: value.told() for name, (_, value) in channels.items()}
        # They name a piece that never exists, so reading them still raises LostValueError.
        values |= {name: ["lost", "", [["-lost", 1]]] for name in self.lost}
        about = {"parent": self.parent_id, "metadata": codec.plain(self.metadata)}
        return record | {"values": values} | about


def put(
    client: Any, codec: Codec, begin: Begin, place: Place, written: Written | None, new: Checkpoint
) -> Plan[tuple[Any, Written]]:
    """Commits a checkpoint; ConflictError if anybody has put another one since `written`.

    Returns the transaction, and what is written then.
    """
    thread, checkpoint_id = place.thread, new.content["id"]
    values, growths = yield from transcripts.prepare(
        client, codec, place, new.parent_id, new.content, new.changed
    )
    channels, pieces = _cut_changed(codec, place, written, new, values)
    entries = [growth.entries for growth in growths if growth.entries]
    records, parts = pack_records(entries, checkpoint_id[-12:])
    if sum(map(len, pieces.values())) > TOGETHER_BYTES_MAX:
        channels, first = _cut_changed(codec, place, written, new, values, f"-{checkpoint_id}")
        pieces, parts = {}, parts | first
    required = yield from write_first(begin, thread, parts)
    tx = begin()
    condition = None if written is None else written.version
    tx.write(thread, place.newest, checkpoint_id, if_version=condition)
    tx.write(thread, place.checkpoint(checkpoint_id), new.record(codec, channels))
    for key, part in (pieces | records).items():
        tx.write(thread, key, part)
    for growth in growths:
        tx.write(thread, growth.key, growth.record, if_version=growth.version)
    # A rule of retention may trim what is deleted, and later checkpoints are made of these.
    known = {} if written is None else written.channels
    kept = {name: known[name] for name in delta_channels(new.metadata) if name in known} | channels
    unnamed = _unnamed(place, written, kept)
    for key in unnamed[:DELETES_MAX]:
        tx.delete(thread, key)
        if written is not None and key.startswith(WRITES):
            # A task may have been about to name them.
            record = key.rsplit(".", 2)[0]
            tx.require(thread, record, unchanged_since=written.read_at)
    _require(tx, thread, required)
    yield tx.commit()
    left, read_at = tuple(unnamed[DELETES_MAX:]), 0 if written is None else written.read_at
    return tx, Written(checkpoint_id, tx.versions[0], kept, left, read_at)


def put_writes(
    codec: Codec, begin: Begin, thread: str, stem: str, writes: Sequence[Any], path: str
) -> Plan[Any]:
    """Commits what a task wrote; returns the transaction, or None if there was nothing.

    stem: what the keys of the task's writes begin with. writes: index, channel and value of each.
    """
    if not writes:
        return None
    packed = _pack_writes(codec, stem, writes, path)
    while True:
        records, parts = pack_records(packed, token_hex(6))
        required = yield from write_first(begin, thread, parts)
        tx = begin()
        for key, value in records.items():
            # Errors and interrupts have numbers below 0 and may change; else the first counts.
            write = tx.write if key.startswith(f"{stem}-") else tx.create
            write(thread, key, value)
        _require(tx, thread, required)
        try:
            yield tx.commit()
        except ConflictError:
            continue  # Another checkpoint was put meanwhile, and deleted what nothing named.
        return tx


def _cut_changed(
    codec: Codec,
    place: Place,
    written: Written | None,
    new: Checkpoint,
    values: dict[str, Any],
    stem: str = "",
) -> tuple[dict[str, tuple[Any, Value]], dict[str, bytes]]:
    """How all channels are stored then, and the pieces to write, by key."""
    versions = new.content["channel_versions"]
    before = {} if written is None else written.channels
    channels, pieces = {}, dict[str, bytes]()
    for name, content in values.items():
        version, known = versions.get(name), before.get(name)
        if known and name not in new.changed and version is not None and known[0] == version:
            channels[name] = known
            continue
        kind, data = codec.serde.dumps_typed(content)
        value, parts = cut(kind, data, known and known[1], stem)
        channels[name] = version, value
        if parts:
            keys = value.keys(place.channel(name))[-len(parts) :]
            pieces |= zip(keys, parts, strict=True)
    return channels, pieces


def keys_of(place: Place, channels: dict[str, tuple[Any, Value]]) -> set[str]:
    """The keys that hold the values of channels."""
    return {key for name, (_, value) in channels.items() for key in value.keys(place.channel(name))}


def _unnamed(
    place: Place, written: Written | None, channels: dict[str, tuple[Any, Value]]
) -> list[str]:
    """The keys that nothing names any more."""
    if written is None:
        return []
    before = keys_of(place, written.channels).union(written.unnamed)
    return sorted(before - keys_of(place, channels))


def _pack_writes(codec: Codec, stem: str, writes: Sequence[Any], path: str) -> list[Packed]:
    """One record for all writes but errors and interrupts, which may change.

    It is named by their number: a task may add to its writes, and then stores all of them again.
    """
    packed, index, parts = [], [], []
    for number, channel, value in writes:
        if number < 0:
            packed.append(codec.pack(f"{stem}{number}", value, channel=channel, path=path))
            continue
        kind, data = codec.serde.dumps_typed(value)
        index.append([number, channel, kind, len(data)])
        parts.append(data)
    if index:
        data = b"".join([as_json(index), b"\n", *parts])
        packed.append(Packed(f"{stem}+{len(index):08}", {"path": path}, data))
    return packed


def _require(tx: Any, thread: str, versions: Versions) -> None:
    for key, version in versions.items():
        tx.require(thread, key, version=version)
