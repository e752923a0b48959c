"""Finds checkpoints, and reads them with the values their channels had."""

from __future__ import annotations

import json
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import unquote

from langgraph.checkpoint.base import CheckpointTuple, get_checkpoint_id, writes_sort_key

from statehouse import Get, Scan, TrimmedError
from statehouse.integrations.batching import batches
from statehouse.integrations.langgraph.chunks import PIECE_BYTES_MAX, joined, told_keys
from statehouse.integrations.langgraph.records import (
    CHECKPOINTS,
    WHOLE_CHECKPOINT,
    LostValueError,
    Place,
    Serialized,
    delta_channels,
    quoted,
    unpack_records,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from statehouse.integrations.clients import Plan
    from statehouse.integrations.langgraph.chunks import Value
    from statehouse.integrations.langgraph.records import Codec, Packed

Write = tuple[str, str, Any]
"""Task id, channel and value."""


class StoredWrite(NamedTuple):
    """A pending write with its position: `idx` is negative for errors and interrupts."""

    path: str
    task: str
    idx: int
    channel: str
    value: Serialized


class Ancestors(NamedTuple):
    """The result of a walk from a checkpoint towards the root."""

    records: list[Any]
    """The parent first."""
    seeds: dict[str, Any]
    """For each channel, the nearest record that has a value of it."""
    is_broken: bool
    """Whether the walk ended at a checkpoint that was deleted or erased."""


ANCESTORS_AT_ONCE: Final = 100

LOAD_BYTES_MAX: Final = 100_000_000
"""Of the values that one call loads, if each piece of them were as large as it may be."""

Found = tuple[Place, Any]
"""A checkpoint's place and record."""

Channels = dict[str, tuple["Value", Any]]
"""The values of channels, each with how it is stored."""


def read_channels(
    codec: Codec, place: Place, record: Any, rows: Iterable[Any], names: Any = None
) -> Channels:
    """The values of a checkpoint's channels from the rows that they had at its commit."""
    parts = {row.key: row.value for row in rows if row.exists}
    channels = {}
    for name, told in record.value["values"].items():
        if names is not None and name not in names:
            continue
        keys = told_keys(place.channel(name), told)
        if any(key not in parts for key in keys):
            raise _lost(place, record, f"channel {name}")
        value, data = joined(told, keys, [parts[key] for key in keys])
        channels[name] = value, codec.loads(value.kind, data)
    return channels


def load_channel(client: Any, codec: Codec, place: Place, record: Any, name: str) -> Plan[Any]:
    """The value of one stored channel of a checkpoint; LostValueError if it is no longer kept."""
    try:
        rows = yield client.scan_prefix(
            place.thread, f"{place.channel(name)}/", at=record.commit_ts
        )
    except TrimmedError as error:
        raise _lost(place, record, f"channel {name}") from error
    return read_channels(codec, place, record, rows, [name])[name][1]


def load(client: Any, codec: Codec, place: Place, record: Any) -> Plan[CheckpointTuple]:
    """The checkpoint of a record; LostValueError if a value of it is no longer kept."""
    try:
        channels, writes = yield client.read(*_scans(place, record))
    except TrimmedError as error:
        raise _lost(place, record, "a value") from error
    return _loaded(codec, place, record, channels, writes)


def load_first(
    client: Any, codec: Codec, found: list[Found]
) -> Plan[tuple[Iterator[CheckpointTuple], list[Found]]]:
    """The first of these checkpoints, as many as one call may read, and what is left to be read.

    Each is deserialized when its turn comes. Those of which a value is no longer kept are left out.
    """
    some = next(batches(found, _bytes_max, operations=2, bytes_max=LOAD_BYTES_MAX))
    while True:
        try:
            answers = yield client.read(*chain.from_iterable(_scans(*one) for one in some))
            break
        except TrimmedError:
            if len(some) == 1:
                # Whatever came before it there is trimmed, too.
                return iter(()), [one for one in found if one[0] != some[0][0]]
            some = some[: len(some) // 2]
    return _kept(codec, some, answers), found[len(some) :]


def _scans(place: Place, record: Any) -> tuple[Scan, Scan]:
    """What reads the values of a checkpoint, and the writes after it."""
    return (
        Scan(place.thread, place.channels, at=record.commit_ts),
        Scan(place.thread, place.writes(record.value["id"])),
    )


def _kept(codec: Codec, found: list[Found], answers: list[Any]) -> Iterator[CheckpointTuple]:
    for one, channels, writes in zip(found, answers[::2], answers[1::2], strict=True):
        try:
            checkpoint = _loaded(codec, *one, channels, writes)
        except LostValueError:
            continue
        yield checkpoint


def _loaded(codec: Codec, place: Place, record: Any, channels: Any, writes: Any) -> CheckpointTuple:
    values = read_channels(codec, place, record, channels)
    return checkpoint_of(codec, place, record, values, ordered_writes(codec, place, writes)[0])


def _bytes_max(found: Found) -> int:
    """More than the values of a checkpoint can have."""
    counts = (count for told in found[1].value["values"].values() for _, count in told[2])
    return (1 + sum(counts)) * PIECE_BYTES_MAX


def _lost(place: Place, record: Any, what: str) -> LostValueError:
    return LostValueError(
        f"thread {place.thread}: {what} of checkpoint {record.value['id']} is no longer kept;"
        " continue from another checkpoint"
    )


def checkpoint_of(
    codec: Codec, place: Place, record: Any, channels: Channels, writes: list[Write]
) -> CheckpointTuple:
    """A checkpoint as LangGraph takes it."""
    content = dict(record.value)
    del content["values"]
    parent_id, metadata = content.pop("parent"), content.pop("metadata")
    values = {name: value for name, (_, value) in channels.items()}
    return CheckpointTuple(
        place.config(content["id"]),
        values.get(WHOLE_CHECKPOINT) or {**content, "channel_values": values},
        codec.metadata(metadata),
        place.config(parent_id) if parent_id else None,
        writes,
    )


def ordered_writes(
    codec: Codec, place: Place, rows: Iterable[Any]
) -> tuple[list[Write], list[str]]:
    """What tasks wrote after a checkpoint, in LangGraph's order, and keys that nothing names."""
    packed, unnamed = unpack_records(place.thread, rows)
    writes = sorted(
        stored_writes(packed), key=lambda write: writes_sort_key(write.path, write.task, write.idx)
    )
    return [(write.task, write.channel, codec.loads(*write.value)) for write in writes], unnamed


def stored_writes(records: Iterable[Packed]) -> list[StoredWrite]:
    """The pending writes in the records of one checkpoint, still serialized."""
    writes: dict[tuple[str, int], StoredWrite] = {}
    for record in records:
        task, number = record.key.rsplit("/", 2)[1:]
        for idx, channel, kind, data in _written(record, number):
            value = Serialized(kind, data)
            write = StoredWrite(record.about["path"], unquote(task), idx, channel, value)
            # Of one that is stored twice, the first counts.
            writes.setdefault((task, idx), write)
    return list(writes.values())


def _written(packed: Packed, number: str) -> Iterator[tuple[int, str, str, bytes]]:
    """The writes of a record: number, channel, kind and bytes."""
    if not number.startswith("+"):
        yield int(number), packed.about["channel"], packed.about["kind"], packed.data
        return
    index, _, data = packed.data.partition(b"\n")
    at = 0
    for one, channel, kind, size_bytes in json.loads(index):
        yield one, channel, kind, data[at : at + size_bytes]
        at += size_bytes


def ancestors(
    client: Any, codec: Codec, place: Place, record: Any, channels: Iterable[str]
) -> Plan[Ancestors]:
    """Walks a checkpoint's parents until each channel has a value, or a cycle closes."""
    found: list[Any] = []
    seeds, near, left = dict[str, Any](), dict[str, Any](), set(channels)
    visited = {record.value["id"]}
    while left and record.value["parent"] and record.value["parent"] not in visited:
        visited.add(record.value["parent"])
        key = place.checkpoint(record.value["parent"])
        if key not in near:
            # Later ids are higher, so most of those before it lie right below.
            below = Scan(place.thread, place.checkpoints, ANCESTORS_AT_ONCE, True, after=key)
            parent, others = yield client.read(Get(place.thread, key), below)
            near = {row.key: row for row in (parent, *others) if row.exists}
        if key not in near:
            return Ancestors(found, seeds, is_broken=True)
        record = near[key]
        found.append(record)
        stored = record.value["values"]
        if WHOLE_CHECKPOINT in stored:
            stored = yield from _whole_values(client, codec, place, record)
        seeds |= dict.fromkeys(left.intersection(stored), record)
        left.difference_update(stored)
    return Ancestors(found, seeds, is_broken=False)


def _whole_values(client: Any, codec: Codec, place: Place, record: Any) -> Plan[Any]:
    """The channel values of a checkpoint that is stored as a single value."""
    whole = yield from load_channel(client, codec, place, record, WHOLE_CHECKPOINT)
    return whole["channel_values"]


def _seed(client: Any, codec: Codec, place: Place, record: Any, name: str) -> Plan[Any]:
    if WHOLE_CHECKPOINT in record.value["values"]:
        return (yield from _whole_values(client, codec, place, record))[name]
    return (yield from load_channel(client, codec, place, record, name))


def delta_history(client: Any, codec: Codec, config: Any, channels: Iterable[str]) -> Plan[Any]:
    """What LangGraph rebuilds each `DeltaChannel` from: its last value, and the writes since.

    LangGraph's own way reads every checkpoint in between by itself, and as a whole.
    """
    place, checkpoint_id = Place.of(config), get_checkpoint_id(config)
    history: dict[str, dict[str, Any]] = {name: {"writes": []} for name in channels}
    if checkpoint_id:
        target = yield client.get_state(place.thread, place.checkpoint(checkpoint_id))
        targets = [target] if target.exists else []
    else:
        targets = yield client.scan_prefix(place.thread, place.checkpoints, limit=1, reverse=True)
    if not (targets and history):
        return history
    target, left = targets[0], set(history)
    records, seeds, is_broken = yield from ancestors(client, codec, place, target, history)
    deltas = set(delta_channels(codec.metadata(target.value["metadata"])))
    if is_broken and (incomplete := (left & deltas) - seeds.keys()):
        raise _lost(place, target, f"the history of channel {min(incomplete)}")
    for start in range(0, len(records), ANCESTORS_AT_ONCE):
        some = records[start : start + ANCESTORS_AT_ONCE]
        scans = [Scan(place.thread, place.writes(one.value["id"])) for one in some]
        for record, rows in zip(some, (yield client.read(*scans)), strict=True):
            for write in reversed(ordered_writes(codec, place, rows)[0]):
                if write[1] in left:
                    history[write[1]]["writes"].insert(0, write)
            for name in [name for name, seed in seeds.items() if seed is record]:
                history[name]["seed"] = yield from _seed(client, codec, place, record, name)
                left.discard(name)
    return history


def find(
    client: Any, codec: Codec, config: Any, filter: Any, before: Any, limit: int | None
) -> Plan[list[Found]]:
    """All matching checkpoints, the newest first."""
    names = config["configurable"] if config else {}
    ns, only = names.get("checkpoint_ns"), names.get("checkpoint_id")
    until = get_checkpoint_id(before) if before else None
    # Only what names no thread asks for all: an empty name does not.
    threads = None if (thread_id := names.get("thread_id")) is None else [str(thread_id)]
    found = []
    for thread in (yield client.list_agents(live=True)) if threads is None else threads:
        prefix, page = CHECKPOINTS, dict[str, Any]()
        if ns is not None:
            prefix = Place(thread, ns).checkpoints
            page["after"] = f"{prefix}{quoted(until)}" if until else ""
            page["limit"] = None if filter or only else limit or None
        for record in (yield client.scan_prefix(thread, prefix, reverse=True, **page)):
            place, checkpoint_id = Place.of_checkpoint(thread, record.key)
            if (only and checkpoint_id != only) or (until and checkpoint_id >= until):
                continue
            metadata = codec.metadata(record.value["metadata"]) if filter else {}
            if all(metadata.get(name) == value for name, value in (filter or {}).items()):
                found.append((checkpoint_id, place, record))
    found.sort(key=lambda one: one[0], reverse=True)
    return [(place, record) for _, place, record in found[:limit]]
