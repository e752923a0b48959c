"""Decodes JSON items, including large ones in the legacy layout.

In that layout, a large item's value is `[name, count]`, which identifies its parts. See `parts` for
the current layout.
"""

import json
from collections.abc import Sequence
from typing import Any

from statehouse._values.parts import concatenate


def decoded(value: Any) -> Any:
    """Return the item in a value. Items that are not valid JSON are stored as bytes."""
    return json.loads(value) if isinstance(value, bytes) else value


def is_large(row: Any) -> bool:
    """Return whether the row's item is stored in parts, in the layout of earlier releases."""
    return isinstance(row.value, list)


def parts_prefix(prefix: str, row: Any) -> str:
    """Return the key prefix of a large item's parts."""
    return f"{prefix}{row.value[0]}/"


def join_parts(agent_id: str, row: Any, parts: Sequence[Any]) -> Any:
    """Return a large item, given the rows under its `parts_prefix`.

    Raises:
        LostValueError: A part was erased or deleted.
    """
    return json.loads(concatenate(agent_id, row, parts, row.value[1]))
