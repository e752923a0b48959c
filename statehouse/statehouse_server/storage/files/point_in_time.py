"""Takes back the last commits of a database that nobody uses, as if they had never been made.

Their events say what they wrote. Receipts go, too, for some tell of commits that are gone: a client
from before is told that the window has passed. Nothing brings erased values back, so no erasure is
taken back.

Retention runs on after the point that is restored, and keeps only what later commits needed. A
point is accepted if every trimmed version had been replaced by then, and no fork still read one.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final

import msgspec

from statehouse_server.core import codec, generations, system_records
from statehouse_server.core.apply.agents import Agents
from statehouse_server.core.apply.records import Records
from statehouse_server.core.apply.retention import pins
from statehouse_server.core.apply.retention.watermarks import (
    EVERYTHING,
    SWEEP,
    TrimWatermark,
    compacted_range_at,
    decode_compacted_range,
    encode_watermark,
    is_compacted_range,
    is_trimmed,
    watermark_of,
)
from statehouse_server.core.apply.timers import encode_lease, expiry_key
from statehouse_server.core.codec import HASH_BYTES, CodecError
from statehouse_server.core.generations import AgentGeneration
from statehouse_server.core.keys import (
    META_STATE,
    PLACE_BYTES,
    Table,
    agent_key,
    agent_of,
    escaped,
    last_name,
    names,
    namespace_of,
    number_of,
    record_key,
    record_place,
    run_key,
    terminated,
    u64,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.system_records import access
from statehouse_server.storage.database import Database
from statehouse_server.storage.mvcc.trims import last_by
from statehouse_server.storage.table_rows import StoreFailedError, StoreOpenError, lost

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from statehouse_server.core.codec import State
    from statehouse_server.core.model import EventBody
    from statehouse_server.core.system_records import Rule
    from statehouse_server.core.view import Delete, Put

_TOMBSTONE: Final = Kind.TOMBSTONE.value
_LEASES: Final = escaped(system_records.LEASE)
_PINNING: Final = (escaped(system_records.LABEL), terminated(system_records.FORK))
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_RULES: Final = terminated(system_records.RULES)
_COMMITS_A_WRITE: Final = 256
_ROWS_A_WRITE: Final = 10_000
_OF_CLIENTS: Final = (Table.RECEIPTS, Table.RECEIPT_GROUPS, Table.SESSIONS)


def rewind(path: Path, at: int | datetime) -> list[tuple[str, Rule]]:
    """Takes back all commits after this one, or after this time.

    Returns the rules of retention, each with its namespace, that have trimmed what stays and are no
    longer known. Raises StoreOpenError if the point cannot be restored; discard the database then.
    """
    database = Database(path)
    try:
        if isinstance(at, datetime):
            time_us = max(0, (at - _EPOCH) // timedelta(microseconds=1))
            row = database.last(Table.TIMES, u64(time_us))
            end = codec.decode_state(database.get(Table.META, META_STATE) or b"").head.commit_ts
            at = 0 if row is None else last_by(database, time_us, number_of(row[1]), end)
        rules = _Rewinding(database, at).run()
        database.sync()
        return rules
    except (StoreFailedError, CodecError) as error:
        raise StoreOpenError(f"the database in {path} is damaged: {error}") from error
    finally:
        database.release()


class _Rewinding:
    """The rows of each commit are taken back from what the commits up to `last` have left."""

    def __init__(self, database: Database, last: int) -> None:
        self._database = database
        self._last = last
        self._puts: list[Put] = []
        self._deletes: list[Delete] = []
        self._rules: set[bytes] = set()
        """The keys of rules that were set or deleted since."""
        self._marks: set[bytes] = set()
        """The keys of labels and forks that were changed since, or ended with their agent."""
        self._removed_at: dict[bytes, int] = {}
        """The first removal since, by agent."""

    def run(self) -> list[tuple[str, Rule]]:
        state = codec.decode_state(self._database.get(Table.META, META_STATE) or b"")
        self._check(state)
        while (fold := compacted_range_at(self._database, self._last)) is not None:
            # Where no version is missing, trimmed commits wrote nothing: it was the same before.
            self._last = fold.first - 1
        # The newest first: of an agent's lives, the one to bring back is found last.
        commit_ts = state.head.commit_ts
        while commit_ts > self._last:
            row = self._event_row(commit_ts)
            if is_compacted_range(row):
                fold = decode_compacted_range(u64(commit_ts), row)
                self._deletes.append((Table.EVENTS, u64(commit_ts)))
                self._deletes.append((Table.TIMES, u64(fold.committed_at_us)))
                commit_ts = fold.first
            else:
                self._take_back(codec.decode_event(row))
            if commit_ts % _COMMITS_A_WRITE == 0:
                self._write()
            commit_ts -= 1
        self._write()
        for table in _OF_CLIENTS:
            self._deletes += [(table, key) for key, _ in self._database.forward(table, b"", b"")]
        self._set_pins()
        self._set_reach()
        self._end(state)
        self._write()
        return self._forgotten_rules()

    def _check(self, state: State) -> None:
        head, last = state.head, self._last
        if not 0 < last <= head.commit_ts:
            raise StoreOpenError(
                f"there is no commit {last or 'so early'}: the history has 1 to {head.commit_ts}"
            )
        if head.erasures:
            raise StoreOpenError(
                "an erasure was in progress when the backup was taken: restore all of it, or use "
                "another backup"
            )
        if head.erased[0] > last:
            raise StoreOpenError(
                f"values were erased after commit {last}, and nothing brings them back: restore "
                f"all, or commit {head.erased[0]} or a later one"
            )
        whole_from = watermark_of(self._database, EVERYTHING).state
        if last < whole_from:
            raise StoreOpenError(
                f"a rule of retention removed some of what was there at commit {last}: restore "
                f"commit {whole_from} or a later one"
            )

    def _write(self) -> None:
        # In this order: a commit that stays may have left a row of the same key.
        self._database.write([], self._deletes)
        self._database.write(self._puts, [])
        self._puts, self._deletes = [], []

    def _event(self, commit_ts: int) -> EventBody:
        return codec.decode_event(self._event_row(commit_ts))

    def _event_row(self, commit_ts: int) -> bytes:
        row = self._database.get(Table.EVENTS, u64(commit_ts))
        if row is None:
            raise lost(commit_ts)
        return row

    def _end(self, state: State) -> None:
        """Lets the history end with the last commit that stays."""
        row, last = self._event_row(self._last), u64(self._last)
        time_us = codec.decode_event(row).committed_at_us
        head = msgspec.structs.replace(
            state.head,
            commit_ts=self._last,
            committed_at_us=time_us,
            chain_hash=row[:HASH_BYTES],
            sessions_floor=self._last,
            claims=self._count_claims(),
            rules=self._count_rules(),
            trimmed=min(state.head.trimmed, self._last),
            access=self._access(),
        )
        state = msgspec.structs.replace(state, head=head)
        self._puts.append((Table.TIMES, u64(time_us), last))
        self._puts.append((Table.META, META_STATE, codec.encode_state(state)))
        self._deletes.append((Table.TRIMMED, SWEEP))

    def _count_claims(self) -> int:
        """Counts the agents that somebody has claimed; those removed since have a row, too."""
        count = 0
        for key, _ in self._database.forward(Table.LEASES, b"", b""):
            namespace, agent_id, name = names(key)
            life = self._database.get(Table.AGENTS, agent_key(namespace, agent_id))
            latest = self._database.get(Table.LATEST, key)
            if name == system_records.LEASE and life is not None and latest is not None:
                count += codec.decode_latest(latest)[1] > generations.decode_agent(life).removed_at
        return count

    def _set_pins(self) -> None:
        """Lets labels and forks need what they needed then: a row names their last setting.

        Trimming drops the rows of marks that have changed, and then what only those needed.
        """
        agents = Agents(self._database, [], Records(self._database, 0, []))
        for key, row in self._database.forward(Table.PINS, b"", b""):
            if number_of(row) > self._last:
                self._deletes.append((Table.PINS, key))
        for key in sorted(self._marks):
            self._pin(agents, key)

    def _pin(self, agents: Agents, key: bytes) -> None:
        """Pins the points of a label or a fork again, if it is set and they are complete."""
        agent, found = agent_of(key), self._last_record(key, self._last)
        if found is None or is_trimmed(found[1]):
            return
        commit_ts, _ = record_place(found[0])
        kind, _ = codec.decode_record_header(found[1])
        _, agent_id, name = names(key)
        mark = system_records.decode_system_record(
            agent_id, name, kind, codec.record_value(found[1])
        )
        if not isinstance(mark, system_records.Fork | system_records.Label) or not mark.commit_ts:
            return
        points = pins.points_of(agents, agent, mark, self._event(commit_ts).level)
        life = agents.facts(agent)
        if all(self._is_complete(agents, *point) for point in points):
            self._puts += pins.rows_of(points, key, commit_ts)
        elif (
            isinstance(mark, system_records.Fork)
            and life is not None
            and commit_ts > life.removed_at
        ):
            raise StoreOpenError(
                f"a rule of retention removed values that the fork {agent_id!r} still inherited at "
                f"commit {self._last}: restore commit {self._removed_at[agent]} or a later one"
            )

    def _is_complete(self, agents: Agents, agent: bytes, point: int) -> bool:
        """Whether none of the versions that an agent had at a point is trimmed."""
        life = agents.generation_at(agent, point)
        if life is None or point >= watermark_of(self._database, agent).state:
            return True
        for key, _ in self._database.forward(Table.LATEST, agent + b"\x00", agent):
            found = self._last_record(key, point)
            if found and is_trimmed(found[1]) and record_place(found[0])[0] > life.removed_at:
                return False
        return True

    def _last_record(self, key: bytes, commit_ts: int) -> tuple[bytes, bytes] | None:
        """The last record of a key up to a commit."""
        found = self._database.first(Table.RECORDS, record_key(key, commit_ts))
        return found if found is not None and found[0][:-PLACE_BYTES] == key else None

    def _set_reach(self) -> None:
        """Forgets trimmed events after the point, whose numbers will be used again.

        Only events that wrote nothing can be among them, and those count for no namespace.
        """
        reach = watermark_of(self._database, EVERYTHING)
        if reach.events <= self._last:
            return
        spaces = [key for key, _ in self._database.forward(Table.NAMESPACES, b"", b"")]
        events = max(watermark_of(self._database, key).events for key in spaces)
        for key, row in self._database.backward(Table.EVENTS, u64(self._last), b""):
            if is_compacted_range(row) or number_of(key) <= events:
                events = max(events, number_of(key))
                break
        self._puts.append(
            (Table.TRIMMED, EVERYTHING, encode_watermark(TrimWatermark(events, reach.state)))
        )

    def _count_rules(self) -> int:
        spaces = [key + _RULES for key, _ in self._database.forward(Table.NAMESPACES, b"", b"")]
        return sum(1 for rules in spaces for _ in self._database.forward(Table.LIVE, rules, rules))

    def _forgotten_rules(self) -> list[tuple[str, Rule]]:
        if not watermark_of(self._database, EVERYTHING).events:
            return []
        gone = [key for key in sorted(self._rules) if not self._database.get(Table.LATEST, key)]
        named = [names(key) for key in gone]
        return [
            (namespace, system_records.rule_of(name, _TOMBSTONE, b""))
            for namespace, _, name in named
        ]

    def _access(self) -> tuple[int, int, int]:
        """What `Head.access` was: users as they are now decide."""
        agent = agent_key(access.NAMESPACE, access.AGENT)
        users = agent + escaped(access.USERS)
        admins = lasting = 0
        for key, _ in self._database.forward(Table.LIVE, users, users):
            found = self._database.first(Table.RECORDS, record_key(key, self._last))
            if found is None:
                raise lost(self._last)
            kind, value = Kind.JSON.value, codec.record_value(found[1])
            user = access.decode_system_record(last_name(key, len(agent)), kind, value)
            if isinstance(user, access.User):
                admins, lasting = admins + user.is_admin, lasting + user.is_lasting_admin
        return self._last if admins else 0, admins, lasting

    # -- One commit

    def _take_back(self, event: EventBody) -> None:
        place = u64(event.commit_ts)
        deletes = self._deletes
        deletes.append((Table.EVENTS, place))
        deletes.append((Table.TIMES, u64(event.committed_at_us)))
        deletes += [(Table.CAUSES, u64(cause) + place) for cause in event.metadata.caused_by]
        for key, due_us in _expiries(event):
            deletes.append((Table.EXPIRIES, expiry_key(due_us, key)))
        if event.metadata.run_id:
            skipped = [action.skipped for action in event.actions if action.skipped]
            for namespace in {row.namespace for row in (*event.operations, *skipped)}:
                deletes.append((Table.RUNS, run_key(namespace, event.metadata.run_id) + place))
        for row in event.operations:
            agent = agent_key(row.namespace, row.agent_id)
            key, record = agent + terminated(row.key), (event.commit_ts, row.version)
            if row.key == system_records.FORK:
                self._forget_fork(agent, record_key(key, *record), place)
            elif row.key == system_records.REMOVED:
                deletes.append((Table.LIVES, agent + place))
                self._removed_at[agent] = event.commit_ts
            elif row.agent_id == system_records.RULES:
                self._rules.add(key)
            deletes.append((Table.RECORDS, record_key(key, *record)))
            deletes.append((Table.AGENT_EVENTS, agent + place))
            self._set_key(agent, key)
            self._set_agent(agent)
            if row.key == system_records.REMOVED:
                self._revive(agent)

    def _revive(self, agent: bytes) -> None:
        """Brings back the leases and expiries that ended with an agent; no event tells of them."""
        for key, _ in self._database.forward(Table.LATEST, agent + b"\x00", agent):
            self._set_key(agent, key)
            if len(self._puts) > _ROWS_A_WRITE:
                self._write()

    def _forget_fork(self, agent: bytes, record: bytes, place: bytes) -> None:
        row = self._database.get(Table.RECORDS, record)
        if row is None:
            raise lost(number_of(place))
        parent_id, _ = msgspec.json.decode(codec.record_value(row), type=tuple[str, int])
        self._deletes.append((Table.FORKS, namespace_of(agent) + terminated(parent_id) + place))

    def _set_key(self, agent: bytes, key: bytes) -> None:
        """Writes what says how a key stands, from its last version that stays."""
        if key.startswith(_PINNING, len(agent)):
            self._marks.add(key)
        found = self._last_record(key, self._last)
        if found is None:
            self._deletes += [(Table.LATEST, key), (Table.LIVE, key), (Table.LEASES, key)]
            return
        commit_ts, version = record_place(found[0])
        kind, time_us = codec.decode_record_header(found[1])
        latest = codec.encode_latest(version, commit_ts, kind, time_us)
        self._puts.append((Table.LATEST, key, latest))
        if kind == _TOMBSTONE:
            self._deletes += [(Table.LIVE, key), (Table.LEASES, key)]
            return
        self._puts.append((Table.LIVE, key, b""))
        if is_trimmed(found[1]):
            # Only a removed agent loses its last versions. Its timers are void, its events gone.
            return
        if key.startswith(_LEASES, len(agent)):
            self._puts.append((Table.LEASES, key, encode_lease(0, 0)))
        for name, due_us in _expiries(self._event(commit_ts)):
            if name == key:
                self._puts.append((Table.EXPIRIES, expiry_key(due_us, key), u64(commit_ts)))

    def _set_agent(self, agent: bytes) -> None:
        """Writes what says how an agent stands."""
        found = self._database.last(Table.AGENT_EVENTS, agent + u64(self._last))
        if found is None or found[0][:-8] != agent:
            self._deletes.append((Table.LATEST, agent))
        else:
            commit_ts = number_of(found[0])
            time_us = self._event(commit_ts).committed_at_us
            row = codec.encode_latest(number_of(found[1]), commit_ts, _TOMBSTONE, time_us)
            self._puts.append((Table.LATEST, agent, row))
        life = self._life(agent)
        if life is None:
            self._deletes.append((Table.AGENTS, agent))
        else:
            self._puts.append((Table.AGENTS, agent, generations.encode_agent(life)))
        namespace = namespace_of(agent)
        began = self._database.get(Table.NAMESPACES, namespace)
        if began is not None and number_of(began) > self._last:
            self._deletes.append((Table.NAMESPACES, namespace))

    def _life(self, agent: bytes) -> AgentGeneration | None:
        """The life that an agent had at the last commit that stays, or its removal before."""
        ended = self._database.first(Table.LIVES, agent + u64(self._last + 1))
        if ended is not None and ended[0][:-8] == agent:
            row: bytes | None = ended[1]
        else:
            row = self._database.get(Table.AGENTS, agent)
        if row is None:
            return None
        life = generations.decode_agent(row)
        if 0 < life.first_commit_ts <= self._last:
            return life
        if not life.removed_at:
            return None
        return AgentGeneration(0, removed_at=life.removed_at, version=life.version)


def _expiries(event: EventBody) -> Iterator[tuple[bytes, int]]:
    """Yields the keys that an event left with a ttl, and when each is due."""
    skipped, ttls_us = 0, {}
    for action in event.actions:
        skipped += action.skipped is not None
        if action.ttl_us and action.skipped is None:
            ttls_us[action.place - skipped] = action.ttl_us
    # The last write to a key decides.
    last = {(row.namespace, row.agent_id, row.key): at for at, row in enumerate(event.operations)}
    for (namespace, agent_id, name), at in last.items() if ttls_us else ():
        if at in ttls_us:
            key = agent_key(namespace, agent_id) + terminated(name)
            yield key, event.committed_at_us + ttls_us[at]
