"""Scores texts by the words of a query: BM25 from SQLite's FTS5, plus substring matches."""

import sqlite3
import sys
import weakref
from itertools import count
from typing import Final

from statehouse._client.algorithms.search.substrings import SubstringIndex
from statehouse._shared.selection.words import CREATE_TEXTS, normalize, substring_score, terms_of
from statehouse.errors import StatehouseError

_CONNECTION_BYTES: Final = 60_000
"""The measured memory of a SQLite connection with an FTS5 table, apart from its pages."""


class WordIndex:
    """A full-text index with one text per key. Removed texts do not affect scores."""

    def __init__(self) -> None:
        self._database = sqlite3.connect(":memory:", check_same_thread=False)
        weakref.finalize(self, self._database.close)
        self._database.execute("PRAGMA temp_store = MEMORY")
        try:
            self._database.execute(CREATE_TEXTS)
        except sqlite3.OperationalError as error:
            raise StatehouseError(
                f"search needs SQLite 3.27 or newer with FTS5 ({error}); use another Python build"
            ) from None
        self._texts: dict[str, str] = {}
        self._row_ids: dict[str, int] = {}
        self._keys: dict[int, str] = {}
        self._next_row_ids = count(1)
        self._text_bytes = 0
        self._substrings = SubstringIndex()
        self._removed_count = 0
        """How many removed texts `_substrings` still has."""

    @property
    def size_bytes(self) -> int:
        """The memory of the texts and of their indexes."""
        self._database.commit()
        (pages,) = self._database.execute("PRAGMA page_count").fetchone()
        (page_bytes,) = self._database.execute("PRAGMA page_size").fetchone()
        database_bytes = _CONNECTION_BYTES + int(pages * page_bytes)
        return database_bytes + self._text_bytes + self._substrings.size_bytes

    def add(self, key: str, text: str) -> None:
        """Add the text of a key that has none."""
        text = self._texts[key] = normalize(text)
        row_id = self._row_ids[key] = next(self._next_row_ids)
        self._keys[row_id] = key
        self._text_bytes += sys.getsizeof(text)
        self._database.execute("INSERT INTO texts(rowid, text) VALUES (?, ?)", (row_id, text))
        self._substrings.add(row_id, text)

    def remove(self, key: str) -> None:
        """Remove the text of a key, also from the statistics."""
        text, row_id = self._texts.pop(key), self._row_ids.pop(key)
        del self._keys[row_id]
        self._text_bytes -= sys.getsizeof(text)
        self._database.execute(
            "INSERT INTO texts(texts, rowid, text) VALUES ('delete', ?, ?)", (row_id, text)
        )
        self._removed_count += 1
        if self._removed_count > len(self._texts):
            self._substrings, self._removed_count = SubstringIndex(), 0
            for row_id, key in self._keys.items():
                self._substrings.add(row_id, self._texts[key])

    def scores(self, query: str) -> dict[str, float]:
        """Return a positive score for each key whose text has a term of the query."""
        words, substrings = terms_of(query)
        scores: dict[int, float] = {}
        if words:
            scores.update(
                self._database.execute(
                    "SELECT rowid, -bm25(texts) FROM texts WHERE texts MATCH ?",
                    (" OR ".join(f'"{word}"' for word in words),),
                )
            )
        for substring in substrings:
            row_ids = self._keys.keys() & self._substrings.find(substring)
            idf = substring_score(len(self._texts), len(row_ids))
            scores.update({row_id: scores.get(row_id, 0.0) + idf for row_id in row_ids})
        return dict(zip(map(self._keys.__getitem__, scores), scores.values(), strict=True))
