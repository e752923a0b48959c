"""Finds the values that a read at some point returned then, and that have since been erased.

A read of the past omits erased keys, including those that were erased before its point. Only the
later erasures make it differ from what a client got at the time.
"""

from collections.abc import Generator, Iterator

from statehouse_server.core import codec
from statehouse_server.core.erasures import NO_MASK, Mask, erasures_of
from statehouse_server.core.keys import Table, escaped, last_name, record_key, terminated
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.mvcc.lineage import LineageSegment
from statehouse_server.storage.mvcc.prefix_scan import PrefixScan
from statehouse_server.storage.mvcc.records import Records, VersionRef
from statehouse_server.storage.table_rows import Rows


class LaterErasures:
    """The erasures after commit_ts `at` in the segments of one agent's state at `at`."""

    def __init__(
        self, rows: Rows, records: Records, segments: list[LineageSegment], at: int
    ) -> None:
        self._rows = rows
        self._records = records
        self._segments = segments
        self._at = at

    def among(self, keys: str | PrefixScan) -> Iterator[str | Pause]:
        """Yields a key, or those of a scan in its order, if it has lost its value at the point."""
        prefix = escaped(keys.prefix) if isinstance(keys, PrefixScan) else terminated(keys)
        if not (yield from self._any_overlaps(prefix)):
            return
        earlier = yield from self._earlier_masks()
        for name, ref in self._records.last_versions(self._segments, keys):
            if ref is None or not self._is_erased(ref):
                yield None
                continue
            was_erased = earlier[ref[0].removesuffix(name)].covers(name, ref[1][1])
            yield None if was_erased else last_name(name, 0)

    def _any_overlaps(self, prefix: bytes) -> Generator[Pause, None, bool]:
        for segment in self._segments:
            for erasure in erasures_of(self._rows, segment.agent, self._at):
                if prefix.startswith(erasure.prefix) or erasure.prefix.startswith(prefix):
                    return True
                yield None
        return False

    def _earlier_masks(self) -> Generator[Pause, None, dict[bytes, Mask]]:
        """Returns what had been erased at the point, by the agent that stores the versions."""
        masks: dict[bytes, Mask] = {}
        erasures = []
        for segment in self._segments:
            for erasure in erasures_of(self._rows, segment.agent, segment.since, self._at):
                erasures.append(erasure)
                yield None
            masks.setdefault(segment.agent, NO_MASK.extended(erasures))
        return masks

    def _is_erased(self, ref: VersionRef) -> bool:
        prefix, (version, commit_ts, _, _), row = ref
        row = row or self._rows.get(Table.RECORDS, record_key(prefix, commit_ts, version))
        return row is not None and codec.is_erased(row)
