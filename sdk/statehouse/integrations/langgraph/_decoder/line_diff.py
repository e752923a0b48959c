"""Finds the lines that differ between two prompts, or two definitions of a tool."""

import re
from collections.abc import Sequence
from difflib import SequenceMatcher
from itertools import zip_longest
from typing import Final, NamedTuple

_LONG_LINE_CHARS: Final = 120
_SENTENCE_END: Final = re.compile(r"(?<=[.!?])\s+|(?<=。)")
_ALIGNED_PIECES_MAX: Final = 5000
"""Aligning two texts can take quadratic time. Longer ones are compared line by line."""


class Piece(NamedTuple):
    """A line or, of a long one, a sentence: one line can have both a clock and a new rule."""

    line_number: int
    text: str


class ChangedPiece(NamedTuple):
    """A piece that was replaced, added or removed.

    Attributes:
        old: What it was, or None if it is new.
        new: What it is now, or None if it was removed.
        rank: How many changed pieces come directly before it.
    """

    old: Piece | None
    new: Piece | None
    rank: int


def _pieces(lines: Sequence[str]) -> list[Piece]:
    pieces = []
    for number, line in enumerate(lines, 1):
        texts = _SENTENCE_END.split(line) if len(line) > _LONG_LINE_CHARS else [line]
        pieces += [Piece(number, text) for text in texts]
    return pieces


def changed_lines(old_lines: Sequence[str], new_lines: Sequence[str]) -> list[ChangedPiece]:
    """Align two texts as `diff` does, and return what differs."""
    if old_lines == new_lines:
        return []
    old, new = _pieces(old_lines), _pieces(new_lines)
    if max(len(old), len(new)) > _ALIGNED_PIECES_MAX:
        stretches = [(old, new)]
    else:
        matcher = SequenceMatcher(None, [item.text for item in old], [item.text for item in new])
        stretches = [
            (old[old_start:old_end], new[new_start:new_end])
            for operation, old_start, old_end, new_start, new_end in matcher.get_opcodes()
            if operation != "equal"
        ]
    changes = []
    for old_stretch, new_stretch in stretches:
        rank = 0
        for was, now in zip_longest(old_stretch, new_stretch):
            if was is None or now is None or was.text != now.text:
                changes.append(ChangedPiece(was, now, rank))
                rank += 1
    return changes
