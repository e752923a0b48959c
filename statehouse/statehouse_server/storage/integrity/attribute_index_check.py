"""Verifies the attribute index: entries against the records, and postings against the entries.

A missing row would hide an agent from searches, and an extra one would list it wrongly.
"""

from collections.abc import Iterator

from statehouse_server.core import codec
from statehouse_server.core.apply.attribute_indexer import AttributeIndexer, agent_id_of
from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.attribute_index import ENTRIES, POSTINGS, decode_entry
from statehouse_server.core.codec import CodecError, Head
from statehouse_server.core.erasures import LATEST_COMMIT_TS
from statehouse_server.core.errors import InvariantViolation
from statehouse_server.core.keys import Table
from statehouse_server.storage.table_rows import EngineView, Row, Rows

_INDEX = Table.ATTRIBUTE_INDEX
_NOW = Head(commit_ts=LATEST_COMMIT_TS, removals=1)
"""Makes the engine read the stored rows as they are, however far the store has advanced."""


class AttributeIndexCheck:
    """One check of the index, while commits after commit_ts `last` continue."""

    def __init__(self, rows: Rows, last: int, agent: bytes = b"") -> None:
        """With the key of an agent, only its entry and the postings of that entry are checked."""
        self._rows = rows
        self._last = last
        self._agent = agent

    def faults(self) -> Iterator[str]:
        """Yields an error message, or "", for each row."""
        try:
            for agent, _ in self._rows.forward(Table.AGENTS, self._agent, self._agent):
                # An erasure may have ended just before the first attempt looked for one.
                is_right = self._has_right_entry(agent) or self._has_right_entry(agent)
                yield "" if is_right else _wrong_rows(agent)
            yield from self._posting_faults()
        except (CodecError, InvariantViolation) as error:
            yield f"the attribute index cannot be checked: {error}"

    def _has_right_entry(self, agent: bytes) -> bool:
        """Whether the entry matches the agent's attributes, or those are changing."""
        view = EngineView(self._rows, _NOW)
        commits = Commits(view)
        # If the hash key is lost, the indexer draws one, with which no entry matches.
        commits.salts = codec.salts(b"")
        expected = AttributeIndexer(view, commits).entry_of(agent)
        row = self._rows.get(_INDEX, ENTRIES + agent)
        if expected == (None if row is None else decode_entry(row)):
            return True
        ancestors = [ancestor.agent for ancestor in commits.agents.ancestry(agent)]
        return any(map(self._is_changing, (agent, *ancestors)))

    def _is_changing(self, agent: bytes) -> bool:
        row = self._rows.get(Table.LATEST, agent)
        is_written = row is not None and codec.decode_latest(row)[1] > self._last
        return is_written or self._rows.get(Table.ERASURES, agent) is not None

    def _posting_faults(self) -> Iterator[str]:
        seek = self._rows.snapshot(_INDEX)

        def rows_under(prefix: bytes) -> Iterator[Row]:
            start = prefix
            while (row := seek(start)) is not None and row[0].startswith(prefix):
                yield row
                start = row[0] + b"\x00"

        expected = 0
        for key, row in rows_under(ENTRIES + self._agent):
            agent = key[len(ENTRIES) :]
            if self._rows.get(Table.AGENTS, agent) is None:
                yield "the attribute index lists an agent that never existed"
            for posting in decode_entry(row).postings(agent_id_of(agent)):
                expected += 1
                yield "" if seek(posting) == (posting, b"") else _wrong_rows(agent)
        if not self._agent:
            for count, _ in enumerate(rows_under(POSTINGS), 1):
                yield "" if count <= expected else "the attribute index has rows of no agent"


def _wrong_rows(agent: bytes) -> str:
    return f"the attributes of agent {agent_id_of(agent)!r} differ from their index"
