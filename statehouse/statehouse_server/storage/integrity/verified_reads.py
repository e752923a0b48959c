"""Checks what is read, so that nothing is served that was changed behind the node's back.

The first time that an agent is read after the node started, its events must fit into the chain of
hashes, and the lists by which its keys are found must say what these events say. From then on the
node itself keeps the lists. Each value is compared with its event whenever it is read.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import compacted_range_at, is_compacted_range
from statehouse_server.core.codec import HASH_BYTES, CodecError, event_hash
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import (
    PLACE_BYTES,
    Table,
    agent_key,
    agent_of,
    latest_key,
    names,
    record_key,
    record_place,
    u64,
)
from statehouse_server.core.model import Kind
from statehouse_server.storage.event_values import key_of_record
from statehouse_server.storage.integrity.verification import Verification
from statehouse_server.storage.mvcc.lineage import next_removal
from statehouse_server.storage.table_rows import MissingRowError, YieldPoint

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Iterable, Iterator

    from statehouse_server.core.codec import Latest
    from statehouse_server.storage.events import Events
    from statehouse_server.storage.mvcc.lineage import Lineage, LineageSegment
    from statehouse_server.storage.table_rows import Rows

_TOMBSTONE = Kind.TOMBSTONE.value
PROVEN_MAX: Final = 16 * 1024
_KEYS_MAX: Final = 100_000
"""Of an agent with more keys, all records are compared, which takes longer but no memory."""
_RECENT_MAX: Final = 16
_COMMITS_MAX: Final = 256

Names = tuple[str, str]
"""The namespace of an agent, and its own."""

Lives = tuple[tuple[bytes, int], ...]
"""An agent and those it was forked from, each with the removal before."""

Proven = Lives | tuple[Lives, str]
"""All of an agent, or one of its keys."""


class Known(NamedTuple):
    """A commit that a client knows to have been made."""

    commit_ts: int = 0
    chain_hash: bytes = b""


class ReadVerifier:
    """Checks what one view reads."""

    def __init__(
        self,
        rows: Rows,
        events: Events,
        lineage: Lineage,
        proven: set[Proven],
        last: int,
        head: bytes,
    ) -> None:
        """proven: shared by all views of a store. head: the hash of the last commit."""
        self._rows = rows
        self._events = events
        self._lineage = lineage
        self._proven = proven
        self._last = last
        self._head = head
        self._digests: dict[int, dict[bytes, bytes]] = {}
        """By commit, and by the record that it made."""

    # -- Before an agent is read

    def prove(self, agent: Names, keys: Collection[str], known: Known) -> Iterator[None]:
        """Proves the lists of an agent's keys; yields None now and then.

        keys: all that will be read; empty: anything. Raises RequestError if something was changed.
        """
        if known.commit_ts:
            self._check_known(agent_key(*agent), known)
        levels = self._lineage.last_levels(*agent, self._last)
        lives = tuple((level.agent, level.since) for level in levels)
        proven = self._proven
        if lives in proven or (keys and all((lives, key) in proven for key in keys)):
            return
        if len(levels) == 1 and self._are_recent(agent, levels, keys):
            self._remember((lives, key) for key in keys)
            return
        if not (yield from self._are_listed(agent, levels)):
            # Something is unusual: erased, trimmed, written meanwhile, or changed. This tells.
            checks = Verification(self._events, self._rows)
            for row in checks.agent(self._lineage, agent, self._last, self._head):
                if row is not None and row.fault:
                    raise _rewritten(agent[1], row.bad_commit_ts, row.fault)
                yield None
        self._remember([lives])

    def _remember(self, proven: Iterable[Proven]) -> None:
        if len(self._proven) >= PROVEN_MAX:
            self._proven.clear()
        self._proven.update(proven)

    def _are_recent(
        self, agent: Names, levels: list[LineageSegment], keys: Collection[str]
    ) -> bool:
        """Whether the agent's last few events prove these keys, so that no others are looked at."""
        listed: dict[bytes, Latest] = {}
        for name in keys:
            key = latest_key(*agent, name)
            row = self._rows.get(Table.LATEST, key)
            if row is None:
                return False
            listed[key] = codec.decode_latest(row)
        first = min((latest[1] for latest in listed.values()), default=0)
        events = self._events.of_agent(levels, first, self._last)
        if not first or len(list(islice(events, _RECENT_MAX + 1))) > _RECENT_MAX:
            return False
        newest: dict[bytes, Latest] = {}
        if not all(self._newest(agent, levels, first - 1, newest)):
            return False
        return all(newest.get(key) == latest for key, latest in listed.items())

    def _newest(
        self, agent: Names, levels: list[LineageSegment], after: int, newest: dict[bytes, Latest]
    ) -> Iterator[bool]:
        """Notes the last version of each key that events tell of.

        Yields for each operation whether its version follows the one before.
        """
        checks = Verification(self._events, self._rows)
        events = checks.events_of_agent(agent[0], levels, after, self._last, self._head)
        for _, body, operations in events:
            for one in operations:
                key = latest_key(one.namespace, one.agent_id, one.key)
                is_next = key not in newest or one.version == newest[key][0] + 1
                newest[key] = one.version, body.commit_ts, one.kind, body.committed_at_us
                yield is_next
        if checks.fault is not None:
            raise _rewritten(agent[1], *checks.fault)

    def _are_listed(
        self, agent: Names, levels: list[LineageSegment]
    ) -> Generator[None, None, bool]:
        """Whether the lists say what the events of an agent say."""
        newest: dict[bytes, Latest] = {}
        due = YieldPoint().due
        for is_next in self._newest(agent, levels, 0, newest):
            if not is_next or len(newest) > _KEYS_MAX:
                return False
            if due():
                yield
        for level in levels:
            live = set()
            for key, _ in self._rows.forward(Table.LIVE, level.agent, level.agent):
                live.add(key)
                if due():
                    yield
            for key, row in self._rows.forward(Table.LATEST, level.agent, level.agent):
                latest, told = codec.decode_latest(row), newest.pop(key, None)
                if due():
                    yield
                if key == level.agent:
                    continue
                if latest[1] > level.through:
                    is_right = told is None or told[0] < latest[0]
                elif latest[1] <= level.since:
                    is_right = told is None
                else:
                    is_right = told == latest and (key in live) == (latest[2] != _TOMBSTONE)
                if not is_right:
                    return False
        return not newest

    def _check_known(self, agent: bytes, known: Known) -> None:
        """Checks that history holds a commit, and lists it among the agent's if it wrote there."""
        commit_ts, agent_id = known.commit_ts, names(agent)[-1]
        if commit_ts > self._last:
            fault = f"history ends at commit_ts {self._last}, and it had come to {commit_ts}"
            raise _rewritten(agent_id, self._last + 1, fault)
        row = self._rows.get(Table.EVENTS, u64(commit_ts))
        if (row is None or is_compacted_range(row)) and self._is_folded(commit_ts):
            return
        if row is None or row[:HASH_BYTES] != known.chain_hash:
            raise _rewritten(agent_id, commit_ts, "it is another commit than the client knows")
        if any(one.startswith(agent) for one in self._digests_of(commit_ts)) and not self._rows.get(
            Table.AGENT_EVENTS, agent + u64(commit_ts)
        ):
            raise _rewritten(agent_id, commit_ts, "it is not listed among the agent's commits")

    # -- What is read

    def check_value(self, record: bytes, row: bytes) -> None:
        """Compares a value, by its record, with the event that wrote it; raises RequestError."""
        commit_ts, version = record_place(record)
        if self._digests_of(commit_ts).get(record) != codec.record_summary(
            row
        ) and not self._is_folded(commit_ts):
            fault = f"version {version} of key {{}} is not what was committed"
            raise _rewritten_key(record[:-PLACE_BYTES], commit_ts, fault)

    def check_place(self, key: bytes, at: int, version: int) -> None:
        """Checks that a key has no later version up to `at`; raises RequestError if it was cut out.

        version: the one that was found; 0: none.
        """
        life = self._lineage.life(agent_of(key), self._last)
        # Versions leave no gap, but where some are trimmed or belong to other lives.
        if self._lineage.trims or life is None or life.removed_at:
            return
        if not version and life.parent_id is not None:
            return
        # Read first: a version that is written now is then found as a later one.
        row = self._rows.get(Table.LATEST, key)
        later = self._rows.last(Table.RECORDS, record_key(key, at))
        if later is not None and later[0][:-PLACE_BYTES] == key:
            expected = record_place(later[0])[1] - 1
        else:
            expected = 0 if row is None else codec.decode_latest(row)[0]
        # Versions leap where another life of the agent has begun since.
        if version != expected and not next_removal(self._rows, agent_of(key), self._last):
            raise _rewritten_key(key, at, f"version {expected} of key {{}} is missing")

    def lost_value(self, key: bytes, commit_ts: int, version: int) -> RequestError:
        """The refusal to read a version that is listed and not there."""
        return _rewritten_key(key, commit_ts, f"version {version} of key {{}} is missing")

    def _digests_of(self, commit_ts: int) -> dict[bytes, bytes]:
        """The records that a commit made, each with what its row must say; none if forged."""
        digests = self._digests.get(commit_ts)
        if digests is None:
            if len(self._digests) == _COMMITS_MAX:
                self._digests.clear()
            digests = self._digests[commit_ts] = self._read_digests(commit_ts)
        return digests

    def _read_digests(self, commit_ts: int) -> dict[bytes, bytes]:
        try:
            row = self._events.row(commit_ts)
            body = codec.decode_event(row)
        except (CodecError, MissingRowError):
            return {}
        fold = self._lineage.trims and compacted_range_at(self._rows, commit_ts - 1)
        if not fold:
            before = self._events.hash_at(commit_ts - 1)
            if event_hash(before, row[HASH_BYTES:]) != row[:HASH_BYTES]:
                return {}
        time_us, salted, header = body.committed_at_us, body.level > 1, codec.encode_record_header
        return {
            key_of_record(one, commit_ts): header(one.kind, time_us, salted=salted) + one.digest
            for one in body.operations
        }

    def _is_folded(self, commit_ts: int) -> bool:
        return self._lineage.trims and compacted_range_at(self._rows, commit_ts) is not None


def _rewritten_key(key: bytes, commit_ts: int, fault: str) -> RequestError:
    """fault: with braces where the name of the key belongs."""
    _, agent_id, name = names(key)
    return _rewritten(agent_id, commit_ts, fault.replace("{}", repr(name)))


def _rewritten(agent_id: str, commit_ts: int, fault: str) -> RequestError:
    return RequestError(
        Reason.REWRITTEN,
        f"what this node stores of agent {agent_id!r} was changed, at commit_ts {commit_ts}: "
        f"{fault}; `statehousectl verify` tells which nodes are sound: replace this one",
        earliest=commit_ts,
    )
