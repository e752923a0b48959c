"""The reads that decoders make. Data that is gone yields a placeholder instead of an error."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from statehouse.conversations.model import Placeholder
from statehouse.errors import InvalidRequestError, TooLargeError, TrimmedError
from statehouse.models.events import ErasureChange, RemovalChange, ReplayEvent
from statehouse.models.history import KeyVersion
from statehouse.models.state import Get, Scan, StateResult

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

QUERIES_MAX: Final = 1000
"""The most queries that one request may have."""

_VERSIONS_MAX: Final = 100

Rows = list[StateResult]


@dataclass(frozen=True, slots=True)
class Source:
    """One agent as of one commit. A decoder makes all its reads through this.

    Attributes:
        client: The asyncio client. If the caller has a blocking one, this is a view of it with
            the same interface as the asyncio client.
        agent_id: The agent.
        commit_ts: The commit that queries read at, unless they name another.
    """

    client: AsyncStatehouse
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
        return await self.client.read(*queries, **options)

    async def get(self, queries: Sequence[Get], **options: Any) -> list[StateResult | Placeholder]:
        """Read keys with the options of `read`. An erased or trimmed key yields a placeholder."""
        results = await self._read_each(queries, **options)
        # An erasure also deletes the key, and only the version before the deletion is flagged as
        # erased. So for each key that looks deleted, read that version too.
        previous_versions: dict[int, Get] = {}
        for index, row in enumerate(results):
            if _looks_deleted(row):
                previous_versions[index] = self.key(queries[index].key, at=row.commit_ts - 1)
        previous_rows = await self._read_each(list(previous_versions.values()))
        for index, previous in zip(previous_versions, previous_rows, strict=True):
            if isinstance(previous, StateResult) and previous.erased:
                results[index] = previous
        return [_or_placeholder(row) for row in results]

    async def versions(self, queries: Sequence[Get]) -> list[StateResult | Placeholder]:
        """Read keys like `get`, but a deleted key stays deleted even if it was erased later."""
        return [_or_placeholder(row) for row in await self._read_each(queries)]

    async def has_or_had(self, key: str) -> bool:
        """Return whether a key has a value, or lost it to an erasure."""
        (row,) = await self.read(self.key(key))
        return bool(row.exists or await self.erased([row]))

    async def erased(self, rows: Rows) -> Rows:
        """Return the rows that would have a value if it had not been erased.

        A row is either flagged as erased, or was deleted by the commit of an erasure.
        """
        deleting_commits = {row.commit_ts for row in rows if row.commit_ts and not row.exists}
        erasing_commits = set()
        for commit_ts in deleting_commits:
            if await self._is_erasure(commit_ts):
                erasing_commits.add(commit_ts)
        erased_rows = []
        for row in rows:
            was_deleted_by_erasure = not row.exists and row.commit_ts in erasing_commits
            if row.erased or was_deleted_by_erasure:
                erased_rows.append(row)
        return erased_rows

    async def _is_erasure(self, commit_ts: int) -> bool:
        """Return whether a commit erased values, and did not remove the agent as a whole."""
        changes = set()
        for event in await replace(self, commit_ts=commit_ts).events(prefix="", since=commit_ts):
            for operation in event.operations:
                changes.add(type(operation.system_change))
        return ErasureChange in changes and RemovalChange not in changes

    async def records(self, queries: Sequence[Get]) -> Rows:
        """Read keys, and leave out those that were trimmed."""
        return [row for row in await self._read_each(queries) if isinstance(row, StateResult)]

    async def keys(self, prefix: str, **page: Any) -> list[str]:
        """List the keys with a prefix. `page` has the `limit`, `after` and `reverse` of a scan."""
        (rows,) = await self._read([self.prefix(prefix, **page)], preview_bytes=0)
        return [row.key for row in rows]

    async def scan(self, queries: Sequence[Scan], **options: Any) -> list[Rows | Placeholder]:
        """Read ranges with the options of `read`. A range that was trimmed yields a placeholder."""
        return await self._read_each(queries, **options)

    async def _read_each(self, queries: Sequence[Get | Scan], **options: Any) -> list[Any]:
        """Run any number of queries, with a placeholder as the result of each that fails.

        One bad query fails its whole request, so halve a failed request until it is alone.
        """
        if not queries:
            return []
        if len(queries) <= QUERIES_MAX:
            try:
                return await self._read(queries, **options)
            except TrimmedError:
                if len(queries) == 1:
                    return [Placeholder.of("trimmed")]
            except (InvalidRequestError, TooLargeError):
                # The keys come from stored data, so malformed data can make a query invalid.
                if len(queries) == 1:
                    return [Placeholder.of("malformed")]
        middle = len(queries) // 2
        first_half = await self._read_each(queries[:middle], **options)
        return first_half + await self._read_each(queries[middle:], **options)

    async def versions_up_to(self, row: StateResult) -> list[KeyVersion]:
        """Read the latest versions of a key up to this one, oldest first."""
        versions = self.client.history(
            self.agent_id,
            row.key,
            end_ts=row.commit_ts,
            reverse=True,
            limit=_VERSIONS_MAX + 1,
        )
        newest_first = [version async for version in versions]
        return list(reversed(newest_first))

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
            return [event async for event in events]
        except TrimmedError:
            if since is None:
                raise
        # Retention has passed `since`. Without a start, a replay returns whatever remains.
        remaining = await self.events(prefix, since=None)
        return [event for event in remaining if event.commit_ts >= since]


def _looks_deleted(row: StateResult | Placeholder) -> bool:
    """Return whether a key lost its value in a commit, with no sign of erasure or retention."""
    if isinstance(row, Placeholder) or row.exists or row.erased or row.trimmed:
        return False
    # A key that was never written has commit 0, and there is no version before commit 1.
    return row.commit_ts > 1


def _or_placeholder(row: StateResult | Placeholder) -> StateResult | Placeholder:
    """Return a row, or a placeholder if its value was erased or trimmed."""
    if isinstance(row, Placeholder):
        return row
    if row.erased:
        return Placeholder.of("erased")
    if row.trimmed:
        return Placeholder.of("trimmed")
    return row
