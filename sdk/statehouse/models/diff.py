"""Differences between two values or two states."""

import heapq
import json
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import islice, starmap
from os.path import commonprefix
from typing import Any, Final, Literal

from statehouse._values.alignment import shifted_edits
from statehouse._values.codec import Preview, step_text
from statehouse._values.formatting import (
    SUMMARY_WIDTH_MAX,
    Printable,
    compact_json,
    format_value_summary,
    one_line,
)
from statehouse.models.state import Model, StateResult, value_to_dict


class Absent(Enum):
    """The type of ABSENT."""

    ABSENT = "absent"

    def __repr__(self) -> str:
        return "ABSENT"

    def __bool__(self) -> bool:
        return False


ABSENT: Final = Absent.ABSENT
"""Marks a key or field that does not exist, because None is a valid value."""


ChangeKind = Literal["added", "removed", "changed"]


@dataclass(frozen=True, slots=True)
class FieldChange:
    """A difference in one field of a value.

    Applying a value's changes in order turns the old value into the new one.

    Attributes:
        path: The field's location, such as `plan.steps[2].name`. Empty for the entire value.
        kind: `added`, `removed` or `changed`.
        before: The old value, or `ABSENT`.
        after: The new value, or `ABSENT`.
        steps: The components of `path`: field names and list indexes.
    """

    path: str
    kind: ChangeKind
    before: Any
    after: Any
    steps: tuple[str | int, ...]

    def __str__(self) -> str:
        """``~ plan.steps[2]: 1 -> 2``, ``+ name: "x"`` or ``- name: "x"``."""
        return _change_text(self, SUMMARY_WIDTH_MAX)

    def to_dict(self) -> dict[str, Any]:
        """Return `path` and `kind`, and `before` and `after` if they exist."""
        result: dict[str, Any] = {"path": self.path, "kind": self.kind}
        for name, value in (("before", self.before), ("after", self.after)):
            if value is not ABSENT:
                encoded = value_to_dict(value).items()
                result |= {name + key.removeprefix("value"): part for key, part in encoded}
        return result


def json_diff(before: Any, after: Any) -> tuple[FieldChange, ...]:
    """Compare two values field by field.

    Field order is ignored, lists are compared by index, and `1`, `1.0` and `True` all differ.

    Args:
        before: The old value, or `ABSENT`.
        after: The new value, or `ABSENT`.

    Returns:
        The changes that turn `before` into `after`, in field order.
    """
    return tuple(starmap(_field_change, _differences(before, after)))


def readable_changes(before: Any, after: Any) -> Iterator[FieldChange]:
    """Compare two values for a person, leaving out the items of a list that only shifted.

    A removed item has its old index, and any other its new one. So unlike those of `json_diff`,
    these changes cannot be applied in order.
    """
    return starmap(_field_change, _differences(before, after, align_lists=True))


def first_changes(before: Any, after: Any, count: int) -> tuple[tuple[FieldChange, ...], int]:
    """Return the first `count` of `readable_changes`, and the number of the others.

    The others get no path. All paths together can be far larger than the values, because each
    repeats the names of the fields around it.
    """
    differences = _differences(before, after, align_lists=True)
    changes = tuple(starmap(_field_change, islice(differences, count)))
    return changes, sum(1 for _ in differences)


COMPARED_BYTES_MAX: Final = 64 * 1024
"""The `preview_bytes` of a reader that lists changes. Longer values are not compared."""

_CHANGES_PER_LINE_MAX: Final = 12
_FIELDS_NAMED_MAX: Final = 4
_SIDE_WIDTH_MIN: Final = 24
"""A value that is cut shorter than this says too little to be worth its room."""
_CONTEXT_CHARS: Final = 8
_ALIGNED_DEPTH_MAX: Final = 8
"""Deeper lists are compared by index, because aligning a list reads all that is nested in it."""


def format_write(before: Any, after: Any) -> str:
    """Describe a write in one line: the new value if it fits, and otherwise what changed.

    Args:
        before: The previous value, or `ABSENT` if there was none or it can no longer be read.
        after: The new value.

    Returns:
        Text such as `{"limit":100}` or `status: "paid" -> "shipped", + carrier: "DHL"`.
    """
    if shows_changes(before, after):
        return _changes_line(before, after)
    summary = format_value_summary(after)
    if before is not ABSENT and isinstance(after, Preview) and isinstance(after.start, str):
        return f"{summary} (not compared)"
    return summary


def shows_changes(before: Any, after: Any) -> bool:
    """Return whether `format_write` gives the changes instead of the new value."""
    if type(before) is not type(after):
        return False
    if isinstance(after, str):
        return before != after and format_value_summary(before) == format_value_summary(after)
    return isinstance(after, dict | list) and len(compact_json(after)) > SUMMARY_WIDTH_MAX


def _changes_line(before: Any, after: Any) -> str:
    """List the changes that fit one line, and name the fields that have the others.

    Outer and short changes get their room first. Otherwise a rewritten note, or a list that was
    sorted, would push `status: "paid" -> "shipped"` off the line. Added list items get room before
    removed ones. The first removed item is shown even if the line gets too long, so that moving a
    to-do prints both `- open[0]` and `+ done[0]`.
    """
    differences = list(_differences(before, after, align_lists=True))
    if not differences:
        # A credential may have changed, which is redacted on both sides.
        return "(no visible change)"
    candidates = heapq.nsmallest(
        _CHANGES_PER_LINE_MAX, range(len(differences)), key=lambda at: _rank(*differences[at])
    )
    shown: dict[int, str] = {}
    room = SUMMARY_WIDTH_MAX
    first_lost = next((at for at in candidates if _is_lost_item(*differences[at])), None)
    for position in candidates:
        text = _fitted_text(_field_change(*differences[position]), room)
        if len(text) <= room or not shown or position == first_lost:
            shown[position] = text
            room -= len(text) + len(", ")
    parts = [shown[position] for position in sorted(shown)]
    others = [steps for at, (steps, _, _) in enumerate(differences) if at not in shown]
    if others:
        names = [one_line(_path_text(field)) for field in dict.fromkeys(at[:1] for at in others)]
        if len(names) > _FIELDS_NAMED_MAX:
            names[_FIELDS_NAMED_MAX:] = ["..."]
        parts.append(f"and {len(others)} more in {', '.join(names)}")
    return ", ".join(parts)


def _rank(steps: tuple[str | int, ...], old: Any, new: Any) -> tuple[int, bool, int]:
    return len(steps), _is_lost_item(steps, old, new), len(str(old)) + len(str(new))


def _is_lost_item(steps: tuple[str | int, ...], _old: Any, new: Any) -> bool:
    return new is ABSENT and isinstance(steps[-1], int)


def _fitted_text(change: FieldChange, room: int) -> str:
    """Return a change without its `~`, and with its values cut if it is longer than `room`."""
    if not _is_surely_longer(change, room):
        text = _change_text(change, SUMMARY_WIDTH_MAX).removeprefix("~ ")
        if len(text) <= room:
            return text
    side_count = 2 if change.kind == "changed" else 1
    side_width = (room - len(f"{change.path}:  -> ")) // side_count
    return _change_text(change, max(side_width, _SIDE_WIDTH_MIN)).removeprefix("~ ")


def _is_surely_longer(change: FieldChange, room: int) -> bool:
    """Return whether a change replaces a text so long that formatting it in full is in vain."""
    before, after = change.before, change.after
    if not (isinstance(before, str) and isinstance(after, str)) or _has_long_start(before, after):
        return False
    shown_chars_max = SUMMARY_WIDTH_MAX // 2
    return min(len(before), shown_chars_max) + min(len(after), shown_chars_max) >= room


def _has_long_start(before: str, after: str) -> bool:
    """Return whether two texts have more of their start in common than is shown as context."""
    start = before[: _CONTEXT_CHARS + 1]
    return len(start) > _CONTEXT_CHARS and after.startswith(start)


def _change_text(change: FieldChange, side_width: int) -> str:
    sides = from_first_difference(change.before, change.after, side_width)
    texts = [format_value_summary(side, side_width) for side in sides if side is not ABSENT]
    return f"{_SIGNS[change.kind]} {one_line(change.path) or '(value)'}: {' -> '.join(texts)}"


def from_first_difference(before: Any, after: Any, width: int) -> tuple[Any, Any]:
    """Drop the common start of two strings, if a cut at `width` would hide where they differ."""
    if not (isinstance(before, str) and isinstance(after, str) and _has_long_start(before, after)):
        return before, after
    common = commonprefix([before, after])  # noqa: RUF071 - these are not paths
    is_cut = any(format_value_summary(side, width).endswith('..."') for side in (before, after))
    if not is_cut or len(compact_json(common)) < width // 2:
        return before, after
    start = len(common) - _CONTEXT_CHARS
    return "..." + before[start:], "..." + after[start:]


def _field_change(steps: tuple[str | int, ...], old: Any, new: Any) -> FieldChange:
    return FieldChange(_path_text(steps), _kind(old, new), old, new, steps)


def _path_text(steps: tuple[str | int, ...]) -> str:
    """``("plan", "steps", 2)`` -> ``plan.steps[2]``."""
    return "".join(map(step_text, steps)).removeprefix(".")


def same(left: Any, right: Any) -> bool:
    """Return whether two values are equal as JSON or as bytes."""
    return next(_differences(left, right), None) is None


def _differences(
    before: Any, after: Any, *, align_lists: bool = False
) -> Iterator[tuple[tuple[str | int, ...], Any, Any]]:
    """Yield the path, old value and new value of each difference."""
    # Iterative, because values may be nested deeper than the recursion limit.
    pending: list[tuple[tuple[str | int, ...], Any, Any]] = [((), before, after)]
    while pending:
        steps, old, new = pending.pop()
        pairs: Sequence[tuple[str | int, tuple[Any, Any]]] = ()
        if isinstance(old, dict) and isinstance(new, dict):
            pairs = _fields(old, new)
        elif isinstance(old, list) and isinstance(new, list):
            is_aligned = align_lists and len(steps) <= _ALIGNED_DEPTH_MAX
            pairs = _aligned_items(old, new) if is_aligned else _items(old, new)
        elif not _same_leaf(old, new):
            yield steps, old, new
        for step, (left, right) in reversed(pairs):
            # Most fields are unchanged strings and integers, and skipping them here is far cheaper.
            is_plain = type(left) is type(right) and type(left) in (str, int)
            if not (is_plain and left == right):
                pending.append(((*steps, step), left, right))


def _fields(old: dict[str, Any], new: dict[str, Any]) -> list[tuple[str, tuple[Any, Any]]]:
    names = [*old, *(name for name in new if name not in old)]
    return [(name, (old.get(name, ABSENT), new.get(name, ABSENT))) for name in names]


def _items(old: list[Any], new: list[Any]) -> list[tuple[int, tuple[Any, Any]]]:
    """Pair list items by index. Removals run backwards so that they do not shift indexes."""
    common = min(len(old), len(new))
    pairs = [(index, (old[index], new[index])) for index in range(common)]
    pairs += [(index, (old[index], ABSENT)) for index in reversed(range(common, len(old)))]
    pairs += [(index, (ABSENT, new[index])) for index in range(common, len(new))]
    return pairs


def _aligned_items(old: list[Any], new: list[Any]) -> list[tuple[int, tuple[Any, Any]]]:
    """Pair list items so that those which only shifted are left out."""
    try:
        # Unlike `==`, `repr` tells 1, 1.0 and True apart.
        edits = shifted_edits(list(map(repr, old)), list(map(repr, new)))
    except RecursionError:
        edits = None
    if edits is None:
        return _items(old, new)
    pairs = []
    for old_index, new_index in edits:
        old_item = ABSENT if old_index is None else old[old_index]
        if new_index is not None:
            pairs.append((new_index, (old_item, new[new_index])))
        elif old_index is not None:
            pairs.append((old_index, (old_item, ABSENT)))
    return pairs


def _same_leaf(old: Any, new: Any) -> bool:
    if type(old) is not type(new):
        return False
    if isinstance(old, float):
        return old == new and math.copysign(1, old) == math.copysign(1, new)
    return bool(old == new)


def _kind(old: Any, new: Any) -> ChangeKind:
    if old is ABSENT:
        return "added"
    return "removed" if new is ABSENT else "changed"


@dataclass(frozen=True, slots=True)
class KeyChange(Model):
    """A key that differs between two states.

    Attributes:
        key: The key.
        before: Its record in the first state, or None if it does not exist there.
        after: Its record in the second state, or None if it does not exist there.
    """

    key: str
    before: StateResult | None
    after: StateResult | None

    @property
    def kind(self) -> ChangeKind:
        """`added`, `removed` or `changed`."""
        return _kind(value_or_absent(self.before), value_or_absent(self.after))

    @property
    def fields(self) -> tuple[FieldChange, ...]:
        """The differences within the value, ignoring field order."""
        return json_diff(value_or_absent(self.before), value_or_absent(self.after))

    def to_dict(self) -> dict[str, Any]:
        """Return `key`, `kind`, `before` and `after`, and `fields` for a changed key."""
        result = {"key": self.key, "kind": self.kind} | Model.to_dict(self)
        if self.kind == "changed":
            result["fields"] = [change.to_dict() for change in self.fields]
        return result


@dataclass(frozen=True, slots=True)
class RollbackPlan:
    """What a rollback would write.

    Attributes:
        agent_id: The agent.
        at: The commit_ts to return to.
        as_of: The commit_ts of the state that would be undone.
        prefix: Only keys with this prefix were compared.
        changes: The keys to write, each with its record at `at` (`before`) and at `as_of`.
        expired: The keys whose value at `at` has expired. They are not restored, but deleted. In a
            fork that includes a key that was deleted since, so that a merge spares the parent's.
    """

    agent_id: str
    at: int
    as_of: int
    prefix: str
    changes: tuple[KeyChange, ...]
    expired: frozenset[str]

    @property
    def keys(self) -> list[str]:
        """The keys of `changes`, in bytewise order."""
        return [change.key for change in self.changes]


@dataclass(frozen=True, slots=True)
class Diff(Model, Printable):
    """The differences between two states. It is truthy if there are any.

    Attributes:
        namespace: The agents' namespace.
        agent_id: The agent of the first state.
        other: The agent of the second state.
        a: The commit_ts of the first state.
        b: The commit_ts of the second state.
        keys: The keys that differ, in bytewise order.
    """

    namespace: str
    agent_id: str
    other: str
    a: int
    b: int
    keys: tuple[KeyChange, ...]

    @property
    def added(self) -> tuple[KeyChange, ...]:
        """The keys that exist only in the second state."""
        return tuple(change for change in self.keys if change.kind == "added")

    @property
    def removed(self) -> tuple[KeyChange, ...]:
        """The keys that exist only in the first state."""
        return tuple(change for change in self.keys if change.kind == "removed")

    @property
    def changed(self) -> tuple[KeyChange, ...]:
        """The keys whose values differ."""
        return tuple(change for change in self.keys if change.kind == "changed")

    def __bool__(self) -> bool:
        return bool(self.keys)

    def lines(self) -> list[str]:
        """Return readable lines: `+ key`, `- key`, or `~ key` followed by its changed fields."""
        return [line for change in self.keys for line in _key_lines(change)]

    def _display_lines(self) -> list[str]:
        heading = f"{self.agent_id} at {self.a} -> {self.other or self.agent_id} at {self.b}"
        return [heading, *(self.lines() or ["no differences"])]

    def to_json(self) -> str:
        """Return `to_dict()` as JSON text."""
        return json.dumps(self.to_dict(), ensure_ascii=False)


def value_or_absent(result: StateResult | None) -> Any | Absent:
    """Return a record's value, or `ABSENT` for None."""
    return ABSENT if result is None else result.value


_SIGNS: Final = {"added": "+", "removed": "-", "changed": "~"}


def _key_lines(change: KeyChange) -> Iterator[str]:
    sign, key = _SIGNS[change.kind], one_line(change.key)
    before, after = change.before, change.after
    if before is not None and after is not None:
        yield f"{sign} {key}  v{before.version} -> v{after.version}"
        for field in readable_changes(before.value, after.value):
            yield f"    {field}"
        return
    record = before or after
    if record is not None:
        yield f"{sign} {key}  v{record.version}  {format_value_summary(record.value)}"
