"""Writes the table of LangGraph's stores, and reads each item back."""

import json
import math
import sqlite3
from datetime import datetime, timedelta
from typing import Any

from langgraph.store.base import GetOp, Item
from langgraph.store.postgres import PostgresStore
from langgraph.store.sqlite import SqliteStore

from statehouse.integrations._base.database import Database, utc
from statehouse.integrations.langgraph.importer.store import is_same
from statehouse.integrations.langgraph.store_items import StoredItem


class TargetStore:
    """The table of Python's store, created if necessary, or an existing one of LangGraph.js."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._is_sqlite = isinstance(database.connection, sqlite3.Connection)
        self._is_javascript = "namespace_path" in database.tables.get("store", ())
        self._separator = ":" if self._is_javascript else "."
        self._store = (SqliteStore if self._is_sqlite else PostgresStore)(database.connection)
        if not self._is_javascript:
            self._store.setup()

    def copy(self, item: StoredItem, ttl: timedelta | None) -> bool:
        """Copy an item with its timestamps, and return whether it was missing or outdated.

        Raises:
            ValueError: It does not fit, is outdated, or reads back differently.
        """
        namespace, key = item.names
        if any(self._separator in label for label in namespace):
            raise ValueError(f"LangGraph's store allows no {self._separator!r} in a namespace")
        with self._database.rejections():
            found = self._read(namespace, key)
        if found and is_same(found.value, item.value):
            return False
        if found and _may_be_later(utc(found.updated_at), item.updated_at):
            raise ValueError("the database has a later value for it")
        with self._database.transaction():
            self._write(item, ttl)
        found = self._read(namespace, key)
        if not (found and is_same(found.value, item.value)):
            raise ValueError("LangGraph's store reads its copy differently; check it there")
        return True

    def _write(self, item: StoredItem, ttl: timedelta | None) -> None:
        namespace, key = item.names
        # The time that is left is not known to a client, so the TTL restarts, as after a read.
        expiry = self._now() + ttl if ttl else None
        ttl_minutes = self._minutes(ttl) if ttl else None
        text = json.dumps(item.value, ensure_ascii=False, separators=(",", ":"))
        row = {
            "value": text.encode() if self._is_sqlite else text,
            "created_at": self._time(item.created_at),
            "updated_at": self._time(item.updated_at),
            "expires_at": expiry and self._time(expiry),
        } | ({} if self._is_javascript else {"ttl_minutes": ttl_minutes})
        column = "namespace_path" if self._is_javascript else "prefix"
        self._database.upsert("store", {column: self._separator.join(namespace), "key": key}, row)

    def _read(self, namespace: tuple[str, ...], key: str) -> Item | None:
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

    def _now(self) -> datetime:
        return utc(next(self._database.query("SELECT CURRENT_TIMESTAMP"))[0])

    def _minutes(self, ttl: timedelta) -> float:
        """PostgresStore has whole minutes."""
        minutes = ttl / timedelta(minutes=1)
        return minutes if self._is_sqlite else math.ceil(minutes)

    def _time(self, time: datetime) -> Any:
        """SQLite compares times as text, with those of its CURRENT_TIMESTAMP."""
        return str(utc(time).replace(tzinfo=None)) if self._is_sqlite else time


def _may_be_later(theirs: datetime, ours: datetime) -> bool:
    """SqliteStore records whole seconds, so its write may be at any time within that second."""
    return theirs >= (ours if theirs.microsecond else ours.replace(microsecond=0))
