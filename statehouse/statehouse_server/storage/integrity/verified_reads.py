"""Verified reads: never serve data that was tampered with on disk.

On the first read of an agent after startup, its events are checked against the hash chain, and its
key indexes against those events. From then on the node itself maintains the indexes. Each value is
compared with its event on every read.
"""

from collections.abc import Collection, Generator, Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import compacted_range_at, is_compacted_range
from statehouse_server.core.codec import HASH_BYTES, CodecError, Latest, event_hash
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.generations import next_removal
from statehouse_server.core.keys import (
    SUFFIX_BYTES,
    Table,
    agent_key,
    agent_of,
    decode_record_suffix,
    latest_key,
    names,
    record_key,
    u64,
)
from statehouse_server.core.model import Kind
from statehouse_server.storage.event_values import key_of_record
from statehouse_server.storage.events import Events
from statehouse_server.storage.integrity.verification import Verification
from statehouse_server.storage.mvcc.lineage import Lineage, LineageSegment
from statehouse_server.storage.table_rows import MissingRowError, Rows, YieldPoint

_TOMBSTONE = Kind.TOMBSTONE.value
VERIFIED_CACHE_MAX: Final = 16 * 1024
_KEYS_MAX: Final = 100_000
"""For an agent with more keys all records are scanned, which is slower but needs no memory."""
_RECENT_EVENTS_MAX: Final = 16
_CACHED_COMMITS_MAX: Final = 256

Names = tuple[str, str]
"""An agent's namespace and id."""

Generations = tuple[tuple[bytes, int], ...]
"""An agent and its ancestors, each with the commit_ts after which its generation starts."""

VerifiedScope = Generations | tuple[Generations, str]
"""A verified agent, or one verified key of it."""


class KnownCommit(NamedTuple):
    """A commit that a client has seen."""

    commit_ts: int = 0
    chain_hash: bytes = b""


class ReadVerifier:
    """Verifies the reads of one view."""

    def __init__(
        self,
        rows: Rows,
        events: Events,
        lineage: Lineage,
        verified: set[VerifiedScope],
        last: int,
        head: bytes,
    ) -> None:
        """`verified` is shared by all views of a store; `head` is the hash of the last commit."""
        self._rows = rows
        self._events = events
        self._lineage = lineage
        self._verified = verified
        self._last = last
        self._head = head
        self._digests: dict[int, dict[bytes, bytes]] = {}
        """The expected header and value digest of each record, by commit_ts and record key."""

    # -- Before an agent is read

    def verify_agent(
        self, agent: Names, keys: Collection[str], known: KnownCommit
    ) -> Iterator[None]:
        """Verifies an agent's key indexes, yielding None periodically.

        If `keys` is not empty, only they will be read. Raises RequestError on a mismatch.
        """
        if known.commit_ts:
            self._check_known(agent_key(*agent), known)
        segments = self._lineage.event_segments(*agent, self._last)
        generations = tuple((segment.agent, segment.since) for segment in segments)
        verified = self._verified
        if generations in verified or (
            keys and all((generations, key) in verified for key in keys)
        ):
            return
        if len(segments) == 1 and self._verified_by_recent_events(agent, segments, keys):
            self._remember((generations, key) for key in keys)
            return
        if not (yield from self._indexes_match(agent, segments)):
            # Erasure, trimming, a concurrent write or tampering: only a full check can decide.
            verification = Verification(self._events, self._rows)
            for row in verification.agent(self._lineage, agent, self._last, self._head):
                if row is not None and row.fault:
                    raise _rewritten(agent[1], row.bad_commit_ts, row.fault)
                yield None
        self._remember([generations])

    def _remember(self, verified: Iterable[VerifiedScope]) -> None:
        if len(self._verified) >= VERIFIED_CACHE_MAX:
            self._verified.clear()
        self._verified.update(verified)

    def _verified_by_recent_events(
        self, agent: Names, segments: list[LineageSegment], keys: Collection[str]
    ) -> bool:
        """Whether the agent's last few events verify these keys, without a full check."""
        indexed_versions: dict[bytes, Latest] = {}
        for name in keys:
            key = latest_key(*agent, name)
            row = self._rows.get(Table.LATEST, key)
            if row is None:
                return False
            indexed_versions[key] = codec.decode_latest(row)
        first = min((latest[1] for latest in indexed_versions.values()), default=0)
        events = self._events.of_agent(segments, first, self._last)
        if not first or len(list(islice(events, _RECENT_EVENTS_MAX + 1))) > _RECENT_EVENTS_MAX:
            return False
        newest: dict[bytes, Latest] = {}
        if not all(self._collect_latest(agent, segments, first - 1, newest)):
            return False
        return all(newest.get(key) == latest for key, latest in indexed_versions.items())

    def _collect_latest(
        self, agent: Names, segments: list[LineageSegment], after: int, newest: dict[bytes, Latest]
    ) -> Iterator[bool]:
        """Collects each key's last version according to the events into `newest`.

        Yields for each operation whether its version follows the previous one.
        """
        verification = Verification(self._events, self._rows)
        events = verification.events_of_agent(agent[0], segments, after, self._last, self._head)
        for _, body, operations in events:
            for operation in operations:
                key = latest_key(operation.namespace, operation.agent_id, operation.key)
                is_next = key not in newest or operation.version == newest[key][0] + 1
                newest[key] = (
                    operation.version,
                    body.commit_ts,
                    operation.kind,
                    body.committed_at_us,
                )
                yield is_next
        if verification.fault is not None:
            raise _rewritten(agent[1], *verification.fault)

    def _indexes_match(
        self, agent: Names, segments: list[LineageSegment]
    ) -> Generator[None, None, bool]:
        """Whether the key indexes match the agent's events."""
        newest: dict[bytes, Latest] = {}
        due = YieldPoint().due
        for is_next in self._collect_latest(agent, segments, 0, newest):
            if not is_next or len(newest) > _KEYS_MAX:
                return False
            if due():
                yield
        for segment in segments:
            live = set()
            for key, _ in self._rows.forward(Table.LIVE, segment.agent, segment.agent):
                live.add(key)
                if due():
                    yield
            for key, row in self._rows.forward(Table.LATEST, segment.agent, segment.agent):
                latest, expected = codec.decode_latest(row), newest.pop(key, None)
                if due():
                    yield
                if key == segment.agent:
                    continue
                if latest[1] > segment.through:
                    matches = expected is None or expected[0] < latest[0]
                elif latest[1] <= segment.since:
                    matches = expected is None
                else:
                    matches = expected == latest and (key in live) == (latest[2] != _TOMBSTONE)
                if not matches:
                    return False
        return not newest

    def _check_known(self, agent: bytes, known: KnownCommit) -> None:
        """Checks that the history contains a commit, and that the agent's index lists it."""
        commit_ts, agent_id = known.commit_ts, names(agent)[-1]
        if commit_ts > self._last:
            fault = f"history ends at commit_ts {self._last}, but the client has seen {commit_ts}"
            raise _rewritten(agent_id, self._last + 1, fault)
        row = self._rows.get(Table.EVENTS, u64(commit_ts))
        if (row is None or is_compacted_range(row)) and self._is_compacted(commit_ts):
            return
        if row is None or row[:HASH_BYTES] != known.chain_hash:
            raise _rewritten(
                agent_id, commit_ts, "it differs from the commit that the client has seen"
            )
        if any(key.startswith(agent) for key in self._digests_of(commit_ts)) and not self._rows.get(
            Table.AGENT_EVENTS, agent + u64(commit_ts)
        ):
            raise _rewritten(agent_id, commit_ts, "it is not listed among the agent's commits")

    # -- During reads

    def check_value(self, record: bytes, row: bytes) -> None:
        """Compares a record with the event that wrote it. Raises RequestError."""
        commit_ts, version = decode_record_suffix(record)
        if self._digests_of(commit_ts).get(record) != codec.record_summary(
            row
        ) and not self._is_compacted(commit_ts):
            fault = f"version {version} of key {{}} is not what was committed"
            raise _rewritten_key(record[:-SUFFIX_BYTES], commit_ts, fault)

    def check_latest(self, key: bytes, at: int, version: int) -> None:
        """Checks that `version` (0 for none) is the key's latest at `at`. Raises RequestError."""
        generation = self._lineage.generation_at(agent_of(key), self._last)
        # Versions are consecutive unless history was trimmed or the name was reused.
        if self._lineage.trims or generation is None or generation.removed_at:
            return
        if not version and generation.parent_id is not None:
            return
        # Read this first, so that a concurrently written version is found as a later one.
        row = self._rows.get(Table.LATEST, key)
        later = self._rows.last(Table.RECORDS, record_key(key, at))
        if later is not None and later[0][:-SUFFIX_BYTES] == key:
            expected = decode_record_suffix(later[0])[1] - 1
        else:
            expected = 0 if row is None else codec.decode_latest(row)[0]
        # Versions skip numbers if a new generation has started since.
        if version != expected and not next_removal(self._rows, agent_of(key), self._last):
            raise _rewritten_key(key, at, f"version {expected} of key {{}} is missing")

    def lost_value(self, key: bytes, commit_ts: int, version: int) -> RequestError:
        """Returns the error for an indexed version whose record is missing."""
        return _rewritten_key(key, commit_ts, f"version {version} of key {{}} is missing")

    def _digests_of(self, commit_ts: int) -> dict[bytes, bytes]:
        """Returns the header and digest of each record of a commit; empty if it is forged."""
        digests = self._digests.get(commit_ts)
        if digests is None:
            if len(self._digests) == _CACHED_COMMITS_MAX:
                self._digests.clear()
            digests = self._digests[commit_ts] = self._read_digests(commit_ts)
        return digests

    def _read_digests(self, commit_ts: int) -> dict[bytes, bytes]:
        try:
            row = self._events.row(commit_ts)
            body = codec.decode_event(row)
        except (CodecError, MissingRowError):
            return {}
        compacted = self._lineage.trims and compacted_range_at(self._rows, commit_ts - 1)
        if not compacted:
            before = self._events.hash_at(commit_ts - 1)
            if event_hash(before, row[HASH_BYTES:]) != row[:HASH_BYTES]:
                return {}
        time_us, header = body.committed_at_us, codec.encode_record_header
        return {
            key_of_record(operation, commit_ts): header(operation.kind, time_us) + operation.digest
            for operation in body.operations
        }

    def _is_compacted(self, commit_ts: int) -> bool:
        return self._lineage.trims and compacted_range_at(self._rows, commit_ts) is not None


def _rewritten_key(key: bytes, commit_ts: int, fault: str) -> RequestError:
    """`fault` contains {} in place of the key's name."""
    _, agent_id, name = names(key)
    return _rewritten(agent_id, commit_ts, fault.replace("{}", repr(name)))


def _rewritten(agent_id: str, commit_ts: int, fault: str) -> RequestError:
    return RequestError(
        Reason.REWRITTEN,
        f"this node's data of agent {agent_id!r} was altered at commit_ts {commit_ts}: {fault}; "
        "run `statehousectl verify` to find the intact nodes, and replace this one",
        earliest=commit_ts,
    )
