"""Finds an agent's most recently written live keys, without a dedicated index.

Two searches give the same result. One reads the agent's events backwards, and is slow if most of
them are about other keys or are superseded. The other reads all keys with the prefix. They are
interleaved, and the first to finish wins, so the cost is a small multiple of the better one's.
"""

from collections.abc import Generator, Iterator
from dataclasses import dataclass
from itertools import chain, cycle
from typing import Final

from statehouse_server.core import codec, system_records
from statehouse_server.core.keys import escaped
from statehouse_server.core.model import Kind, Record
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.events import Events
from statehouse_server.storage.mvcc.lineage import Lineage
from statehouse_server.storage.mvcc.records import Records, VersionRef

_TOMBSTONE: Final = Kind.TOMBSTONE.value
_MATCHES_PER_STEP: Final = 8
"""The event search takes longer steps while it finds writes under the prefix, since it will
probably win. Rewrites count too: a profile that changes in every turn hides the other results."""
_HEAD_START_STEPS: Final = 8
"""The key search runs alone for this long: most namespaces of a store are small."""

_Search = Generator[Pause, None, list[tuple[str, VersionRef]]]
"""Yields after each step, and returns the result."""


@dataclass(frozen=True, slots=True)
class RecentKeys:
    """The keys with `prefix` that have a value at `at`, by descending commit time and by key."""

    records: Records
    events: Events
    lineage: Lineage
    namespace: str
    agent_id: str
    prefix: str
    at: int

    def first(self, limit: int, *, may_be_trimmed: bool) -> Iterator[Record | Pause]:
        """Yields the first records.

        If the state at `at` may be trimmed, only the key search runs, because only it detects that.
        """
        if not limit:
            return
        searches = [self._search_keys(limit)]
        if not may_be_trimmed:
            searches.append(self._search_events(limit))
        for search in chain(searches[:1] * _HEAD_START_STEPS, cycle(searches)):
            try:
                next(search)
            except StopIteration as end:
                yield from (self.records.record(key, ref) for key, ref in end.value)
                return
            yield None

    def _search_keys(self, limit: int) -> _Search:
        return self.records.newest(self.namespace, self.agent_id, self.prefix, self.at, limit)

    def _search_events(self, limit: int) -> _Search:
        newest: list[tuple[str, VersionRef]] = []
        names, seen = (self.namespace, self.agent_id), set[str]()
        match_count = 0
        for keys in self._written_keys():
            if not keys:
                yield None
            for key in sorted(keys):
                if key not in seen:
                    # This is the key's latest write, so its value, if any, has this commit time.
                    seen.add(key)
                    ref = self.records.locate(*names, key, self.at)
                    if ref is None or ref[1][2] == _TOMBSTONE:
                        yield None
                        continue
                    newest.append((key, (ref[0], ref[1], None)))
                    if len(newest) == limit:
                        return newest
                match_count += 1
                if match_count % _MATCHES_PER_STEP == 0:
                    yield None
        return newest

    def _written_keys(self) -> Iterator[set[str]]:
        """Yields the keys written at each time, latest first, and an empty set for each event."""
        segments = self.lineage.segments(
            self.namespace, self.agent_id, self.at, escaped(self.prefix)
        )
        scope = self.events.scope(self.namespace, segments, self.prefix)
        keys, time_us = set[str](), 0
        for row in self.events.walk_agent(segments, 1, self.at, newest_first=True):
            verifier = self.records.read_verifier
            if verifier is not None and verifier.checks_index_rows:
                verifier.check_event(self.agent_id, row)
            body = codec.decode_event(row)
            # Consecutive commits may share a time.
            if body.committed_at_us == time_us:
                yield set()
            else:
                yield keys
                keys, time_us = set(), body.committed_at_us
            keys.update(
                operation.key
                for operation in scope.operations(body)
                if not operation.key.startswith(system_records.PREFIX)
            )
        yield keys
