"""The index of the words of one page. SQLite splits and stems them, as in the client's index."""

import sqlite3
import weakref
from array import array
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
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
from statehouse_server.core.pages import Page, PageRow
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.services.selections.filters import UNREADABLE, value_of

TextOf = Callable[[str, Any], str | None]
"""Returns the text of a key and its value. The key alone decides whether there is one."""
Phrase = list[bytes]
"""The stems of a query's word. It has several if SQLite splits it, as at Devanagari's vowels."""

_TERMS_PER_STEP: Final = 128
_OVERHEAD_BYTES: Final = 1500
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
    """Numbers for each of many terms, in a tenth of the memory of a dictionary of lists."""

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

    def add(self, terms: Sequence[bytes], counts: Iterable[int], numbers: list[int]) -> None:
        """Adds terms, each of which has so many of the numbers."""
        self._terms += b" ".join(terms) + b" "
        lengths = [len(term) + 1 for term in terms]
        self._term_starts.extend(accumulate(lengths, initial=self._term_starts.pop()))
        self._numbers.fromlist(numbers)
        self._number_starts.extend(accumulate(counts, initial=self._number_starts.pop()))

    def of(self, term: bytes) -> Sequence[int]:
        start = self._terms.find(b" " + term + b" ")
        return () if start < 0 else self._numbers_of(bisect_right(self._term_starts, start + 1))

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
    """Which rows of a page have a word or a substring."""

    def __init__(self) -> None:
        self.lengths: list[int] = []
        """The number of words in each row."""
        self.has_text = bytearray()
        self.unindexed: list[int] = []
        """The rows that are too large, or unreadable."""
        self._rows_by_stem = _Postings()
        self._places_by_stem = _Postings()
        self._rows_by_token = _Postings()

    @property
    def size_bytes(self) -> int:
        indexes = self._rows_by_stem, self._places_by_stem, self._rows_by_token
        return _OVERHEAD_BYTES + 40 * len(self.lengths) + sum(each.size_bytes for each in indexes)

    def rows_with_substring(self, substring: str) -> list[int]:
        """The substring must have no ASCII punctuation."""
        return sorted(set().union(*self._rows_by_token.containing(substring.encode())))

    def rows_with(self, phrase: Phrase) -> list[int]:
        """Returns the row of each occurrence, in ascending order."""
        if len(phrase) == 1:
            return sorted(self._rows_by_stem.of(phrase[0]))
        starts: set[tuple[int, int]] = set()
        for number, stem in enumerate(phrase):
            pairs = zip(self._rows_by_stem.of(stem), self._places_by_stem.of(stem), strict=True)
            shifted = {(row, place - number) for row, place in pairs}
            if not (starts := starts & shifted if number else shifted):
                break
        return sorted([row for row, _ in starts])

    def read(self, rows: Sequence[PageRow], text_of: TextOf) -> Iterator[Pause]:
        """Builds the index."""
        rows_by_token = defaultdict[bytes, list[int]](list)
        # A new database each time, so that no text outlives its page.
        with closing(_tokenizer()) as database:
            for index, row in enumerate(rows):
                text = _text_of(row, text_of)
                self.lengths.append(0)
                self.has_text.append(text is not None)
                if isinstance(text, str):
                    database.execute(_INSERT, (index, text := words.normalize(text)))
                    for token in set(text.encode().translate(_PUNCTUATION_TO_SPACES).split()):
                        rows_by_token[token].append(index)
                elif text is UNREADABLE:
                    self.unindexed.append(index)
                yield None
            database.commit()
            yield from self._read_stems(database.execute(_STEMS))
        tokens = iter(rows_by_token.items())
        while batch := dict(islice(tokens, _TERMS_PER_STEP)):
            indexes = [*chain.from_iterable(batch.values())]
            self._rows_by_token.add([*batch], map(len, batch.values()), indexes)
            yield None

    def _read_stems(self, stems: sqlite3.Cursor) -> Iterator[Pause]:
        lengths = Counter[int]()
        while batch := stems.fetchmany(_TERMS_PER_STEP):
            terms, counts, rows, places = zip(*batch, strict=True)
            indexes = _decode_numbers(f"[{','.join(rows)}]")
            self._rows_by_stem.add(terms, counts, indexes)
            self._places_by_stem.add(terms, counts, _decode_numbers(f"[{','.join(places)}]"))
            lengths.update(indexes)
            yield None
        for index, length in lengths.items():
            self.lengths[index] = length


def text_function(selection: Selection) -> TextOf:
    if selection.only_items:
        return store_items.item_text
    return mcp_facts.fact_text if selection.fact_text else words.record_text


def words_of(page: Page, text_of: TextOf) -> Generator[Pause, None, PageWords]:
    """Returns a page's index, which is built when it is first used."""
    name = "words", text_of
    index: PageWords | None = page.recall(name)
    if index is None:
        index = PageWords()
        yield from index.read(page.rows, text_of)
        page.remember(name, index, index.size_bytes)
    return index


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
