"""Measures work by counting it, so that the result does not depend on the machine's load."""

import re
import sys
from re import _compiler, _parser


class TooMuchWorkError(BaseException):
    """Ends a measurement at its limit. The measured code's own handlers do not catch it."""


def lines_executed(function, limit):
    """Call a function. Return how many lines of Python ran, in libraries too, and its result."""
    count = 0

    def trace(_frame, _event, _argument):
        nonlocal count
        count += 1
        if count > limit:
            raise TooMuchWorkError(f"more than {limit:,} lines")
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        result = function()
    finally:
        sys.settrace(previous)
    return count, result


class Backtracker:
    """Matches a pattern as `re` does, by backtracking, and counts the steps, which `re` cannot."""

    def __init__(self, pattern: re.Pattern):
        self._tree = _parser.parse(pattern.pattern, pattern.flags)
        self._flags = pattern.flags
        self._leaves = {}

    def steps(self, text, limit, is_anchored=False):
        """Return the steps of `finditer`, or of `match` if it is anchored."""
        self._text, self._steps, self._limit = text, 0, limit
        position = 0
        while position <= (0 if is_anchored else len(text)):
            end = next(self._ends(self._tree.data, 0, position), position)
            position = max(end, position + 1)
        return self._steps

    def _ends(self, items, index, position):
        """Yield each position at which the items from `index` on can end, best first."""
        if index == len(items):
            yield position
            return
        for end in self._ends_of_item(items[index], position):
            yield from self._ends(items, index + 1, end)

    def _ends_of_item(self, item, position):
        self._steps += 1
        if self._steps > self._limit:
            raise TooMuchWorkError(f"more than {self._limit:,} steps for {self._text[:40]!r}")
        match item[0].name, item[1]:
            case "BRANCH", (_, choices):
                for choice in choices:
                    yield from self._ends(choice.data, 0, position)
            case "SUBPATTERN", (*_, inner):
                yield from self._ends(inner.data, 0, position)
            case "ATOMIC_GROUP", inner:
                yield from _first(self._ends(inner.data, 0, position))
            case "MAX_REPEAT" | "MIN_REPEAT" as kind, repeat:
                yield from self._repeat(*repeat, position, is_lazy=kind == "MIN_REPEAT")
            case "POSSESSIVE_REPEAT", repeat:
                yield from _first(self._repeat(*repeat, position, is_lazy=False))
            case "ASSERT" | "ASSERT_NOT" as kind, (direction, inner):
                start = position if direction > 0 else position - inner.getwidth()[0]
                is_found = start >= 0 and bool(_first(self._ends(inner.data, 0, start)))
                if is_found == (kind == "ASSERT"):
                    yield position
            case "GROUPREF", _:
                return  # Groups are not recorded. Failing is the case that takes more work.
            case _:
                if found := self._leaf(item).match(self._text, position):
                    yield found.end()

    def _repeat(self, minimum, maximum, inner, position, is_lazy):
        if is_lazy and minimum <= 0:
            yield position
        if maximum > 0:
            for end in self._ends(inner.data, 0, position):
                if end > position or minimum > 0:
                    yield from self._repeat(minimum - 1, maximum - 1, inner, end, is_lazy)
        if not is_lazy and minimum <= 0:
            yield position

    def _leaf(self, item):
        """Compile a single character or anchor, which `re` matches in one step."""
        if id(item) not in self._leaves:
            tree = _parser.SubPattern(self._tree.state, [item])
            self._leaves[id(item)] = _compiler.compile(tree, self._flags)
        return self._leaves[id(item)]


def _first(ends):
    end = next(ends, None)
    return [] if end is None else [end]
