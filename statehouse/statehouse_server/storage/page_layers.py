"""Finds the pages of the pool by their row keys. page_pool.py explains layers and marks."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final, NamedTuple

from statehouse_server.core.keys import (
    agent_key,
    agent_of,
    escaped,
    namespace_key,
    namespace_of,
    terminated,
)
from statehouse_server.core.pages import Page, Scope

_ENTRY_BYTES: Final = 1200
"""The measured memory of an entry with a layer of its own, apart from its page and its keys."""
NAME_BYTES: Final = 120
"""Likewise for each key that it holds, such as a mark."""
_AFTER_ALL: Final = b"\xff"


class Keys(NamedTuple):
    """Which keys a layer has: all of one agent, or some of each agent in a namespace."""

    owner: bytes
    """The key of that agent or namespace."""
    is_across_agents: bool = False
    prefix: bytes = b""
    delimiter: str = ""

    @classmethod
    def of(cls, scope: Scope) -> "Keys":
        if not scope.is_agent_prefix:
            return cls(agent_key(scope.namespace, scope.agent_id))
        prefix = terminated(scope.prefix) if scope.is_whole_key else escaped(scope.prefix)
        return cls(namespace_key(scope.namespace), True, prefix, scope.delimiter)

    def includes(self, row_key: bytes) -> bool:
        """Whether this is such a key, and neither that of an agent nor of a system record."""
        agent = agent_of(row_key)
        name = row_key[len(agent) :]
        is_system_agent = self.is_across_agents and agent[len(self.owner)] == 0
        return name >= b"\x01" and name.startswith(self.prefix) and not is_system_agent


LayerName = tuple[Keys, int | None]
"""With the only commit_ts that a layer of the past serves."""


class Extent(NamedTuple):
    """Where a page is from: the row keys with start < key <= end."""

    start: bytes
    end: bytes
    is_full: bool
    """False if it ended early, with the scope of its read."""
    has_forks: bool

    def overlaps(self, prefix: bytes) -> bool:
        return self.start < prefix + _AFTER_ALL and prefix < self.end


@dataclass(slots=True, eq=False)
class Entry:
    """A page in the pool."""

    layer: LayerName
    extent: Extent
    page: Page
    at: int
    since: int
    """`marks` has every write after this commit_ts."""
    marks: dict[bytes, int] = field(default_factory=dict)
    """For each written key, a commit_ts that is no earlier than its last write."""
    checked_agents: set[bytes] = field(default_factory=set)
    """The agents that have had their whole check, for the sake of a hit in this page."""
    size_bytes: int = 0
    """As the pool has last counted it."""

    def found_at(self, at: int) -> "Found":
        same_through = min(at, self.at)
        # Even at the page's own commit_ts: a version that was replaced may be trimmed by now.
        stale_keys = [key for key, ts in self.marks.items() if ts > same_through]
        later_count = sum([self.marks[key] > at for key in stale_keys])
        return Found(self, self.page, stale_keys, later_count)

    def estimated_bytes(self) -> int:
        keys, extent = self.layer[0], self.extent
        names = [keys.owner, keys.prefix, extent.start, extent.end, *self.marks]
        names_bytes = NAME_BYTES * len(names) + sum(map(len, names))
        agents_bytes = len(self.checked_agents) * NAME_BYTES + sum(map(len, self.checked_agents))
        return _ENTRY_BYTES + self.page.size_bytes + names_bytes + agents_bytes


class Found(NamedTuple):
    """A page, and the keys whose rows may differ at the reader's commit_ts."""

    entry: Entry
    page: Page
    stale_keys: list[bytes]
    later_count: int
    """How many of those were written after that commit_ts, and so stay marked."""


@dataclass(slots=True)
class Layer:
    ends: list[bytes] = field(default_factory=list)
    entries: list[Entry] = field(default_factory=list)

    def following(self, position: bytes) -> Iterator[Entry]:
        """Yields the entries that have or follow the keys after a position."""
        first = bisect_left(self.ends, position + b"\0")
        return map(self.entries.__getitem__, range(first, len(self.entries)))

    def overlapping(self, start: bytes, end: bytes) -> list[Entry]:
        return list(takewhile(lambda entry: entry.extent.start < end, self.following(start)))

    def entry_with(self, row_key: bytes) -> Entry | None:
        index = bisect_left(self.ends, row_key)
        has_key = index < len(self.ends) and self.entries[index].extent.start < row_key
        return self.entries[index] if has_key else None


class Layers:
    """The layers of the present, or those of the past. None of them is empty."""

    def __init__(self) -> None:
        self._by_owner: dict[bytes, dict[LayerName, Layer]] = {}
        self.with_forks: set[Entry] = set()

    def get(self, name: LayerName) -> Layer | None:
        layers = self._by_owner.get(name[0].owner)
        return None if layers is None else layers.get(name)

    def overlapping(self, prefix: bytes) -> list[Entry]:
        """Returns the entries that may have row keys with a prefix, which includes an agent."""
        end = prefix + _AFTER_ALL
        return [
            entry
            for owner in (agent_of(prefix), namespace_of(prefix))
            for layer in self._by_owner.get(owner, {}).values()
            if prefix < layer.ends[-1] and layer.entries[0].extent.start < end
            for entry in layer.overlapping(prefix, end)
        ]

    def add(self, entry: Entry) -> None:
        layers = self._by_owner.setdefault(entry.layer[0].owner, {})
        layer = layers.setdefault(entry.layer, Layer())
        index = bisect_left(layer.ends, entry.extent.end)
        layer.ends.insert(index, entry.extent.end)
        layer.entries.insert(index, entry)
        if entry.extent.has_forks:
            self.with_forks.add(entry)

    def remove(self, entry: Entry) -> None:
        owner = entry.layer[0].owner
        layers = self._by_owner[owner]
        layer = layers[entry.layer]
        index = bisect_left(layer.ends, entry.extent.end)
        del layer.ends[index], layer.entries[index]
        if not layer.entries:
            del layers[entry.layer]
        if not layers:
            del self._by_owner[owner]
        self.with_forks.discard(entry)


class PresentLayers(Layers):
    """Also finds the entries that a write concerns, without passing the other layers."""

    def __init__(self) -> None:
        super().__init__()
        self._shapes: dict[bytes, Counter[tuple[int, str]]] = {}
        """For each namespace, its entries across agents by length of prefix and by delimiter."""

    def entries_with(self, row_key: bytes) -> list[Entry]:
        agent = agent_of(row_key)
        kinds = [Keys(agent)] if agent in self._by_owner else []
        if self._shapes:
            namespace, name = namespace_of(agent), row_key[len(agent) :]
            kinds += [
                Keys(namespace, True, name[:length], delimiter)
                for length, delimiter in self._shapes.get(namespace, ())
                if length <= len(name)
            ]
        entries = []
        for keys in kinds:
            layer = self.get((keys, None))
            if layer and (entry := layer.entry_with(row_key)) and keys.includes(row_key):
                entries.append(entry)
        return entries

    def add(self, entry: Entry) -> None:
        super().add(entry)
        self._count_shape(entry.layer[0], 1)

    def remove(self, entry: Entry) -> None:
        super().remove(entry)
        self._count_shape(entry.layer[0], -1)

    def _count_shape(self, keys: Keys, change: int) -> None:
        if not keys.is_across_agents:
            return
        shapes = self._shapes.setdefault(keys.owner, Counter())
        shape = len(keys.prefix), keys.delimiter
        shapes[shape] += change
        if not shapes[shape]:
            del shapes[shape]
        if not shapes:
            del self._shapes[keys.owner]
