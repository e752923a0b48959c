"""Finds the items that a list lost or gained, so that the others do not all look changed.

This is one greedy pass, which may miss the shortest description. `difflib` would find a shorter one
more often, but takes quadratic time on a long list with repeated items.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import zip_longest

Edit = tuple[int | None, int | None]
"""An item's index in the old list and in the new one. None if it is not in that list."""


def shifted_edits(old: Sequence[str], new: Sequence[str]) -> list[Edit] | None:
    """Return the removed, added and replaced items, or None if comparing by index is as short."""
    count_by_index = sum(left != right for left, right in zip_longest(old, new))
    if count_by_index <= max(1, abs(len(old) - len(new))):
        return None  # Nothing can be shorter, as when a list only grew at its end.
    edits = list(_edits(old, new))
    return edits if len(edits) < count_by_index else None


def _edits(old_items: Sequence[str], new_items: Sequence[str]) -> Iterator[Edit]:
    old, new = _Cursor(old_items), _Cursor(new_items)
    while old.remaining and new.remaining:
        if old.item == new.item:
            old.advance()
            new.advance()
            continue
        # The lists agree again after this many removals, or after this many additions.
        removals, additions = old.distance_to(new.item), new.distance_to(old.item)
        if removals == additions == math.inf:
            yield old.advance(), new.advance()
        elif removals < additions or (removals == additions and old.remaining >= new.remaining):
            yield old.advance(), None
        else:
            yield None, new.advance()
    while old.remaining:
        yield old.advance(), None
    while new.remaining:
        yield None, new.advance()


class _Cursor:
    """A position in a list, which finds the next occurrence of an item in constant time."""

    def __init__(self, items: Sequence[str]) -> None:
        self._items = items
        self._index = 0
        self._indexes_ahead: dict[str, list[int]] = {}  # The nearest comes last.
        for index in reversed(range(len(items))):
            self._indexes_ahead.setdefault(items[index], []).append(index)

    @property
    def item(self) -> str:
        return self._items[self._index]

    @property
    def remaining(self) -> int:
        return len(self._items) - self._index

    def distance_to(self, item: str) -> float:
        indexes = self._indexes_ahead.get(item)
        return indexes[-1] - self._index if indexes else math.inf

    def advance(self) -> int:
        """Move past the current item, and return its index."""
        index = self._indexes_ahead[self.item].pop()
        self._index += 1
        return index
