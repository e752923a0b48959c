"""Finds the checkpoints that the saver's `list` method returns, in one thread or in all of them."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from langgraph.checkpoint.base import get_checkpoint_id

from statehouse import AsyncStatehouse, Get, Scan
from statehouse._shared.selection.conditions import contains, field_at
from statehouse._toolkit.batching import batches, query_bytes
from statehouse._toolkit.reading import ALL_VALUES, Skim, Skimmed, read_skimmed
from statehouse._values import layouts
from statehouse.conversations._decoding.tagging import (
    CONDITIONS_MAX,
    FRAMEWORK,
    OVERFLOW,
    UNORDERED,
    Labels,
    Pair,
    tagged_agents,
)
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph._decoder.unfinished_copies import (
    check_not_unfinished_copy,
    is_unfinished_copy,
)
from statehouse.integrations.langgraph._format.labels import SUBAGENT_METADATA
from statehouse.integrations.langgraph._format.layout import (
    CHECKPOINTS,
    LARGE_METADATA,
    NEWEST,
    GraphKeys,
    id_after,
    quoted,
    without_inherited,
)
from statehouse.integrations.langgraph._format.thread_ids import thread_agent
from statehouse.integrations.langgraph._saver.loading.reader import Match, load_channel
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.tagging import NAME, SORT_KEY_LAG_US_MAX

_ROOT_CHECKPOINTS: Final = GraphKeys("", "").checkpoints
_FIRST_BATCH_THREADS_MAX: Final = 16
_THREADS_PER_BATCH_MAX: Final = 256
_METADATA: Final = ("metadata", f"values/{LARGE_METADATA}", "id", layouts.FIELD)
"""What it takes to test a record against a filter."""
_SKIM_GROWTH: Final = 16
_SKIMMED_ROWS_MAX: Final = 4096

Position = tuple[str, str]
"""A checkpoint's id and thread. Listings are in descending order of these."""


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
        self._is_of_one_thread = configurable.get("thread_id") is not None
        self._ns = configurable.get("checkpoint_ns")
        self._requested_id = configurable.get("checkpoint_id")
        self._filter = filter or {}
        self._before_id = get_checkpoint_id(before) if before else None
        self._limit = limit
        self._matches: list[tuple[Position, Match]] = []

    async def matches(self, client: AsyncStatehouse) -> list[Match]:
        """Return the result, newest first, with the whole of each record that was skimmed."""
        matches = [match for _, match in self._matches]
        gets = [Get(graph.thread, row.key) for graph, row in matches if type(row) is Skimmed]
        records: list[Any] = []
        for batch in batches(gets, query_bytes):
            records += await client.read(*batch)
        whole, remaining = [], iter(records)
        for graph, tested in matches:
            record = next(remaining) if type(tested) is Skimmed else tested
            is_same = record.commit_ts == tested.commit_ts
            if record.exists and (
                is_same or await self._meets_filter(client, graph.thread, record)
            ):
                whole.append((graph, record))
        return whole

    async def search_all_threads(self, client: AsyncStatehouse) -> None:
        """Search the threads that the index selects. See `tagging` for what it guarantees."""
        # A name with a dot may be the path of a nested field.
        scalars = {name: value for name, value in self._filter.items() if "." not in name}
        may_match_subgraphs = self._ns != ""
        if may_match_subgraphs:
            for name in SUBAGENT_METADATA:
                scalars.pop(name, None)
        pairs = Labels.of([scalars]).indexed_pairs()[:CONDITIONS_MAX]
        seen: set[str] = set()
        is_exhaustive = await self._search_selected(client, pairs, seen)
        if pairs:
            is_exhaustive &= await self._search_selected(client, [(OVERFLOW, "true")], seen)
        if not is_exhaustive:
            await self._search_selected(client, [(UNORDERED, "true")], seen, is_ordered=False)

    async def _search_selected(
        self, client: AsyncStatehouse, pairs: list[Pair], seen: set[str], is_ordered: bool = True
    ) -> bool:
        """Search threads by their last activity, until the others cannot change the page.

        Returns whether all threads with these attributes were searched.
        """
        batch: list[str] = []
        count = min(self._limit or _FIRST_BATCH_THREADS_MAX, _FIRST_BATCH_THREADS_MAX)
        is_exhaustive = True
        # One page of the index usually has the first two batches.
        async for agent in tagged_agents(client, [(FRAMEWORK, NAME), *pairs], 3 * count):
            newest_id = id_after(agent.sort_key + SORT_KEY_LAG_US_MAX)
            if is_ordered and not self._fits_in_page((newest_id, "")):
                is_exhaustive = False
                break
            if agent.agent_id not in seen:
                seen.add(agent.agent_id)
                batch.append(agent.agent_id)
            if len(batch) == count:
                await self.search(client, batch)
                batch, count = [], min(2 * count, _THREADS_PER_BATCH_MAX)
        await self.search(client, batch)
        return is_exhaustive

    async def search(self, client: AsyncStatehouse, threads: list[str]) -> None:
        """Search threads. A scan continues with a larger limit while it can change the page."""
        scans = [scan for thread in threads for scan in self._scans(thread)]
        # The index chose the threads of a page, so their newest checkpoints probably match.
        expects_matches = not self._is_of_one_thread and self._limit is not None
        while scans:
            skims, expects_matches = bool(self._filter) and not expects_matches, False
            unfinished: list[tuple[Scan, int, str]] = []
            for batch in batches(scans, lambda scan: 2 * query_bytes(scan), operations=2):
                for scan, records in await self._read(client, batch, skims=skims):
                    await self._add(client, scan, records)
                    if records and len(records) == scan.limit:
                        unfinished.append((scan, len(records), records[-1].key))
            self._matches.sort(key=lambda match: match[0], reverse=True)
            self._matches = self._matches[: self._limit]
            scans = [
                replace(scan, after=key, limit=self._next_limit(count))
                for scan, count, key in unfinished
                if self._fits_in_page((GraphKeys.of_checkpoint("", key)[1], scan.agent_id))
            ]

    def _next_limit(self, count: int) -> int:
        return (
            max(min(_SKIM_GROWTH * count, _SKIMMED_ROWS_MAX), count) if self._filter else 2 * count
        )

    async def _read(
        self, client: AsyncStatehouse, scans: list[Scan], *, skims: bool
    ) -> list[tuple[Scan, Any]]:
        """Return each scan with its records. A listing of all threads skips unfinished copies."""
        threads = sorted({scan.agent_id for scan in scans})
        gets = [Get(thread, NEWEST) for thread in threads]
        if skims:
            queries: list[Get | Skim] = [*(Skim(scan, _METADATA) for scan in scans), *gets]
            results = await read_skimmed(client, [(query, ALL_VALUES) for query in queries])
        else:
            results = await client.read(*scans, *gets)
        newest = dict(zip(threads, results[len(scans) :], strict=True))
        found = []
        for scan, records in zip(scans, results, strict=False):
            thread = scan.agent_id
            if self._is_of_one_thread:
                await check_not_unfinished_copy(client, thread, newest[thread])
            if not await is_unfinished_copy(client, thread, newest[thread]):
                found.append((scan, records))
        return found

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

    async def _add(self, client: AsyncStatehouse, scan: Scan, records: list[Any]) -> None:
        """Add the matches among a scan's records. One with a limit has the newest first."""
        thread, count = scan.agent_id, 0
        for record in records:
            if self._filter and not await self._meets_filter(client, thread, record):
                continue
            graph, checkpoint_id = GraphKeys.of_checkpoint(thread, record.key)
            if self._requested_id and checkpoint_id != self._requested_id:
                continue
            if self._before_id and checkpoint_id >= self._before_id:
                continue
            self._matches.append(((checkpoint_id, thread), (graph, record)))
            count += 1
            if scan.limit is not None and count == self._limit:
                return

    async def _meets_filter(self, client: AsyncStatehouse, thread: str, record: Any) -> bool:
        if LARGE_METADATA in record.value["values"]:
            graph, _ = GraphKeys.of_checkpoint(thread, record.key)
            metadata = await metadata_of(client, self._codec, graph, record)
        else:
            metadata = without_inherited(self._codec.metadata(record.value["metadata"]))
        return all(contains(field_at(metadata, name), part) for name, part in self._filter.items())


async def metadata_of(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any
) -> dict[str, Any]:
    """Return all the metadata of a checkpoint."""
    metadata = without_inherited(codec.metadata(record.value["metadata"]))
    if LARGE_METADATA in record.value["values"]:
        with suppress(LostValueError):  # Such a checkpoint is not listed anyway.
            metadata = metadata | await load_channel(client, codec, graph, record, LARGE_METADATA)
    return metadata


async def find(
    client: AsyncStatehouse,
    codec: Codec,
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
        await listing.search_all_threads(client)
    else:
        await listing.search(client, [thread_agent(thread_id)])
    return await listing.matches(client)


def _subgraph_scans(thread: str) -> list[Scan]:
    """Return the scans of the checkpoints that sort before and after those of the outer graph."""
    return [
        Scan(thread, CHECKPOINTS, reverse=True, after=_ROOT_CHECKPOINTS),
        Scan(thread, CHECKPOINTS, after=f"{CHECKPOINTS}0"),  # "0" follows "/".
    ]
