"""Notes in the database which threads were exported, so that a repeat can skip them.

A receipt is committed with the copy, once that has been read back. It is valid while neither the
thread's last commit in Statehouse nor its rows in the database have changed.
"""

from typing import Final, NamedTuple

from statehouse import AsyncStatehouse
from statehouse.integrations._base.database import Database, digest_of
from statehouse.integrations.langgraph._transfer.importer.tables import SaverTables

_TABLE: Final = "statehouse_exports"


class Receipt(NamedTuple):
    """What the report says about an exported thread. See `SourceThread`."""

    lost: int
    has_transcripts: bool
    is_javascript: bool


async def last_commit(client: AsyncStatehouse, agent_id: str) -> str:
    """Identify an agent's state. Unlike a commit_ts alone, this does not recur after a restore."""
    events = client.replay(agent_id, last=1, preview_bytes=0)
    return "".join([f"{event.commit_ts}:{event.txn_id}" async for event in events])


class Receipts:
    """The table of receipts. Without the privilege to create or use it, none are kept."""

    def __init__(self, database: Database, tables: SaverTables) -> None:
        self._database = database
        self._tables = tables
        self._is_permitted = _is_permitted(database)
        self._had_table = self._is_permitted and _TABLE in database.tables

    async def find(self, client: AsyncStatehouse, agent_id: str, thread_id: str) -> Receipt | None:
        """Return a thread's receipt, if it is valid."""
        if not self._had_table:
            return None
        query = f"SELECT digest, {', '.join(Receipt._fields)} FROM {_TABLE} WHERE thread_id = ?"
        for digest, lost, *flags in list(self._database.query(query, thread_id)):
            if digest == self._digest(thread_id, await last_commit(client, agent_id)):
                return Receipt(lost, *map(bool, flags))
        return None

    def has(self, thread_id: str) -> bool:
        """Return whether a thread has a receipt, even one that is no longer valid."""
        query = f"SELECT 1 FROM {_TABLE} WHERE thread_id = ?"
        return self._had_table and bool(list(self._database.query(query, thread_id)))

    def put(self, thread_id: str, commit: str, receipt: Receipt) -> None:
        """Store a receipt, given the `last_commit` from before the thread was read."""
        if not self._is_permitted:
            return
        if not self._had_table:
            self._database.query(
                f"CREATE TABLE IF NOT EXISTS {_TABLE} (thread_id TEXT PRIMARY KEY, digest TEXT,"
                " lost INTEGER, has_transcripts BOOLEAN, is_javascript BOOLEAN)"
            )
        columns = {"digest": self._digest(thread_id, commit), **receipt._asdict()}
        self._database.upsert(_TABLE, {"thread_id": thread_id}, columns)

    def delete(self, thread_id: str) -> None:
        """Delete the receipt of an earlier export."""
        if self._had_table:
            self._database.query(f"DELETE FROM {_TABLE} WHERE thread_id = ?", thread_id)

    def _digest(self, thread_id: str, commit: str) -> str:
        return digest_of([commit, self._tables.summary(thread_id).fingerprint])


def _is_permitted(database: Database) -> bool:
    if database.is_sqlite:
        return True
    checks = ["has_schema_privilege(current_schema(), 'CREATE')"]
    if _TABLE in database.tables:
        verbs = ("SELECT", "INSERT", "UPDATE", "DELETE")
        checks = [f"has_table_privilege('{_TABLE}', '{verb}')" for verb in verbs]
    return all(next(database.query(f"SELECT {', '.join(checks)}")))
