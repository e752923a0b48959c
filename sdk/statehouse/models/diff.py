"""Compares two values, or two states."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, Literal

from statehouse.formatting import format_value_summary, one_line
from statehouse.models.state import Model, StateResult, value_to_dict
from statehouse.values import step_text


class Absent(Enum):
    """The type of ABSENT."""

    ABSENT = "absent"

    def __repr__(self) -> str:
        return "ABSENT"

    def __bool__(self) -> bool:
        return False


ABSENT: Final = Absent.ABSENT
"""There is no such key or field. None is a value."""


ChangeKind = Literal["added", "removed", "changed"]


@dataclass(frozen=True, slots=True)
class FieldChange:
    """One field of a value, or the whole of it (path ""), that differs.

    path reads like ``plan.steps[2].name``; steps are its parts, names and places. before or after
    is ABSENT where the field does not exist. Made one after the other, in order, the changes of a
    value turn the one into the other.
    """

    path: str
    kind: ChangeKind
    before: Any
    after: Any
    steps: tuple[str | int, ...]

    def __str__(self) -> str:
        """``~ plan.steps[2]: 1 -> 2``, ``+ name: "x"`` or ``- name: "x"``."""
        sides = [side for side in (self.before, self.after) if side is not ABSENT]
        path = one_line(self.path) or "(value)"
        return f"{_SIGNS[self.kind]} {path}: {' -> '.join(map(format_value_summary, sides))}"

    def to_dict(self) -> dict[str, Any]:
        """path, kind, and before and after where there is one."""
        facts: dict[str, Any] = {"path": self.path, "kind": self.kind}
        for name, value in (("before", self.before), ("after", self.after)):
            if value is not ABSENT:
                told = value_to_dict(value).items()
                facts |= {name + key.removeprefix("value"): part for key, part in told}
        return facts


def json_diff(before: Any, after: Any) -> tuple[FieldChange, ...]:
    """The changes that turn one value into the other, in the order of the fields."""
    return tuple(
        FieldChange(_path_text(steps), _kind(old, new), old, new, steps)
        for steps, old, new in _differences(before, after)
    )


def _path_text(steps: tuple[str | int, ...]) -> str:
    """``("plan", "steps", 2)`` -> ``plan.steps[2]``."""
    return "".join(map(step_text, steps)).removeprefix(".")


def same(one: Any, other: Any) -> bool:
    """Whether two values are equal as JSON is read, or as bytes."""
    return next(_differences(one, other), None) is None


def _differences(before: Any, after: Any) -> Iterator[tuple[tuple[str | int, ...], Any, Any]]:
    """The steps to each place that differs, and what is there before and after."""
    # A stack, as values may be nested deeper than the interpreter can recurse.
    pending: list[tuple[tuple[str | int, ...], Any, Any]] = [((), before, after)]
    while pending:
        steps, old, new = pending.pop()
        if isinstance(old, dict) and isinstance(new, dict):
            pending += reversed([((*steps, name), *pair) for name, pair in _fields(old, new)])
        elif isinstance(old, list) and isinstance(new, list):
            pending += reversed([((*steps, place), *pair) for place, pair in _places(old, new)])
        elif not _same_leaf(old, new):
            yield steps, old, new


def _fields(old: dict[str, Any], new: dict[str, Any]) -> list[tuple[str, tuple[Any, Any]]]:
    names = [*old, *(name for name in new if name not in old)]
    return [(name, (old.get(name, ABSENT), new.get(name, ABSENT))) for name in names]


def _places(old: list[Any], new: list[Any]) -> list[tuple[int, tuple[Any, Any]]]:
    """Removals run from the end, so that they do not shift earlier places."""
    common = min(len(old), len(new))
    places = [(place, (old[place], new[place])) for place in range(common)]
    places += [(place, (old[place], ABSENT)) for place in reversed(range(common, len(old)))]
    places += [(place, (ABSENT, new[place])) for place in range(common, len(new))]
    return places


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
    """A key that differs between two states; None: it does not exist there."""

    key: str
    before: StateResult | None
    after: StateResult | None

    @property
    def kind(self) -> ChangeKind:
        """added, removed or changed."""
        return _kind(value_or_absent(self.before), value_or_absent(self.after))

    @property
    def fields(self) -> tuple[FieldChange, ...]:
        """What differs within the value; the order of fields does not count."""
        return json_diff(value_or_absent(self.before), value_or_absent(self.after))

    def to_dict(self) -> dict[str, Any]:
        """key, kind, before, after; of a changed key the fields too."""
        facts = {"key": self.key, "kind": self.kind} | Model.to_dict(self)
        if self.kind == "changed":
            facts["fields"] = [change.to_dict() for change in self.fields]
        return facts


@dataclass(frozen=True, slots=True)
class Diff(Model):
    """What differs between an agent's state at a and, at b, its own or another agent's.

    a and b are commit_ts; keys are in bytewise order. A Diff is true when something differs.
    """

    namespace: str
    agent_id: str
    other: str
    a: int
    b: int
    keys: tuple[KeyChange, ...]

    @property
    def added(self) -> tuple[KeyChange, ...]:
        """The keys that are there only at b."""
        return tuple(change for change in self.keys if change.kind == "added")

    @property
    def removed(self) -> tuple[KeyChange, ...]:
        """The keys that are there only at a."""
        return tuple(change for change in self.keys if change.kind == "removed")

    @property
    def changed(self) -> tuple[KeyChange, ...]:
        """The keys whose values differ."""
        return tuple(change for change in self.keys if change.kind == "changed")

    def __bool__(self) -> bool:
        return bool(self.keys)

    def lines(self) -> list[str]:
        """For people: ``+ key``, ``- key``, ``~ key`` and, below that, the fields that differ."""
        return [line for change in self.keys for line in _key_lines(change)]

    def to_json(self) -> str:
        """The same as JSON text."""
        return json.dumps(self.to_dict(), ensure_ascii=False)


def value_or_absent(result: StateResult | None) -> Any | Absent:
    """The value that a key holds in a state; None: the key is not there."""
    return ABSENT if result is None else result.value


_SIGNS: Final = {"added": "+", "removed": "-", "changed": "~"}


def _key_lines(change: KeyChange) -> Iterator[str]:
    sign, key = _SIGNS[change.kind], one_line(change.key)
    before, after = change.before, change.after
    if before is not None and after is not None:
        yield f"{sign} {key}  v{before.version} -> v{after.version}"
        for field in change.fields:
            yield f"    {field}"
        return
    only = before or after
    if only is not None:
        yield f"{sign} {key}  v{only.version}  {format_value_summary(only.value)}"
