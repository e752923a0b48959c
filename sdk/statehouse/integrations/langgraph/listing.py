"""Finds the checkpoints that the saver's `list` method returns, in one thread or in all of them."""

import heapq
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from operator import attrgetter
from typing import Any, ClassVar, Final

from langgraph.checkpoint.base import get_checkpoint_id

from statehouse import AsyncStatehouse, Scan
from statehouse._values.names import fit_name
from statehouse.errors import LostValueError
from statehouse.integrations._base.batching import batches
from statehouse.integrations._base.sorted_index import Entry, Indexes, Source, query_bytes
from statehouse.integrations.langgraph.layout import CHECKPOINTS, LARGE_METADATA, GraphKeys, quoted
from statehouse.integrations.langgraph.reader import Match, load_channel
from statehouse.integrations.langgraph.records import Codec
from statehouse.integrations.langgraph.store_filters import field_at

_ROOT_CHECKPOINTS: Final = GraphKeys("", "").checkpoints
_UNKNOWN_GROUP: Final = -1
"""For checkpoints whose metadata is not in their record. `hash` never returns it."""
_THREADS_PER_BATCH_MIN: Final = 4
_THREADS_PER_BATCH_MAX: Final = 256

Position = tuple[str, str]
"""A checkpoint's id and thread. Listings are in descending order of these."""


@dataclass(frozen=True)
class _ThreadSummaries(Source):
    """Indexes each thread's oldest and newest checkpoint id, grouped by the metadata `fields`."""

    fields: tuple[str, ...]
    codec: Codec = field(compare=False)

    is_summary: ClassVar[bool] = True

    @property
    def preview_bytes(self) -> int | None:
        return None if self.fields else 0

    def scans(self, agent_id: str) -> list[Scan]:
        if self.fields:
            return super().scans(agent_id)
        oldest_and_newest = [
            Scan(agent_id, _ROOT_CHECKPOINTS, 1, reverse) for reverse in (False, True)
        ]
        return oldest_and_newest + _subgraph_scans(agent_id)

    async def entries(self, client: AsyncStatehouse, agent_id: str, rows: list[Any]) -> list[Entry]:
        return [
            Entry(self._group_of(row), GraphKeys.of_checkpoint(agent_id, row.key)[1], agent_id, "")
            for row in rows
        ]

    def group(self, metadata: Mapping[str, Any]) -> int:
        """Equal values have equal hashes. A collision only costs a read."""
        try:
            return hash(tuple(field_at(metadata, name) for name in self.fields))
        except TypeError:  # A list or an object, which no indexed filter asks for.
            return 0

    def _group_of(self, row: Any) -> int:
        if not self.fields:
            return self.group({})
        if LARGE_METADATA in row.value["values"]:
            return _UNKNOWN_GROUP
        return self.group(self.codec.metadata(row.value["metadata"]))


class _Listing:
    """Collects the newest matching checkpoints of one or more threads."""

    def __init__(
        self,
        codec: Codec,
        configurable: Mapping[str, Any],
        filter: Any,
        before: Any,
        limit: int | None,
    ) -> None:
        self._codec = codec
        self._ns = configurable.get("checkpoint_ns")
        self._requested_id = configurable.get("checkpoint_id")
        self._filter = filter or {}
        self._before_id = get_checkpoint_id(before) if before else None
        self._limit = limit
        self._matches: list[tuple[Position, Match]] = []

    @property
    def matches(self) -> list[Match]:
        """The result so far, newest first."""
        return [match for _, match in self._matches]

    async def search_all_threads(self, client: AsyncStatehouse, indexes: Indexes) -> None:
        """Search threads by newest checkpoint, until the remaining ones cannot change the page."""
        fields = sorted(name for name, value in self._filter.items() if type(value) in (str, int))
        source = _ThreadSummaries(None, CHECKPOINTS, tuple(fields), self._codec)
        index = await indexes.current(client, source)
        groups = source.group(self._filter), _UNKNOWN_GROUP
        entries = heapq.merge(
            *(index.group(group, reverse=True) for group in groups),
            key=attrgetter("rank", "agent_id"),
            reverse=True,
        )
        threads = self._candidates(entries)
        count = _THREADS_PER_BATCH_MAX if self._limit is None else _THREADS_PER_BATCH_MIN
        while batch := list(islice(threads, count)):
            await self.search(client, batch)
            count = min(2 * count, _THREADS_PER_BATCH_MAX)

    async def search(self, client: AsyncStatehouse, threads: list[str]) -> None:
        """Search threads. A scan continues with a doubled limit while it can change the page."""
        scans = [scan for thread in threads for scan in self._scans(thread)]
        while scans:
            unfinished: list[tuple[Scan, int, str]] = []
            for batch in batches(scans, query_bytes):
                for scan, records in zip(batch, await client.read(*batch), strict=True):
                    for record in records:
                        await self._add(client, scan.agent_id, record)
                    if records and len(records) == scan.limit:
                        unfinished.append((scan, len(records), records[-1].key))
            self._matches.sort(key=lambda match: match[0], reverse=True)
            self._matches = self._matches[: self._limit]
            scans = [
                replace(scan, after=key, limit=2 * count)
                for scan, count, key in unfinished
                if self._fits_in_page((GraphKeys.of_checkpoint("", key)[1], scan.agent_id))
            ]

    def _candidates(self, entries: Iterator[Entry]) -> Iterator[str]:
        seen_threads = set()
        for entry in entries:
            newest, oldest, thread = entry.rank, entry.detail, entry.agent_id
            if not self._fits_in_page((newest, thread)):
                return
            is_too_new = self._before_id and oldest >= self._before_id
            is_outside = self._requested_id and not oldest <= self._requested_id <= newest
            if not (is_too_new or is_outside or thread in seen_threads):
                seen_threads.add(thread)
                yield thread

    def _fits_in_page(self, position: Position) -> bool:
        """Return whether a checkpoint at this position would be among the first `limit`."""
        if self._limit is None or len(self._matches) < self._limit:
            return True
        return bool(self._matches) and position > self._matches[-1][0]

    def _scans(self, thread: str) -> list[Scan]:
        graph = GraphKeys(thread, self._ns or "")
        if self._requested_id:
            scan = Scan(thread, graph.checkpoint(self._requested_id))
        else:
            after = graph.checkpoints + quoted(self._before_id) if self._before_id else ""
            scan = Scan(thread, graph.checkpoints, self._limit, reverse=True, after=after)
        return [scan] if self._ns is not None else [scan, *_subgraph_scans(thread)]

    async def _add(self, client: AsyncStatehouse, thread: str, record: Any) -> None:
        graph, checkpoint_id = GraphKeys.of_checkpoint(thread, record.key)
        if self._requested_id and checkpoint_id != self._requested_id:
            return
        if self._before_id and checkpoint_id >= self._before_id:
            return
        metadata = self._codec.metadata(record.value["metadata"]) if self._filter else {}
        if self._filter and LARGE_METADATA in record.value["values"]:
            with suppress(LostValueError):  # Such a checkpoint is not listed anyway.
                large_metadata = await load_channel(
                    client, self._codec, graph, record, LARGE_METADATA
                )
                metadata = metadata | large_metadata
        if all(field_at(metadata, name) == value for name, value in self._filter.items()):
            self._matches.append(((checkpoint_id, thread), (graph, record)))


async def find(
    client: AsyncStatehouse,
    codec: Codec,
    indexes: Indexes,
    config: Any,
    filter: Any,
    before: Any,
    limit: int | None,
) -> list[Match]:
    """Find the matching checkpoints, newest first."""
    configurable = config["configurable"] if config else {}
    listing = _Listing(codec, configurable, filter, before, limit)
    # A missing thread id means all threads. An empty one does not.
    if (thread_id := configurable.get("thread_id")) is None:
        await listing.search_all_threads(client, indexes)
    else:
        await listing.search(client, [fit_name(str(thread_id))])
    return listing.matches


def _subgraph_scans(thread: str) -> list[Scan]:
    """Return the scans of the checkpoints that sort before and after those of the outer graph."""
    return [
        Scan(thread, CHECKPOINTS, reverse=True, after=_ROOT_CHECKPOINTS),
        Scan(thread, CHECKPOINTS, after=f"{CHECKPOINTS}0"),  # "0" follows "/".
    ]
