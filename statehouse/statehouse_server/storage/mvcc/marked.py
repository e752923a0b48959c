"""Reads labels, cursors, leases, users and roles, which are records as all others."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from msgspec import Raw, Struct, msgpack

from statehouse_server.core import system_records
from statehouse_server.core.apply.retention.watermarks import is_compacted_range
from statehouse_server.core.codec import HASH_BYTES
from statehouse_server.core.keys import Table, agent_key, names, namespace_key, u64
from statehouse_server.core.model import Kind
from statehouse_server.core.query_results import CursorRow, HeldLease, LabelRow
from statehouse_server.core.system_records import access

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse_server.core.model import Event, Record
    from statehouse_server.core.query_results import ForkRow
    from statehouse_server.storage.mvcc.timers import StoredTimers
    from statehouse_server.storage.table_rows import Rows

_TOMBSTONE = Kind.TOMBSTONE.value


class _Signed(Struct, frozen=True, array_like=True, gc=False):
    """An `EventBody` of which only the user is decoded: it may have a thousand operations."""

    commit_ts: Raw
    committed_at_us: Raw
    txn_id: Raw
    client_id: Raw
    sequence: Raw
    metadata: Raw
    preconditions: Raw
    operations: Raw
    level: int = 1
    user: str = ""


_decode_signed = msgpack.Decoder(_Signed).decode


class MarkReads(ABC):
    """The part of a `StateView` that is about marks."""

    @property
    @abstractmethod
    def timers(self) -> StoredTimers:
        """What ends by itself."""

    access_at: int
    """The last change of who may do what."""
    _rows: Rows

    @abstractmethod
    def events(
        self,
        namespace: str | None = None,
        agent_id: str | None = None,
        start_ts: int = 1,
        end_ts: int | None = None,
    ) -> Iterator[Event | None]:
        """The events that write to an agent."""

    @abstractmethod
    def get(self, namespace: str, agent_id: str, key: str, at: int | None = None) -> Record | None:
        """The last version of a key at `at`."""

    @abstractmethod
    def scan(
        self, namespace: str, agent_id: str, prefix: str = "", at: int | None = None
    ) -> Iterator[Record | None]:
        """The keys that hold a value at `at`."""

    @abstractmethod
    def lineage(self, namespace: str, agent_id: str, at: int | None = None) -> tuple[ForkRow, ...]:
        """Where the agent was forked, then where its parent was, and so on."""

    def label(self, namespace: str, agent_id: str, name: str) -> int | None:
        """Returns the commit_ts that a label names, or None."""
        found = self.get(namespace, agent_id, system_records.LABEL + name)
        return None if found is None else _label_row(agent_id, found).commit_ts or None

    def labels(
        self, namespace: str, agent_id: str, at: int | None = None, prefix: str = ""
    ) -> Iterator[LabelRow | None]:
        """Yields the labels that an agent had at `at`, in bytewise order of their names."""
        for record in self.scan(namespace, agent_id, system_records.LABEL + prefix, at):
            yield None if record is None else _label_row(agent_id, record)

    def cursor(self, namespace: str, name: str) -> CursorRow | None:
        """Returns a cursor, also a deleted one; None if it was never set."""
        found = self.get(namespace, system_records.CURSORS, name)
        return None if found is None else _cursor_row(found)

    def cursor_owner(self, namespace: str, name: str) -> str:
        """Returns which user set a cursor; empty: nobody, or that was trimmed."""
        found = self.cursor(namespace, name)
        if found is None or not found.exists:
            return ""
        row = self._rows.get(Table.EVENTS, u64(found.set_at))
        if row is None or is_compacted_range(row):
            return ""
        return _decode_signed(memoryview(row)[HASH_BYTES + 1 :]).user

    def cursors(self, namespace: str) -> Iterator[CursorRow | None]:
        """Yields the cursors in bytewise order of their names."""
        for found in self.scan(namespace, system_records.CURSORS):
            yield None if found is None else _cursor_row(found)

    def leases(self, namespace: str, agent_id: str = "") -> Iterator[HeldLease]:
        """Yields the leases that are held now, by agent and name; of one agent, or of all."""
        scope = agent_key(namespace, agent_id) if agent_id else namespace_key(namespace)
        for key, _ in self.timers.leases(scope):
            _, holding, name = names(key)
            found = self.get(namespace, holding, name)
            if found is not None and found.kind != _TOMBSTONE:
                mark = system_records.decode_system_record(holding, name, found.kind, found.value)
                # A lease that an agent held before its removal leaves its row until a leader clears
                # it. Forked anew, the agent has the record of its parent's, which it does not hold.
                forks = self.lineage(namespace, holding)
                is_own = not forks or found.commit_ts >= forks[0].forked_at
                if isinstance(mark, system_records.Lease) and is_own:
                    facts = mark.name, mark.holder, mark.ttl_us
                    yield HeldLease(holding, *facts, found.commit_ts, found.committed_at_us)

    def access_since(self, before: access.Access) -> access.Access:
        """Returns who may do what.

        before: as it was at an earlier commit; only what changed since is read.
        """
        place = access.NAMESPACE, access.AGENT
        if not before.changed_at:
            found = {record.key: mark for mark, record in self.access_records()}
            return access.Access(self.access_at, found)
        found = dict(before.marks)
        for event in self.events(*place, before.changed_at + 1, self.access_at):
            for operation in event.body.operations if event is not None else ():
                record = self.get(*place, operation.key)
                if record is None or record.kind == _TOMBSTONE:
                    found.pop(operation.key, None)
                else:
                    found[record.key] = access.decode_system_record(
                        record.key, record.kind, record.value
                    )
        return access.Access(self.access_at, found)

    def access_records(self) -> Iterator[tuple[access.AccessRecord, Record]]:
        """Yields bans, roles that are not built in, and users, each in the order of their names."""
        for found in self.scan(access.NAMESPACE, access.AGENT):
            if found is not None:
                yield access.decode_system_record(found.key, found.kind, found.value), found


def _label_row(agent_id: str, record: Record) -> LabelRow:
    mark = system_records.decode_system_record(agent_id, record.key, record.kind, record.value)
    commit_ts = mark.commit_ts if isinstance(mark, system_records.Label) else 0
    name = record.key[len(system_records.LABEL) :]
    return LabelRow(name, commit_ts, record.version, record.commit_ts, record.committed_at_us)


def _cursor_row(record: Record) -> CursorRow:
    mark = system_records.decode_system_record(
        system_records.CURSORS, record.key, record.kind, record.value
    )
    version = record.version
    if not isinstance(mark, system_records.Cursor) or mark.deleted:
        return CursorRow(record.key, 0, "", "", version, 0, False)
    through, set_at = mark.through, record.commit_ts
    return CursorRow(mark.name, through, mark.agent_id, mark.prefix, version, set_at, True)
