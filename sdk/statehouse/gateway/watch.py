"""`GET watch`: commits as server-sent events.

The id of each message is a commit_ts up to which everything has been sent, so a client resumes at
any gateway by sending the last one that it received.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Final
from urllib.parse import parse_qsl

import msgspec
from starlette.types import Receive, Send

from statehouse import AsyncStatehouse, InvalidRequestError, ReplayEvent
from statehouse.gateway import encoding
from statehouse.gateway.errors import describe
from statehouse.gateway.openapi import WatchQuery
from statehouse.models import Progress

KEEP_ALIVE_S: Final = 15.0

_HEADERS: Final = (
    (b"content-type", b"text/event-stream"),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),
)

_Item = ReplayEvent | Progress


class Watches:
    """The open streams."""

    def __init__(self) -> None:
        self._senders: set[asyncio.Task[None]] = set()

    def end(self) -> None:
        """End all streams, whose clients then reconnect."""
        for task in self._senders:
            task.cancel()

    async def serve(
        self,
        client: AsyncStatehouse,
        query: bytes,
        last_id: str | None,
        receive: Receive,
        send: Send,
    ) -> Exception | None:
        """Serve one stream. Raise an error before it begins, and return one that ended it."""
        request = _parse(query, last_id)
        items = client.watch(
            request.agent_id, prefix=request.prefix, after=request.after, progress=True
        )
        async with aclosing(items):
            stream = _Stream(send, await anext(items))
            await send({"type": "http.response.start", "status": 200, "headers": _HEADERS})
            error = await self._run(stream, items, receive)
        last = b"" if error is None else _error_message(error)
        await send({"type": "http.response.body", "body": last})
        return error

    async def _run(
        self, stream: "_Stream", items: AsyncIterator[_Item], receive: Receive
    ) -> Exception | None:
        sender = asyncio.create_task(stream.send_all(items))
        tasks = sender, *map(asyncio.create_task, (stream.keep_alive(), _disconnect(receive)))
        self._senders.add(sender)
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._senders.discard(sender)
            for task in tasks:
                task.cancel()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        return outcomes[0] if isinstance(outcomes[0], Exception) else None


class _Stream:
    def __init__(self, send: Send, first: _Item) -> None:
        self._send, self._first = send, first
        self._sent_through = 0
        self._sent_s = time.monotonic()
        self._lock = asyncio.Lock()
        """Keeps the ids in order while a slow client holds up a write."""

    async def send_all(self, items: AsyncIterator[_Item]) -> None:
        await self._add(self._first)
        if isinstance(self._first, Progress):
            await self._write()  # A client that receives nothing else resumes here.
        async for item in items:
            await self._add(item)

    async def keep_alive(self) -> None:
        while True:
            await asyncio.sleep(self._sent_s + KEEP_ALIVE_S - time.monotonic())
            if time.monotonic() >= self._sent_s + KEEP_ALIVE_S:
                await self._write()

    async def _add(self, item: _Item) -> None:
        if isinstance(item, ReplayEvent):
            data = encoding.encode(item.to_dict())
            await self._write(b"id: %d\ndata: %b\n\n" % (item.commit_ts, data))
        self._sent_through = item.commit_ts

    async def _write(self, message: bytes = b"") -> None:
        """Send a message, or by default only the position."""
        async with self._lock:
            body = message or b"id: %d\n\n" % self._sent_through
            await self._send({"type": "http.response.body", "body": body, "more_body": True})
            self._sent_s = time.monotonic()


def _parse(query: bytes, last_id: str | None) -> WatchQuery:
    try:
        fields = dict(parse_qsl(query.decode(), errors="strict"))
        if last_id:
            fields["after"] = last_id
        return msgspec.convert(fields, WatchQuery, strict=False)
    except ValueError as error:
        raise InvalidRequestError(f"invalid query or Last-Event-ID: {error!s:.300}") from None


async def _disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


def _error_message(error: Exception) -> bytes:
    return b"event: error\ndata: %b\n\n" % encoding.encode(describe(error)[1])
