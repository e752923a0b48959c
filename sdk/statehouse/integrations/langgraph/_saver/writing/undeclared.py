"""Keeps the state that a graph does not declare, as in a rolling deployment or a shared thread.

LangGraph then passes the channel's version without its value. PostgresSaver stores values by
version, so it still has the value; here the checkpoint must take it from its parent.

A graph may also declare a delta channel as a plain one. LangGraph then passes a value for it: an
empty default, or in recent versions what it has rebuilt. PostgresSaver ignores that value, because
its version is not new.

In the other direction, a graph that has a plain channel as a delta channel passes no value for it.
Until that channel is written, PostgresSaver still has its value for a release that is reverted, and
LangGraph 1.2.0 would not rebuild it. So that value is taken from the parent too.
"""

from contextlib import suppress
from dataclasses import replace
from typing import Any

from statehouse.errors import LostValueError
from statehouse.integrations.langgraph._format.chunks import is_delta_snapshot
from statehouse.integrations.langgraph._format.layout import Serialized, without_value
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint, value_versions
from statehouse.integrations.langgraph._saver.loading.reader import load_channel
from statehouse.integrations.langgraph._saver.parent import Parent
from statehouse.integrations.langgraph._saver.records import Codec, RawCodec


async def without_unwritten(parent: Parent, new: Checkpoint) -> Checkpoint:
    """Leave out each value that the parent lacks although its version is the same.

    No step wrote it, because a write changes the version. It would hide the history of a delta
    channel, and a plain channel gets it again at each load.
    """
    values, versions = new.values, new.versions
    names = [name for name, value in values.items() if not _is_always_stored(value)]
    unchanged = {
        (name, versions[name]) for name in versions.keys() & names if name not in new.changed
    }
    if parent.state is not None:
        unchanged -= parent.state.value_versions
    if not unchanged or (record := await parent.record()) is None:
        return new
    before = record.value.get("channel_versions", {})
    lacking = without_value(before, record.value["values"])
    unwritten = {name for name, version in unchanged if name in lacking and before[name] == version}
    return new.with_values({name: value for name, value in values.items() if name not in unwritten})


def _is_always_stored(value: Any) -> bool:
    # PostgresSaver stores these with the checkpoint itself, whatever their version.
    is_primitive = value is None or isinstance(value, str | int | float)
    return is_primitive or _is_named_tuple(value)


def _is_named_tuple(value: Any) -> bool:
    # Snapshots, transcripts and values that are already serialized are named tuples.
    return isinstance(value, tuple) and hasattr(value, "_fields")


async def carry_over(parent: Parent, codec: Codec, new: Checkpoint) -> Checkpoint:
    """Add the parent's values that a checkpoint lacks although their versions are unchanged.

    They stay serialized, because this program may lack their classes. If the parent is cached,
    nothing is read unless there is such a value. If not, those of `Checkpoint.kept` are taken too.
    """
    # Unlisted delta channels are only inferred, which is no reason to drop a value.
    values, deltas, state = new.values, new.deltas - new.unlisted_deltas, parent.state
    missing = {(name, version) for name, version in new.versions.items() if name not in values}
    if state is None:
        missing |= new.kept
    else:
        # Snapshots can be large, so do not read one that its first bytes already give away.
        snapshots = {
            name
            for name, (_, layout) in state.channels.items()
            if name in deltas and is_delta_snapshot(layout.kind, layout.header)
        }
        missing &= state.value_versions
        missing = {(name, version) for name, version in missing if name not in snapshots}
    if not missing:
        return new
    stored, read_at = await _values_of(parent, missing)
    carried = {
        name: value
        for name, value in stored.items()
        if name not in deltas or _is_plain_value(codec, value)
    }
    return replace(new.with_values(values | carried), carried_at=read_at) if carried else new


async def _values_of(
    parent: Parent, wanted: set[tuple[str, Any]]
) -> tuple[dict[str, Serialized], int]:
    """Return the parent's values with these names and versions. Reads only if one is not cached.

    Also returns a commit_ts before they were read, or 0 if they were all cached.
    """
    if (state := parent.state) is not None:
        cached = {name: state.channels[name][1].cached_value() for name, _ in sorted(wanted)}
        values = {name: value for name, value in cached.items() if value is not None}
        if len(values) == len(wanted):
            return values, 0
    if (record := await parent.record()) is None:
        return {}, 0
    values = {}
    for name, _ in sorted(wanted & value_versions(record.value)):
        with suppress(LostValueError):  # It was erased after the run had loaded it.
            values[name] = await load_channel(parent.client, RawCodec(), parent.graph, record, name)
    return values, record.served_at


def _is_plain_value(codec: Codec, value: Serialized) -> bool:
    """Return whether a delta channel's value is from when it was a plain one, and no snapshot."""
    if is_delta_snapshot(*value):
        return False
    try:
        return not _is_named_tuple(codec.loads(*value))  # An encrypted snapshot shows only now.
    except Exception:  # The application's classes and ciphers can raise anything.
        return False
