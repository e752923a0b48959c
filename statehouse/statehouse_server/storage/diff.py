"""Compares two states, at a cost that follows the commits between them.

Two states share the older part of their lineage, so a key can differ only if a commit of the rest
wrote it. Those commits name the keys to compare. Both states are scanned in full instead if

- a removal or an erasure is among the commits, because it changes keys that it does not name;
- an erasure in a fork hides inherited values from only one of the states; or
- the scan is cheaper. One runs alongside the search for the keys, to find that out.

Retention deletes an event only after all its versions were replaced, and the agent's watermark is
at or after each replacement. So the commits up to the watermark name every key of a deleted event,
and every key whose version in one of the states was trimmed. Comparing those keys too gives the
same result, or the same error, as the scan.
"""

from collections.abc import Callable, Generator, Iterator
from itertools import islice
from typing import Final, NamedTuple

from statehouse_server.core import system_records
from statehouse_server.core.apply.retention.watermarks import watermark_of
from statehouse_server.core.codec import attachment_of
from statehouse_server.core.keys import escaped
from statehouse_server.core.large_values import is_same_value
from statehouse_server.core.model import Record
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import DiffRow
from statehouse_server.storage.events import Events
from statehouse_server.storage.mvcc.lineage import Lineage, LineageSegment
from statehouse_server.storage.mvcc.prefix_scan import PrefixScan, join_by_key
from statehouse_server.storage.mvcc.records import Records, VersionRef
from statehouse_server.storage.table_rows import Rows, YieldPoint

SCANNED_KEYS_PER_WRITE: Final = 8
"""Scanning this many keys of both states costs about as much as following one write."""
WRITTEN_KEYS_MAX: Final = 16_384
"""How many keys a diff holds in memory. With more, it scans."""

_CHANGING_OTHER_KEYS: Final = (system_records.REMOVED, system_records.ERASED)

_LiveKeys = Iterator[tuple[str, VersionRef] | Pause]
CompareTtls = Callable[[Record, Record], Generator[Pause, None, bool]]
"""Returns whether a key's records in the two states have different TTLs."""


class State(NamedTuple):
    """An agent at a commit_ts."""

    agent_id: str
    at: int


class Diff:
    """The differences among the keys with a prefix, between states of one namespace."""

    def __init__(
        self,
        rows: Rows,
        records: Records,
        events: Events,
        lineage: Lineage,
        namespace: str,
        prefix: str,
    ) -> None:
        self._rows = rows
        self._records = records
        self._events = events
        self._lineage = lineage
        self._namespace = namespace
        self._prefix = prefix

    def between(
        self, a: State, b: State, with_attachments: bool, compare_ttls: CompareTtls | None
    ) -> Iterator[DiffRow | Pause]:
        """Yields the keys that differ, in order."""
        written = yield from self._written_between(a, b)
        if written is None:
            left, right = self._scan(a), self._scan(b)
        else:
            left = self._records.live_among(self._segments(a), written)
            right = self._records.live_among(self._segments(b), written)
        yield from self._compare(left, right, with_attachments, compare_ttls)

    def _segments(self, state: State) -> list[LineageSegment]:
        return self._lineage.segments(self._namespace, *state, escaped(self._prefix))

    def _scan(self, state: State) -> _LiveKeys:
        scan = PrefixScan(self._prefix)
        return self._records.live(self._namespace, state.agent_id, scan, state.at)

    def _written_between(self, a: State, b: State) -> Generator[Pause, None, list[str] | None]:
        """Returns the keys that may differ, in order, or None if the states must be scanned."""
        unshared = _unshared_history(self._segments(a), self._segments(b))
        if unshared is None:
            return None
        written: set[str] = set()
        scan, yield_point = self._scan(b), YieldPoint()
        for segment in unshared:
            last = max(segment.through, self._complete_from(segment))
            for commit_ts in self._events.of_agent([segment._replace(through=last)], 1, last):
                operations = self._events.without_values(commit_ts).rows
                names = self._namespace, segment.agent_id
                keys = [row.key for row in operations if (row.namespace, row.agent_id) == names]
                if any(key in _CHANGING_OTHER_KEYS for key in keys):
                    return None
                written.update(filter(PrefixScan(self._prefix).includes, keys))
                if len(written) > WRITTEN_KEYS_MAX:
                    return None
                if (yield from _ends_within(scan, len(keys) * SCANNED_KEYS_PER_WRITE, yield_point)):
                    return None
                if yield_point.due(rows=1 + len(operations)):
                    yield None
            # Check after reading, because trimming runs concurrently.
            if self._complete_from(segment) > last:
                return None
        return sorted(written)

    def _complete_from(self, segment: LineageSegment) -> int:
        """Returns the commit_ts from which retention has left the states of an agent whole."""
        return watermark_of(self._rows, segment.agent).state if self._lineage.trims else 0

    def _compare(
        self,
        left_keys: _LiveKeys,
        right_keys: _LiveKeys,
        with_attachments: bool,
        compare_ttls: CompareTtls | None,
    ) -> Iterator[DiffRow | Pause]:
        """Yields the keys that differ; values from the same commit are not read."""
        yield_point = YieldPoint()
        for entry in join_by_key(left_keys, right_keys):
            if entry is None:
                yield None
                continue
            key, ref_a, ref_b = entry
            if ref_a is not None and ref_b is not None and _same_commit(ref_a, ref_b):
                if yield_point.due():
                    yield None
                continue
            left = None if ref_a is None else self._records.record(key, ref_a)
            right = None if ref_b is None else self._records.record(key, ref_b)
            ttl_differs = False
            if compare_ttls is not None and left is not None and right is not None:
                ttl_differs = yield from compare_ttls(left, right)
            if (
                left is None
                or right is None
                or ttl_differs
                or not is_same_value(left.kind, left.value, right.kind, right.value)
                or (with_attachments and attachment_of(left.value) != attachment_of(right.value))
            ):
                yield_point.reset()
                yield DiffRow(key, left, right, ttl_differs)
            elif yield_point.due(len(left.value) + len(right.value)):
                yield None


def _unshared_history(
    left: list[LineageSegment], right: list[LineageSegment]
) -> list[LineageSegment] | None:
    """Returns the part of each segment that only one of two states includes, even if it is empty.

    Returns None if they share nothing, or do not see the same values in what they share.
    """
    by_generation = {(segment.agent, segment.since): segment for segment in left}
    unshared, shares_commits = [], False
    for segment in right:
        other = by_generation.pop((segment.agent, segment.since), None)
        if other is None:
            unshared.append(segment)
            continue
        if not segment.mask.hides_same(other.mask):
            return None
        shared_through, through = sorted((segment.through, other.through))
        shares_commits |= shared_through > segment.since
        unshared.append(segment._replace(since=max(segment.since, shared_through), through=through))
    return [*unshared, *by_generation.values()] if shares_commits else None


def _ends_within(
    scan: _LiveKeys, count: int, yield_point: YieldPoint
) -> Generator[Pause, None, bool]:
    """Advances a scan by `count` keys, and returns whether it had fewer."""
    for entry in islice(scan, count):
        count -= 1
        if entry is None or yield_point.due():
            yield None
    return count > 0


def _same_commit(ref_a: VersionRef, ref_b: VersionRef) -> bool:
    """Whether both sides have the same version of the same record."""
    return ref_a[0] == ref_b[0] and ref_a[1][:2] == ref_b[1][:2]
