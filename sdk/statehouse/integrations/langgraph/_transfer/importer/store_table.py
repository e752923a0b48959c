"""Reads the table of LangGraph's official stores for SQLite and PostgreSQL."""

from collections.abc import Iterator
from datetime import datetime
from typing import Any, NamedTuple

from statehouse.integrations._base.database import Database, utc
from statehouse.integrations.langgraph._format import sql_vectors
from statehouse.integrations.langgraph._format.store_layout import Namespace
from statehouse.integrations.langgraph._transfer.importer.origins import digest_of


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
    def remaining_minutes(self) -> float | None:
        """The time until it expires, or None if it never does."""
        if self.expires_at is None:
            return None
        return (utc(self.expires_at) - utc(self.now)).total_seconds() / 60


class StoreTable:
    """The items in a database."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._prefix = database.column("store", "prefix", "namespace_path")
        expiry = [database.column("store", name, "NULL") for name in ("expires_at", "ttl_minutes")]
        self._times = ", ".join(["created_at", "updated_at", *expiry])

    def namespace(self, prefix: str) -> Namespace:
        """Split a prefix into its labels. LangGraph.js joins them with colons."""
        return tuple(prefix.split("." if self._prefix == "prefix" else ":"))

    def now(self) -> datetime:
        """Read the source's clock."""
        with self._database.snapshot():
            return utc(next(self._database.query("SELECT CURRENT_TIMESTAMP"))[0])

    def rows(self, page_size: int) -> Iterator[ItemRow]:
        """Read all items a page at a time, because the driver keeps a whole result in memory."""
        after: list[str] = []
        while page := list(self._select(self._page_clause(after, page_size), *after)):
            yield from page
            after = [page[-1].prefix, page[-1].key]

    def row(self, prefix: str, key: str) -> ItemRow | None:
        """Read one item."""
        return next(self._select(f"WHERE {self._prefix} = ? AND key = ?", prefix, key), None)

    def fingerprints(self, page_size: int) -> Iterator[tuple[str, str, Any, str]]:
        """Yield each item's prefix, key, `updated_at` and fingerprint. A page is one snapshot."""
        # PostgreSQL's xmin is the transaction that wrote a row. SQLite has nothing like it, and its
        # times are whole seconds, so there the value is read.
        is_sqlite = self._database.is_sqlite
        version = f"value, {self._times}" if is_sqlite else "xmin::text"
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
                    f"SELECT {self._prefix}, key, updated_at, {version} FROM store"
                    f" {self._page_clause(after, page_size)}",
                    *after,
                )
                page = [(row[0], row[1], row[2], digest_of(row[3:])) for row in rows]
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
        columns = f"{self._prefix}, key, value, {self._times}, CURRENT_TIMESTAMP"
        rows = self._database.query(f"SELECT {columns} FROM store {condition}", *parameters)
        return map(ItemRow._make, rows)
