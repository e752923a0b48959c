"""Reads named items in a transaction, although no key holds a name.

A selection in the node finds their keys. That is only a hint: the transaction reads those keys.

A transaction also has to conflict with one that creates the same name. A new key therefore sorts
after all existing ones, and every transaction reads the end of that range. The rest of the id is
random, so that forks can be merged.
"""

import re
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from secrets import token_hex
from typing import Final

from statehouse import AsyncTransaction, Get, Scan, StateResult

_ID_PREFIX: Final = "0000"
"""An id consists of this prefix, a 12-digit hex sequence number, and 16 random hex digits."""
_KEY_SEQUENCE_NUMBER: Final = re.compile(rf".*/{_ID_PREFIX}([0-9a-f]{{12}})[0-9a-f]{{16}}")
_GETS_MAX: Final = 500
"""More keys than this are read with a scan."""


@dataclass(frozen=True, slots=True)
class Lookup:
    """The rows that a transaction read, which include those of all requested names."""

    rows: list[StateResult]
    next_number: int

    def new_key(self, prefix: str) -> str:
        """Generate the key for a new item."""
        return f"{prefix}{_ID_PREFIX}{self.next_number:012x}{token_hex(8)}"


async def look_up(
    tx: AsyncTransaction,
    agent_id: str,
    prefixes: Sequence[str],
    find_keys: Callable[[], Awaitable[Collection[str]]],
) -> Lookup:
    """Read the keys that `find_keys` returns. New items get keys with one of the prefixes."""
    # This read comes first, so the keys are at least as new as the transaction's snapshot.
    ends = [Scan(agent_id, prefix + _ID_PREFIX, limit=1, reverse=True) for prefix in prefixes]
    last_ids = [
        _KEY_SEQUENCE_NUMBER.fullmatch(row.key) for end in await tx.read(*ends) for row in end
    ]
    next_number = 1 + max((int(match[1], 16) for match in last_ids if match), default=0)
    keys = await find_keys()
    if len(keys) > _GETS_MAX:
        scans = await tx.read(*(Scan(agent_id, prefix) for prefix in prefixes))
        return Lookup([row for rows in scans for row in rows], next_number)
    rows = await tx.read(*(Get(agent_id, key) for key in sorted(keys))) if keys else []
    return Lookup([row for row in rows if row.exists], next_number)
