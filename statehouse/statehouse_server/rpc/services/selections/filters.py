"""Tests a selection's conditions on the rows of a page, a field at a time."""

import re
from collections.abc import Callable, Generator, Sequence
from decimal import Decimal
from functools import lru_cache, partial
from itertools import compress
from sys import getsizeof
from typing import Any, Final, NamedTuple, TypedDict

import msgspec
from statehouse._shared.selection import conditions, store_items
from statehouse._shared.selection.typed_text import Typed

from statehouse_server.core.model import Kind
from statehouse_server.core.pages import Column, Page, PageRow, Span, picked
from statehouse_server.core.pauses import Pause

UNREADABLE: Final = object()
"""Stands for the fields of a value that only the client can read."""

_JSON, _BYTES = Kind.JSON.value, Kind.BYTES.value
_DECODE_ERRORS: Final = (msgspec.MsgspecError, ValueError, RecursionError)
_PLAIN_FIELD: Final = re.compile(r"[\w .-]{1,100}", re.ASCII)
"""msgspec overlooks a name that the JSON text escapes."""
_BYTES_BY_MARK: Final = {b"[": 90, b"{": 190, b",": 60, b":": 60}
"""The memory of the decoded object that each of these stands for in JSON."""

_TYPED_BYTES: Final = 80
"""The memory of a `Typed` and an integer key."""

_OPERAND_BYTES_PER_STEP: Final = 64 * 1024
"""The conditions' length times the rows that are tested without a pause."""
_WORK_PER_STEP: Final = 4 * 1024 * 1024
"""The values' length times the conditions' weight. A value that alone exceeds it is not tested."""
_CONTAINED_WEIGHT: Final = 16
"""$contains compares each element of its operand's lists with each element of the value's."""

_decode = msgspec.json.Decoder().decode


def value_of(row: PageRow, may_parse_bytes: bool) -> Any:
    """Returns a row's decoded value, or UNREADABLE.

    `may_parse_bytes` says that the client reads bytes as JSON, as a store does.
    """
    if row.kind == _BYTES and not may_parse_bytes:
        return row.value
    try:
        return _decode(row.value) if row.kind == _JSON else UNREADABLE
    except _DECODE_ERRORS:
        return UNREADABLE


def field_column(field: str, subject_of: Callable[[Any], Any], may_parse_bytes: bool) -> Column:
    """What a `conditions.Test` looks at in each row, or UNREADABLE."""
    derive = partial(_subjects, field, subject_of, may_parse_bytes)
    name = "field", field, subject_of, may_parse_bytes
    return Column(name, derive, partial(_size_bytes, field))


def _subjects(
    field: str, subject_of: Callable[[Any], Any], may_parse_bytes: bool, rows: Sequence[PageRow]
) -> list[Any]:
    decode_some = _decoder_of(field) if _PLAIN_FIELD.fullmatch(field) else None
    subjects = []
    for row in rows:
        try:
            fields = decode_some(row.value) if decode_some and row.kind == _JSON else None
        except _DECODE_ERRORS:
            fields = None
        if fields is None:
            if (value := value_of(row, may_parse_bytes)) is UNREADABLE:
                subjects.append(UNREADABLE)
                continue
            fields = conditions.as_fields(value)
        subjects.append(subject_of(conditions.field_at(fields, field, conditions.ABSENT)))
    return subjects


@lru_cache(maxsize=128)
def _decoder_of(field: str) -> Callable[[bytes], Any]:
    """Returns a function that decodes a JSON object, and skips what the field cannot be in."""
    names = dict.fromkeys((field, field.partition(".")[0]), Any)
    return msgspec.json.Decoder(TypedDict("fields", names, total=False)).decode  # type: ignore[operator]


def _size_bytes(field: str, rows: Sequence[PageRow], values: list[Any]) -> int:
    size_bytes = getsizeof(field) + 8 * len(values)
    if typed := [value for value in values if type(value) is Typed]:
        values = [value.stored for value in typed]
        size_bytes += _TYPED_BYTES * len(typed)
        size_bytes += sum([getsizeof(each.key) for each in typed if type(each.key) is Decimal])
    if {list, dict}.isdisjoint(map(type, values)):
        return size_bytes + sum(map(getsizeof, values))
    try:
        text = msgspec.json.encode([value for value in values if type(value) is not object])
    except RecursionError:
        text = b"".join([row.value for row in rows])
    parts = sum(text.count(mark) * part_bytes for mark, part_bytes in _BYTES_BY_MARK.items())
    return size_bytes + 2 * len(text) + parts


_IS_ITEM: Final = Column(
    "is item",
    lambda rows: [store_items.is_item(row.key) for row in rows],
    lambda rows, _: 8 * len(rows),
)


class Verdicts(NamedTuple):
    """The rows that may meet the conditions, by their ascending indexes in the page."""

    passed: Sequence[int]
    untested: Sequence[int] = ()

    def all(self) -> Sequence[int]:
        return sorted([*self.passed, *self.untested]) if self.untested else self.passed


class Filter:
    """The conditions of one selection. Raises ValueError if they are invalid."""

    def __init__(
        self,
        texts: Sequence[str],
        compile_test: Callable[[str, Any], conditions.Test],
        *,
        only_items: bool,
        may_parse_bytes: bool,
    ) -> None:
        decoded = conditions.decode_in_node(texts)
        self.only_items = only_items
        self.may_parse_bytes = may_parse_bytes
        self.has_conditions = bool(decoded)
        tests = [(field, compile_test(name, operand)) for field, name, operand in decoded]
        self._tests = [
            (field_column(field, test.subject_of, may_parse_bytes), test.passes)
            for field, test in tests
        ]
        self._rows_per_step = max(_OPERAND_BYTES_PER_STEP // (sum(map(len, texts)) or 1), 1)
        self._weight = sum(
            1 + (_CONTAINED_WEIGHT * _list_elements(operand) if name == conditions.CONTAINS else 0)
            for _, name, operand in decoded
        )

    def items(self, page: Page, indexes: Sequence[int]) -> Sequence[int]:
        """Leaves out the rows that are no items, if the selection asks for that."""
        if not (self.only_items and indexes):
            return indexes
        is_item = picked(page.column(_IS_ITEM), indexes)
        return indexes if all(is_item) else list(compress(indexes, is_item))

    def test(self, span: Span) -> Generator[Pause, None, Verdicts]:
        page, indexes, _ = span
        untested: list[int] = []
        passed: Sequence[int] = indexes
        is_costly = page.stored_bytes * self._weight > _WORK_PER_STEP
        if is_costly:
            bytes_max = _WORK_PER_STEP // self._weight
            untested = [n for n in indexes if len(page.rows[n].value) > bytes_max]
            passed = [n for n in indexes if len(page.rows[n].value) <= bytes_max]
        step = 1 if is_costly else self._rows_per_step
        for column, test in self._tests:
            if not passed:
                break
            subjects, candidates = page.column(column), passed
            passed = []
            for start in range(0, len(candidates), step):
                passed += _passing(test, subjects, candidates[start : start + step], untested)
                yield None
        return Verdicts(self.items(page, passed), self.items(page, sorted(untested)))


def _passing(
    test: Callable[[Any], bool], subjects: list[Any], indexes: Sequence[int], untested: list[int]
) -> list[int]:
    """Returns the indexes that pass, and adds those that it cannot test to `untested`."""
    some = picked(subjects, indexes)
    if UNREADABLE in some:
        untested += [n for n in indexes if subjects[n] is UNREADABLE]
        indexes = [n for n in indexes if subjects[n] is not UNREADABLE]
        some = picked(subjects, indexes)
    try:
        return list(compress(indexes, map(test, some)))
    except RecursionError:
        untested += indexes
        return []


def _list_elements(operand: Any) -> int:
    """Counts the parts of an operand that are inside a list."""
    count, pending = 0, [(operand, False)]
    while pending:
        part, is_in_list = pending.pop()
        count += is_in_list
        if isinstance(part, list):
            pending += [(each, True) for each in part]
        elif isinstance(part, dict):
            pending += [(each, is_in_list) for each in part.values()]
    return count
