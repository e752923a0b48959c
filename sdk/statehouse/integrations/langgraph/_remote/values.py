"""Checkpoints whose values another process has serialized. Those are never parsed."""

import operator
from collections.abc import Mapping
from hashlib import sha256
from itertools import takewhile
from typing import Any, NamedTuple

import msgspec

from statehouse import InvalidRequestError
from statehouse.integrations.langgraph._format.layout import GraphKeys, Serialized

RawValue = Serialized | list[Serialized]
"""A list is kept as its items. As one JSON text it would end in a bracket, so that each append
would rewrite its last chunk."""

RawValues = dict[str, RawValue]
"""The values of a checkpoint, by channel."""


class Appended(NamedTuple):
    """A list that begins with the first `kept` items of the parent checkpoint's."""

    kept: int
    items: list[Serialized]


Changes = Mapping[str, RawValue | Appended | None]
"""Every channel of a new checkpoint. None stands for the parent's value."""


class TaskWrites(NamedTuple):
    """The pending writes of one task."""

    id: str
    path: str
    writes: list[tuple[str, RawValue]]


class RawCheckpoint(NamedTuple):
    """A stored checkpoint, as its application wrote it."""

    graph: GraphKeys
    fields: dict[str, Any]
    """LangGraph's checkpoint without its values."""
    values: RawValues
    metadata: dict[str, Any]
    parent_id: str | None
    writes: list[Any]
    """The task id, channel and value of each pending write."""

    @property
    def id(self) -> str:
        return str(self.fields["id"])


class Cursor(NamedTuple):
    """Where a listing continues. Copies of a thread have the same checkpoint ids."""

    checkpoint_id: str
    listed: list[tuple[str, str]]
    """The agent and graph segment of the checkpoints with that id that were already listed."""


def applied(changes: Changes, parent: RawValues) -> RawValues:
    """Return a checkpoint's values. Raises InvalidRequestError if the parent lacks a part."""
    values: RawValues = {}
    for name, change in changes.items():
        before = parent.get(name)
        if change is None and before is not None:
            values[name] = before
        elif change is not None and not isinstance(change, Appended):
            values[name] = change
        elif change is not None and isinstance(before, list) and change.kept <= len(before):
            values[name] = before[: change.kept] + change.items
        else:
            raise InvalidRequestError(
                f"channel {name!r} refers to a value that the parent checkpoint does not have."
                " Nothing was written; send the whole value"
            )
    return values


def changes_of(values: RawValues, other: RawValues) -> Changes:
    """Return the changes that `applied` needs to make these values from another checkpoint's."""
    changes: dict[str, RawValue | Appended | None] = {}
    for name, value in values.items():
        before = other.get(name)
        if value == before:
            changes[name] = None
        elif isinstance(value, list) and isinstance(before, list):
            kept = sum(takewhile(bool, map(operator.eq, value, before)))
            changes[name] = Appended(kept, value[kept:])
        else:
            changes[name] = value
    return changes


def digest_of(values: RawValues) -> str:
    """Identify values by their content. The digest is never stored."""
    return sha256(msgspec.msgpack.encode(sorted(values.items()))).hexdigest()[:32]


def size_bytes(value: RawValue | Appended | None) -> int:
    """Return the size of the serialized form of a value, or of what a change adds."""
    if value is None:
        return 0
    if isinstance(value, Appended):
        value = value.items
    return sum([len(item.data) for item in value]) if isinstance(value, list) else len(value.data)
