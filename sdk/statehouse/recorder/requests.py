"""Delta-encodes requests, because each request in a conversation repeats all earlier messages."""

import json
from collections import deque
from hashlib import blake2b
from typing import Any, Final

RECENT_REQUESTS_MAX: Final = 8
"""The number of earlier requests to compare with: conversations may be interleaved."""
TEXT_LENGTH_MIN: Final = 100
"""Shorter strings are not deduplicated."""


class DeltaEncoder:
    """Keeps hashes of recent requests, so that the next ones can be stored as deltas."""

    def __init__(self) -> None:
        self._recent: deque[tuple[int, dict[str, Any]]] = deque(maxlen=RECENT_REQUESTS_MAX)

    def encode(self, number: int, request: dict[str, Any]) -> dict[str, Any]:
        """Return the row to store for a request. `restore` reverses this.

        Its "keep" holds, for each field, the length of the prefix shared with the base request.
        """
        body = request.get("body")
        if not isinstance(body, dict):
            return request
        base, prefix_lengths = 0, dict[str, int]()
        hashes = {name: _hashes(value) for name, value in body.items()}
        for earlier_number, other_hashes in self._recent:
            shared_lengths = {
                name: _common_length(value, hashes[name], other_hashes.get(name))
                for name, value in body.items()
            }
            if sum(shared_lengths.values()) >= max(sum(prefix_lengths.values()), 1):
                base, prefix_lengths = (
                    earlier_number,
                    {name: size for name, size in shared_lengths.items() if size},
                )
        self._recent.append((number, hashes))
        if not prefix_lengths:
            return request
        delta_body = {
            name: value[prefix_lengths[name] :] if name in prefix_lengths else value
            for name, value in body.items()
        }
        return request | {"body": delta_body, "base": {"call": base, "keep": prefix_lengths}}


def restore(row: dict[str, Any], requests: dict[int, dict[str, Any]]) -> dict[str, Any]:
    """Rebuild the request in a row, given the restored requests of earlier calls."""
    if "base" not in row:
        return row
    base = requests[row["base"]["call"]]["body"]
    prefix_lengths = row["base"]["keep"]
    body = {
        name: base[name][: prefix_lengths[name]] + value if name in prefix_lengths else value
        for name, value in row["body"].items()
    }
    return {name: value for name, value in row.items() if name != "base"} | {"body": body}


def _hashes(value: Any) -> bytes | list[bytes] | None:
    """Hash a field for comparison: requests are long, and each is compared with several."""
    if isinstance(value, list):
        return list(map(_hash, value))
    return _hash(value) if isinstance(value, str) and len(value) >= TEXT_LENGTH_MIN else None


def _hash(item: Any) -> bytes:
    # Hash the JSON text, because Python treats 1, 1.0 and True as equal.
    return blake2b(json.dumps(item).encode(), digest_size=16).digest()


def _common_length(value: Any, hashes: Any, other: Any) -> int:
    """Return the length of the common prefix of two lists. Strings match entirely or not at all."""
    if isinstance(hashes, bytes):
        return len(value) if hashes == other else 0
    if not (isinstance(hashes, list) and isinstance(other, list)):
        return 0
    for index, (left, right) in enumerate(zip(hashes, other, strict=False)):
        if left != right:
            return index
    return min(len(hashes), len(other))
