"""Ranks rows by keywords, with the scores that the client's index gives.

BM25 needs the statistics of all of an agent's rows. So the matches of each page wait until the
agent ends, and are then scored a page at a time.
"""

import math
import sqlite3
from bisect import bisect_left
from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from itertools import chain, islice
from string import punctuation
from typing import Final, NamedTuple

from statehouse._shared.selection import words
from statehouse_proto.v2.state_pb2 import NearestResponse, Selected

from statehouse_server.core.keys import agent_of
from statehouse_server.core.pages import Page, Span
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.services.selections.page_words import (
    Indexer,
    query_stemmer,
    text_function,
)
from statehouse_server.rpc.services.selections.source import Best, Hit, Part, Source, Steps

_K1: Final = 1.2
_B: Final = 0.75
_IDF_MIN: Final = 1e-6
"""These three are the constants of FTS5's bm25()."""
_TERMS_PER_STEP: Final = 8
_MATCHES_MAX: Final = 1024 * 1024
"""Occurrences of terms that may wait for their scores."""


class _Matches(NamedTuple):
    """What one page has of one agent."""

    row_keys: list[bytes]
    lengths: Sequence[int]
    rows_by_term: list[list[int]]
    """The row of each occurrence: first of the words, then of the substrings."""
    passed: set[int] | None
    """The rows that meet the conditions, if there are any."""


def keywords(source: Source) -> Iterator[Part]:
    """Leaves the search to the client's index, unless the pool keeps the node's."""
    try:
        search = _Search(source) if source.reader.has_room else None
    except sqlite3.OperationalError:  # This build of Python lacks FTS5.
        search = None
    if search is None or not (yield from search.run()):
        yield Selected(needs_index=True)
        return
    best, selected = search.best.sorted(), Selected(ranking=NearestResponse())
    yield from (Hit(row_key) for _, row_key in best)
    source.add_names(selected.ranking, [row_key for _, row_key in best])
    selected.ranking.scores.extend([-negated for negated, _ in best])
    yield selected


class _Search:
    def __init__(self, source: Source) -> None:
        self._source = source
        query_words, self._substrings = words.terms_of(source.selection.keywords)
        self._phrases = query_stemmer().phrases_of(query_words)
        self._indexer = Indexer(text_function(source.selection))
        self.best = Best(source.selection.limit)
        self._begin_agent(b"")

    def _begin_agent(self, agent: bytes) -> None:
        self._agent = agent
        self._text_count = self._word_count = self._match_count = 0
        self._rows_with_term = [0] * (len(self._phrases) + len(self._substrings))
        self._waiting: list[_Matches] = []

    def run(self) -> Generator[Pause, None, bool]:
        """Returns whether it could rank all rows."""
        if not set(punctuation).isdisjoint("".join(self._substrings)):
            return False  # The query has nothing but signs, which pages do not index.
        with closing(self._indexer):
            for span in self._source.spans():
                if span is not None and not (yield from self._add(span)):
                    return False
                yield None
        yield from self._score_agent()
        return True

    def _add(self, span: Span) -> Generator[Pause, None, bool]:
        page, conditions = span.page, self._source.filter
        if not (span.is_pooled or self._source.reader.has_room):
            return False
        index = yield from self._indexer.words_of(page)
        verdicts = yield from conditions.test(span)
        if verdicts.untested or any(row in span.indexes for row in index.unindexed):
            return False
        passed = set(verdicts.passed) if conditions.has_conditions else None
        rows_by_term: list[list[int]] = []
        found = chain(
            map(index.rows_with, self._phrases), map(index.rows_with_substring, self._substrings)
        )
        while some := list(islice(found, _TERMS_PER_STEP)):
            rows_by_term += some
            yield None
        for agent, start, stop in _agents_in(page, span.indexes):
            if agent != self._agent:
                yield from self._score_agent()
                self._begin_agent(agent)
            own = rows_by_term
            if stop - start < len(page.rows):
                own = [rows[bisect_left(rows, start) : bisect_left(rows, stop)] for rows in own]
            self._text_count += index.has_text.count(True, start, stop)
            self._word_count += sum(index.lengths[start:stop])
            self._note(_Matches(page.row_keys, index.lengths, own, passed))
            yield None
        return self._match_count <= _MATCHES_MAX

    def _note(self, matches: _Matches) -> None:
        if any(matches.rows_by_term):
            self._waiting.append(matches)
            for term, rows in enumerate(matches.rows_by_term):
                self._rows_with_term[term] += len(set(rows))
                self._match_count += len(rows)

    def _score_agent(self) -> Steps:
        for matches in self._waiting:
            scores: dict[int, float] = {}
            for term, rows in enumerate(matches.rows_by_term):
                if rows:
                    is_word = term < len(self._phrases)
                    add = self._add_word_scores if is_word else self._add_substring_scores
                    add(scores, matches, term)
                if term % _TERMS_PER_STEP == 0:
                    yield None
            if matches.passed is not None:
                scores = {row: scores[row] for row in matches.passed.intersection(scores)}
            row_keys, worst = matches.row_keys, self.best.worst
            lowest = -worst[0] if worst else 0
            self.best.add(
                [(-each, row_keys[row]) for row, each in scores.items() if each >= lowest]
            )

    def _add_word_scores(self, scores: dict[int, float], matches: _Matches, term: int) -> None:
        """The operations have the order of FTS5's, so that they round alike."""
        hit_count = self._rows_with_term[term]
        idf = math.log((self._text_count - hit_count + 0.5) / (hit_count + 0.5))
        idf = idf if idf > 0 else _IDF_MIN
        mean_length, lengths = self._word_count / self._text_count, matches.lengths
        base, gain = 1 - _B, _K1 + 1
        for row, count in Counter(matches.rows_by_term[term]).items():
            saturation = count + _K1 * (base + _B * lengths[row] / mean_length)
            scores[row] = scores.get(row, 0.0) + idf * (count * gain / saturation)

    def _add_substring_scores(self, scores: dict[int, float], matches: _Matches, term: int) -> None:
        score = words.substring_score(self._text_count, self._rows_with_term[term])
        for row in matches.rows_by_term[term]:
            scores[row] = scores.get(row, 0.0) + score


def _agents_in(page: Page, indexes: range) -> Iterator[tuple[bytes, int, int]]:
    """Yields each agent's key, and where its rows begin and end."""
    start = indexes.start
    while start < indexes.stop:
        agent = agent_of(page.row_keys[start])
        stop = bisect_left(page.row_keys, agent + b"\xff", start, indexes.stop)
        yield agent, start, stop
        start = stop
