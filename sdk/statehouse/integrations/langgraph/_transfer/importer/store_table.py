"""Reads the table of LangGraph's official stores for SQLite and PostgreSQL."""

from collections.abc import Iterator
from datetime import datetime
from typing import Any, NamedTuple

from statehouse.integrations._base.database import Database, digest_of, utc
from statehouse.integrations.langgraph._format import sql_vectors
from statehouse.memories.store_layout import Namespace


class ItemRow(NamedTuple):
    """An item's columns as the driver returns them, and the source's clock."""

    prefix: str
    key: str
    value: Any
    created_at: Any
    updated_at: Any
    expires_at: Any
    ttl_minutes: float | None
    now: Any

    @property
    def lifetime_minutes(self) -> float | None:
        """How long its copy lives, or None if it never expires.

        Python's stores serve and renew an item past its TTL, until a sweeper deletes it. And a
        touch restarts the TTL that was written, so the remainder would shorten every later one.
        """
        if self.expires_at is None:
            return None
        if self.ttl_minutes:
            return self.ttl_minutes
        return (utc(self.expires_at) - utc(self.now)).total_seconds() / 60


class ListedItem(NamedTuple):
    """An item without its value. Its fingerprint stays the same when a read renews its TTL."""

    prefix: str
    key: str
    updated_at: Any
    expires_at: Any
    ttl_minutes: float | None
    fingerprint: str


class StoreTable:
    """The items in a database."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._prefix = database.column("store", "prefix", "namespace_path")
        self._expires_at = database.column("store", "expires_at", "NULL")
        self._ttl = database.column("store", "ttl_minutes", "NULL")
        self._times = f"updated_at, {self._expires_at}, {self._ttl}"

    def namespace(self, prefix: str) -> Namespace:
        """Split a prefix into its labels. LangGraph.js joins them with colons."""
        return tuple(prefix.split("." if self._prefix == "prefix" else ":"))

    def now(self) -> datetime:
        """Read the source's clock. For a replica, that is the time of its latest commit."""
        clock = "CURRENT_TIMESTAMP"
        if not self._database.is_sqlite:
            replayed_at = "CASE WHEN pg_is_in_recovery() THEN pg_last_xact_replay_timestamp() END"
            clock = f"coalesce({replayed_at}, {clock})"
        with self._database.snapshot():
            return utc(next(self._database.query(f"SELECT {clock}"))[0])

    def rows(self, page_size: int) -> Iterator[ItemRow]:
        """Read all items a page at a time, because the driver keeps a whole result in memory."""
        after: list[str] = []
        while page := list(self._select(self._page_clause(after, page_size), *after)):
            yield from page
            after = [page[-1].prefix, page[-1].key]

    def row(self, prefix: str, key: str) -> ItemRow | None:
        """Read one item."""
        return next(self._select(f"WHERE {self._prefix} = ? AND key = ?", prefix, key), None)

    def fingerprints(self, page_size: int) -> Iterator[ListedItem]:
        """List all items. Each page is one snapshot."""
        # PostgreSQL's xmin is the transaction that wrote a row, but a renewal changes it too.
        # SQLite has nothing like it, and its times are whole seconds, so there the value is read.
        is_sqlite = self._database.is_sqlite
        if is_sqlite:
            fixed_expiry = f"CASE WHEN {self._ttl} IS NULL THEN {self._expires_at} END"
            version = f"value, created_at, updated_at, {fixed_expiry}, {self._ttl}"
        else:
            times = "extract(epoch FROM created_at), extract(epoch FROM updated_at)"
            content = f"convert_to(concat_ws(' ', value, {times}, {self._ttl}), 'UTF8')"
            digest = f"encode(sha256({content}), 'base64')"
            version = f"CASE WHEN {self._ttl} IS NULL THEN xmin::text ELSE {digest} END"
        if sql_vectors.has_table(self._database):
            vector_version = "v.rowid" if is_sqlite else "v.xmin::text::bigint"
            version += (
                f", (SELECT sum({vector_version}) FROM {sql_vectors.TABLE} v"
                " WHERE v.prefix = store.prefix AND v.key = store.key)"
            )
        after: list[str] = []
        while True:
            with self._database.snapshot():
                rows = self._database.query(
                    f"SELECT {self._prefix}, key, {self._times}, {version} FROM store"
                    f" {self._page_clause(after, page_size)}",
                    *after,
                )
                page = [ListedItem._make([*row[:5], digest_of(row[5:])]) for row in rows]
            if not page:
                return
            yield from page
            after = list(page[-1][:2])

    def _page_clause(self, after: list[str], page_size: int) -> str:
        """Return SQL for the page after a prefix and a key, which are its parameters, if any."""
        names = f"{self._prefix}, key"
        condition = f"WHERE ({names}) > (?, ?)" if after else ""
        return f"{condition} ORDER BY {names} LIMIT {page_size}"

    def _select(self, condition: str, *parameters: str) -> Iterator[ItemRow]:
        columns = f"{self._prefix}, key, value, created_at, {self._times}, CURRENT_TIMESTAMP"
        rows = self._database.query(f"SELECT {columns} FROM store {condition}", *parameters)
        return map(ItemRow._make, rows)
