"""The index of a long text finds exactly what `in` does."""

import random

import pytest
from statehouse.integrations.langgraph._runtime.substrings import SearchableText


@pytest.mark.parametrize("alphabet", ["a", "ab", "abcdefgh \n素食"])
def test_it_agrees_with_a_scan(alphabet):
    generator = random.Random(1)
    text = "".join(generator.choices(alphabet, k=3001))
    searchable = SearchableText(text, search_count=3600)
    for length in (0, 5, 20, 21, 22, 60):
        for start in (*range(50), *range(len(text) - 100, len(text))):
            piece = text[start : start + length]
            for string in (piece, piece[:-1] + "b", "b" + piece[1:], piece + "!"):
                assert (string in searchable) == (string in text)


class CountingText(str):
    __slots__ = ()
    scans = 0

    def __contains__(self, string):
        CountingText.scans += 1
        return super().__contains__(string)


def test_a_thousand_searches_do_not_scan_the_text():
    searchable = SearchableText(CountingText(" ".join(map(str, range(20_000)))), 1000)
    assert not any(f"This is the message number {number}." in searchable for number in range(1000))
    assert CountingText.scans == 0
