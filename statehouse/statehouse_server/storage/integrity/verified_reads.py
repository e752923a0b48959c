"""Verified reads: never serve data that was tampered with on disk.

Each value is hashed on every read, and compared with its event unless the same record has matched
before. Each row of an agent is compared with its history before it is used (generation_check.py).
Once after startup, an agent's events are checked against the hash chain, and its key indexes
against those events. From then on the node itself maintains the indexes.

A small agent is checked by its first read. A large one is checked in the background
(large_agents.py). Until that is done, a read checks each index row that it uses, but cannot know
whether a scan has missed a row. A read across agents treats those without a hit in the same way.
"""

from collections.abc import Collection, Generator, Iterable, Iterator
from itertools import groupby, islice
from typing import Final, NamedTuple

from statehouse_server.core import codec, system_records
from statehouse_server.core.apply.retention.watermarks import (
    is_trimmed,
)
from statehouse_server.core.codec import HASH_BYTES, CodecError, Latest
from statehouse_server.core.erasures import erasures_of
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.generations import AgentGeneration, next_removal
from statehouse_server.core.keys import (
    SUFFIX_BYTES,
    Table,
    agent_key,
    agent_of,
    decode_record_suffix,
    latest_key,
    names,
    record_key,
    terminated,
    u64,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.events import Events
from statehouse_server.storage.integrity.committed_records import FORGED, CommittedRecords
from statehouse_server.storage.integrity.event_summaries import (
    fingerprint_of,
    writes_by_agent,
    writes_of,
)
from statehouse_server.storage.integrity.generation_check import (
    GenerationCheck,
    WrongGenerationError,
)
from statehouse_server.storage.integrity.head_links import require_link
from statehouse_server.storage.integrity.key_index_check import (
    LOOKUP_ROWS,
    is_indexed,
    with_committed_kind,
)
from statehouse_server.storage.integrity.large_agents import generations_of, is_large
from statehouse_server.storage.integrity.stored_head import is_past_head
from statehouse_server.storage.integrity.tiny_agents import TinyAgents
from statehouse_server.storage.integrity.verification import Verification, is_value_gone
from statehouse_server.storage.integrity.verified_agents import LargeAgent, Names, VerifiedAgents
from statehouse_server.storage.mvcc.lineage import Lineage, LineageSegment
from statehouse_server.storage.table_rows import Row, Rows, YieldPoint

_TOMBSTONE = Kind.TOMBSTONE.value
_ERASURE_KEY: Final = terminated(system_records.ERASED)
_RECENT_EVENTS_MAX: Final = 16
_OTHER_OPERATIONS_MAX: Final = 16
"""An event with more operations of other agents is summarized for their checks."""

_Write = tuple[bytes, Latest, int]
"""A row key, its new version, and its share of the event's bytes."""


class KnownCommit(NamedTuple):
    """A commit that a client has seen."""

    commit_ts: int = 0
    chain_hash: bytes = b""
    require_link: bool = False
    """Whether it must vouch for the data, instead of only ruling out a rollback."""


class ReadVerifier:
    """Verifies the reads of one view."""

    def __init__(
        self,
        rows: Rows,
        events: Events,
        lineage: Lineage,
        verified: VerifiedAgents,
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
        self._committed = CommittedRecords(rows, events, lineage, verified.summaries, last, head)
        self.checks_index_rows = False
        """Whether this view reads an agent that may not have had its whole check."""

    # -- Before an agent is read

    def verify_generations(self) -> None:
        """From now on, compares each agent's row with its history before it is used."""
        self._lineage.check_generations_with(self._check_generation)

    def begin_checking_index_rows(self) -> None:
        """From now on, checks each row as well as one can without the whole check of its agent."""
        if not self.checks_index_rows:
            self.checks_index_rows = True
            self._committed.require_seals()

    def tiny_agents(self) -> TinyAgents:
        return TinyAgents(self._rows, self._committed, self._verified.summaries, self._last)

    def verify_agent(
        self, agent: Names, keys: Collection[str], known: KnownCommit
    ) -> Iterator[Pause]:
        """Verifies an agent's key indexes, yielding None periodically.

        If `keys` is not empty, only they will be read. Raises RequestError on a mismatch.
        """
        self.verify_generations()
        if known.commit_ts:
            self._check_known(agent_key(*agent), known)
        segments = self._lineage.event_segments(*agent, self._last, reads=None)
        if known.commit_ts and known.require_link:
            require_link(self._rows, known.commit_ts, self._commits_read(agent, segments, keys))
        generations, verified = generations_of(segments), self._verified
        if (large := verified.large(agent, generations)) is not None:
            self._admit(large)
            return
        if verified.is_verified(generations) or (
            keys and all(verified.is_verified((generations, key)) for key in keys)
        ):
            return
        if len(segments) == 1 and self._verified_by_recent_events(agent, segments, keys):
            for key in keys:
                verified.remember((generations, key))
            return
        if is_large(self._rows, self._lineage, agent[0], segments):
            self._admit(verified.add_large(agent, generations))
            return
        if self._lineage.erasures:
            for segment in segments:
                self._lineage.reject_if_erasing(segment.agent)
        if not (yield from self._indexes_match(agent, segments)):
            # Erasure, trimming, a concurrent write or tampering: only a full check can decide.
            verification = Verification(self._events, self._rows)
            for row in verification.agent(self._lineage, agent, self._last, self._head):
                if row is not None and row.fault:
                    raise self._found(agent[1], row.bad_commit_ts, row.fault)
                yield None
        verified.remember(generations)

    def _commits_read(
        self, agent: Names, segments: list[LineageSegment], keys: Collection[str]
    ) -> list[int]:
        """Returns the commits that last wrote these keys, or else the agent's first and last."""
        rows = [self._rows.get(Table.LATEST, latest_key(*agent, key)) for key in keys]
        commits = [0 if row is None else codec.decode_latest(row)[1] for row in rows]
        since = segments[0].since if segments else 0
        if commits and all(since < commit_ts <= self._last for commit_ts in commits):
            return commits
        oldest = islice(self._events.of_agent(segments, 1, self._last), 1)
        newest = islice(self._events.of_agent(segments, 1, self._last, newest_first=True), 1)
        return [*oldest, *newest]

    def _admit(self, agent: LargeAgent) -> None:
        """Lets this view read a large agent, unless its check has failed."""
        if agent.fault is not None:
            commit_ts, problem = agent.fault
            problem += (
                ". The check in the background found this, so the node refuses every verified read "
                "of this agent, also of other keys"
            )
            raise _rewritten(agent.names[1], commit_ts, problem)
        if not agent.is_verified:
            self.begin_checking_index_rows()

    def _check_generation(
        self, agent: bytes, generation: AgentGeneration | None, through: int
    ) -> None:
        """Compares a row of an agent with its history. Raises RequestError."""
        if self._verified.is_row_verified((agent, generation)):
            return
        try:
            GenerationCheck(self._rows, self.check_value).check(agent, generation, through)
        except WrongGenerationError as error:
            raise self._found(names(agent)[-1], through, str(error)) from None
        # A generation that began after this view could not be compared with its commit.
        if generation is None or generation.first_commit_ts <= through:
            self._verified.remember_row((agent, generation))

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
        collected = self._collect_latest(agent, segments, first - 1, newest)
        if not all(is_next for is_next, _ in collected):
            return False
        return all(newest.get(key) == latest for key, latest in indexed_versions.items())

    def _collect_latest(
        self, agent: Names, segments: list[LineageSegment], after: int, newest: dict[bytes, Latest]
    ) -> Iterator[tuple[bool, int]]:
        """Collects each key's last version according to the events into `newest`.

        Yields for each operation whether its version follows the previous one, and its share of
        the event's bytes.
        """
        for key, latest, size_bytes in self._writes(agent, segments, after):
            is_next = key not in newest or latest[0] == newest[key][0] + 1
            newest[key] = latest
            yield is_next, size_bytes

    def _writes(self, agent: Names, segments: list[LineageSegment], after: int) -> Iterator[_Write]:
        """Yields an agent's operations after a commit. Raises RequestError at a broken link."""
        commits = self._events.of_agent(segments, after + 1, self._last)
        # A summary does not tell which of a fork's ancestors an event concerns.
        summaries = self._verified.summaries.writes if len(segments) == 1 else {}
        for lines, group in groupby(commits, summaries.get):
            if lines is None:
                yield from self._writes_in_events(agent, segments, group)
                continue
            for commit_ts in group:
                for key, version, kind, time_us in writes_of(agent, lines):
                    yield latest_key(*agent, key), (version, commit_ts, kind, time_us), len(key)

    def _writes_in_events(
        self, agent: Names, segments: list[LineageSegment], commits: Iterable[int]
    ) -> Iterator[_Write]:
        verification, summaries = Verification(self._events, self._rows), self._verified.summaries
        scope, last = self._events.scope(agent[0], segments, ""), self._last
        for row, body, operations in verification.events_among(commits, scope, last, self._head):
            commit_ts, time_us = body.commit_ts, body.committed_at_us
            is_shared = len(body.operations) - len(operations) > _OTHER_OPERATIONS_MAX
            if (
                is_shared
                and commit_ts not in summaries.writes
                and verification.is_linked_to_next(commit_ts, last, self._head)
            ):
                summaries.keep(summaries.writes, commit_ts, writes_by_agent(body))
            for each in operations:
                key = latest_key(each.namespace, each.agent_id, each.key)
                yield (
                    key,
                    (each.version, commit_ts, each.kind, time_us),
                    len(row) // len(operations),
                )
        if verification.fault is not None:
            raise self._found(agent[1], *verification.fault)

    def _indexes_match(
        self, agent: Names, segments: list[LineageSegment]
    ) -> Generator[Pause, None, bool]:
        """Whether the key indexes match the agent's events."""
        newest: dict[bytes, Latest] = {}
        due = YieldPoint().due
        for is_next, size_bytes in self._collect_latest(agent, segments, 0, newest):
            if not is_next:
                return False
            if due(size_bytes):
                yield
        for segment in segments:
            live = set()
            for key, _ in self._rows.forward(Table.LIVE, segment.agent, segment.agent):
                live.add(key)
                if due():
                    yield
            for key, row in self._rows.forward(Table.LATEST, segment.agent, segment.agent):
                latest, expected = codec.decode_latest(row), newest.pop(key, None)
                if due(rows=LOOKUP_ROWS if latest[1] > self._last else 1):
                    yield
                if key == segment.agent:
                    continue
                if latest[1] > self._last:
                    matches = is_indexed(self._rows, key, self._last)
                elif latest[1] > segment.through:
                    matches = expected is None or expected[0] < latest[0]
                elif latest[1] <= segment.since:
                    matches = expected is None
                else:
                    matches = expected == latest and (key in live) == (latest[2] != _TOMBSTONE)
                if not matches:
                    return False
        return not newest

    def _check_known(self, agent: bytes, known: KnownCommit) -> None:
        """Checks that the history contains a commit, and that the agent's index lists it.

        A mismatch is not recorded as corruption, because the client may be wrong.
        """
        commit_ts, agent_id = known.commit_ts, names(agent)[-1]
        if commit_ts > self._last:
            fault = f"history ends at commit_ts {self._last}, but the client has seen {commit_ts}"
            raise _rewritten(agent_id, self._last + 1, fault)
        row = self._rows.get(Table.EVENTS, u64(commit_ts))
        # Of a trimmed range, only the last commit still has a row, which has its hash.
        if row is None and self._committed.is_compacted(commit_ts):
            return
        if row is None or row[:HASH_BYTES] != known.chain_hash:
            raise _rewritten(
                agent_id, commit_ts, "it differs from the commit that the client has seen"
            )
        operations = self._committed.commit(commit_ts).operations
        is_of_agent = any(agent_key(*written[:2]) == agent for written in operations)
        if is_of_agent and not self._rows.get(Table.AGENT_EVENTS, agent + u64(commit_ts)):
            raise _rewritten(agent_id, commit_ts, "it is not listed among the agent's commits")

    # -- During reads

    def check_value(self, record: bytes, row: bytes) -> None:
        """Compares a record with its event, unless it has matched before. Raises RequestError."""
        summary = codec.record_summary(row)
        fingerprint = fingerprint_of(record, summary)
        commit_ts, version = decode_record_suffix(record)
        if fingerprint in self._committed.fingerprints(commit_ts):
            return
        key = record[:-SUFFIX_BYTES]
        if summary == self._committed_summary(key, commit_ts, version):
            self._committed.remember(commit_ts, fingerprint)
            return
        if not (self._committed.is_compacted(commit_ts) and is_value_gone(self._rows, record)):
            fault = f"version {version} of key {{}} is not what was committed"
            raise self._found_in_key(key, commit_ts, fault)

    def unconfirmed(
        self, commits: list[int], records: list[Row | None]
    ) -> Generator[Pause, None, list[int]]:
        """Returns the indexes of the records that are None, or are left to `check_value`."""
        known, summary_of = self._committed.fingerprints, codec.record_summary
        unknown = {
            index: fingerprint
            for index, record in enumerate(records)
            if record is not None
            and (fingerprint := fingerprint_of(record[0], summary_of(record[1])))
            not in known(commits[index])
        }
        yield from self._committed.summarize(sorted({commits[index] for index in unknown}))
        wrong = [index for index, each in unknown.items() if each not in known(commits[index])]
        return sorted(wrong + [index for index, record in enumerate(records) if record is None])

    def _has_matched(self, commit_ts: int, record: bytes, row: bytes) -> bool:
        """Whether a record is known to be what was committed, without reading its event."""
        known = self._committed.fingerprints(commit_ts)
        return bool(known) and fingerprint_of(record, codec.record_summary(row)) in known

    def check_header(self, record: bytes, row: bytes) -> None:
        """Checks what a read learns from a record without its value. Raises RequestError.

        One bit decides whether a version is deleted, erased or trimmed.
        """
        if codec.is_erased(row) or is_trimmed(row):
            self.check_value(record, row)  # Such a row still has the digest of its value.
            return
        commit_ts, version = decode_record_suffix(record)
        if self._has_matched(commit_ts, record, row):
            return
        key = record[:-SUFFIX_BYTES]
        if not self._was_committed(key, (version, commit_ts, *codec.decode_record_header(row))):
            fault = f"version {version} of key {{}} is not what was committed"
            raise self._found_in_key(key, commit_ts, fault)

    def check_event(self, agent_id: str, row: bytes) -> None:
        """Checks an event by which a read finds keys. Raises RequestError."""
        try:
            commit_ts = codec.decode_event(row).commit_ts
        except CodecError as error:
            raise self._found(agent_id, self._last, str(error)) from None
        is_intact = (
            self._rows.get(Table.EVENTS, u64(commit_ts)) == row
            and (commit := self._committed.commit(commit_ts)) is not FORGED
            and not commit.lacks_seal
        )
        if not is_intact and not self._committed.is_compacted(commit_ts):
            raise self._found(agent_id, min(commit_ts, self._last), "an event has the wrong hash")

    def check_index_row(self, key: bytes, row: bytes | None) -> None:
        """Checks a key's `LATEST` row, or that it has none, against its records and its event.

        Raises RequestError.
        """
        latest = None if row is None else codec.decode_latest(row)
        # For a key that was written after this view, the read looks at the records instead.
        if latest is None or latest[1] <= self._last:
            record = self._check_is_newest(key, latest)
            if latest and record and self._has_matched(latest[1], *record):
                return
        if latest is None:
            return
        if not self._was_committed(key, with_committed_kind(self._rows, key, latest)):
            fault = f"version {latest[0]} of key {{}} is not what was committed"
            raise self._found_in_key(key, min(latest[1], self._last), fault)

    def _check_is_newest(self, key: bytes, latest: Latest | None) -> Row | None:
        """Returns the key's newest record, if `latest` describes it as it was written."""
        record = self._rows.first(Table.RECORDS, record_key(key, self._last))
        stored: Latest | None = None
        if record is not None and record[0].startswith(key):
            commit_ts, version = decode_record_suffix(record[0])
            stored = (version, commit_ts, *codec.decode_record_header(record[1]))
        # The two also differ after some erasures, and after trimming.
        if stored != latest and not is_indexed(self._rows, key, self._last):
            version, commit_ts, _, _ = stored or latest or (0, 0, 0, 0)
            fault = f"version {version} of key {{}} is not indexed as its latest"
            raise self._found_in_key(key, commit_ts, fault)
        return record if record and stored == latest and codec.has_value(record[1]) else None

    def _was_committed(self, key: bytes, latest: Latest) -> bool:
        version, commit_ts, kind, committed_at_us = latest
        if is_past_head(self._rows, commit_ts, self._last):
            return False
        header = codec.encode_record_header(kind, committed_at_us)
        if self._committed_summary(key, commit_ts, version).startswith(header):
            return True
        if kind == _TOMBSTONE and self._was_deleted_by_erasure(key, commit_ts):
            return True
        record = record_key(key, commit_ts, version)
        return self._committed.is_compacted(commit_ts) and is_value_gone(self._rows, record)

    def _was_deleted_by_erasure(self, key: bytes, commit_ts: int) -> bool:
        """An erasure deletes keys that its event does not name."""
        agent = agent_of(key)
        erasures = erasures_of(self._rows, agent, commit_ts - 1, commit_ts)
        if not any(key.startswith(agent + erasure.prefix) for erasure in erasures):
            return False
        record = self._rows.first(Table.RECORDS, record_key(agent + _ERASURE_KEY, commit_ts))
        if record is not None:
            self.check_value(*record)
        return record is not None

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
        if version == expected or next_removal(self._rows, agent_of(key), self._last):
            return
        if not self._committed.may_be_trimmed():
            raise self._found_in_key(key, at, f"version {expected} of key {{}} is missing")

    def lost_value(self, key: bytes, commit_ts: int, version: int) -> RequestError:
        """Returns the error for an indexed version whose record is missing."""
        return self._found_in_key(key, commit_ts, f"version {version} of key {{}} is missing")

    def _committed_summary(self, key: bytes, commit_ts: int, version: int) -> bytes:
        """Returns the header and digest that a commit gave a version; empty if it has none."""
        commit = self._committed.commit(commit_ts)
        namespace, agent_id, name = names(key)
        operation = commit.operations.get((namespace, agent_id, name, version))
        if operation is None:
            return b""
        # The whole check has seen the seal, so later damage to the next event concerns others.
        if commit.lacks_seal and not self._verified.has_passed((namespace, agent_id)):
            return b""
        return codec.encode_record_header(operation.kind, commit.committed_at_us) + operation.digest

    def _found_in_key(self, key: bytes, commit_ts: int, fault: str) -> RequestError:
        """Like `_found`. `fault` contains {} in place of the key's name."""
        _, agent_id, name = names(key)
        return self._found(agent_id, commit_ts, fault.replace("{}", repr(name)))

    def _found(self, agent_id: str, commit_ts: int, fault: str) -> RequestError:
        """Notes for the node's status that its data is corrupt, and returns the read's error."""
        self._verified.bad_commit_ts = max(commit_ts, 1)
        return _rewritten(agent_id, commit_ts, fault)


def _rewritten(agent_id: str, commit_ts: int, fault: str) -> RequestError:
    return RequestError(
        Reason.REWRITTEN,
        f"this node's data of agent {agent_id!r} was altered at commit_ts {commit_ts}: {fault}; "
        "run `statehousectl verify` to find the intact nodes, and replace this one",
        earliest=commit_ts,
    )
