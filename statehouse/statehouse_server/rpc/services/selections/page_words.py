"""The index of the words of one page. SQLite splits and stems them, as in the client's index.

A write must not cost the next search the whole page. So the index only grows: each row that it has
read has a slot, and a written row gets a new one. Once the index has doubled, it is built again.
"""

import sqlite3
import weakref
from array import array
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from copy import copy
from functools import cache
from itertools import accumulate, chain, islice
from string import punctuation
from sys import getsizeof
from threading import Lock
from typing import Any, Final

import msgspec
from statehouse._shared.selection import mcp_facts, store_items, words
from statehouse._shared.selection.conditions import as_fields
from statehouse_proto.v2.state_pb2 import Selection

from statehouse_server.core import limits
from statehouse_server.core.pages import NEW_ROW, Page, PageRow, picked
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.services.selections.filters import UNREADABLE, value_of

TextOf = Callable[[str, Any], str | None]
"""Returns the text of a key and its value. The key alone decides whether there is one."""
Phrase = list[bytes]
"""The stems of a query's word. It has several if SQLite splits it, as at Devanagari's vowels."""

_TERMS_PER_STEP: Final = 128
_OVERHEAD_BYTES: Final = 2000
_ROW_BYTES: Final = 100
_NONE: Final = -1
"""The slot of a row that has not been read, and the row of a slot that is no longer used."""
_INSERT: Final = "INSERT INTO texts(rowid, text) VALUES (?, ?)"
_STEMS: Final = (
    "SELECT CAST(term AS BLOB), count(*), group_concat(doc), group_concat(offset)"
    " FROM stems GROUP BY term"
)
_QUERY_STEMS: Final = "SELECT doc, CAST(term AS BLOB) FROM stems ORDER BY doc, offset"
_PUNCTUATION_TO_SPACES: Final = bytes.maketrans(punctuation.encode(), b" " * len(punctuation))
"""Without punctuation, a page has half as many distinct tokens to search for a substring."""
_decode_numbers = msgspec.json.Decoder(list[int]).decode


class _Postings:
    """Numbers for each of many terms, in a tenth of the memory of a dictionary of lists.

    A term may be added more than once.
    """

    def __init__(self) -> None:
        self._terms = bytearray(b" ")
        """Each is followed by a space."""
        self._term_starts = array("I", [1])
        self._numbers = array("I")
        self._number_starts = array("I", [0])

    @property
    def size_bytes(self) -> int:
        parts = self._terms, self._term_starts, self._numbers, self._number_starts
        return sum(map(getsizeof, parts))

    def copy(self) -> "_Postings":
        other = _Postings()
        other._terms, other._term_starts = self._terms[:], self._term_starts[:]
        other._numbers, other._number_starts = self._numbers[:], self._number_starts[:]
        return other

    def add(self, terms: Sequence[bytes], counts: Iterable[int], numbers: list[int]) -> None:
        """Adds terms, each of which has so many of the numbers."""
        self._terms += b" ".join(terms) + b" "
        lengths = [len(term) + 1 for term in terms]
        self._term_starts.extend(accumulate(lengths, initial=self._term_starts.pop()))
        self._numbers.fromlist(numbers)
        self._number_starts.extend(accumulate(counts, initial=self._number_starts.pop()))

    def of(self, term: bytes, *, may_repeat: bool = True) -> list[int]:
        numbers: list[int] = []
        start, spaced = 0, b" " + term + b" "
        while start := self._terms.find(spaced, start) + 1:
            numbers += self._numbers_of(bisect_right(self._term_starts, start))
            if not may_repeat:
                break
        return numbers

    def containing(self, part: bytes) -> Iterator[Sequence[int]]:
        """Yields the numbers of each term that contains these bytes, which have no space."""
        start = 0
        while (position := self._terms.find(part, start)) >= 0:
            following = bisect_right(self._term_starts, position)
            yield self._numbers_of(following)
            start = self._term_starts[following]

    def _numbers_of(self, following: int) -> Sequence[int]:
        return self._numbers[self._number_starts[following - 1] : self._number_starts[following]]


class PageWords:
    """Which rows of a page have a word or a substring. It never changes once a page has it."""

    def __init__(self, row_count: int) -> None:
        self.lengths = [0] * row_count
        """The number of words in each row."""
        self.has_text = bytearray(row_count)
        self.unindexed: list[int] = []
        """The rows that are too large, or unreadable."""
        self.is_complete = False
        self._slots = [_NONE] * row_count
        """For each row."""
        self._rows: list[int] = []
        """For each slot."""
        self._first_slot_count = row_count
        self._slots_by_stem = _Postings()
        self._places_by_stem = _Postings()
        self._slots_by_token = _Postings()

    @property
    def size_bytes(self) -> int:
        postings = self._slots_by_stem, self._places_by_stem, self._slots_by_token
        rows_bytes = _ROW_BYTES * max(len(self._slots), len(self._rows))
        return _OVERHEAD_BYTES + rows_bytes + sum(each.size_bytes for each in postings)

    @property
    def _was_mended(self) -> bool:
        """Until then, each row's slot is its own number."""
        return self._rows is not self._slots

    def rows_with_substring(self, substring: str) -> list[int]:
        """The substring must have no ASCII punctuation."""
        return self._rows_in(set().union(*self._slots_by_token.containing(substring.encode())))

    def rows_with(self, phrase: Phrase) -> list[int]:
        """Returns the row of each occurrence, in ascending order."""
        if len(phrase) == 1:
            return self._rows_in(self._slots_by_stem.of(phrase[0], may_repeat=self._was_mended))
        starts: set[tuple[int, int]] = set()
        for number, stem in enumerate(phrase):
            pairs = zip(self._slots_by_stem.of(stem), self._places_by_stem.of(stem), strict=True)
            shifted = {(slot, place - number) for slot, place in pairs}
            if not (starts := starts & shifted if number else shifted):
                break
        return self._rows_in([slot for slot, _ in starts])

    def _rows_in(self, slots: Iterable[int]) -> list[int]:
        if not self._was_mended:
            return sorted(slots)
        rows = sorted(picked(self._rows, slots))
        return rows[bisect_right(rows, _NONE) :]

    def carried_over(self, origins: list[int]) -> "PageWords":
        """The next keyword search reads the new rows. Other searches need not pay for that."""
        if len(self._rows) + origins.count(NEW_ROW) > 2 * self._first_slot_count:
            return PageWords(len(origins))
        index = copy(self)
        index.is_complete = False
        # NEW_ROW picks the last element.
        index._slots = picked([*self._slots, _NONE], origins)
        index.lengths = picked([*self.lengths, 0], origins)
        index.has_text = bytearray(picked(self.has_text + b"\0", origins))
        index.unindexed = [origins.index(row) for row in self.unindexed if row in origins]
        return index

    def completed(
        self, rows: Sequence[PageRow], text_of: TextOf, database: sqlite3.Connection
    ) -> Generator[Pause, None, "PageWords"]:
        """Returns a copy that has read all rows of its page. The database must be empty."""
        index = copy(self)
        index.lengths, index.has_text = self.lengths[:], self.has_text[:]
        index.unindexed = self.unindexed[:]
        index._slots_by_stem = self._slots_by_stem.copy()
        index._places_by_stem = self._places_by_stem.copy()
        index._slots_by_token = self._slots_by_token.copy()
        yield from index._read(rows, index._assign_slots(), text_of, database)
        index.is_complete = True
        return index

    def _assign_slots(self) -> list[int]:
        """Returns the rows that had none."""
        slots, rows, unread = self._slots[:], [_NONE] * len(self._rows), []
        for row, slot in enumerate(self._slots):
            if slot == _NONE:
                slots[row] = len(rows)
                rows.append(row)
                unread.append(row)
            else:
                rows[slot] = row
        is_new = not self._rows
        self._slots, self._rows = slots, slots if is_new else rows
        return unread

    def _read(
        self,
        rows: Sequence[PageRow],
        unread: list[int],
        text_of: TextOf,
        database: sqlite3.Connection,
    ) -> Iterator[Pause]:
        slots_by_token = defaultdict[bytes, list[int]](list)
        for row in unread:
            text, slot = _text_of(rows[row], text_of), self._slots[row]
            self.has_text[row] = text is not None
            if isinstance(text, str):
                database.execute(_INSERT, (slot, text := words.normalize(text)))
                for token in set(text.encode().translate(_PUNCTUATION_TO_SPACES).split()):
                    slots_by_token[token].append(slot)
            elif text is UNREADABLE:
                self.unindexed.append(row)
            yield None
        yield from self._read_stems(database.execute(_STEMS))
        database.rollback()
        tokens = iter(slots_by_token.items())
        while batch := dict(islice(tokens, _TERMS_PER_STEP)):
            slots = [*chain.from_iterable(batch.values())]
            self._slots_by_token.add([*batch], map(len, batch.values()), slots)
            yield None

    def _read_stems(self, stems: sqlite3.Cursor) -> Iterator[Pause]:
        lengths = Counter[int]()
        while batch := stems.fetchmany(_TERMS_PER_STEP):
            terms, counts, slot_lists, places = zip(*batch, strict=True)
            slots = _decode_numbers(f"[{','.join(slot_lists)}]")
            self._slots_by_stem.add(terms, counts, slots)
            self._places_by_stem.add(terms, counts, _decode_numbers(f"[{','.join(places)}]"))
            lengths.update(slots)
            yield None
        for slot, length in lengths.items():
            self.lengths[self._rows[slot]] = length


def text_function(selection: Selection) -> TextOf:
    if selection.only_items:
        return store_items.item_text
    return mcp_facts.fact_text if selection.fact_text else words.record_text


class Indexer:
    """Indexes the pages of one search. Close it, so that no text outlives its page in SQLite."""

    def __init__(self, text_of: TextOf) -> None:
        self._text_of = text_of
        self._database: sqlite3.Connection | None = None

    def words_of(self, page: Page) -> Generator[Pause, None, PageWords]:
        """Returns a page's index, which is built when it is first used."""
        name = "words", self._text_of
        index: PageWords = page.recall(name) or PageWords(len(page.rows))
        if not index.is_complete:
            self._database = self._database or _tokenizer()
            index = yield from index.completed(page.rows, self._text_of, self._database)
            page.remember_index(name, index)
        return index

    def close(self) -> None:
        if self._database is not None:
            self._database.close()


class _QueryStemmer:
    """Keeps one database, since creating it takes longer than many a search."""

    def __init__(self) -> None:
        self._database = _tokenizer()
        self._lock = Lock()
        """A process may run several nodes."""
        weakref.finalize(self, self._database.close)

    def phrases_of(self, query_words: Sequence[str]) -> list[Phrase]:
        phrases: list[Phrase] = [[] for _ in query_words]
        with self._lock:
            try:
                self._database.executemany(_INSERT, enumerate(query_words))
                for number, stem in self._database.execute(_QUERY_STEMS).fetchall():
                    phrases[number].append(stem)
            finally:
                self._database.rollback()
        return phrases


query_stemmer = cache(_QueryStemmer)


def _tokenizer() -> sqlite3.Connection:
    database = sqlite3.connect(":memory:", check_same_thread=False)
    database.execute("PRAGMA temp_store = MEMORY")
    database.execute(words.CREATE_TEXTS)
    database.execute("CREATE VIRTUAL TABLE stems USING fts5vocab(texts, instance)")
    return database


def _text_of(row: PageRow, text_of: TextOf) -> object:
    """Returns a row's text, None if it has none, or UNREADABLE."""
    only_items = text_of is store_items.item_text
    if text_of(row.key, None) is None:
        return None
    if len(row.value) > limits.KEYWORD_VALUE_BYTES_MAX:
        return UNREADABLE
    value = value_of(row, may_parse_bytes=only_items)
    if value is UNREADABLE:
        return UNREADABLE
    return text_of(row.key, as_fields(value) if only_items else value)
