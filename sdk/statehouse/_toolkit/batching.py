"""Splits large writes into transactions, coalesces concurrent reads, and encodes JSON items."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar, cast

import msgspec

from statehouse import Get, Scan
from statehouse._client.session import diversion
from statehouse.errors import UnavailableError

Item = TypeVar("Item")
Result = TypeVar("Result")
_ReadKey = tuple[asyncio.AbstractEventLoop, Hashable, object]

# A transaction is limited to 1,024 operations and 3 MiB, and a read to 1,024 keys. These limits
# leave headroom for key names and framing.
OPERATIONS_MAX: Final = 1000
BYTES_MAX: Final = 2 * 1024 * 1024

CONCURRENT_CALLS_MAX: Final = 500
"""Per event loop. A call's timeout starts once it is admitted, so a burst does not time out."""


def batches(
    items: Iterable[Item],
    size_bytes: Callable[[Item], int],
    operations: int = 1,
    bytes_max: int = BYTES_MAX,
) -> Iterator[list[Item]]:
    """Split items, in order, into as few batches as the transaction limits allow.

    Each item costs `operations` operations. An item above `bytes_max` gets its own batch.
    """
    batch: list[Item] = []
    batch_bytes = 0
    for item in items:
        item_bytes = size_bytes(item)
        is_full = (len(batch) + 1) * operations > OPERATIONS_MAX
        if batch and (is_full or batch_bytes + item_bytes > bytes_max):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(item)
        batch_bytes += item_bytes
    if batch:
        yield batch


@dataclass(slots=True)
class _SharedRead:
    task: asyncio.Task[list[Any]]
    requests: list[Any]
    waiters: int = 0


@dataclass(slots=True)
class _Admission:
    slots: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(CONCURRENT_CALLS_MAX)
    )
    calls: int = 0
    """The number of running and waiting calls."""


class ConcurrentCalls:
    """Limits an integration's concurrent asyncio calls, and coalesces their reads.

    Any number of event loops may share one instance.
    """

    def __init__(self) -> None:
        self._admissions: dict[asyncio.AbstractEventLoop, _Admission] = {}
        self._unsent_reads: dict[_ReadKey, _SharedRead] = {}

    @asynccontextmanager
    async def admitted(self) -> AsyncIterator[None]:
        """Wait until fewer than CONCURRENT_CALLS_MAX calls are in this block."""
        loop = asyncio.get_running_loop()
        admission = self._admissions.get(loop) or self._admissions.setdefault(loop, _Admission())
        admission.calls += 1
        try:
            async with admission.slots:
                yield
        finally:
            admission.calls -= 1
            if not admission.calls:
                del self._admissions[loop]

    async def read(
        self,
        key: Hashable,
        request: Item,
        read_all: Callable[[list[Item]], Awaitable[list[Result]]],
    ) -> Result:
        """Serve concurrent requests that have the same key with a single call of `read_all`.

        There is no timer. A request never joins a read that has started, so it sees every write
        that was acknowledged before it. Cancelling a caller does not affect the others.

        Args:
            key: Equal for requests that may be coalesced.
            request: This caller's request.
            read_all: Returns one result per request. It must be safe to repeat: if it fails, each
                caller repeats its own request, and so gets only its own error.
        """
        # The task reads as its first caller does, which in a rerun is in the past.
        unsent_key: _ReadKey = asyncio.get_running_loop(), key, diversion.current.get()
        shared_read = self._unsent_reads.get(unsent_key)
        if shared_read is None:
            task = asyncio.create_task(self._send(unsent_key, read_all))
            shared_read = self._unsent_reads[unsent_key] = _SharedRead(task, [])
        index = len(shared_read.requests)
        shared_read.requests.append(request)
        shared_read.waiters += 1
        try:
            return cast("Result", (await asyncio.shield(shared_read.task))[index])
        except Exception as error:
            # An outage affects every request, and repeating one would double its timeout.
            if len(shared_read.requests) == 1 or isinstance(error, UnavailableError):
                raise
        finally:
            shared_read.waiters -= 1
            if not shared_read.waiters:
                shared_read.task.cancel()
                if self._unsent_reads.get(unsent_key) is shared_read:
                    del self._unsent_reads[unsent_key]
        return (await read_all([request]))[0]

    async def _send(
        self, unsent_key: _ReadKey, read_all: Callable[[list[Any]], Awaitable[list[Any]]]
    ) -> list[Any]:
        # With an eager task factory, this starts before the first request has been added.
        await asyncio.sleep(0)
        return await read_all(self._unsent_reads.pop(unsent_key).requests)


def encoded(item: Any) -> tuple[Any, bytes]:
    """Return the value to store for an item, and the item's JSON encoding.

    NaN and lone surrogates (JavaScript can cut an emoji in half) are not valid JSON. An item that
    contains them is stored as bytes, which Python's lenient parser can read.
    """
    try:
        return item, json.dumps(item, ensure_ascii=False, allow_nan=False).encode()
    except ValueError:
        data = json.dumps(item).encode()
        return data, data


def to_bytes(value: Any) -> bytes:
    """Encode a value as JSON. Bytes are returned unchanged."""
    if isinstance(value, bytes):
        return value
    try:
        return msgspec.json.encode(value)
    except (TypeError, ValueError):  # msgspec rejects subclasses of str, and lone surrogates.
        return json.dumps(value).encode()


def query_bytes(query: Get | Scan) -> int:
    """Return the approximate size of a query in a request."""
    name = query.key if isinstance(query, Get) else query.prefix + query.after
    return len(f"{query.agent_id}{name}".encode())
