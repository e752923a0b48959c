"""Reads something of every thread that matches, one thread at a time."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, TypeVar

from statehouse.conversations._decoding.source import Source
from statehouse.conversations._threads.threads import scan_threads
from statehouse.conversations.model import Thread

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

Content = TypeVar("Content")


async def read_threads(
    client: AsyncStatehouse,
    filters: Mapping[str, Any],
    read: Callable[[Source, Thread], Awaitable[Content]],
) -> AsyncGenerator[tuple[Thread, Content], None]:
    """Yield each thread that passes the filters of `find_threads`, with what `read` returns."""
    async with aclosing(scan_threads(client, **filters)) as scanned:
        async for thread, _ in scanned:
            if thread is not None:
                source = Source(client, thread.agent_id, (await client.head()).commit_ts)
                yield thread, await read(source, thread)
