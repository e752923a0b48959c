"""Writes the tables of LangGraph's stores, and reads each item back."""

import json
import math
import sqlite3
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any, Final

import psycopg
from langgraph.store.base import GetOp, Item
from langgraph.store.postgres import PostgresStore
from langgraph.store.sqlite import SqliteStore
from langgraph.store.sqlite.base import VECTOR_MIGRATIONS

from statehouse.integrations._base.database import Database, utc
from statehouse.integrations.langgraph._format import sql_vectors
from statehouse.integrations.langgraph._format.sql_vectors import Vector
from statehouse.integrations.langgraph._store.items import StoredItem
from statehouse.integrations.langgraph._transfer.importer.store import is_same
from statehouse.memories.store_layout import Namespace

_SAME_VECTOR_COSINE: Final = 0.99999
"""Allows for the rounding to our 16-bit integers, and to pgvector's `halfvec`."""


class TargetStore:
    """The table of Python's store, created if necessary, or an existing one of LangGraph.js."""

    def __init__(self, database: Database) -> None:
        self._is_sqlite = isinstance(database.connection, sqlite3.Connection)
        self._is_javascript = "namespace_path" in database.tables.get("store", ())
        self._separator = ":" if self._is_javascript else "."
        self._namespace_column = "namespace_path" if self._is_javascript else "prefix"
        self._store = (SqliteStore if self._is_sqlite else PostgresStore)(database.connection)
        if not self._is_javascript:
            self._store.setup()
        self._database = database.reloaded()

    def prepare_vectors(self, dims: int) -> None:
        """Create the table of vectors if necessary. Raises ValueError if it cannot hold these."""
        if self._is_javascript:
            raise ValueError("put the items again through a store of LangGraph.js with your index")
        if not sql_vectors.has_table(self._database):
            self._create_vector_table(dims)
            self._database = self._database.reloaded()
        if self._is_sqlite:
            return
        # The type modifier of a pgvector column is its number of dimensions.
        ((column_dims,),) = self._database.query(
            "SELECT atttypmod FROM pg_attribute"
            f" WHERE attrelid = '{sql_vectors.TABLE}'::regclass AND attname = 'embedding'"
        )
        if column_dims not in (dims, -1):
            raise ValueError(
                f"they have {dims} dimensions, and the table {sql_vectors.TABLE} has {column_dims};"
                " export to an empty database"
            )

    def has_vectors(self, item: StoredItem) -> bool:
        """Return whether the database has any vector for an item."""
        return bool(self._read_vectors(*item.names))

    def copy(self, item: StoredItem, ttl: timedelta | None, vectors: Sequence[Vector]) -> bool:
        """Copy an item with its timestamps, and return whether it was missing or different.

        Without `vectors`, the database keeps its own, but only if it already has this value.

        Raises:
            ValueError: It does not fit, or reads back differently.
        """
        namespace, key = item.names
        if any(self._separator in label for label in namespace):
            raise ValueError(f"LangGraph's store allows no {self._separator!r} in a namespace")
        with self._database.rejections():
            is_present = self._has(item, vectors)
        with self._database.transaction():
            if not is_present:
                self._delete_rows(namespace, key)
                self._insert(item, vectors)
            self._set_expiry(namespace, key, ttl)
        if not (is_present or self._has(item, vectors)):
            raise ValueError("LangGraph's store reads its copy differently; check it there")
        return not is_present

    def delete(self, namespace: Namespace, key: str) -> None:
        """Delete an item and its vectors."""
        with self._database.transaction():
            self._delete_rows(namespace, key)

    def _create_vector_table(self, dims: int) -> None:
        if self._is_sqlite:
            # The store's `setup` would load sqlite-vec, which only a search needs.
            self._database.connection.executescript(VECTOR_MIGRATIONS[0])
            return
        # "flat" creates no index, so the application's next `setup` creates the one that it wants.
        index: Any = {"dims": dims, "embed": _no_model, "ann_index_config": {"kind": "flat"}}
        try:
            PostgresStore(self._database.connection, index=index).setup()
        except (psycopg.NotSupportedError, psycopg.errors.InsufficientPrivilege) as error:
            reason = str(error).partition("\n")[0]
            raise ValueError(
                f"{reason}; run CREATE EXTENSION vector in the database, and export again"
            ) from error

    def _has(self, item: StoredItem, vectors: Sequence[Vector]) -> bool:
        found = self._read(*item.names)
        if not (found and is_same(found.value, item.value)):
            return False
        return not vectors or _are_same_vectors(self._read_vectors(*item.names), vectors)

    def _insert(self, item: StoredItem, vectors: Sequence[Vector]) -> None:
        namespace, key = item.names
        prefix, updated_at = self._separator.join(namespace), self._time(item.updated_at)
        text = json.dumps(item.value, ensure_ascii=False, separators=(",", ":"))
        row = {
            "value": text.encode() if self._is_sqlite else text,
            "created_at": self._time(item.created_at),
            "updated_at": updated_at,
        }
        self._database.upsert("store", {self._namespace_column: prefix, "key": key}, row)
        for vector in vectors:
            sql_vectors.insert(self._database, prefix, key, vector, updated_at)

    def _set_expiry(self, namespace: Namespace, key: str, ttl: timedelta | None) -> None:
        # The time that is left is not known to a client, so the TTL restarts, as after a read.
        columns: dict[str, Any] = {"expires_at": self._time(self._now() + ttl) if ttl else None}
        if not self._is_javascript:
            columns["ttl_minutes"] = self._minutes(ttl) if ttl else None
        assignments = ", ".join(f"{column} = ?" for column in columns)
        # The last condition spares the usual row, which has no TTL before or after.
        self._database.query(
            f"UPDATE store SET {assignments} WHERE {self._namespace_column} = ? AND key = ?"
            " AND (? OR expires_at IS NOT NULL)",
            *(*columns.values(), self._separator.join(namespace), key, bool(ttl)),
        )

    def _delete_rows(self, namespace: Namespace, key: str) -> None:
        # SQLite does not enforce the foreign key, so deleting an item would leave its vectors.
        for table in (sql_vectors.TABLE, "store"):
            if table in self._database.tables:
                self._database.query(
                    f"DELETE FROM {table} WHERE {self._namespace_column} = ? AND key = ?",
                    *(self._separator.join(namespace), key),
                )

    def _read(self, namespace: Namespace, key: str) -> Item | None:
        if not self._is_javascript:
            (item,) = self._store.batch([GetOp(namespace, key, refresh_ttl=False)])
            return item if isinstance(item, Item) else None
        rows = self._database.query(
            "SELECT value, created_at, updated_at FROM store WHERE namespace_path = ? AND key = ?"
            " AND (expires_at IS NULL OR expires_at > CURRENT_TIMESTAMP)",
            *(self._separator.join(namespace), key),
        )
        for value, created_at, updated_at in rows:
            times = {"created_at": created_at, "updated_at": updated_at}
            return Item(namespace=namespace, key=key, value=value, **times)
        return None

    def _read_vectors(self, namespace: Namespace, key: str) -> list[Vector]:
        if not sql_vectors.has_table(self._database):
            return []
        return sql_vectors.read(self._database, self._separator.join(namespace), key)

    def _now(self) -> datetime:
        return utc(next(self._database.query("SELECT CURRENT_TIMESTAMP"))[0])

    def _minutes(self, ttl: timedelta) -> float:
        """PostgresStore has whole minutes."""
        minutes = ttl / timedelta(minutes=1)
        return minutes if self._is_sqlite else math.ceil(minutes)

    def _time(self, time: datetime) -> Any:
        """SQLite compares times as text, with those of its CURRENT_TIMESTAMP."""
        return str(utc(time).replace(tzinfo=None)) if self._is_sqlite else time


def _no_model(_texts: Sequence[str]) -> list[list[float]]:
    raise AssertionError("an export embeds nothing")


def _are_same_vectors(theirs: Sequence[Vector], ours: Sequence[Vector]) -> bool:
    """Compare fields and directions. Statehouse does not keep a vector's length."""
    if [vector.field for vector in theirs] != [vector.field for vector in ours]:
        return False
    for (_, first), (_, second) in zip(theirs, ours, strict=True):
        if len(first) != len(second) or any(first) != any(second):
            return False
        product = sum(x * y for x, y in zip(first, second, strict=True))
        if product < _SAME_VECTOR_COSINE * math.hypot(*first) * math.hypot(*second):
            return False
    return True
