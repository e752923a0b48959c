"""The table `store_vectors` of LangGraph's Python stores, which has one row per embedded text.

A row is identified by its item and its field name: the path of the text in the item's value, such
as `text`, or `tags[*].1` for the second text of a path. A store replaces a vector by that name, so
one with another name would outlive the item's next edit.
"""

import json
import math
import sqlite3
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from statehouse._values.embedding import COMPONENT_MAX, UNKNOWN_MODEL, Embedding
from statehouse.integrations._base.database import Database, utc

TABLE: Final = "store_vectors"
_COLUMNS: Final = {"prefix", "key", "field_name", "embedding", "updated_at"}
_ITEM_CONDITION: Final = "prefix = ? AND key = ?"


class Vector(NamedTuple):
    """The vector of one text of an item."""

    field: str
    components: Sequence[float]


def has_table(database: Database) -> bool:
    """Return whether a database has the table. That of LangGraph.js has other columns."""
    return database.tables.get(TABLE, set()) >= _COLUMNS


def read(database: Database, prefix: str, key: str) -> list[Vector]:
    """Return an item's vectors, ordered by field name. Raises ValueError if one is corrupt."""
    is_sqlite = isinstance(database.connection, sqlite3.Connection)
    column = "embedding" if is_sqlite else "embedding::text"
    rows = database.query(
        f"SELECT field_name, {column} FROM {TABLE}"
        f" WHERE {_ITEM_CONDITION} AND embedding IS NOT NULL",
        *(prefix, key),
    )
    return sorted(Vector(field, _decode(stored)) for field, stored in rows)


def outdated_fields(database: Database, prefix: str, key: str) -> set[str]:
    """Return the fields whose vectors were computed for an earlier value of an item.

    A store leaves those behind if the new value lacks the field, or was put with `index=False`.
    """
    rows = database.query(
        f"SELECT field_name, vector.updated_at, store.updated_at FROM {TABLE} vector"
        f" JOIN store USING (prefix, key) WHERE {_ITEM_CONDITION}",
        *(prefix, key),
    )
    outdated = set()
    for field, embedded_at, written_at in rows:
        if embedded_at and written_at and utc(embedded_at) < utc(written_at):
            outdated.add(field)
    return outdated


def insert(database: Database, prefix: str, key: str, vector: Vector, updated_at: object) -> None:
    """Add a vector. `updated_at` is the item's, in the form that its column has."""
    stored: str | bytes
    if isinstance(database.connection, sqlite3.Connection):
        stored = struct.pack(f"<{len(vector.components)}f", *vector.components)
    else:
        stored = json.dumps(vector.components)
    names = {"prefix": prefix, "key": key, "field_name": vector.field}
    database.upsert(TABLE, names, {"embedding": stored, "updated_at": updated_at})


def to_embedding(vectors: Sequence[Vector]) -> Embedding:
    """Encode vectors as `Embedder` does, without needing numpy. Raises ValueError."""
    dims = len(vectors[0].components)
    scaled: list[int] = []
    for vector in vectors:
        if not dims or len(vector.components) != dims:
            raise ValueError("its vectors are empty, or differ in their dimensions")
        if not all(map(math.isfinite, vector.components)):
            raise ValueError("a component of its vector is not a finite number")
        largest = max(map(abs, vector.components)) or 1
        scaled += [round(component / largest * COMPONENT_MAX) for component in vector.components]
    return Embedding(UNKNOWN_MODEL, dims, struct.pack(f"<{len(scaled)}h", *scaled))


def of_embedding(embedding: Embedding, fields: Sequence[str]) -> list[Vector]:
    """Reverse `to_embedding`, given each vector's field. The vectors have length 1."""
    vectors = []
    encoded = struct.iter_unpack(f"<{embedding.dims}h", embedding.data)
    for field, components in zip(fields, encoded, strict=True):
        length = math.hypot(*components) or 1
        vectors.append(Vector(field, [component / length for component in components]))
    return sorted(vectors)


def _decode(stored: str | bytes) -> Sequence[float]:
    """Pgvector prints a vector as a JSON array. SQLite has 32-bit floats."""
    if isinstance(stored, str):
        return [float(component) for component in json.loads(stored)]
    try:
        return [component for (component,) in struct.iter_unpack("<f", stored)]
    except (struct.error, TypeError):
        raise ValueError("its vector is corrupt") from None
