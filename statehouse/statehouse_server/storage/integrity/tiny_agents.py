"""Makes the whole check of many tiny agents, as an export needs, with three shared iterators.

It only accepts an agent that was never forked or removed, and whose indexes say exactly what its
few events do. For any other, `ReadVerifier.verify_agent` decides.
"""

from collections.abc import Callable
from typing import Final

from statehouse_server.core.codec import Latest, encode_latest
from statehouse_server.core.keys import Table, agent_key, number_of, terminated
from statehouse_server.core.model import Kind
from statehouse_server.storage.integrity.committed_records import CommittedRecords
from statehouse_server.storage.integrity.event_summaries import (
    EventSummaries,
    Write,
    writes_by_agent,
    writes_of,
)
from statehouse_server.storage.integrity.verified_agents import Names
from statehouse_server.storage.mvcc.lineage import FORK_OR_REMOVAL
from statehouse_server.storage.table_rows import Row, Rows

_ROWS_MAX: Final = 16
"""Of each index, and the operations of an event that has no summary."""
_TOMBSTONE: Final = Kind.TOMBSTONE.value


class TinyAgents:
    """The agents of one view, whose last commit is `last`."""

    def __init__(
        self, rows: Rows, committed: CommittedRecords, summaries: EventSummaries, last: int
    ) -> None:
        self._first_event = rows.snapshot(Table.AGENT_EVENTS)
        self._first_latest = rows.snapshot(Table.LATEST)
        self._first_live = rows.snapshot(Table.LIVE)
        self._committed = committed
        self._summaries = summaries
        self._last = last

    def passes(self, names: Names) -> bool:
        agent = agent_key(*names)
        newest = self._newest_versions(names, agent)
        if not newest or any(agent + name in newest for name in FORK_OR_REMOVAL):
            return False
        latest_rows = {key: encode_latest(*latest) for key, latest in newest.items()}
        live_keys = {key for key, latest in newest.items() if latest[2] != _TOMBSTONE}
        live_rows = _rows_of(agent, self._first_live)
        if live_rows is None or live_rows.keys() != live_keys:
            return False
        return _rows_of(agent, self._first_latest) == latest_rows

    def _newest_versions(self, names: Names, agent: bytes) -> dict[bytes, Latest] | None:
        """Returns each key's last version according to the events, if they are few and intact."""
        newest: dict[bytes, Latest] = {}
        for commit_ts in map(number_of, _rows_of(agent, self._first_event) or ()):
            if commit_ts > self._last or not (writes := self._writes(names, commit_ts)):
                return None
            for name, version, kind, time_us in writes:
                key = agent + terminated(name)
                if key in newest and version != newest[key][0] + 1:
                    return None
                newest[key] = version, commit_ts, kind, time_us
        return newest

    def _writes(self, names: Names, commit_ts: int) -> list[Write] | None:
        if (lines := self._summaries.writes.get(commit_ts)) is not None:
            return writes_of(names, lines)
        if (body := self._committed.sealed_body(commit_ts)) is None:
            return None
        if len(body.operations) > _ROWS_MAX:
            self._summaries.keep(self._summaries.writes, commit_ts, writes_by_agent(body))
        own = [each for each in body.operations if (each.namespace, each.agent_id) == names]
        return [(each.key, each.version, each.kind, body.committed_at_us) for each in own]


def _rows_of(agent: bytes, first: Callable[[bytes], Row | None]) -> dict[bytes, bytes] | None:
    """Returns an agent's rows in one index, without that of the agent itself; None if many."""
    rows: dict[bytes, bytes] = {}
    key = agent
    while (row := first(key + b"\0")) is not None and row[0].startswith(agent):
        if len(rows) == _ROWS_MAX:
            return None
        key, rows[row[0]] = row
    return rows
