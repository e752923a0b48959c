"""Offers all reads: the state and the history as of one commit_ts.

A view is a commit_ts, not a snapshot of the database. Records, events and lists of agents only
grow, and each row has the commit_ts that made it. So a view skips later rows, for as long as it is
held, at no cost to the writer. Only `LATEST` rows and the last `TIMES` row change, and both say
when. Nobody sees half a commit: the store publishes a commit_ts after it has written the whole
batch.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING

from statehouse_server.core import generations
from statehouse_server.core.apply.retention.watermarks import (
    compacted_range_at,
    decode_compacted_range,
    is_compacted_range,
    sweep_of,
)
from statehouse_server.core.codec import HASH_BYTES
from statehouse_server.core.erasures import erasures_of
from statehouse_server.core.feature_levels import MASKED_ERASURE_LEVEL
from statehouse_server.core.keys import Table, agent_key, last_name, namespace_key, number_of, u64
from statehouse_server.core.model import Event, EventBody, Kind, Metadata
from statehouse_server.core.query_results import AgentRow
from statehouse_server.storage.events import Events
from statehouse_server.storage.history import History
from statehouse_server.storage.integrity.reads import ProofReads
from statehouse_server.storage.mvcc.activity import Activity
from statehouse_server.storage.mvcc.erased_events import later_erasures, with_erasures
from statehouse_server.storage.mvcc.erasure_preview import ErasurePreview
from statehouse_server.storage.mvcc.lineage import Lineage, followed
from statehouse_server.storage.mvcc.marked import MarkReads
from statehouse_server.storage.mvcc.prefix_scan import PrefixScan
from statehouse_server.storage.mvcc.records import Records
from statehouse_server.storage.mvcc.retention import Retention
from statehouse_server.storage.mvcc.timers import StoredTimers
from statehouse_server.storage.mvcc.tombstone_ranges import TombstoneRangeCache
from statehouse_server.storage.mvcc.trims import compacted_event, last_by
from statehouse_server.storage.table_rows import YieldPoint

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from statehouse_server.core.apply.retention.watermarks import Sweep
    from statehouse_server.core.codec import Head
    from statehouse_server.core.model import Record
    from statehouse_server.core.query_results import (
        DiffRow,
        ErasureRow,
        ExplainedCommit,
        ForkRow,
        KeyBlame,
        VersionRow,
    )
    from statehouse_server.core.system_records import Erasure
    from statehouse_server.storage.integrity.verified_reads import Proven
    from statehouse_server.storage.mvcc.lineage import LineageSegment
    from statehouse_server.storage.table_rows import Rows

_TOMBSTONE = Kind.TOMBSTONE.value
_NO_METADATA = Metadata()


class StateView(MarkReads, ProofReads):
    """The state at `commit_ts`. Close it after use; use it from one thread at a time.

    `at` is a commit_ts: 0 is before the first one, and later ones count as the view's own.
    Iterators are lazy and must not be used after `close`. Long ones yield None about every 256 rows
    without a result, so that other calls can run.
    """

    def __init__(
        self,
        rows: Rows,
        head: Head,
        release: Callable[[], None],
        gaps: TombstoneRangeCache | None = None,
        proven: set[Proven] | None = None,
    ) -> None:
        self._rows = rows
        self._head = head
        self._release: Callable[[], None] | None = release
        self.commit_ts = head.commit_ts
        self.committed_at_us = head.committed_at_us
        self.chain_head = head.chain_hash
        self.access_at = head.access[0]
        self._lineage = Lineage(
            rows,
            head.commit_ts,
            removals=head.removals > 0,
            erasures=head.erasures > 0,
            trims=head.trimmed > 0 or head.rules > 0,
            masks=head.level >= MASKED_ERASURE_LEVEL,
        )
        self._records = Records(rows, head.commit_ts, self._lineage, gaps or TombstoneRangeCache())
        self._proven = set() if proven is None else proven

    # A plain get needs neither.

    @cached_property
    def _events(self) -> Events:
        return Events(self._rows, self.commit_ts, self._lineage)

    @cached_property
    def _history(self) -> History:
        return History(self._records, self._events, self._lineage)

    @cached_property
    def activity(self) -> Activity:
        """What was active last, and how active it was."""
        return Activity(self._rows, self.commit_ts, self._events, self._records, self._lineage)

    @property
    def retention(self) -> Retention:
        """What is kept for how long."""
        return Retention(self._rows, self._head)

    @property
    def timers(self) -> StoredTimers:
        """What ends by itself, as it is now."""
        return StoredTimers(self._rows)

    @property
    def sweep(self) -> Sweep:
        """How far the search for what can be trimmed has come now."""
        return sweep_of(self._rows)

    def close(self) -> None:
        """Releases the store; a second call does nothing."""
        release, self._release = self._release, None
        if release is not None:
            release()

    def __enter__(self) -> StateView:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    @property
    def first_committed_at_us(self) -> int | None:
        """The time of commit 1; None if there is none."""
        return self._events.without_values(1).committed_at_us if self.commit_ts else None

    # -- Keys

    def get(self, namespace: str, agent_id: str, key: str, at: int | None = None) -> Record | None:
        """Returns the last version at `at`, which may be a tombstone; None if there was none."""
        return self._records.get(namespace, agent_id, key, self._clip(at))

    def get_version(
        self, namespace: str, agent_id: str, key: str, version: int, at: int | None = None
    ) -> Record | None:
        """Returns a version by its number, or None; at: only versions up to this one."""
        place = self._records.version(namespace, agent_id, key, version, self._clip(at))
        return None if place is None else self._records.record(key, place)

    def keys(
        self,
        namespace: str,
        agent_id: str,
        prefix: str = "",
        at: int | None = None,
        after: str = "",
        reverse: bool = False,
    ) -> Iterator[str | None]:
        """Yields the keys with a value at `at` that start with `prefix`, in bytewise order.

        reverse: the last first. after: only keys behind this one in that order.
        """
        stretch = PrefixScan(prefix, after, reverse)
        for found in self._records.live(namespace, agent_id, stretch, self._clip(at)):
            yield None if found is None else found[0]

    def scan(
        self,
        namespace: str,
        agent_id: str,
        prefix: str = "",
        at: int | None = None,
        after: str = "",
        reverse: bool = False,
    ) -> Iterator[Record | None]:
        """Yields the records of those keys."""
        record, stretch = self._records.record, PrefixScan(prefix, after, reverse)
        for found in self._records.live(namespace, agent_id, stretch, self._clip(at)):
            yield None if found is None else record(*found)

    def agents(
        self, namespace: str, prefix: str = "", after: str = "", reverse: bool = False
    ) -> Iterator[AgentRow]:
        """Yields the agents, also those without keys now, in the order of `keys`."""
        inside = namespace_key(namespace)
        for key, row in PrefixScan(prefix, after, reverse).walk(self._rows, Table.AGENTS, inside):
            life = generations.decode_agent(row)
            if life.removed_at > self.commit_ts:
                life = self._lineage.life(key, self.commit_ts) or life
            if 0 < life.first_commit_ts <= self.commit_ts:
                yield AgentRow(last_name(key, len(inside)), life.first_commit_ts)

    def removed_agents(
        self, namespace: str, prefix: str = "", after: str = "", reverse: bool = False
    ) -> Iterator[AgentRow | None]:
        """Yields the agents that were removed and whose names are not in use, ordered as `keys`."""
        inside = namespace_key(namespace)
        yield_point = YieldPoint()
        for key, row in PrefixScan(prefix, after, reverse).walk(self._rows, Table.AGENTS, inside):
            agent_id = last_name(key, len(inside))
            if (
                generations.decode_agent(row).removed_at
                and self.removed_at(namespace, agent_id)
                and self._lineage.life(key, self.commit_ts) is None
            ):
                yield AgentRow(agent_id, 0)
            elif yield_point.due():
                yield None

    def preview_erasure(
        self, namespace: str, agent_id: str, erasure: Erasure, sees: Callable[[str], bool]
    ) -> Iterator[ErasureRow | None]:
        """Yields the related agents that hold values under an erasure's keys, then the agent.

        It reads no values, so it does not wait for erasures that are under way.
        """
        masks = self._head.level >= MASKED_ERASURE_LEVEL
        lineage = Lineage(self._rows, self.commit_ts, trims=self._lineage.trims, masks=masks)
        preview = ErasurePreview(self._rows, self.commit_ts, lineage, namespace, erasure)
        return preview.run(agent_id, sees)

    def has_agent(self, namespace: str, agent_id: str) -> bool:
        """Whether the agent was ever written to, or is a fork."""
        return self._lineage.has_agent(agent_key(namespace, agent_id))

    def namespaces(self) -> Iterator[str]:
        """Yields all namespaces that clients can name, in bytewise order."""
        for key, row in self._rows.forward(Table.NAMESPACES, b"\x01", b""):
            if number_of(row) <= self.commit_ts:
                yield last_name(key, 0)

    # -- Forks

    def lineage(self, namespace: str, agent_id: str, at: int | None = None) -> tuple[ForkRow, ...]:
        """Returns where the agent was forked, then where its parent was, and so on.

        at: a moment in the agent's life that is meant.
        """
        return self._lineage.ancestry(namespace, agent_id, self._clip(at))

    def removed_at(self, namespace: str, agent_id: str, at: int | None = None) -> int:
        """Returns the commit_ts of the last removal of an agent up to `at`; 0: there is none."""
        return self._lineage.removed_at(namespace, agent_id, self._clip(at))

    def forks(self, namespace: str, agent_id: str, limit: int) -> tuple[ForkRow, ...]:
        """Returns the first `limit` forks of this agent, the oldest first."""
        return self._lineage.forks(namespace, agent_id, limit)

    # -- Events

    def resolve_time(self, time_us: int, *, first: bool = False) -> int:
        """Returns the last commit_ts at or before a time; 0 if there is none.

        Where events around that time were folded, their last one: its state tells what was trimmed.
        first: the last one before them.
        """
        if time_us < 0:
            return 0
        found = self._rows.last(Table.TIMES, u64(time_us))
        commit_ts = 0 if found is None else min(number_of(found[1]), self.commit_ts)
        if not self._lineage.trims:
            return commit_ts
        return last_by(self._rows, time_us, commit_ts, self.commit_ts, before_fold=first)

    def hashed_from(self, commit_ts: int) -> int:
        """Returns the event whose hash `chain_hash_at` has: of folded ones, the last."""
        fold = (
            compacted_range_at(self._rows, commit_ts) if self._lineage.trims and commit_ts else None
        )
        return commit_ts if fold is None else fold.last

    def chain_hash_at(self, commit_ts: int) -> bytes:
        """Returns the hash of an event; ValueError if the view does not reach it."""
        if not 0 <= commit_ts <= self.commit_ts:
            raise ValueError(f"commit_ts {commit_ts} is not between 0 and {self.commit_ts}")
        return self._events.hash_at(self.hashed_from(commit_ts))

    def event(self, commit_ts: int) -> Event | None:
        """Returns an event without its values, or None; also what stands for a trimmed one."""
        return self._events.without_values(commit_ts) if 1 <= commit_ts <= self.commit_ts else None

    def has_erasure(self, namespace: str, agent_id: str, commit_ts: int) -> bool:
        """Returns whether the commit is an erasure of the agent, even if its event was trimmed."""
        agent = agent_key(namespace, agent_id)
        return any(erasures_of(self._rows, agent, commit_ts - 1, commit_ts))

    def events(
        self,
        namespace: str | None = None,
        agent_id: str | None = None,
        start_ts: int = 1,
        end_ts: int | None = None,
        newest_first: bool = False,
        *,
        prefix: str = "",
        run_id: str = "",
        caused_by: int = 0,
        with_proof: bool = False,
        with_reads: bool = False,
        with_before: bool = False,
        complete: bool = False,
        follows: bool = False,
        read_ahead: int = 1,
    ) -> Iterator[Event | None]:
        """Yields the events from start_ts to end_ts, inclusive, that write to the scope.

        The scope is everything, a namespace without its cursors, or one agent; prefix narrows it to
        keys with it. Events have only their operations in scope. run_id and caused_by select
        events by their metadata. with_reads, with_before: events have a context. read_ahead: how
        many events to read at once, which is cheaper. complete: raises RequestError if any event in
        scope was trimmed, or a value of one; otherwise they are left out. An agent's events are
        those of its life at end_ts; follows: also how lives ended that were not over at start_ts.
        Raises ValueError for an agent or a run without a namespace, or a run with a cause.
        """
        if namespace is None and (agent_id is not None or run_id):
            raise ValueError("the events of an agent or of a run need their namespace")
        if run_id and caused_by:
            raise ValueError("the events of a run and those of a cause are two questions")
        first, last = max(start_ts, 1), self._clip(end_ts)
        if first > last:
            return iter(())
        events = self._events
        lineage: list[LineageSegment] = []
        if namespace is not None and agent_id is not None:
            lineage = self._lineage.last_levels(namespace, agent_id, last)
        levels = followed(lineage, first) if follows and lineage else lineage
        # A follower that is still in an earlier generation has inherited nothing from these yet.
        begin = first if levels is lineage else lineage[0].since + 1
        later = later_erasures(self._rows, lineage, begin, last)
        if namespace is not None and run_id:
            walk = events.walk_run(namespace, run_id, first, last, newest_first)
        elif caused_by:
            walk = events.walk_caused(caused_by, first, last, newest_first)
        elif later:
            walk = events.walk_fork(levels, later, first, last, newest_first)
        elif levels:
            walk = events.walk_agent(levels, first, last, newest_first)
        else:
            walk = events.every(first, last, newest_first)
        scope = events.scope(namespace, levels, prefix)
        found = events.select(
            walk,
            replace(scope, later_erasures=later) if later else scope,
            with_proof=with_proof,
            read_ahead=read_ahead,
            complete=(first, last) if complete else None,
        )
        if with_reads or with_before:
            found = self._history.with_context(found, reads=with_reads, before=with_before)
        if prefix or len(lineage) > 1:
            found = with_erasures(self._rows, found, lineage, later, prefix)
        return found

    def links(self, start_ts: int = 1, end_ts: int | None = None) -> Iterator[Event]:
        """Yields all events for a check of the chain: commit_ts, hashes and canonical bytes.

        The other fields of the body are empty. One event stands for folded ones.
        """
        first, last = max(start_ts, 1), self._clip(end_ts)
        previous = b""
        for key, row in self._events.linked(first, last):
            commit_ts, its_hash = number_of(key), row[:HASH_BYTES]
            if is_compacted_range(row):
                fold = decode_compacted_range(key, row)
                yield compacted_event(
                    commit_ts, fold.committed_at_us, fold.first, its_hash, fold.previous_hash
                )
                previous = its_hash
                continue
            previous = previous or self._events.hash_at(commit_ts - 1)
            bare = EventBody(commit_ts, 0, "", b"", 0, _NO_METADATA, (), ())
            yield Event(bare, (), (), its_hash, previous, row[HASH_BYTES:])
            previous = its_hash

    # -- History

    def versions(
        self,
        namespace: str,
        agent_id: str,
        key: str,
        start_ts: int = 1,
        end_ts: int | None = None,
        newest_first: bool = False,
        generation_at: int | None = None,
    ) -> Iterator[VersionRow | None]:
        """Yields the versions from start_ts to end_ts, inclusive, with tombstones.

        generation_at: a moment in the agent's life that is meant; None: end_ts.
        """
        first, last = max(start_ts, 1), self._clip(end_ts)
        life = last if generation_at is None else self._clip(generation_at)
        return self._history.versions(namespace, agent_id, key, first, last, newest_first, life)

    def blame(
        self,
        namespace: str,
        agent_id: str,
        prefix: str = "",
        at: int | None = None,
        fields: bool = False,
    ) -> Iterator[KeyBlame | None]:
        """Yields each key of `keys` with the commit that set it, and those that set its fields."""
        return self._history.blame(namespace, agent_id, prefix, self._clip(at), fields)

    def explain(
        self,
        namespace: str,
        agent_id: str,
        key: str,
        at: int | None = None,
        version: int = 0,
        limit: int = 1000,
        sees: Callable[[str, str], bool] = lambda *_: True,
    ) -> Iterator[ExplainedCommit | None]:
        """Yields the commit that set the key, then those that led to it, the nearest first.

        A commit leads to others that read its writes, name it as a cause, or merge them. At most
        `limit` commits; of equal distance the latest come first. sees: as for `History.explain`.
        """
        at = self._clip(at)
        if version:
            place = self._records.version(namespace, agent_id, key, version, at)
        else:
            place = self._records.place(namespace, agent_id, key, at)
        names = namespace, agent_id, key
        return self._history.explain(*names, at, place, limit, sees) if place else iter(())

    def diff(
        self,
        namespace: str,
        agent_id: str,
        a: int,
        other_agent_id: str,
        b: int,
        prefix: str = "",
    ) -> Iterator[DiffRow | None]:
        """Yields the keys that differ between agent_id at a and other_agent_id at b, in order."""
        a, b = self._clip(a), self._clip(b)
        return self._history.diff(namespace, agent_id, a, other_agent_id, b, prefix)

    def _clip(self, at: int | None) -> int:
        return self.commit_ts if at is None or at > self.commit_ts else at
