"""Finds the texts that contain a substring, by searching only their distinct tokens."""

from array import array
from collections.abc import Iterator
from typing import Final

_TOKEN_BYTES: Final = 220
"""The measured memory of one token's dictionary entry and empty array."""


class SubstringIndex:
    """An inverted index of whitespace-separated tokens. Texts can only be added."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._postings: dict[str, array[int]] = {}
        self._vocabulary = " "
        """All tokens except `_new_tokens`, joined by spaces, with a space at each end."""
        self._new_tokens: list[str] = []

    def add(self, row_id: int, text: str) -> None:
        """Add a text."""
        tokens = set(text.split())
        self.size_bytes += 8 * len(tokens)
        for token in tokens:
            postings = self._postings.get(token)
            if postings is None:
                postings = self._postings[token] = array("Q")
                self._new_tokens.append(token)
                self.size_bytes += _TOKEN_BYTES + 2 * len(token.encode())
            postings.append(row_id)

    def find(self, substring: str) -> set[int]:
        """Return the rows whose text contains a substring, which must have no whitespace."""
        if self._new_tokens:
            self._vocabulary += " ".join(self._new_tokens) + " "
            self._new_tokens.clear()
        return set().union(*map(self._postings.__getitem__, self._tokens_with(substring)))

    def _tokens_with(self, substring: str) -> Iterator[str]:
        vocabulary, end = self._vocabulary, 0
        while (position := vocabulary.find(substring, end)) >= 0:
            end = vocabulary.index(" ", position)
            yield vocabulary[vocabulary.rindex(" ", 0, position) + 1 : end]
