"""Reads something of every thread that matches, a few threads at a time."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final

from statehouse.conversations._decoding.shared_reads import Content, read_together
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._threads.threads import scan_threads
from statehouse.conversations.model import Thread

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

THREADS_PER_BATCH_MAX: Final = 32
"""How many threads share their requests, and are in memory at once."""


async def read_threads(
    client: AsyncStatehouse,
    filters: Mapping[str, Any],
    read: Callable[[Source, Thread], Coroutine[Any, Any, Content]],
) -> AsyncGenerator[tuple[Thread, Content], None]:
    """Yield each thread that passes the filters of `find_threads`, with what `read` returns."""
    # Batches start small, because the caller may want only the first few threads.
    batch, batch_size = list[Thread](), 2
    async with aclosing(scan_threads(client, **filters)) as scanned:
        async for thread, _ in scanned:
            batch += [thread] if thread else []
            if len(batch) == batch_size:
                for pair in zip(batch, await read_together(client, batch, read), strict=True):
                    yield pair
                batch, batch_size = [], min(2 * batch_size, THREADS_PER_BATCH_MAX)
    for pair in zip(batch, await read_together(client, batch, read), strict=True):
        yield pair
