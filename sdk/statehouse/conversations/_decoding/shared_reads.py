"""Decodes several threads in step, so that one request carries the next read of each.

A decoder makes its reads one after the other, and each is small. `read_together` runs every
decoder up to its next read, sends those as one request, and resumes each with its own results. It
uses no task, so it serves the blocking client too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from statehouse.conversations._decoding.source import QUERIES_MAX, Source
from statehouse.errors import (
    InvalidRequestError,
    PermissionDeniedError,
    TooLargeError,
    TrimmedError,
)
from statehouse.models.state import Get, Scan

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


class _HasAgent(Protocol):
    @property
    def agent_id(self) -> str: ...


Content = TypeVar("Content")
AnyThread = TypeVar("AnyThread", bound=_HasAgent)


async def read_together(
    client: AsyncStatehouse,
    threads: Sequence[AnyThread],
    read: Callable[[Source, AnyThread], Coroutine[Any, Any, Content]],
    at: int | None = None,
) -> list[Content]:
    """Return what `read` returns for each thread, all at one commit: by default the latest."""
    if not threads:
        return []
    commit_ts = (await client.head()).commit_ts if at is None else at
    readers = [
        _Reader(read(_SharingSource(client, thread.agent_id, commit_ts), thread))
        for thread in threads
    ]
    try:
        waiting = readers
        while waiting:
            for reader in waiting:
                await reader
            waiting = [reader for reader in waiting if reader.next_read]
            for group in _groups([reader.next_read for reader in waiting if reader.next_read]):
                await _send(client, group)
    finally:
        for reader in readers:
            reader.coroutine.close()
    return [reader.content for reader in readers]


@dataclass(slots=True)
class _Read:
    """The queries that a decoder waits for. Without `results`, it must send them by itself."""

    queries: Sequence[Get | Scan]
    options: dict[str, Any]
    results: list[Any] | None = None

    def __await__(self) -> Generator[_Read, None, None]:
        yield self


class _SharingSource(Source):
    """A source that leaves its reads to `read_together`."""

    __slots__ = ()

    async def _read(self, queries: Sequence[Get | Scan], **options: Any) -> list[Any]:
        await (read := _Read(queries, options))
        if read.results is None:
            return await self.client.read(*queries, **options)
        return read.results


class _Reader(Generic[Content]):
    """One thread's coroutine. Awaiting this runs it up to its next shared read, or to its end."""

    content: Content

    def __init__(self, coroutine: Coroutine[Any, Any, Content]) -> None:
        self.coroutine = coroutine
        self.next_read: _Read | None = None

    def __await__(self) -> Generator[Any, Any, None]:
        try:
            awaited = self.coroutine.send(None)
            # Any other call of an asyncio client waits for the event loop, and may be canceled.
            while not isinstance(awaited, _Read):
                try:
                    reply = yield awaited
                except BaseException as error:
                    awaited = self.coroutine.throw(error)
                else:
                    awaited = self.coroutine.send(reply)
            self.next_read = awaited
        except StopIteration as end:
            self.next_read, self.content = None, end.value


def _groups(reads: list[_Read]) -> Iterator[list[_Read]]:
    """Yield the reads that can share a request."""
    by_options = defaultdict[tuple[Any, ...], list[_Read]](list)
    for read in reads:
        by_options[tuple(read.options.items())].append(read)
    for similar in by_options.values():
        group, query_count = list[_Read](), 0
        for read in similar:
            if group and query_count + len(read.queries) > QUERIES_MAX:
                yield group
                group, query_count = [], 0
            group.append(read)
            query_count += len(read.queries)
        yield group


async def _send(client: AsyncStatehouse, reads: list[_Read]) -> None:
    """Fill in the results of reads that share a request."""
    if len(reads) == 1:
        return
    queries = [query for read in reads for query in read.queries]
    try:
        results = iter(await client.read(*queries, **reads[0].options))
    except (InvalidRequestError, PermissionDeniedError, TooLargeError, TrimmedError):
        return  # One bad query fails them all. Sent singly, only its own decoder gets the error.
    for read in reads:
        read.results = list(islice(results, len(read.queries)))
