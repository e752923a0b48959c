"""Records which database a copy came from, so that only the same one can have it deleted."""

from dataclasses import asdict, dataclass
from hashlib import sha256
from typing import Any, Self

import msgspec

from statehouse.integrations._base.database import Database


@dataclass(frozen=True, slots=True)
class Origin:
    """Where an import took a thread or an item from. It is stored, and erased, with the copy.

    Attributes:
        source: Identifies the table of the source.
        position: The source's next transaction id when the import began. It is 0 for SQLite.
        fingerprint: Changes whenever the thread or the item changes in the source. It is empty
            until a thread's copy is complete and has been compared.
        user_field: The `--user-field` with which a thread was copied.
    """

    source: str
    position: int
    fingerprint: str = ""
    user_field: str | None = None

    @classmethod
    def of_table(cls, database: Database, table: str) -> Self:
        """Return the origin of what is read from a table from now on."""
        with database.snapshot():
            if database.is_sqlite:
                _, _, file = next(database.query("PRAGMA database_list"))
                return cls(digest_of([file, table]), 0)
            # Row-level security shows each role another table.
            position, *names = next(
                database.query(
                    "SELECT txid_snapshot_xmax(txid_current_snapshot()), oid, ?::regclass::oid,"
                    " CASE WHEN row_security_active(?::text) THEN current_user END"
                    " FROM pg_database WHERE datname = current_database()",
                    *(table, table),
                )
            )
            return cls(digest_of([_server_of(database), *names]), position)

    @classmethod
    def of_stored(cls, value: Any) -> Self | None:
        """Reverse `to_dict`. Return None for anything else: releases before 0.6.0 stored none."""
        try:
            return msgspec.convert(value, cls)
        except msgspec.ValidationError:
            return None

    def to_dict(self) -> dict[str, Any]:
        """Return the form in which it is stored."""
        return {name: value for name, value in asdict(self).items() if value is not None}

    def supersedes(self, earlier: "Origin | None") -> bool:
        """Return whether this is the same table as an earlier import's, and not an older state.

        A lagging replica or a restored backup lacks rows that nobody has deleted.
        """
        if earlier is None:
            return False
        return self.source == earlier.source and self.position >= earlier.position

    def has_same_rows_as(self, earlier: "Origin | None") -> bool:
        """Return whether a thread or an item is unchanged since an earlier import."""
        if earlier is None:
            return False
        return self.source == earlier.source and self.fingerprint == earlier.fingerprint


def digest_of(parts: list[Any]) -> str:
    """Return a short digest of the columns of some rows."""
    return sha256(msgspec.msgpack.encode(parts)).hexdigest()[:32]


def _server_of(database: Database) -> str:
    """Identify a PostgreSQL server together with its replicas, whatever address leads to it."""
    (may_ask,) = next(
        database.query("SELECT has_function_privilege('pg_control_system()', 'EXECUTE')")
    )
    if may_ask:
        return str(next(database.query("SELECT system_identifier FROM pg_control_system()"))[0])
    return f"{database.connection.info.host}:{database.connection.info.port}"
