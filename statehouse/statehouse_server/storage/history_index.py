"""An inverted index, in a node's memory, of the keys that have ever had a term in some version.

A `Source` says which keys are indexed, and what the terms of a version are. The index only names
*candidates*: it may return too many keys, but never too few, and its caller reads their versions.
So erasure and retention need not update it, and since it is not stored, neither snapshots nor the
data of earlier releases can lack it. It has the names of keys, and of each term only 32 bits of a
hash. So it holds no erased value, but only names, which an erasure leaves on disk too.

Commits do not update it either. The first query of a namespace scans the source's keys, and each
later one reads the events since the query before. Both record their progress in the index, so
concurrent queries share the work, and a cancelled one loses none of it.

See docs/design/state-machine.md#past-attributes.
"""

from array import array
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import is_compacted_range
from statehouse_server.core.codec import Head
from statehouse_server.core.keys import (
    SUFFIX_BYTES,
    Table,
    agent_of,
    escaped,
    latest_key,
    namespace_key,
    number_of,
    record_key,
    u64,
)
from statehouse_server.core.model import EventOperationRow, Kind
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.table_rows import Rows, YieldPoint

Term = tuple[str, ...]

_BUCKETS: Final = 2**12
_FINGERPRINTS: Final = 2**20
_NUMBER_BITS: Final = 40
"""A posting is the fingerprint of a term, followed by this many bits for the number of a key."""
_REBUILD_KEYS_MIN: Final = 10_000
_KINDS_WITH_VALUE: Final = (Kind.JSON.value, Kind.BYTES.value, Kind.LARGE.value)


class Source(NamedTuple):
    """What an index covers."""

    agent_prefix: str
    key_prefix: str
    terms_of: Callable[[Rows, bytes, bytes], set[Term]]
    """Returns the terms of a version, given the key and the value of its record row."""
    wants_agent: Callable[[Rows, bytes], bool] = lambda _rows, _agent: True
    """Given an agent's key, False if no query will ever need the versions that it has so far."""


def has_value(row: bytes) -> bool:
    """Whether a record row is neither a tombstone, nor erased, nor trimmed."""
    return row[0] in _KINDS_WITH_VALUE


class HistoryIndex:
    """The index of one source in one namespace. Use it from one thread."""

    def __init__(self, source: Source, namespace: str, commit_ts: int) -> None:
        self._source = source
        self._namespace = namespace
        self._keys: list[bytes] = []
        """Row keys without their version. One that gains terms later is listed again."""
        self._postings: defaultdict[int, array[int]] = defaultdict(lambda: array("Q"))
        """By bucket. Arrays take 8 bytes per posting, and a dict of terms would take over 100."""
        self._scanned_agent = self._scanned_record = b""
        """The rows that the scan has reached, where any query continues it."""
        self._keys_after_scan: int | None = None
        """None until the scan has ended."""
        self._through = commit_ts
        """Once the scan has ended, every readable version up to this commit is indexed."""

    @property
    def has_doubled(self) -> bool:
        """Whether it has twice the keys that its scan found."""
        if self._keys_after_scan is None:
            return False
        return len(self._keys) > max(2 * self._keys_after_scan, _REBUILD_KEYS_MIN)

    def find(self, terms: Iterable[Term]) -> Generator[Pause, None, list[bytes]]:
        """Returns the keys that may have had one of the terms, in order."""
        keys, due = set(), YieldPoint().due
        for term in terms:
            bucket, first = _place_of(term)
            end = first + 2**_NUMBER_BITS
            postings = iter(self._postings.get(bucket, ()))
            while batch := list(islice(postings, 1024)):
                keys.update([self._keys[entry - first] for entry in batch if first <= entry < end])
                if due(rows=len(batch)):
                    yield
        return sorted(keys)

    def update(self, rows: Rows, last: int) -> Iterator[Pause]:
        """Indexes the versions up to commit_ts `last`."""
        if self._keys_after_scan is None:
            yield from self._scan(rows)
            self._keys_after_scan = len(self._keys)
        if self._through < last:
            yield from self._read_events(rows, last)

    def _scan(self, rows: Rows) -> Iterator[Pause]:
        scope = namespace_key(self._namespace) + escaped(self._source.agent_prefix)
        key_prefix = escaped(self._source.key_prefix)
        for agent, _ in rows.forward(Table.AGENTS, max(scope, self._scanned_agent), scope):
            yield
            if agent >= self._scanned_agent:
                self._scanned_agent = agent
                if self._source.wants_agent(rows, agent):
                    yield from self._scan_records(rows, agent + key_prefix)

    def _scan_records(self, rows: Rows, prefix: bytes) -> Iterator[Pause]:
        previous_key = b""
        previous_terms: set[Term] = set()
        for record, row in rows.forward(Table.RECORDS, max(prefix, self._scanned_record), prefix):
            if record > self._scanned_record:
                key, terms = record[:-SUFFIX_BYTES], self._source.terms_of(rows, record, row)
                self._add(key, terms - previous_terms if key == previous_key else terms)
                self._scanned_record, previous_key, previous_terms = record, key, terms
            yield

    def _read_events(self, rows: Rows, last: int) -> Iterator[Pause]:
        for event_key, row in rows.forward(Table.EVENTS, u64(self._through + 1), b""):
            commit_ts = number_of(event_key)
            if commit_ts > last:
                return
            # A compacted range stands for events of which no version is left.
            if commit_ts > self._through and not is_compacted_range(row):
                for operation in filter(self._covers, codec.decode_event(row).operations):
                    self._add_version(rows, operation, commit_ts)
                    yield
            self._through = max(self._through, commit_ts)
            yield

    def _covers(self, operation: EventOperationRow) -> bool:
        return (
            operation.key.startswith(self._source.key_prefix)
            and operation.agent_id.startswith(self._source.agent_prefix)
            and operation.namespace == self._namespace
        )

    def _add_version(self, rows: Rows, operation: EventOperationRow, commit_ts: int) -> None:
        key = latest_key(operation.namespace, operation.agent_id, operation.key)
        if not self._source.wants_agent(rows, agent_of(key)):
            return
        versions = rows.forward(Table.RECORDS, record_key(key, commit_ts, operation.version), key)
        written, previous = next(versions, None), next(versions, None)
        if written is None:
            return
        terms = self._source.terms_of(rows, *written)
        # Skip the terms that the key already has from its previous version. If that still has its
        # value, it also had it when it was indexed, so none of its terms was missed.
        if previous is not None and has_value(previous[1]):
            terms -= self._source.terms_of(rows, *previous)
        self._add(key, terms)

    def _add(self, key: bytes, terms: set[Term]) -> None:
        if terms and self._keys[-1:] != [key]:
            self._keys.append(key)
        for term in terms:
            bucket, first = _place_of(term)
            self._postings[bucket].append(first + len(self._keys) - 1)


def _place_of(term: Term) -> tuple[int, int]:
    """Returns a term's bucket, and the posting that it would have for key number 0."""
    rest, bucket = divmod(hash(term), _BUCKETS)
    return bucket, (rest % _FINGERPRINTS) << _NUMBER_BITS


class HistoryIndexes:
    """The indexes of one database."""

    def __init__(self) -> None:
        self._indexes: dict[tuple[Source, str], HistoryIndex] = {}

    def find(
        self, rows: Rows, head: Head, source: Source, namespace: str, terms: Iterable[Term]
    ) -> Generator[Pause, None, list[bytes]]:
        """Returns the keys that may have had one of the terms up to `head`, in order."""
        index = self._indexes.get((source, namespace))
        # Starting anew drops what retention has removed, so memory follows the size of the store.
        if index is None or (head.trimmed and index.has_doubled):
            if rows.get(Table.NAMESPACES, namespace_key(namespace)) is None:
                return []
            index = HistoryIndex(source, namespace, head.commit_ts)
            self._indexes[source, namespace] = index
        yield from index.update(rows, head.commit_ts)
        return (yield from index.find(terms))
