"""A checkpoint before it is stored, and what the saver remembers of it afterwards."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Self

from msgspec import Struct, field, structs

from statehouse._toolkit.batching import to_bytes
from statehouse.integrations.langgraph._format.chunks import Layout
from statehouse.integrations.langgraph._format.layout import (
    BRANCH,
    DELTA_COUNTERS,
    JOIN,
    LARGE_METADATA,
    RESTORED_SEEDS,
    SENDS,
    GraphKeys,
    delta_channels,
    with_inherited,
    without_value,
)
from statehouse.integrations.langgraph._saver import message_lists
from statehouse.integrations.langgraph._saver.cached_rows import Rows
from statehouse.integrations.langgraph._saver.records import Codec

StoredChannels = dict[str, tuple[bytes | None, Layout]]
"""For each channel, the `Codec.plaintext_digest` of its value, and how the value is stored."""

METADATA_BYTES_MAX: Final = 250_000
_LANGGRAPH_METADATA_FIELDS: Final = ("source", "step", "parents", "run_id", DELTA_COUNTERS)
"""LangGraph's own fields, which the saver reads from the record."""


class GraphState(Struct, frozen=True):
    """What is stored for a graph as of its latest checkpoint."""

    checkpoint_id: str
    version: int
    """The version of the key `GraphKeys.newest`, which changes with every checkpoint."""
    current_at: int
    """A commit_ts at which this was the state. Versions alone repeat if a thread is replaced."""
    channels: StoredChannels
    """Includes the last snapshot of each delta channel, which an ancestor may have stored."""
    orphaned: tuple[str, ...] = ()
    """Keys that the latest checkpoint does not reference. Older ones read them from history."""
    rows: Rows = field(default_factory=dict)
    """The checkpoint's record and some or all of the graph's chunks. May be empty."""
    messages: Mapping[str, message_lists.Known] = field(default_factory=dict)
    """The known messages of each channel."""
    value_versions: frozenset[tuple[str, Any]] = frozenset()
    """The name and LangGraph's version of each channel that the checkpoint has a value of."""
    cluster_id: str = ""
    """Where `version` and `current_at` apply. A restored cluster has a new id, and reuses both."""
    delta_versions: Mapping[str, Any] = field(default_factory=dict)
    """LangGraph's version of each delta channel that the checkpoint lists, or None."""

    def without_contents(self) -> Self:
        """Return only what the next checkpoint needs in order to reuse the stored chunks."""
        channels = {
            name: (digest, layout.without_data())
            for name, (digest, layout) in self.channels.items()
        }
        return structs.replace(self, channels=channels, rows={}, messages={})


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A checkpoint to store. `changed` contains the channels that have a new version."""

    content: Any
    metadata: dict[str, Any]
    parent_id: str | None
    changed: Any
    unlisted_deltas: frozenset[str] = frozenset()
    """Channels that its metadata leaves out, but that a reader may rebuild; see `rebuilt.py`."""
    carried_at: int = 0
    """If values were read from the parent and carried over: a commit_ts before that read."""
    kept: frozenset[tuple[str, Any]] = frozenset()
    """The channels, with their versions, that keep the parent's value; see `next_step.py`."""

    @property
    def id(self) -> str:
        """The checkpoint's id."""
        checkpoint_id: str = self.content["id"]
        return checkpoint_id

    @property
    def values(self) -> dict[str, Any]:
        """The value of each channel that has one."""
        values: dict[str, Any] = self.content["channel_values"]
        return values

    @property
    def deltas(self) -> set[str]:
        """The channels that LangGraph rebuilds from an earlier value and the writes since."""
        return {*delta_channels(self.metadata), *self.unlisted_deltas}

    @property
    def versions(self) -> Mapping[str, Any]:
        """LangGraph's version of each channel."""
        versions: Mapping[str, Any] = self.content.get("channel_versions", {})
        return versions

    @property
    def is_fork(self) -> bool:
        """Whether it repeats the state of another checkpoint."""
        return self.metadata.get("source") == "fork"

    @property
    def without_value(self) -> set[str]:
        """The application's channels that have a version and no value."""
        return without_value(self.versions, self.values)

    def writes(self, channel: str) -> bool:
        """Return whether a channel counts as written, so that it is encrypted with the current key.

        An update that retires a key cannot name the internal channels, so it writes them all.
        """
        is_internal = channel in (LARGE_METADATA, SENDS) or channel.startswith((BRANCH, JOIN))
        return channel in self.changed or (is_internal and self.metadata.get("source") == "update")

    def with_values(self, values: dict[str, Any]) -> Self:
        """Return the checkpoint with other values."""
        return replace(self, content=self.content | {"channel_values": values})

    def inheriting(self, channels: set[str]) -> Self:
        """List those of these channels that have no value, so that nobody has to infer them."""
        inherited = channels.difference(self.values, delta_channels(self.metadata))
        if not inherited:
            return self
        return replace(self, metadata=with_inherited(self.metadata, inherited))

    def with_small_metadata(self, codec: Codec) -> Self:
        """Move large metadata fields to a channel, so that unchanged ones are stored only once."""
        if len(to_bytes(codec.plain(self.metadata))) <= METADATA_BYTES_MAX:
            return self
        small = {
            name: field
            for name, field in self.metadata.items()
            if name in _LANGGRAPH_METADATA_FIELDS
        }
        large = {name: field for name, field in self.metadata.items() if name not in small}
        return replace(self.with_values(self.values | {LARGE_METADATA: large}), metadata=small)

    def record(self, plain_metadata: dict[str, Any], channels: StoredChannels) -> dict[str, Any]:
        """Build the checkpoint's record: everything except the channel values."""
        record = dict(self.content)
        for name in ("channel_values", RESTORED_SEEDS):
            record.pop(name, None)
        values = {name: layout.descriptor().to_json() for name, (_, layout) in channels.items()}
        fields = {"parent": self.parent_id, "metadata": plain_metadata}
        return record | {"values": values} | fields


def value_versions(record: Mapping[str, Any]) -> frozenset[tuple[str, Any]]:
    """Return `GraphState.value_versions`, given a checkpoint's record."""
    versions = record.get("channel_versions", {})
    return frozenset((name, versions[name]) for name in record["values"] if name in versions)


def delta_versions(record: Mapping[str, Any], metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return `GraphState.delta_versions`, given a checkpoint's record and its stored metadata."""
    versions = record.get("channel_versions", {})
    return {name: versions.get(name) for name in delta_channels(metadata)}


def keys_of(graph: GraphKeys, channels: StoredChannels) -> set[str]:
    """Return the keys that store these channels."""
    return {
        key for name, (_, layout) in channels.items() for key in layout.keys(graph.channel(name))
    }
