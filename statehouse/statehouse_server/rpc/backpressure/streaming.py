"""Turns rows into a stream of messages of bounded size, one turn of the event loop at a time."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from typing import TypeVar

from google.protobuf.message import Message

from statehouse_server.core import limits
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.backpressure.scheduler import (
    KEEPALIVE_INTERVAL_S,
    THROTTLE_AFTER_S,
    Pacer,
)

Row = TypeVar("Row")

_ROW_OVERHEAD_BYTES = 32
_LARGE_ROWS_MAX = 4
"""A message that is full with at most this many rows has large rows: encode it in a thread."""


async def messages(
    pacer: Pacer,
    rows: Iterable[Row | Pause],
    size: Callable[[Row], int],
    build: Callable[[list[Row]], Message],
    *,
    throttle_after_s: float = THROTTLE_AFTER_S,
) -> AsyncGenerator[bytes, None]:
    """Yield encoded messages, at least one; `build` makes one from a list of rows.

    `size` returns the size of a row's variable-length fields. A message ends with the row that
    reaches CHUNK_BYTES_MAX or CHUNK_ROWS_MAX, so it exceeds them by at most one row. `rows` yields
    None to let other calls run. While it produces no rows, or the read waits to be scheduled, an
    empty keepalive is sent every half second.
    """
    read, now_s = pacer.start(throttle_after_s=throttle_after_s), pacer.now_s
    bytes_max, rows_max = limits.CHUNK_BYTES_MAX, limits.CHUNK_ROWS_MAX
    chunk: list[Row] = []
    size_bytes = 0
    is_started = False
    try:
        while not await read.resume():
            yield build([]).SerializeToString()
        keepalive_at_s = now_s() + KEEPALIVE_INTERVAL_S
        for row in rows:
            if row is not None:
                chunk.append(row)
                size_bytes += size(row) + _ROW_OVERHEAD_BYTES
            is_full = size_bytes >= bytes_max or len(chunk) >= rows_max
            time_s = now_s()
            if time_s < read.pause_at_s and not is_full:
                continue
            if is_full or time_s >= keepalive_at_s:
                message = await _encoded(build, chunk, size_bytes)
                # Drop the rows first: a client that reads slowly must not keep them in memory, too.
                chunk, size_bytes, row = [], 0, None
                read.pause()
                yield message
                is_started, keepalive_at_s = True, now_s() + KEEPALIVE_INTERVAL_S
                del message
            read.pause()
            while not await read.resume():
                yield build([]).SerializeToString()
        if chunk or not is_started:
            message = await _encoded(build, chunk, size_bytes)
            read.pause()
            yield message
    finally:
        read.pause()


async def _encoded(
    build: Callable[[list[Row]], Message], rows: list[Row], size_bytes: int
) -> bytes:
    if size_bytes < limits.CHUNK_BYTES_MAX or len(rows) > _LARGE_ROWS_MAX:
        return build(rows).SerializeToString()
    # One row may hold the blame of 100,000 fields, which take half a second to convert.
    return await asyncio.to_thread(lambda: build(rows).SerializeToString())


def limit_rows(rows: Iterable[Row | Pause], count: int) -> Iterator[Row | Pause]:
    """Yield the first `count` rows (all if 0). A None is a pause in the scan, and is passed on."""
    yielded = 0
    for row in rows:
        yield row
        yielded += row is not None
        if count and yielded == count:
            return
