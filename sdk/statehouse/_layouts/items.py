"""JSON items of any size: a large item's value is [name, count], and its bytes are in parts."""

import json
from collections.abc import Sequence
from typing import Any

from statehouse.errors import LostValueError
from statehouse.models.state import StateResult


def decoded(value: Any) -> Any:
    """Return the item in a value. Items that are not valid JSON are stored as bytes."""
    return json.loads(value) if isinstance(value, bytes) else value


def is_large(row: StateResult) -> bool:
    """Return whether the row's item is stored in parts."""
    return isinstance(row.value, list)


def parts_prefix(prefix: str, row: Any) -> str:
    """Return the key prefix of a large item's parts."""
    return f"{prefix}{row.value[0]}/"


def join_parts(agent_id: str, row: StateResult, parts: Sequence[StateResult]) -> Any:
    """Return a large item, given the rows under its `parts_prefix`.

    Raises:
        LostValueError: A part was erased or deleted.
    """
    if len(parts) != row.value[1]:
        raise LostValueError(
            f"key {row.key!r} of agent {agent_id!r} cannot be read: {len(parts)} of its"
            f" {row.value[1]} parts are left; erase that key too, to read the other items"
        )
    return json.loads(b"".join(part.value for part in parts))
