"""Tells what events have written, for the verified reads of one view."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import (
    EVERYTHING,
    compacted_range_at,
    watermark_of,
)
from statehouse_server.core.codec import GENESIS, HASH_BYTES, CodecError, event_hash
from statehouse_server.core.keys import Table, u64
from statehouse_server.core.model import EventBody, EventOperationRow
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.events import Events
from statehouse_server.storage.integrity.event_summaries import (
    FINGERPRINT_BYTES,
    EventSummaries,
    fingerprints_in,
)
from statehouse_server.storage.integrity.verification import Verification
from statehouse_server.storage.mvcc.lineage import Lineage
from statehouse_server.storage.table_rows import Rows

_CACHED_COMMITS_MAX: Final = 256
_COMMITS_BEFORE_SUMMARIES: Final = 16
"""A view that has read more events is a scan, which is likely to need their other records too."""
_PINNED_SUMMARY_BYTES_MIN: Final = 16 * FINGERPRINT_BYTES
_EVENT_BYTES_PER_STEP: Final = 32 * 1024


class Commit(NamedTuple):
    """What an event says was written."""

    committed_at_us: int
    operations: dict[tuple[str, str, str, int], EventOperationRow]
    """By namespace, agent id, key and version."""
    lacks_seal: bool = False
    """Whether seals are required, and the next event does not link to this one."""


FORGED: Final = Commit(0, {})


class CommittedRecords:
    """The events of a view whose last commit is `last`, and has the hash `head`."""

    def __init__(
        self,
        rows: Rows,
        events: Events,
        lineage: Lineage,
        summaries: EventSummaries,
        last: int,
        head: bytes,
    ) -> None:
        self._rows = rows
        self._events = events
        self._summaries = summaries
        self._last = last
        self._head = head
        self._lineage = lineage
        self._requires_seals = False
        self._commits: dict[int, Commit] = {}
        self._read_count = 0
        self._pinned: dict[int, bytes] = {}
        """The summaries of large events, which a scan needs even if the shared ones overflow."""

    def require_seals(self) -> None:
        """From now on, also compares each event with the one after it."""
        self._requires_seals = True
        self._commits.clear()
        self._pinned.clear()

    def is_compacted(self, commit_ts: int) -> bool:
        return self.may_be_trimmed() and compacted_range_at(self._rows, commit_ts) is not None

    def may_be_trimmed(self) -> bool:
        """The first retention rule may have been set, and have trimmed, since the view opened."""
        return self._lineage.trims or watermark_of(self._rows, EVERYTHING).events > 0

    # -- By fingerprints. These only accept a record; `commit` decides about any other.

    def fingerprints(self, commit_ts: int) -> bytes:
        """Returns those that are known, joined."""
        if pinned := self._pinned.get(commit_ts):
            return pinned
        sealed = self._summaries.sealed.get(commit_ts, b"")
        if self._requires_seals:
            return sealed
        return sealed + self._summaries.unsealed.get(commit_ts, b"")

    def remember(self, commit_ts: int, fingerprint: bytes) -> None:
        """Takes that of a record which has matched `commit`."""
        unsealed = self._summaries.unsealed
        if fingerprint not in (known := unsealed.get(commit_ts, b"")):
            self._summaries.keep(unsealed, commit_ts, known + fingerprint)

    def summarize(self, commits: Sequence[int]) -> Iterator[Pause]:
        """Learns the fingerprints of these events, which must ascend."""
        while commits and (commits := commits[self._summarize_first(commits) :]):
            yield None  # With no iterator, which would keep erased values on the disk.

    def _summarize_first(self, commits: Sequence[int]) -> int:
        """Returns how many it has read."""
        steps = (-1, 0, 1) if self._requires_seals else (-1, 0)
        keys = (u64(max(commit_ts + step, 0)) for commit_ts in commits for step in steps)
        rows, size_bytes = self._rows.get_many(Table.EVENTS, keys), 0
        for count, commit_ts in enumerate(commits, 1):
            previous, row = next(rows), next(rows) or b""
            following = next(rows) if self._requires_seals else None
            if (body := self._body(commit_ts, previous, row)) is not None:
                self._keep_summary(body, self._lacks_seal(commit_ts, row, following))
            if (size_bytes := size_bytes + len(row)) >= _EVENT_BYTES_PER_STEP:
                return count
        return len(commits)

    def _keep_summary(self, body: EventBody, lacks_seal: bool) -> None:
        summary = fingerprints_in(body)
        summaries, is_sealed = self._summaries, self._requires_seals and not lacks_seal
        summaries.keep(
            summaries.sealed if is_sealed else summaries.unsealed, body.commit_ts, summary
        )
        if len(summary) >= _PINNED_SUMMARY_BYTES_MIN and not lacks_seal:
            self._pinned[body.commit_ts] = summary

    # -- By whole events

    def commit(self, commit_ts: int) -> Commit:
        """Returns what a commit wrote; FORGED if its event does not follow the previous one."""
        commit = self._commits.get(commit_ts)
        if commit is None:
            if len(self._commits) == _CACHED_COMMITS_MAX:
                self._commits.clear()
            commit = self._commits[commit_ts] = self._read_commit(commit_ts)
        return commit

    def sealed_body(self, commit_ts: int) -> EventBody | None:
        """Decodes an event up to `last`, if it links to both its neighbours."""
        row = self._row(commit_ts) or b""
        body = self._body(commit_ts, self._row(commit_ts - 1), row)
        return body if body and self._is_sealed(commit_ts, row, self._row(commit_ts + 1)) else None

    def _read_commit(self, commit_ts: int) -> Commit:
        row = self._row(commit_ts) or b""
        if (body := self._body(commit_ts, self._row(commit_ts - 1), row)) is None:
            return FORGED
        following = self._row(commit_ts + 1) if self._requires_seals else None
        lacks_seal = self._lacks_seal(commit_ts, row, following)
        self._read_count += 1
        if self._read_count > _COMMITS_BEFORE_SUMMARIES and commit_ts <= self._last:
            self._keep_summary(body, lacks_seal)
        operations = {
            (each.namespace, each.agent_id, each.key, each.version): each
            for each in body.operations
        }
        return Commit(body.committed_at_us, operations, lacks_seal)

    def _row(self, commit_ts: int) -> bytes | None:
        return self._rows.get(Table.EVENTS, u64(commit_ts)) if commit_ts > 0 else None

    def _body(self, commit_ts: int, previous: bytes | None, row: bytes) -> EventBody | None:
        """Decodes an event, if it follows the previous one."""
        try:
            body = codec.decode_event(row)
        except CodecError:
            return None
        if body.commit_ts != commit_ts:
            return None
        previous = GENESIS if commit_ts == 1 else previous
        return body if _follows(previous, row) or self.is_compacted(commit_ts - 1) else None

    def _lacks_seal(self, commit_ts: int, row: bytes, following: bytes | None) -> bool:
        needs_seal = self._requires_seals and commit_ts <= self._last
        return needs_seal and not self._is_sealed(commit_ts, row, following)

    def _is_sealed(self, commit_ts: int, row: bytes, following: bytes | None) -> bool:
        if commit_ts < self._last and _follows(row, following):
            return True
        # A verification also knows the head, and trimmed ranges.
        verification = Verification(self._events, self._rows)
        return verification.is_linked_to_next(commit_ts, self._last, self._head)


def _follows(previous: bytes | None, row: bytes | None) -> bool:
    """Whether the row of an event links to that of the one before it."""
    if previous is None or row is None:
        return False
    return event_hash(previous[:HASH_BYTES], row[HASH_BYTES:]) == row[:HASH_BYTES]
