"""Reads named items in a transaction, although no key holds a name.

A selection in the node finds their keys. That is only a hint: the transaction reads those keys.

A transaction also has to conflict with one that creates the same name. A new key therefore sorts
after all existing ones, and every transaction reads the end of that range. The rest of the id is
random, so that forks can be merged.
"""

import re
from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Sequence
from dataclasses import dataclass
from secrets import token_hex
from typing import Any, Final

from statehouse import AsyncStatehouse, AsyncTransaction, Get, Scan, StateResult
from statehouse._shared.selection.conditions import Condition
from statehouse._toolkit.selecting import Keys, candidate_rows
from statehouse._values.codec import Preview
from statehouse.limits import PART_BYTES_MAX

_ID_PREFIX: Final = "0000"
"""An id consists of this prefix, a 12-digit hex sequence number, and 16 random hex digits."""
_KEY_SEQUENCE_NUMBER: Final = re.compile(rf".*/{_ID_PREFIX}([0-9a-f]{{12}})[0-9a-f]{{16}}")
GETS_MAX: Final = 500
"""More keys than this are read with a scan."""


@dataclass(frozen=True, slots=True)
class Lookup:
    """The rows that a transaction read, which include those of all requested names."""

    rows: list[StateResult]
    next_number: int

    def new_key(self, prefix: str) -> str:
        """Generate the key for a new item."""
        return f"{prefix}{_ID_PREFIX}{self.next_number:012x}{token_hex(8)}"


class KeyFinder:
    """Finds the keys that may hold some names.

    The node cannot test a large value, so each version of one is downloaded once, for its name.

    Args:
        client: The client to use.
        agent_id: The agent.
        prefixes: The prefixes of the keys to search.
        name_of: Returns the name in a live record.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        agent_id: str,
        prefixes: tuple[str, ...],
        name_of: Callable[[StateResult], Any],
    ) -> None:
        self._client = client
        self._keys = Keys(agent_id, prefixes[0] if len(prefixes) == 1 else "")
        self._prefixes = prefixes
        self._name_of = name_of
        self._large_names: dict[tuple[Any, ...], Any] = {}
        """By version. Only those that the last search met are kept, so an erased name goes."""

    async def find(
        self, names: Container[Any], filters: Iterable[Sequence[Condition]], at: int | None = None
    ) -> set[str]:
        """Return at least the keys of these names, each of whose values passes one filter."""
        rows = {
            row.record.key: row.record
            for conditions in filters
            for row in await candidate_rows(self._client, self._keys, conditions, at)
            if row.record.key.startswith(self._prefixes)
        }
        large_names = {
            _version(row): await self._name_in(row) for row in filter(_is_large, rows.values())
        }
        self._large_names = large_names
        return {
            key
            for key, row in rows.items()
            if not _is_large(row) or large_names[_version(row)] in names
        }

    async def _name_in(self, preview: StateResult) -> Any:
        if _version(preview) in self._large_names:
            return self._large_names[_version(preview)]
        row = await self._client.get_state(self._keys.agent_id, preview.key, at=preview.served_at)
        return self._name_of(row)


def _is_large(row: StateResult) -> bool:
    return isinstance(row.value, Preview) and row.value.size_bytes > PART_BYTES_MAX


def _version(row: StateResult) -> tuple[Any, ...]:
    """A cluster that was restored from a backup uses commit numbers again, but at other times."""
    return row.key, row.commit_ts, row.committed_at


async def look_up(
    tx: AsyncTransaction,
    agent_id: str,
    prefixes: Sequence[str],
    find_keys: Callable[[], Awaitable[Collection[str]]],
) -> Lookup:
    """Read the keys that `find_keys` returns. New items get keys with one of the prefixes."""
    # This read comes first, so the keys are at least as new as the transaction's snapshot.
    last_ids = [
        _KEY_SEQUENCE_NUMBER.fullmatch(key)
        for prefix in prefixes
        for key in await tx.list_keys(agent_id, prefix=prefix + _ID_PREFIX, limit=1, reverse=True)
    ]
    next_number = 1 + max((int(match[1], 16) for match in last_ids if match), default=0)
    keys = await find_keys()
    if len(keys) > GETS_MAX:
        scans = await tx.read(*(Scan(agent_id, prefix) for prefix in prefixes))
        return Lookup([row for rows in scans for row in rows], next_number)
    rows = await tx.read(*(Get(agent_id, key) for key in sorted(keys))) if keys else []
    return Lookup([row for row in rows if row.exists], next_number)
