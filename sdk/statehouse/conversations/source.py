"""The reads that decoders make. Data that is gone yields a placeholder instead of an error."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from statehouse.conversations.clients import Client, each, resolved
from statehouse.conversations.model import Placeholder
from statehouse.errors import InvalidRequestError, TooLargeError, TrimmedError
from statehouse.models.events import ErasureChange, RemovalChange, ReplayEvent
from statehouse.models.history import KeyVersion
from statehouse.models.state import Get, Scan, StateResult

_QUERIES_MAX: Final = 1000
_VERSIONS_MAX: Final = 100

Rows = list[StateResult]


@dataclass(frozen=True, slots=True)
class Source:
    """One agent as of one commit. A decoder makes all its reads through this.

    Attributes:
        client: The blocking or asyncio client. The methods hide the difference.
        agent_id: The agent.
        commit_ts: The commit that queries read at, unless they name another.
    """

    client: Client
    agent_id: str
    commit_ts: int

    def key(self, key: str, at: int | None = None) -> Get:
        """Build a query for a key."""
        return Get(self.agent_id, key, at=self.commit_ts if at is None else at)

    def prefix(self, prefix: str, at: int | None = None, **page: Any) -> Scan:
        """Build a query for a range."""
        return Scan(self.agent_id, prefix, at=self.commit_ts if at is None else at, **page)

    async def read(self, *queries: Get | Scan) -> list[Any]:
        """Run queries. Raises TrimmedError if any of them reads trimmed data."""
        return await self._read(queries)

    async def _read(self, queries: Sequence[Get | Scan], **options: Any) -> list[Any]:
        return await resolved(self.client.read(*queries, **options))

    async def get(self, queries: Sequence[Get]) -> list[StateResult | Placeholder]:
        """Read keys. A key that was erased or trimmed yields a placeholder."""
        results = await self._read_each(queries)
        # An erasure also deletes the key, and only the version before that is flagged.
        deleted_indexes = [
            index
            for index, row in enumerate(results)
            if isinstance(row, StateResult)
            and not (row.exists or _loss_placeholder(row))
            and row.commit_ts > 1
        ]
        previous_queries = [
            self.key(queries[index].key, results[index].commit_ts - 1) for index in deleted_indexes
        ]
        for index, row in zip(
            deleted_indexes, await self._read_each(previous_queries), strict=True
        ):
            if isinstance(row, StateResult) and row.erased:
                results[index] = row
        return list(map(_or_placeholder, results))

    async def versions(self, queries: Sequence[Get]) -> list[StateResult | Placeholder]:
        """Like `get`, but a deleted key stays deleted even if its value was erased later."""
        return list(map(_or_placeholder, await self._read_each(queries)))

    async def has_or_had(self, key: str) -> bool:
        """Return whether a key has a value, or lost it to an erasure."""
        (row,) = await self.read(self.key(key))
        return bool(row.exists or await self.erased([row]))

    async def erased(self, rows: Rows) -> Rows:
        """Return the rows that would have a value if it had not been erased."""
        erasures = set()
        for commit_ts in {row.commit_ts for row in rows if row.commit_ts and not row.exists}:
            events = await replace(self, commit_ts=commit_ts).events("", commit_ts)
            kinds = {type(item.system_change) for event in events for item in event.operations}
            if ErasureChange in kinds and RemovalChange not in kinds:
                erasures.add(commit_ts)
        return [row for row in rows if row.erased or (row.commit_ts in erasures and not row.exists)]

    async def records(self, queries: Sequence[Get]) -> Rows:
        """Read keys, and leave out those that were trimmed."""
        return [row for row in await self._read_each(queries) if isinstance(row, StateResult)]

    async def keys(self, prefix: str) -> list[str]:
        """List the keys with a prefix."""
        (rows,) = await self._read([self.prefix(prefix)], preview_bytes=0)
        return [row.key for row in rows]

    async def scan(self, queries: Sequence[Scan]) -> list[Rows | Placeholder]:
        """Read ranges. A range that was trimmed yields a placeholder."""
        return await self._read_each(queries)

    async def _read_each(self, queries: Sequence[Get | Scan]) -> list[Any]:
        if len(queries) <= _QUERIES_MAX:
            try:
                return await self.read(*queries)
            except (TrimmedError, InvalidRequestError, TooLargeError) as error:
                # The keys come from stored data, so malformed data can make a query invalid.
                if len(queries) == 1:
                    is_trimmed = isinstance(error, TrimmedError)
                    return [Placeholder.of("trimmed" if is_trimmed else "malformed")]
        middle = len(queries) // 2
        return await self._read_each(queries[:middle]) + await self._read_each(queries[middle:])

    async def earlier_versions(self, row: StateResult) -> list[KeyVersion]:
        """Read the latest versions of a key before this one, oldest first."""
        versions = self.client.history(
            self.agent_id,
            row.key,
            end_ts=row.commit_ts - 1,
            reverse=True,
            limit=_VERSIONS_MAX,
        )
        return [version async for version in each(versions)][::-1]

    async def events(self, prefix: str, since: int | None) -> list[ReplayEvent]:
        """Read the commits that wrote a range of keys, without their values."""
        try:
            events = self.client.replay(
                self.agent_id,
                since,
                self.commit_ts,
                prefix=prefix,
                preview_bytes=0,
            )
            return [event async for event in each(events)]
        except TrimmedError:
            if since is None:
                raise
        return [event for event in await self.events(prefix, None) if event.commit_ts >= since]


def _or_placeholder(row: StateResult | Placeholder) -> StateResult | Placeholder:
    return row if isinstance(row, Placeholder) else _loss_placeholder(row) or row


def _loss_placeholder(row: StateResult) -> Placeholder | None:
    if row.erased or row.trimmed:
        return Placeholder.of("erased" if row.erased else "trimmed")
    return None
