"""Finds the keys that hold a named item, without a scan and without the name in any key.

The index lives only in this process: one scan builds it, and the agent's events keep it current. It
is only a hint: the transaction reads the keys that it returns.

A transaction also has to conflict with one that creates the same name. A new key therefore sorts
after all existing ones, and every transaction reads the end of that range. The rest of the id is
random, so that forks can be merged.
"""

import re
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from secrets import token_hex
from typing import Any, Final

from statehouse import AsyncStatehouse, AsyncTransaction, Get, ReplayEvent, Scan, StateResult
from statehouse.errors import TrimmedError

_ID_PREFIX: Final = "0000"
"""An id consists of this prefix, a 12-digit hex sequence number, and 16 random hex digits."""
_KEY_SEQUENCE_NUMBER: Final = re.compile(rf".*/{_ID_PREFIX}([0-9a-f]{{12}})[0-9a-f]{{16}}")
_GETS_MAX: Final = 500
"""More keys than this are read with a scan."""
_CATCH_UP_EVENTS_MAX: Final = 1000
"""An index that lags by this many events is rebuilt."""


@dataclass(frozen=True, slots=True)
class Lookup:
    """The rows that a transaction read, which include those of all requested names."""

    rows: list[StateResult]
    next_number: int

    def new_key(self, prefix: str) -> str:
        """Generate the key for a new item."""
        return f"{prefix}{_ID_PREFIX}{self.next_number:012x}{token_hex(8)}"


class NameIndex:
    """Maps names to the keys of one agent. Calls must not overlap.

    Args:
        client: The client to use.
        agent_id: The agent.
        name_of: The name in a row or an operation; falsy if it has none.
        scanned: The prefixes of all keys that may hold an item.
        created: The prefixes of new keys.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        agent_id: str,
        name_of: Callable[[Any], Hashable],
        scanned: Sequence[str],
        created: Sequence[str],
    ) -> None:
        self._client = client
        self._agent_id = agent_id
        self._name_of = name_of
        self._scanned_prefixes = tuple(scanned)
        self._scans = [Scan(agent_id, prefix) for prefix in scanned]
        self._last_key_scans = [
            Scan(agent_id, key + _ID_PREFIX, limit=1, reverse=True) for key in created
        ]
        self._names: dict[str, Hashable] = {}
        self._last_event: ReplayEvent | None = None

    async def read(self, tx: AsyncTransaction, matches: Callable[[Any], bool]) -> Lookup:
        """Read the items whose names match, in a transaction."""
        # This read comes first, so the index is at least as new as the transaction's snapshot.
        last_ids = [
            _KEY_SEQUENCE_NUMBER.fullmatch(row.key)
            for rows in await tx.read(*self._last_key_scans)
            for row in rows
        ]
        next_number = 1 + max((int(match[1], 16) for match in last_ids if match), default=0)
        if not await self._catch_up():
            await self._rebuild()
        keys = [key for key, name in self._names.items() if matches(name)]
        if len(keys) > _GETS_MAX:
            rows = [row for rows in await tx.read(*self._scans) for row in rows]
        else:
            rows = await tx.read(*(Get(self._agent_id, key) for key in keys)) if keys else []
        return Lookup([row for row in rows if row.exists], next_number)

    async def _catch_up(self) -> bool:
        """Apply the events since the last call. Return False if a rebuild is needed."""
        last_event, events = self._last_event, []
        if last_event is None:
            return False
        with suppress(TrimmedError):
            replay = self._client.replay(
                self._agent_id, last_event.commit_ts, limit=_CATCH_UP_EVENTS_MAX
            )
            events = [event async for event in replay]
        # The known event is missing if the cluster was restored from a backup.
        if not 0 < len(events) < _CATCH_UP_EVENTS_MAX or events[0].txn_id != last_event.txn_id:
            return False
        operations = [operation for event in events[1:] for operation in event.operations]
        # A system record, such as an erasure or a removal, changes keys without listing them.
        if any(
            item.system_change is not None or item.erased or item.trimmed for item in operations
        ):
            return False
        self._apply(operations)
        self._last_event = events[-1]
        return True

    async def _rebuild(self) -> None:
        # The event is read first: applying later ones again is harmless.
        events = [event async for event in self._client.replay(self._agent_id, last=1)]
        scans = await self._client.read(*self._scans)
        self._names.clear()
        self._apply(row for rows in scans for row in rows)
        self._last_event = events[-1] if events else None

    def _apply(self, versions: Iterable[Any]) -> None:
        for version in versions:
            if version.key.startswith(self._scanned_prefixes) and (name := self._name_of(version)):
                self._names[version.key] = name
            else:
                self._names.pop(version.key, None)
