"""Stores of a request what is new: conversations repeat all that was said before."""

from __future__ import annotations

import json
from collections import deque
from hashlib import blake2b
from typing import Any, Final

RECENT: Final = 8
"""How many requests are compared: agents may hold several conversations at once."""
TEXT_MIN: Final = 100
"""Shorter texts are stored again."""


class Conversations:
    """Remembers the last requests by their marks, to store the next ones by what they add."""

    def __init__(self) -> None:
        self._recent: deque[tuple[int, dict[str, Any]]] = deque(maxlen=RECENT)

    def shorten(self, number: int, request: dict[str, Any]) -> dict[str, Any]:
        """The row for a request; `restore` makes the request of it again."""
        body = request.get("body")
        if not isinstance(body, dict):
            return request
        base, keep = 0, dict[str, int]()
        marks = {name: _marks(value) for name, value in body.items()}
        for earlier, other in self._recent:
            kept = {
                name: _kept(value, marks[name], other.get(name)) for name, value in body.items()
            }
            if sum(kept.values()) >= max(sum(keep.values()), 1):
                base, keep = earlier, {name: size for name, size in kept.items() if size}
        self._recent.append((number, marks))
        if not keep:
            return request
        rest = {
            name: value[keep[name] :] if name in keep else value for name, value in body.items()
        }
        return request | {"body": rest, "base": {"call": base, "keep": keep}}


def restore(row: dict[str, Any], requests: dict[int, dict[str, Any]]) -> dict[str, Any]:
    """The request of a row; `requests` has the restored ones of earlier calls."""
    if "base" not in row:
        return row
    base = requests[row["base"]["call"]]["body"]
    keep = row["base"]["keep"]
    body = {
        name: base[name][: keep[name]] + value if name in keep else value
        for name, value in row["body"].items()
    }
    return {name: value for name, value in row.items() if name != "base"} | {"body": body}


def _marks(value: Any) -> bytes | list[bytes] | None:
    """What is compared of a field: hashes, as requests are long and each meets several others."""
    if isinstance(value, list):
        return list(map(_mark, value))
    return _mark(value) if isinstance(value, str) and len(value) >= TEXT_MIN else None


def _mark(item: Any) -> bytes:
    # The text tells 1 from true and 1.0, which Python takes for equal.
    return blake2b(json.dumps(item).encode(), digest_size=16).digest()


def _kept(value: Any, marks: Any, other: Any) -> int:
    """How many items both lists begin with; of a text all characters or none."""
    if isinstance(marks, bytes):
        return len(value) if marks == other else 0
    if not (isinstance(marks, list) and isinstance(other, list)):
        return 0
    for place, (one, two) in enumerate(zip(marks, other, strict=False)):
        if one != two:
            return place
    return min(len(marks), len(other))
