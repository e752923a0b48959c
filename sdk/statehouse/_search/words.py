"""Scores texts by the words of a query: BM25 from SQLite's FTS5, plus substring matches."""

import math
import sqlite3
import sys
import unicodedata
import weakref
from itertools import count
from typing import Final, NamedTuple

from statehouse._search.substrings import SubstringIndex
from statehouse._search.text import STOP_WORDS
from statehouse._text_matching import UNSPACED_RUN, normalize
from statehouse.errors import StatehouseError

TERMS_MAX: Final = 128
"""Later terms of a longer query are ignored, which bounds its cost."""
_SUBSTRING_LENGTH_MIN: Final = 3
_CONNECTION_BYTES: Final = 60_000
"""The measured memory of a SQLite connection with an FTS5 table, apart from its pages."""


class Terms(NamedTuple):
    """What a query looks for."""

    words: list[str]
    """Matched as whole words, after stemming. They contain no FTS5 syntax."""
    substrings: list[str]


class WordIndex:
    """A full-text index with one text per key. Removed texts do not affect scores."""

    def __init__(self) -> None:
        self._database = sqlite3.connect(":memory:", check_same_thread=False)
        weakref.finalize(self, self._database.close)
        self._database.execute("PRAGMA temp_store = MEMORY")
        try:
            self._database.execute(
                "CREATE VIRTUAL TABLE texts USING"
                " fts5(text, content='', tokenize='porter unicode61 remove_diacritics 2')"
            )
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
            # Lucene's form of the inverse document frequency. Unlike that of FTS5, it stays
            # positive for a term in half of the texts, which is common among a few memories.
            idf = math.log1p((len(self._texts) - len(row_ids) + 0.5) / (len(row_ids) + 0.5))
            scores.update({row_id: scores.get(row_id, 0.0) + idf for row_id in row_ids})
        return dict(zip(map(self._keys.__getitem__, scores), scores.values(), strict=True))


def terms_of(query: str) -> Terms:
    """Split any text into terms. Only a blank query has none."""
    query = normalize(query)
    without_punctuation = "".join(
        char if unicodedata.category(char)[0] in "LMN" else " " for char in query
    )
    parts = UNSPACED_RUN.split(without_punctuation)
    words = " ".join(parts[::2]).split()
    # Overlapping pairs of characters stand in for words, as in Lucene's CJKBigramFilter.
    bigrams = [
        run[index : index + 2] for run in parts[1::2] for index in range(max(len(run) - 1, 1))
    ]
    words = [word for word in words if word not in STOP_WORDS] or ([] if bigrams else words)
    long_words = [word for word in words if len(word) >= _SUBSTRING_LENGTH_MIN]
    return Terms(_limit_terms(words), _limit_terms(long_words + bigrams or words or query.split()))


def _limit_terms(terms: list[str]) -> list[str]:
    return list(dict.fromkeys(terms))[:TERMS_MAX]
