"""Find the version that gave each field of a value its content.

The node's own blame reads a history of any length, for all keys with a prefix. A live page needs a
bound, so it compares the versions here.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from statehouse import KeyVersion
from statehouse.console.formatting import is_cut, size_bytes
from statehouse.models.diff import same

VERSIONS_MAX: Final = 500
BYTES_MAX: Final = 2_000_000
"""Fewer versions of a large value are compared: as many of its size as fit in this."""
_VERSIONS_PER_READ: Final = 100

ReadVersions = Callable[[int, int], Awaitable[list[KeyVersion]]]
"""Given a version and a limit, returns the versions before it, newest first."""


class Origin(NamedTuple):
    """The oldest version that is known to have a field's content."""

    version: KeyVersion
    is_certain: bool
    """Whether that version set it. Otherwise an earlier one may have."""


async def blame(newest: Sequence[KeyVersion], read: ReadVersions) -> dict[str, Origin]:
    """Return the origin of each field of a key, given some of its newest versions."""
    if not newest or not isinstance(newest[0].value, dict):
        return {}
    reached, *batch = newest
    unchanged = dict(reached.value)
    origins: dict[str, Origin] = {}
    remaining = min(VERSIONS_MAX, BYTES_MAX // size_bytes(reached.value)) - len(newest)
    while True:
        for older in batch:
            if _is_unknown(older):
                return origins | dict.fromkeys(unchanged, Origin(reached, is_certain=False))
            for name in _changed_fields(unchanged, older, reached):
                origins[name] = Origin(reached, is_certain=True)
                del unchanged[name]
            if not unchanged:
                return origins
            reached = older
        if reached.version == 1 or not unchanged:
            break
        if remaining <= 0:
            return origins | dict.fromkeys(unchanged, Origin(reached, is_certain=False))
        batch = await read(reached.version, min(remaining, _VERSIONS_PER_READ))
        if not batch:
            break
        remaining -= len(batch)
    return origins | dict.fromkeys(unchanged, Origin(reached, is_certain=True))


def _is_unknown(version: KeyVersion) -> bool:
    return version.erased or version.trimmed or is_cut(version.value)


def _changed_fields(fields: dict[str, object], older: KeyVersion, newer: KeyVersion) -> list[str]:
    """Return those fields of a version that the version before it lacks, or has otherwise."""
    # Numbers are skipped where an agent was removed, and another one took its name.
    is_same_record = older.version == newer.version - 1
    before = older.value if is_same_record and isinstance(older.value, dict) else {}
    return [
        name
        for name, value in fields.items()
        if name not in before or not same(before[name], value)
    ]
