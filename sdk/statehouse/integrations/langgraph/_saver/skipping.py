"""Finds the writes of a rarely written `DeltaChannel` without reading every checkpoint since them.

A deep agent's `files` may have one write, and no snapshot for 5,000 steps. But each record has the
channel's version, which changes with each update and has a random suffix. Records with the same
version therefore descend from the same update. If the channel's last snapshot is the same too, they
have the same "mark", and the walk may continue from the earliest such record that it knows:

    checkpoint   1   2   3   4   5  ...  750
    version      -   -   7   7   7  ...   7       750 skips to 3, whose parent has the write

The records at which the version changes are found by bisecting the list of their keys. That search
only decides how far the walk can skip, and never what it returns.

LangGraph's own savers also replay a write that no step applied, and that changed no version. Such a
write belongs to a step that was stopped, came after the next checkpoint, or belongs to another
branch. The first two show in the list of keys, and a branch shows as more keys than steps. So the
writes of those steps are read too. If one is to the channel, or if anything is missing, the caller
reads every ancestor instead. See docs/design/integrations.md#the-savers-cache.
"""

import math
from bisect import bisect_left
from collections.abc import Hashable, Iterable, Mapping
from itertools import pairwise
from typing import Any, Final, NamedTuple

from statehouse import AsyncStatehouse, Get, Scan, StateResult
from statehouse._bridge import ALL_VALUES, NO_VALUES, read_changed
from statehouse.integrations._base.batching import batches
from statehouse.integrations.langgraph._format.layout import (
    RESTORED_SEEDS,
    WHOLE_CHECKPOINT,
    GraphKeys,
    StoredWrite,
    delta_counters,
    steps_since_snapshot,
)
from statehouse.integrations.langgraph._saver.cached_rows import (
    Listing,
    Rows,
    by_key,
    has_value,
    read_new,
    read_omitted,
)
from statehouse.integrations.langgraph._saver.reader import check_not_deleted, sorted_writes
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.versions import is_unique, steps_since_update
from statehouse.integrations.langgraph._saver.writer import is_error_or_interrupt

_STEPS_PER_UPDATE_MIN: Final = 8
"""For a channel that is written more often, the search would read most records anyway."""
_SKIPPED_STEPS_MIN: Final = 50
"""Fewer steps cost less to read than the search's calls."""
_PROBES: Final = 6
"""The records that one round of the search reads, unless it has more gaps to narrow."""
_SPARE_KEYS: Final = 10
"""How much longer a listing is than expected, so that a short branch needs no second one."""
_KEYS_PER_PAGE: Final = 500
"""A node answers up to 512 rows at once. It reads a longer result again, to stream it."""


class CannotSkipError(Exception):
    """Only a walk through every ancestor is certain to find a channel's history."""


class ChannelHistory(NamedTuple):
    """What the ancestors of a checkpoint have of one channel."""

    seed: Any
    """The record that has its last value, or None."""
    restored_at: list[int]
    """The commits that were found to have stored the seed again."""
    writes: list[StoredWrite]
    """Oldest first."""


class Skipped(NamedTuple):
    """What one load found by skipping. The earlier states of a page of history can reuse it."""

    start_key: str
    branch_key: str
    """The first record of the branch that the skipping started on, or "" if it met no other."""
    histories: dict[tuple[str, Hashable], ChannelHistory]
    """By channel, and its mark in the record that the skipping started from."""
    rows: Rows
    """The rows that they were built from."""
    listed_at: int
    """A commit_ts up to which every pending write was considered."""

    @property
    def size_bytes(self) -> int:
        """The memory that it holds besides its rows."""
        return sum(
            len(write.value.data) for each in self.histories.values() for write in each.writes
        )

    def covers(self, start: Any, marks: Iterable[tuple[str, Hashable]]) -> bool:
        """Return whether skipping from another record would have found the same."""
        is_ancestor = self.branch_key <= start.key <= self.start_key
        return is_ancestor and all(mark in self.histories for mark in marks)


class _Path(NamedTuple):
    """Where a walk has led. Ids are quoted, as in keys."""

    last: Any
    """The seed's record, or the root's."""
    updated_ids: list[str]
    """The checkpoints whose pending writes updated the channel, oldest first."""
    restored_at: list[int]


def rarely_written(record: Any, metadata: Mapping[str, Any], names: Iterable[str]) -> set[str]:
    """Return the channels for which skipping is possible, and saves reading many checkpoints."""
    counters, versions = delta_counters(metadata), record.value.get("channel_versions", {})
    rare = set()
    for name in counters.keys() & names:
        updates, steps = counters[name]
        is_possible = is_unique(versions.get(name)) and name not in record.value["values"]
        if is_possible and steps >= _STEPS_PER_UPDATE_MIN * (updates + 1):
            rare.add(name)
    walked_anyway = steps_since_snapshot(metadata, set(names) - rare)
    return {name for name in rare if counters[name][1] - walked_anyway >= _SKIPPED_STEPS_MIN}


class Skipper:
    """Continues the walk of one load, for the channels that still lack a seed.

    Attributes:
        records: The records that are listed, by key. Most have no value.
        writes: The pending writes that are listed.
        used: The rows whose values were needed, by key. The next load will need them again.
        oldest: The earliest record that a walk has reached.
        result: What was found, once `histories` has returned.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        codec: Codec,
        graph: GraphKeys,
        target: Any,
        listing: Listing,
        previous: Skipped | None,
    ) -> None:
        """`previous` is the result of a later checkpoint's load, which may still hold."""
        self._previous = previous
        self._client = client
        self._codec = codec
        self._graph = graph
        self._target = target
        self._marks: dict[tuple[str, str], Hashable] = {}
        self._steps: dict[str, int | None] = {}
        self._branches: dict[str, str] = {}
        """The first record of each branch that a walk went through, and its parent, as keys."""
        self._known: dict[str, Any] = {}
        """Those of `records` that have a value."""
        self._listing = listing
        self._records_after = listing.records_after
        self.records = dict(listing.records)
        self.writes = listing.writes
        self.used: dict[str, Any] = {}
        self.oldest = target
        self.result: Skipped | None = None

    async def histories(self, start: Any, channels: Iterable[str]) -> dict[str, ChannelHistory]:
        """Return what the ancestors of `start` have of each channel. Raises CannotSkipError."""
        marks = [(name, self._mark(start, name)) for name in channels]
        result = self._previous
        if not (result and result.covers(start, marks) and await self._is_current(result)):
            found = await self._find(start, [name for name, _ in marks])
            # Each of these commits had happened when the pending writes were listed.
            listed_at = max([row.commit_ts for row in self.writes], default=0)
            if isinstance(self._target, StateResult):
                listed_at = max(listed_at, self._target.served_at)
            self.used = by_key(self.used.values())
            histories = {(name, mark): found[name] for name, mark in marks}
            branch_key = max(self._branches, default="")
            result = Skipped(start.key, branch_key, histories, self.used, listed_at)
        self.result = result
        return {name: result.histories[name, mark] for name, mark in marks}

    async def _is_current(self, skipped: Skipped) -> bool:
        """Return whether its rows are unchanged, and no pending write was stored since."""
        thread = self._graph.thread
        newest = await self._client.tooling.recent_keys(
            thread, self._graph.all_writes, limit=1, preview_bytes=0
        )
        if newest and newest[0].commit_ts > skipped.listed_at:
            return False
        for keys in batches(skipped.rows, len):
            rows = await read_new(self._client, skipped.rows, [Get(thread, key) for key in keys])
            if any(row is not skipped.rows[key] for key, row in zip(keys, rows, strict=True)):
                return False
        return True

    async def _find(self, start: Any, channels: list[str]) -> dict[str, ChannelHistory]:
        if start.key not in self.records:
            self.records, self._records_after = {}, start.key
        self.records[start.key] = start
        self._known = {key: row for key, row in self.records.items() if has_value(row)}

        paths = {name: await self._walk(start, name) for name in channels}
        self.oldest = min((path.last for path in paths.values()), key=lambda record: record.key)
        rows, irregular_ids = await self._list_writes(start)
        irregular_ids.update(self._id_in(key) for key in self._branches.values())
        updated_ids = {each for path in paths.values() for each in path.updated_ids}
        writes = await self._read_writes(rows, updated_ids | irregular_ids)

        histories = {}
        for name, path in paths.items():
            last_id = self._id_in(path.last.key)
            for skipped_id in irregular_ids.difference(path.updated_ids):
                is_written = any(write.channel == name for write in writes[skipped_id])
                if is_written and skipped_id >= last_id:
                    raise CannotSkipError
            own = [w for each in path.updated_ids for w in writes[each] if w.channel == name]
            seed = path.last if name in path.last.value["values"] else None
            histories[name] = ChannelHistory(seed, path.restored_at, own)
        return histories

    # -- records --------------------------------------------------------------------------------

    async def _walk(self, start: Any, channel: str) -> _Path:
        """Go from a record to the channel's seed or to the root, skipping wherever possible."""
        record, updated_ids, restored_at = start, list[str](), set[int]()
        keys, by_mark = sorted(self.records), self._known_by_mark(channel)
        while True:
            self.used[record.key] = record
            if channel in record.value.get(RESTORED_SEEDS, ()):
                restored_at.add(record.commit_ts)
            same_mark = by_mark[self._mark(record, channel)]
            earliest = next(each for each in same_mark if not self._has_branch(keys, each, record))
            if earliest.key < record.key:
                record = earliest
                continue
            if channel in record.value["values"] or not record.value["parent"]:
                return _Path(record, updated_ids[::-1], sorted(restored_at))
            parent_key = self._graph.checkpoint(record.value["parent"])
            if parent_key >= record.key:
                raise CannotSkipError
            parent = self._known.get(parent_key)
            if parent is None:
                await self._search(record, parent_key, channel)
                keys, by_mark = sorted(self.records), self._known_by_mark(channel)
                continue
            if keys[bisect_left(keys, record.key) - 1] != parent_key:
                self._branches[record.key] = parent_key
            if _version(parent, channel) != _version(record, channel):
                updated_ids.append(self._id_in(parent_key))
            record = parent

    def _known_by_mark(self, channel: str) -> dict[Hashable, list[Any]]:
        """Group the records whose values are known by their marks, earliest first."""
        by_mark: dict[Hashable, list[Any]] = {}
        for _, record in sorted(self._known.items()):
            by_mark.setdefault(self._mark(record, channel), []).append(record)
        return by_mark

    def _has_branch(self, keys: list[str], earlier: Any, later: Any) -> bool:
        """Return whether there are more keys than steps from one record to another."""
        first_step, last_step = self._step(earlier), self._step(later)
        if first_step is None or last_step is None:
            return False
        key_count = bisect_left(keys, later.key) - bisect_left(keys, earlier.key)
        return key_count > last_step - first_step

    def _step(self, record: Any) -> int | None:
        if record.key not in self._steps:
            step = self._codec.metadata(record.value["metadata"]).get("step")
            self._steps[record.key] = step if type(step) is int else None
        return self._steps[record.key]

    def _mark(self, record: Any, channel: str) -> Hashable:
        """Return something that records share only if they have the same history of a channel."""
        if (mark := self._marks.get((record.key, channel))) is not None:
            return mark
        version, snapshot_step = _version(record, channel), self._snapshot_step(record, channel)
        if channel in record.value["values"]:
            mark = record.key
        elif version is None:
            mark = "never written"
        elif is_unique(version) and snapshot_step is not None:
            # Older releases of LangGraph take a snapshot without changing the version.
            mark = version, snapshot_step
        else:
            mark = record.key
        self._marks[record.key, channel] = mark
        return mark

    def _snapshot_step(self, record: Any, channel: str) -> int | None:
        """Return the step of a channel's last snapshot, if a record's metadata tells it."""
        metadata = self._codec.metadata(record.value["metadata"])
        step, counters = metadata.get("step"), delta_counters(metadata)
        return step - counters[channel][1] if type(step) is int and channel in counters else None

    async def _search(self, record: Any, parent_key: str, channel: str) -> None:
        """Read a record's parent, and the earlier records between which the mark changes."""
        steps = steps_since_snapshot(self._codec.metadata(record.value["metadata"]), [channel])
        while parent_key <= self._records_after:
            await self._list_records(max(steps, len(self.records)) + _SPARE_KEYS)
        if parent_key not in self.records:
            raise CannotSkipError
        keys = sorted(key for key in self.records if key <= record.key)
        snapshot_step = self._snapshot_step(record, channel)
        unread = {parent_key, keys[0], *self._probes(keys, channel, snapshot_step)}
        while unread:
            for row in await self._read([self.records[key] for key in unread]):
                self.records[row.key] = self._known[row.key] = row
            unread = self._probes(keys, channel, snapshot_step)

    def _probes(self, keys: list[str], channel: str, snapshot_step: int | None) -> set[str]:
        """Choose records in the gaps between known ones with a new mark or a branch."""
        known = [bisect_left(keys, key) for key in sorted(self._known) if key <= keys[-1]]
        gaps = []
        for low, high in pairwise([-1, *known]):
            if high == low + 1:
                continue
            earlier, later = self.records[keys[max(low, 0)]], self.records[keys[high]]
            is_uniform = (
                low >= 0
                and self._mark(earlier, channel) == self._mark(later, channel)
                and not self._has_branch(keys, earlier, later)
            )
            step = self._step(later)
            is_before_seed = (
                snapshot_step is not None and step is not None and step <= snapshot_step
            )
            if not (is_uniform or is_before_seed):
                gaps.append((low, high))
        probes = set[str]()
        for low, high in gaps:
            stride = math.ceil((high - low) / (1 + max(1, _PROBES // len(gaps))))
            probes.update(keys[low + stride : high : stride])
            # If this guess is right, the search needs no further round for that update.
            versions = self.records[keys[high]].value["channel_versions"]
            updated = high - steps_since_update(versions, channel)
            probes.update(keys[index] for index in (updated - 1, updated) if low < index < high)
        return probes

    async def _list_records(self, count: int) -> None:
        """List the keys of up to `count` more records, before those that are listed already."""
        graph = self._graph
        while count > 0 and self._records_after:
            limit = min(count, _KEYS_PER_PAGE)
            scan = Scan(graph.thread, graph.checkpoints, limit, True, after=min(self.records))
            (rows,) = await read_changed(self._client, [(scan, NO_VALUES)])
            self.records.update({row.key: row for row in rows})
            self._records_after = rows[-1].key if len(rows) == limit else ""
            count -= limit

    def _id_in(self, record_key: str) -> str:
        return record_key.removeprefix(self._graph.checkpoints)

    # -- pending writes -------------------------------------------------------------------------

    async def _list_writes(self, start: Any) -> tuple[dict[str, list[Any]], set[str]]:
        """List the pending writes from the oldest record up to `start`, by their checkpoint's id.

        Also return the ids of the checkpoints that may have a write which no step applied.
        """
        keys = sorted(self.records)
        keys = keys[bisect_left(keys, self.oldest.key) : bisect_left(keys, start.key) + 1]
        next_commits = {
            self._id_in(key): self.records[next_key].commit_ts for key, next_key in pairwise(keys)
        }
        all_writes = self._graph.all_writes
        prefixes = [f"{all_writes}{each}/" for each in next_commits]
        if prefixes and not self._listing.has_writes(min(prefixes), max(prefixes)):
            await self._scan_writes(min(prefixes), max(prefixes), len(prefixes) + _SPARE_KEYS)

        rows, irregular_ids = dict[str, list[Any]](), set[str]()
        for row in self.writes:
            checkpoint_id = row.key[len(all_writes) :].partition("/")[0]
            if checkpoint_id not in next_commits:
                continue
            is_stop = is_error_or_interrupt(row.key)
            if is_stop or row.commit_ts > next_commits[checkpoint_id]:
                irregular_ids.add(checkpoint_id)
            if not is_stop:
                rows.setdefault(checkpoint_id, []).append(row)
        return rows, irregular_ids

    async def _scan_writes(self, first: str, last: str, expected: int) -> None:
        """List the keys of the pending writes, from those with one prefix to those with another."""
        graph, rows, after = self._graph, list[Any](), first
        while after < last or after.startswith(last):
            remaining = expected - len(rows)
            limit = remaining if 0 < remaining < _KEYS_PER_PAGE else _KEYS_PER_PAGE
            scan = Scan(graph.thread, graph.all_writes, limit, after=after)
            # Deleted writes leave no gap to notice, but a deletion takes the descendants first.
            target = Get(graph.thread, self._target.key)
            page, present = await read_changed(
                self._client, [(scan, NO_VALUES), (target, ALL_VALUES)]
            )
            check_not_deleted(graph, present)
            rows += page
            if len(page) < limit:
                break
            after = page[-1].key
        self.writes = rows

    async def _read_writes(
        self, rows: Mapping[str, list[Any]], checkpoint_ids: set[str]
    ) -> dict[str, list[StoredWrite]]:
        wanted = [row for each in checkpoint_ids for row in rows.get(each, ())]
        self.used |= {row.key: row for row in await self._read(wanted)}
        return {
            each: sorted_writes([self.used[row.key] for row in rows.get(each, ())])
            for each in checkpoint_ids
        }

    async def _read(self, rows: list[Any]) -> list[Any]:
        complete = await read_omitted(self._client, self._graph.thread, rows)
        if complete is None:
            raise CannotSkipError
        return complete


def _version(record: Any, channel: str) -> Any:
    """Return a channel's version, or None if it was never written."""
    if WHOLE_CHECKPOINT in record.value["values"] or "channel_versions" not in record.value:
        raise CannotSkipError
    return record.value["channel_versions"].get(channel)
