"""The names of all threads or items of a source, in a temporary file, to bound the memory."""

import sqlite3
from collections.abc import Iterable, Iterator
from typing import Final, Literal, NamedTuple

State = Literal["changed", "unchanged", "gone"]
"""How an entry compares with Statehouse. One without a copy counts as changed."""


class Entry(NamedTuple):
    """A thread or a store item.

    Attributes:
        agent_id: Its agent in Statehouse.
        key: An item's key in Statehouse.
        name: A thread's id, or an item's key, in the source.
        prefix: An item's namespace, as the source stores it.
        fingerprint: See `Stamp`.
        size: How many checkpoints or items it counts as in the report.
        rank: Lower ranks are copied first.
        renewed_at: The Unix time at which an item's TTL last restarted in the source.
    """

    agent_id: str
    key: str = ""
    name: str = ""
    prefix: str = ""
    fingerprint: str = ""
    size: int = 1
    rank: float = 0
    renewed_at: float | None = None


_COLUMNS: Final = ", ".join(Entry._fields)


class Inventory:
    """What a source has, and the copies of what it no longer has. It holds no values."""

    def __init__(self) -> None:
        # SQLite keeps a database without a name in a file that no other process can open.
        self._connection = sqlite3.connect("")
        self._connection.execute(
            f"CREATE TABLE entries ({_COLUMNS}, state, PRIMARY KEY (agent_id, key))"
        )

    def put(self, entries: Iterable[Entry], state: State) -> None:
        """Add entries, or change their state."""
        self._connection.executemany(
            f"INSERT OR REPLACE INTO entries VALUES ({'?, ' * len(Entry._fields)}?)",
            ((*entry, state) for entry in entries),
        )

    def get(self, agent_id: str, key: str = "") -> Entry | None:
        """Return what the source has for an address in Statehouse."""
        row = self._connection.execute(
            f"SELECT {_COLUMNS} FROM entries WHERE agent_id = ? AND key = ? AND state != 'gone'",
            (agent_id, key),
        ).fetchone()
        return None if row is None else Entry(*row)

    def entries(self, state: State) -> Iterator[Entry]:
        """Iterate over the entries in a state, by rank."""
        query = f"SELECT {_COLUMNS} FROM entries WHERE state = ? ORDER BY rank, rowid"
        return map(Entry._make, self._connection.execute(query, (state,)))

    def count(self, state: State) -> int:
        """Count the entries in a state."""
        query = "SELECT count(*) FROM entries WHERE state = ?"
        return int(self._connection.execute(query, (state,)).fetchone()[0])

    def size(self, state: State) -> int:
        """Add up the sizes of the entries in a state."""
        query = "SELECT total(size) FROM entries WHERE state = ?"
        return int(self._connection.execute(query, (state,)).fetchone()[0])

    def close(self) -> None:
        """Delete the file."""
        self._connection.close()
