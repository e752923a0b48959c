"""Brings the database of release 0.1.0 (format 3) to today's format when its node starts.

It fills the tables of live keys and of points that marks need, and numbers the events of each
agent, in place. A crash in the middle repeats it at the next start.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from msgspec import structs

from statehouse_server.core import codec, generations, system_records
from statehouse_server.core.apply.agents import Agents
from statehouse_server.core.apply.records import Records
from statehouse_server.core.apply.retention import pins
from statehouse_server.core.codec import CodecError
from statehouse_server.core.keys import (
    META_FORMAT,
    META_STATE,
    Table,
    agent_of,
    names,
    namespace_of,
    number_of,
    record_place,
    terminated,
    u64,
)
from statehouse_server.core.model import Kind
from statehouse_server.logs import Log
from statehouse_server.storage.database import Database
from statehouse_server.storage.files.opening import EARLIER_FORMAT, check_files
from statehouse_server.storage.table_rows import (
    REPLACE_MEMBER,
    StoreFailedError,
    StoreOpenError,
    lost,
)

if TYPE_CHECKING:
    from pathlib import Path

    from statehouse_server.core.view import Put

_ROWS_A_WRITE = 4096
_REPORT_S = 5.0

_log = Log("storage")
_NAMES_OF_A_KEY = 3


def migrate(path: Path, least_index: int = 0) -> None:
    """Migrates the database in `path`. Raises StoreOpenError.

    least_index: the applied index that it must have.
    """
    check_files(path, least_index, (EARLIER_FORMAT, codec.STORE_FORMAT))
    database = Database(path, add_tables=True)
    try:
        if database.get(Table.META, META_FORMAT) == str(EARLIER_FORMAT).encode():
            _log.info("Converting the data of release 0.1.0", database=path)
            _migrate(database)
            _log.info("Converted the data of release 0.1.0")
    except (StoreFailedError, CodecError) as error:
        raise StoreOpenError(
            f"the database in {path} is damaged: {error}; {REPLACE_MEMBER}"
        ) from error
    finally:
        database.release()


class _Writer:
    """Writes rows in batches, and logs now and then how far it is."""

    def __init__(self, database: Database, commits: int) -> None:
        """commits: the last commit_ts; there are about two rows for each."""
        self._database = database
        self._commits = commits
        self._puts: list[Put] = []
        self._written = 0
        self._report_at = time.monotonic() + _REPORT_S

    def put(self, table: Table, key: bytes, row: bytes) -> None:
        self._puts.append((table, key, row))
        if len(self._puts) == _ROWS_A_WRITE:
            self.flush()

    def flush(self) -> None:
        self._database.write(self._puts, [])
        self._written += len(self._puts)
        self._puts = []
        if time.monotonic() >= self._report_at:
            self._report_at += _REPORT_S
            _log.info("Still converting", rows=self._written, of_about=2 * self._commits)


def _migrate(database: Database) -> None:
    state = codec.decode_state(database.get(Table.META, META_STATE) or b"")
    writer = _Writer(database, state.head.commit_ts)
    highest = 0
    agents = Agents(database, [], Records(database, 0, []))
    for key, row in database.forward(Table.LATEST, b"", b""):
        version, _, kind, _ = codec.decode_latest(row)
        # A migration that was broken off has left rows of agents, which are no keys.
        if len(names(key)) == _NAMES_OF_A_KEY:
            highest = max(highest, version)
            if names(key)[-1].startswith((system_records.LABEL, system_records.FORK)):
                _pin(database, writer, agents, key)
        if kind != Kind.TOMBSTONE:
            writer.put(Table.LIVE, key, b"")
    _number_events(database, writer)
    state = structs.replace(state, head=structs.replace(state.head, version=highest))
    writer.put(Table.META, META_STATE, codec.encode_state(state))
    # The format comes last, and the write-ahead log keeps the order: it never stands over a part.
    writer.put(Table.META, META_FORMAT, str(codec.STORE_FORMAT).encode())
    writer.flush()
    database.sync()


def _pin(database: Database, writer: _Writer, agents: Agents, key: bytes) -> None:
    """Notes the points that each version of a label, or a fork, has needed."""
    _, agent_id, name = names(key)
    for place, row in reversed(list(database.forward(Table.RECORDS, key, key))):
        kind, _ = codec.decode_record_header(row)
        mark = system_records.decode_system_record(agent_id, name, kind, codec.record_value(row))
        if isinstance(mark, system_records.Fork | system_records.Label) and mark.commit_ts:
            points = pins.points_of(agents, agent_of(key), mark, level=1)
            for one in pins.rows_of(points, key, record_place(place)[0]):
                writer.put(*one)


def _number_events(database: Database, writer: _Writer) -> None:
    """Numbers the events of each agent; those of a fork go on from its parent's at its point."""
    forks = []
    for agent, row in database.forward(Table.AGENTS, b"", b""):
        facts = generations.decode_agent(row)
        if facts.parent_id is None:
            _number_agent(database, writer, agent, 0)
        else:
            parent = namespace_of(agent) + terminated(facts.parent_id)
            forks.append((facts.first_commit_ts, agent, parent, facts.point))
    agents = Agents(database, [], Records(database, 0, []))
    # A fork is younger than its parent.
    for _, agent, parent, point in sorted(forks):
        writer.flush()
        _number_agent(database, writer, agent, agents.events_at(parent, point))


def _number_agent(database: Database, writer: _Writer, agent: bytes, before: int) -> None:
    number, key = before, b""
    for key, _ in database.forward(Table.AGENT_EVENTS, agent, agent):
        number += 1
        writer.put(Table.AGENT_EVENTS, key, u64(number))
    commit_ts = number_of(key)
    row = database.get(Table.EVENTS, u64(commit_ts))
    if row is None:
        raise lost(commit_ts)
    committed_at_us = codec.decode_event(row).committed_at_us
    latest = codec.encode_latest(number, commit_ts, Kind.TOMBSTONE.value, committed_at_us)
    writer.put(Table.LATEST, agent, latest)
