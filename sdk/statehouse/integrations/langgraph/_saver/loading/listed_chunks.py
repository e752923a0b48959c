"""Reads each chunk of a listing once, although consecutive checkpoints share most of theirs.

The node still lists the chunks of every checkpoint, without their values. So the cluster decides
what exists and who may read it, and a value in memory stands in only for the very same version.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from statehouse import AsyncStatehouse, Get
from statehouse._toolkit.batching import batches, query_bytes
from statehouse.integrations.langgraph._format.layout import Serialized
from statehouse.integrations.langgraph._saver import cached_rows, message_lists
from statehouse.integrations.langgraph._saver.cached_rows import Row
from statehouse.integrations.langgraph._saver.records import Codec

_NEW_CHUNKS_MAX: Final = 100
"""The limit per read. A chunk has at most a megabyte."""


class Listed(NamedTuple):
    """The chunks that an agent had at a checkpoint's commit. Their values may be omitted."""

    thread: str
    at: int
    rows: list[Any]


class _Version(NamedTuple):
    thread: str
    key: str
    commit_ts: int


class SharedChunks:
    """The chunks and the messages of the last checkpoint that a listing has read."""

    def __init__(self) -> None:
        self._rows: dict[_Version, Row] = {}
        self._messages: dict[str, message_lists.Known] = {}
        self.batch_size = _NEW_CHUNKS_MAX // 4
        """How many checkpoints the next read will probably fit. Any others are listed in vain."""

    def __bool__(self) -> bool:
        return bool(self._rows)

    async def read(self, client: AsyncStatehouse, listings: Sequence[Listed]) -> list[list[Row]]:
        """Return the chunks of the first checkpoints: at least one, and all that fit a read."""
        missing: dict[_Version, Get] = {}
        wanted: list[list[_Version]] = []
        for thread, at, rows in listings:
            versions = [_Version(thread, row.key, row.commit_ts) for row in rows]
            new = [item for item in versions if item not in self._rows and item not in missing]
            if wanted and len(missing) + len(new) > _NEW_CHUNKS_MAX:
                break
            missing |= {version: Get(thread, version.key, at=at) for version in new}
            wanted.append(versions)
        fitting_count = len(wanted) * _NEW_CHUNKS_MAX // max(len(missing), 1)
        self.batch_size = max(1, min(fitting_count, _NEW_CHUNKS_MAX))
        known = self._rows | await _read_versions(client, missing)
        self._rows = {version: known[version] for version in wanted[-1] if version in known}
        return [[known[version] for version in each if version in known] for each in wanted]

    def loads(self, codec: Codec, channel: str, value: Serialized) -> Any:
        """Like `Codec.loads`, but faster for the messages that the channel had last time."""
        known = self._messages.get(channel, {})
        loaded, self._messages[channel] = message_lists.loads(codec, *value, known)
        return loaded


async def _read_versions(
    client: AsyncStatehouse, queries: dict[_Version, Get]
) -> dict[_Version, Row]:
    """Leave out a version that is gone since it was listed, as a later listing would."""
    rows: dict[_Version, Row] = {}
    for batch in batches(queries, lambda version: query_bytes(queries[version])):
        results = await cached_rows.read_rows(client, *(queries[version] for version in batch))
        rows |= {
            version: row
            for version, row in zip(batch, results, strict=True)
            if row.exists and row.commit_ts == version.commit_ts
        }
    return rows
