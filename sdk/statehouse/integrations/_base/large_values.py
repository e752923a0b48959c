"""Writes and reads values of up to 64 MiB for the integrations. See `_values.parts` for the keys.

Parts are committed first, and the transaction that writes the reference requires them unchanged, so
a value becomes visible atomically. Afterwards `sweep` deletes the parts that nothing refers to. It
decides from the stored keys alone, so it also removes what a crashed writer left.

The owner of an upload is the key whose value it holds. A marker key next to the parts names it.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from secrets import token_hex
from typing import Any, Final, NamedTuple, TypeVar

from statehouse import (
    AsyncStatehouse,
    AsyncTransaction,
    ConflictError,
    Embedded,
    Embedding,
    Get,
    OutcomeUnknownError,
    Preview,
    Scan,
    StatehouseError,
    StateResult,
    TooLargeError,
    UnavailableError,
)
from statehouse._values import parts
from statehouse._values.parts import OWNER, PARTS, REFERENCE, is_reference
from statehouse.integrations._base.batching import BYTES_MAX, batches, to_bytes
from statehouse.limits import TTL_US_MAX

Result = TypeVar("Result")

LARGE_VALUE_BYTES_MAX: Final = 64 * 1024 * 1024

# A value is limited to 1 MiB. Three parts of this size and their keys fit in one transaction.
PART_BYTES_MAX: Final = 960_000
UPLOAD_BATCH_BYTES_MAX: Final = 2_900_000
PARTS_PER_READ_MAX: Final = 32

UPLOAD_TIME_MAX: Final = timedelta(minutes=10)
"""Parts outlive the TTL of their value by this much, and count as abandoned after it."""

_INLINE_BYTES_MIN: Final = 128
"""A reference would save nothing on a shorter value."""

_logger = logging.getLogger("statehouse")


class _Part(NamedTuple):
    agent_id: str
    owner: str
    prefix: str
    key: str
    data: bytes
    ttl: timedelta | None


class ValueWriter:
    """Writes values of any size in one transaction. Get one from `transact`.

    Attributes:
        tx: The transaction, for reads, deletes and small bookkeeping writes.
        uploaded: The key prefixes of the values that this writer stored in parts.
        agents_to_sweep: The agents that may have unreferenced parts once the transaction has ended.
    """

    def __init__(self, client: AsyncStatehouse, tx: AsyncTransaction) -> None:
        self.tx = tx
        self.uploaded: set[str] = set()
        self.agents_to_sweep: set[str] = set()
        self._client = client
        self._parts: list[_Part] = []
        self._remaining_bytes = BYTES_MAX

    def put(
        self,
        agent_id: str,
        key: str,
        value: Any,
        *,
        header: Mapping[str, Any] | None = None,
        ttl: timedelta | None = None,
        if_unchanged_since: int | None = None,
        embedding: Embedding | None = None,
    ) -> None:
        """Buffer a write. Call `release` with the row that it replaces.

        Args:
            agent_id: The agent.
            key: The key.
            value: Plain JSON or bytes.
            header: Small fields to copy into the reference, so that they are readable without the
                parts.
            ttl: When the value expires.
            if_unchanged_since: The commit_ts after which the key must not have changed.
            embedding: The value's vectors. Those of a large value are stored with its reference.

        Raises:
            TooLargeError: The value exceeds 64 MiB.
        """
        data = to_bytes(value)
        vector_bytes = len(embedding.data) if embedding else 0
        self._remaining_bytes -= vector_bytes
        inline_bytes = max(min(self._remaining_bytes, PART_BYTES_MAX), _INLINE_BYTES_MIN)
        if len(data) > inline_bytes or is_reference(value):
            token, count = self._split(agent_id, key, data, ttl)
            value = {REFERENCE: [token, count, not isinstance(value, bytes)], **(header or {})}
            data = to_bytes(value)
        self._remaining_bytes -= len(agent_id) + len(key) + len(data)
        self.tx.write(
            agent_id,
            key,
            Embedded(value, embedding),
            ttl=ttl,
            if_unchanged_since=if_unchanged_since,
        )

    def release(self, agent_id: str, rows: Iterable[StateResult]) -> None:
        """Schedule a sweep if any of these replaced or deleted rows is a large value."""
        if any(is_reference(row.value) or _is_reference_preview(row.value) for row in rows):
            self.agents_to_sweep.add(agent_id)

    async def release_keys(self, addresses: Iterable[tuple[str, str]]) -> None:
        """Like `release`, for (agent id, key) pairs that the transaction has not read."""
        queries = [Get(*address) for address in addresses]
        if queries:
            # Outside the transaction, so that blind writes do not conflict.
            rows = await self._client.read(*queries, preview_bytes=_INLINE_BYTES_MIN)
            for query, row in zip(queries, rows, strict=True):
                self.release(query.agent_id, [row])

    async def append(self, agent_id: str, prefix: str, values: Sequence[Any]) -> None:
        """Append values after the last key with the prefix.

        Normally the server assigns the keys (`tx.append`), so concurrent writers do not conflict.
        The client assigns them in two cases: a large value's parts need its key in advance, or
        the last key is numbered above the current commit_ts, as after loading another cluster's
        dump.
        """
        last_key_options: dict[str, Any] = {"limit": 1, "reverse": True}
        last = await self._client.scan_prefix(agent_id, prefix, preview_bytes=0, **last_key_options)
        is_ahead = last and _position(prefix, last[0].key) > last[0].served_at
        sizes = [len(to_bytes(value)) for value in values]
        is_large = sum(sizes) > self._remaining_bytes or max(sizes, default=0) > PART_BYTES_MAX
        if not (is_ahead or is_large or any(map(is_reference, values))):
            self._remaining_bytes -= sum(sizes)
            for value in values:
                self.tx.append(agent_id, prefix, value)
            return
        # Read again in the transaction, so that concurrent writers conflict.
        keys = [row.key for row in last] + await self.tx.list_keys(
            agent_id, prefix=prefix, **last_key_options
        )
        current_commit_ts = (
            await self._client.get_state(agent_id, prefix, preview_bytes=0)
        ).served_at
        position = max([current_commit_ts, *(_position(prefix, key) for key in keys)]) + 1
        for index, value in enumerate(values):
            self.put(agent_id, f"{prefix}{position:016}-{index:04}", value)

    def _split(
        self, agent_id: str, key: str, data: bytes, ttl: timedelta | None
    ) -> tuple[str, int]:
        """Queue the parts of a value, and return their token and count."""
        if len(data) > LARGE_VALUE_BYTES_MAX:
            raise TooLargeError.for_limit(
                "large_value_bytes_max",
                LARGE_VALUE_BYTES_MAX,
                len(data),
                f"a value of agent {agent_id!r} has {len(data)} bytes",
                "it was not written. Store it in an object store, and its address here",
            )
        if ttl is not None:
            ttl = min(ttl + UPLOAD_TIME_MAX, timedelta(microseconds=TTL_US_MAX))
        token, starts = token_hex(16), range(0, len(data), PART_BYTES_MAX)
        prefix = parts.parts_of_token(key, token)
        for number, start in enumerate(starts):
            part = data[start : start + PART_BYTES_MAX]
            self._parts.append(_Part(agent_id, key, prefix, f"{prefix}{number:05}", part, ttl))
        return token, len(starts)

    async def upload(self, actor: str) -> None:
        """Commit the queued parts, and make the transaction depend on them."""
        for batch in batches(
            self._parts, _part_bytes, operations=2, bytes_max=UPLOAD_BATCH_BYTES_MAX
        ):
            tx = self._client.begin_transaction(actor=actor, reason="parts of a large value")
            # Every commit rewrites the `owner` key, in case a sweep has deleted the earlier parts.
            for part in {part.prefix: part for part in batch}.values():
                tx.write(part.agent_id, part.prefix + OWNER, part.owner, ttl=part.ttl)
                self.uploaded.add(part.prefix)
                self.agents_to_sweep.add(part.agent_id)
            for part in batch:
                tx.write(part.agent_id, part.key, part.data, ttl=part.ttl)
            commit_ts = await tx.commit()
            for part in batch:
                self.tx.require(part.agent_id, part.key, unchanged_since=commit_ts)


async def transact(
    client: AsyncStatehouse,
    change: Callable[[ValueWriter], Awaitable[Result]],
    *,
    actor: str,
    **options: Any,
) -> Result:
    """Like `client.transact`, but `change` takes a `ValueWriter`."""
    writers: list[ValueWriter] = []

    async def attempt(tx: AsyncTransaction) -> Result:
        writers.append(writer := ValueWriter(client, tx))
        result = await change(writer)
        await writer.upload(actor)
        return result

    try:
        result = await client.transact(attempt, actor=actor, **options)
    except (OutcomeUnknownError, UnavailableError):
        raise  # The commit may still need its parts, and a sweep would wait for another timeout.
    except StatehouseError:
        await _sweep_after(client, writers, actor)
        raise
    await _sweep_after(client, writers, actor)
    return result


async def _sweep_after(client: AsyncStatehouse, writers: list[ValueWriter], actor: str) -> None:
    uploaded = {prefix for writer in writers for prefix in writer.uploaded}
    for agent_id in sorted({agent for writer in writers for agent in writer.agents_to_sweep}):
        try:
            await sweep(client, agent_id, actor, uploaded)
        except StatehouseError as error:
            # Raising would make the caller repeat a write that has committed.
            _logger.warning(
                "could not delete unused parts of large values in agent %r: %s; the next write of"
                " a large value deletes them",
                agent_id,
                error,
            )


async def sweep(
    client: AsyncStatehouse, agent_id: str, actor: str, finished: Collection[str] = ()
) -> None:
    """Delete the parts that their key does not refer to, except those of uploads in progress.

    Deleting an upload in progress would be safe too: its transaction conflicts and starts again.

    Args:
        client: The client to use.
        agent_id: The agent.
        actor: Stored with each commit.
        finished: The key prefixes of uploads whose transactions are known to have ended.
    """
    keys = await client.list_keys(agent_id, prefix=PARTS)
    now: Any = (await client.head()).committed_at
    for batch in batches((key for key in keys if key.endswith(OWNER)), len):
        markers = await client.get_many(agent_id, batch)
        existing_markers: list[Any] = [marker for marker in markers.values() if marker.exists]
        owners = await client.get_many(agent_id, {marker.value for marker in existing_markers})
        for marker in existing_markers:
            prefix, owner = parts.upload_of(marker.key), owners[marker.value]
            if parts.refers_to(owner, prefix):
                continue
            is_abandoned = now - marker.committed_at > UPLOAD_TIME_MAX
            if prefix in finished or owner.commit_ts > marker.commit_ts or is_abandoned:
                # On a conflict another sweep was faster, or the key was written again.
                with suppress(ConflictError):
                    await _delete_upload(client, agent_id, marker, owner, actor)


async def _delete_upload(
    client: AsyncStatehouse, agent_id: str, marker: Any, owner: Any, actor: str
) -> None:
    at = marker.served_at
    tx = client.begin_transaction(actor=actor, reason="unused parts of a large value")
    tx.require(agent_id, owner.key, unchanged_since=owner.served_at)
    tx.require(agent_id, marker.key, unchanged_since=at)
    for key in await client.list_keys(agent_id, prefix=parts.upload_of(marker.key), at=at):
        tx.delete(agent_id, key)
    await tx.commit()


async def load_rows(
    client: AsyncStatehouse, agent_id: str, rows: Sequence[StateResult]
) -> list[StateResult]:
    """Return the rows, with each reference replaced by its value as of the row's read.

    Raises:
        LostValueError: A part of a value was erased or deleted.
    """
    full_rows = list(rows)
    large: list[Any] = [item for item in enumerate(rows) if is_reference(item[1].value)]
    for batch in batches(
        large, lambda item: item[1].value[REFERENCE][1], bytes_max=PARTS_PER_READ_MAX
    ):
        scans = [Scan(agent_id, parts.parts_of_row(row), at=row.served_at) for _, row in batch]
        for (index, row), stored in zip(batch, await client.read(*scans), strict=True):
            full_rows[index] = replace(row, value=parts.join(agent_id, row, stored))
    return full_rows


async def load_items(
    client: AsyncStatehouse, agent_id: str, rows: Sequence[StateResult]
) -> list[Any]:
    """Return the JSON objects in rows that were written with `encoded`.

    Raises:
        LostValueError: A part of an item was erased or deleted.
    """
    return [parts.decoded(row.value) for row in await load_rows(client, agent_id, rows)]


def _is_reference_preview(value: Any) -> bool:
    """Return whether a value is the beginning of a reference that has a long header."""
    return isinstance(value, Preview) and str(value.start).startswith(f'{{"{REFERENCE}"')


def _part_bytes(part: _Part) -> int:
    return 2 * (len(part.agent_id) + len(part.key)) + len(part.owner) + len(part.data)


def _position(prefix: str, key: str) -> int:
    """Return the commit_ts in the name of an appended key, or 0 for any other key."""
    position, _, index = key.removeprefix(prefix).partition("-")
    return int(position) if position.isdecimal() and index.isdecimal() else 0
