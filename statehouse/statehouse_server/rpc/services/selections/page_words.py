"""The index of the words of one page. SQLite splits and stems them, as in the client's index."""

import sqlite3
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Final

from statehouse._shared import store_items, words
from statehouse._shared.conditions import as_fields
from statehouse._shared.substrings import SubstringIndex

from statehouse_server.core import limits
from statehouse_server.core.pages import Page, PageRow
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.services.selections.filters import UNREADABLE, value_of

Phrase = list[bytes]
"""The stems of a query's word. It has several if SQLite splits it, as at Devanagari's vowels."""

_STEMS_PER_STEP: Final = 64
_STEM_BYTES: Final = 260
"""The measured memory of a stem's entry, apart from its contents."""
_INSERT: Final = "INSERT INTO texts(rowid, text) VALUES (?, ?)"


class PageWords:
    """Which rows of a page have a word or a substring."""

    def __init__(self) -> None:
        self.lengths: list[int | None] = []
        """The number of words in each row. None if it has no text."""
        self.substrings = SubstringIndex()
        self._occurrences: dict[bytes, tuple[str, str]] = {}
        """By stem: a character for the row of each occurrence, and their places, with commas."""
        self.size_bytes = 0

    def rows_with(self, phrase: Phrase) -> list[int]:
        """Returns the row of each occurrence, in ascending order."""
        if len(phrase) == 1:
            rows, _ = self._occurrences.get(phrase[0], ("", ""))
            return sorted([ord(row) - 1 for row in rows])
        starts: set[tuple[str, int]] = set()
        for number, stem in enumerate(phrase):
            if stem not in self._occurrences:
                return []
            rows, places = self._occurrences[stem]
            pairs = zip(rows, places.split(","), strict=True)
            shifted = {(row, int(place) - number) for row, place in pairs}
            starts = starts & shifted if number else shifted
            if not starts:
                break
        return sorted([ord(row) - 1 for row, _ in starts])

    def read(self, rows: Sequence[PageRow], only_items: bool) -> Generator[Pause, None, None]:
        """Indexes the rows. One that is too large, or unreadable, gets the length -1."""
        with _tokenizer() as database:
            for index, row in enumerate(rows):
                text = _text_of(row, only_items)
                self.lengths.append(None if text is None else 0 if isinstance(text, str) else -1)
                if isinstance(text, str):
                    database.execute(_INSERT, (index + 1, text := words.normalize(text)))
                    self.substrings.add(index, text)
                yield None
            database.commit()
            stems = database.execute(
                "SELECT CAST(term AS BLOB), group_concat(char(doc), ''), group_concat(offset)"
                " FROM stems GROUP BY term"
            )
            counts = Counter[str]()
            while batch := stems.fetchmany(_STEMS_PER_STEP):
                self._occurrences.update({stem: (rows, places) for stem, rows, places in batch})
                self.size_bytes += sum(_STEM_BYTES + len(s) + 2 * len(p) for s, _, p in batch)
                counts.update("".join([rows for _, rows, _ in batch]))
                yield None
        for character, count in counts.items():
            self.lengths[ord(character) - 1] = count
        self.size_bytes += self.substrings.size_bytes + 40 * len(rows)


def words_of(page: Page, only_items: bool) -> Generator[Pause, None, PageWords]:
    """Returns a page's index, which is built when it is first used."""
    name = "words", only_items
    index: PageWords | None = page.recall(name)
    if index is None:
        index = PageWords()
        yield from index.read(page.rows, only_items)
        page.remember(name, index, index.size_bytes)
    return index


def phrases_of(query_words: Iterable[str]) -> list[Phrase]:
    numbered = list(enumerate(query_words))
    phrases: list[Phrase] = [[] for _ in numbered]
    with _tokenizer() as database:
        database.executemany(_INSERT, numbered)
        database.commit()
        query = "SELECT doc, CAST(term AS BLOB) FROM stems ORDER BY doc, offset"
        for number, stem in database.execute(query):
            phrases[number].append(stem)
    return phrases


@contextmanager
def _tokenizer() -> Iterator[sqlite3.Connection]:
    """A new database each time, so that no text outlives its page."""
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        database.execute("PRAGMA temp_store = MEMORY")
        database.execute(words.CREATE_TEXTS)
        database.execute("CREATE VIRTUAL TABLE stems USING fts5vocab(texts, instance)")
        yield database


def _text_of(row: PageRow, only_items: bool) -> object:
    """Returns a row's text, None if it has none, or UNREADABLE."""
    text_of = store_items.item_text if only_items else words.record_text
    if text_of(row.key, None) is None:
        return None
    if len(row.value) > limits.KEYWORD_VALUE_BYTES_MAX:
        return UNREADABLE
    value = value_of(row, may_parse_bytes=only_items)
    if value is UNREADABLE:
        return UNREADABLE
    return text_of(row.key, as_fields(value) if only_items else value)
