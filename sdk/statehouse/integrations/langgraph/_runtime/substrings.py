"""Looks for many strings in one long text, without reading the whole text for each.

This is a sampled q-gram index. The text is sampled at every twelfth position, by the ten characters
that start there. Wherever a string of 21 characters or more occurs, one of its first twelve
positions is a sampled one. So twelve look-ups give all the places where it can be.
"""

from typing import Final

_SAMPLE_CHARS: Final = 10
_SAMPLE_DISTANCE: Final = 12
_INDEXED_CHARS_MIN: Final = _SAMPLE_DISTANCE + _SAMPLE_CHARS - 1
_SCANS_MAX: Final = 40
"""Building the index takes about as long as this many scans of the text."""
_PLACES_MAX: Final = 200
"""In a text that repeats itself, one scan is faster than trying more places than this."""


class SearchableText:
    """A text for which `string in text` is fast, given about how many searches will follow."""

    def __init__(self, text: str, search_count: int) -> None:
        self._text = text
        self._positions = _sampled(text) if search_count > _SCANS_MAX else None
        """Where each sample occurs."""

    def __contains__(self, string: str) -> bool:
        if self._positions is None or len(string) < _INDEXED_CHARS_MIN:
            return string in self._text
        for offset in range(_SAMPLE_DISTANCE):
            positions = self._positions.get(string[offset : offset + _SAMPLE_CHARS])
            if positions is None:
                continue
            if len(positions) > _PLACES_MAX:
                return string in self._text
            for position in positions:
                if position >= offset and self._text.startswith(string, position - offset):
                    return True
        return False


def _sampled(text: str) -> dict[str, list[int]]:
    positions: dict[str, list[int]] = {}
    for position in range(0, len(text), _SAMPLE_DISTANCE):
        positions.setdefault(text[position : position + _SAMPLE_CHARS], []).append(position)
    return positions
