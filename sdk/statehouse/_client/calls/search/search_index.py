"""Loads the index of a prefix once for all searches of a session, and keeps it up to date.

An index is shared from before its first page. All pages are read at one commit, so any search can
read the next one, and a search that ends early leaves its pages to the others. Later events are
applied in pages too.

Before a search uses an index that it did not start, the cluster must confirm that the history it
was built from is unchanged, and that all later events are plain writes. Otherwise, as after an
erasure or trimming, the index is replaced.

A session has one user, so an index is never shared by callers with different permissions.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar, TypeVarTuple

from statehouse_proto.v2 import history_pb2
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.algorithms.search.index import Change, Index, Schema
from statehouse._client.calls import history, reads
from statehouse._client.session.session import Session
from statehouse._client.transport import signal_safety
from statehouse._client.wire import decode, requests
from statehouse._shared.threads import in_thread
from statehouse.errors import AgentNotFoundError, StatehouseError, TrimmedError
from statehouse.models.history import Head
from statehouse.models.state import At

Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")

_log = logging.getLogger("statehouse")

_PAGE_RECORDS: Final = 250
"""A search that is cancelled loses the page that it is reading, so pages are small."""
_CATCH_UP_EVENTS_MAX: Final = 2000
"""An index that lags by this many events is rebuilt."""
_FIRST_EVENTS: Final = 4
"""Every search reads so many events itself. They are few, because each may be a large batch."""
_IMPLICIT_CHANGES: Final = frozenset(("erasure", "removal", "fork"))
"""The system records that change keys without listing them."""
_POLL_S_MIN: Final = 0.001
_POLL_S_MAX: Final = 0.05


@dataclass(frozen=True)
class Source:
    """The records that a search needs, and how they are indexed."""

    namespace: str
    agent_id: str
    prefix: str
    schema: Schema
    needs_words: bool = False
    verified: bool | Head = False

    @property
    def cache_key(self) -> Hashable:
        return self.namespace, self.agent_id, self.prefix, self.schema

    def new_index(self) -> Index:
        return Index(self.schema, self.needs_words)

    def request(self, kind: Callable[..., Any], **fields: Any) -> Any:
        return requests.build(kind, namespace=self.namespace, agent_id=self.agent_id, **fields)


@dataclass(eq=False)
class SharedIndex:
    """An index that, once it is loaded, is valid for every commit from `since` to `through`."""

    index: Index
    since: int
    through: int
    head: Head
    """Identifies the history that it was built from. A restore replaces that history."""
    after: str | None = ""
    """The key after which the scan at `through` continues, or None once it is loaded."""
    size_bytes: int = 0
    is_damaged: bool = False
    """Whether a change failed halfway, as for want of memory."""
    is_stuck: bool = False
    """Whether a user's function rejected a record that it needs, which may since be gone."""
    lock: threading.Lock = field(default_factory=threading.Lock)
    """Guards changes of the fields above. Never held across an `await`, nor on an event loop."""
    reader: object = None
    """Marks that a search is reading the next page. It only saves work: several may read it."""

    def has_reached(self, commit_ts: int) -> bool:
        """Return whether it is loaded, and has the events up to a commit."""
        return self.after is None and self.through >= commit_ts

    def use(self, work: Callable[[], Result]) -> Result:
        """Call a function under the lock."""
        with self.lock:
            if self.is_damaged:
                raise StatehouseError("another search failed to update the index; search again")
            return work()

    def change(self, work: Callable[[], None]) -> None:
        """Like `use`, for a function that changes the index. A signal does not interrupt it."""

        def run() -> None:
            try:
                work()
                self.size_bytes = self.index.size_bytes
            except BaseException:
                self.is_damaged = True
                raise

        signal_safety.call(lambda: self.use(run))


async def compute(
    session: Session, work: Callable[[*Arguments], Result], *arguments: *Arguments
) -> Result:
    """Work on an index, outside the event loop if there is one: it takes locks and calls SQLite."""
    return work(*arguments) if session.is_blocking else await in_thread(work, *arguments)


async def resolve(session: Session, source: Source, at: At | None) -> Head:
    """Return the commit at a point, or the latest one."""
    return await history.resolve(session, requests.resolve(source.namespace, source.agent_id, at))


async def current(session: Session, source: Source, head: Head, commit_ts: int) -> SharedIndex:
    """Return the session's index as of `head` or later, or else a new one as of `commit_ts`."""
    cache, key = session.search_cache, source.cache_key
    shared: SharedIndex | None = cache.shared(key)
    try:
        while shared is None or not await _bring_up_to(session, source, shared, head):
            new = SharedIndex(await compute(session, source.new_index), commit_ts, commit_ts, head)
            shared = cache.share(key, new, instead_of=shared)
            if shared is new:
                await _load(session, source, shared)
                break
        return shared
    finally:
        # Not after each page: an index that turns out too large would have evicted all others.
        if shared is not None:
            keep(session, source, shared)


async def of_the_past(session: Session, source: Source, head: Head, commit_ts: int) -> SharedIndex:
    """Load an index for one search. It does not replace the index of the current state."""
    past = SharedIndex(await compute(session, source.new_index), commit_ts, commit_ts, head)
    await _load(session, source, past)
    return past


def keep(session: Session, source: Source, shared: SharedIndex) -> None:
    """Cache an index with its current size. Warn of the session's first one that does not fit."""
    cache = session.search_cache
    cache.keep(source.cache_key, shared, shared.size_bytes)
    if 0 < cache.capacity_bytes < shared.size_bytes and not cache.has_reported_overflow:
        cache.has_reported_overflow = True
        _log.warning(
            "the search index of agent %r and prefix %r needs at least %d bytes, but"
            " search_cache_bytes is %d, so every search downloads its records again. Raise that"
            " setting, or --search-cache-bytes of a gateway. Other indexes may be affected; this"
            " is logged only once.",
            *(source.agent_id, source.prefix, shared.size_bytes, cache.capacity_bytes),
        )


# -- Loading


async def _load(session: Session, source: Source, shared: SharedIndex) -> None:
    """Read the remaining pages, or wait while other searches read them."""
    this_search = object()
    while True:
        waited_s = await _wait_for_turn(session, shared, commit_ts=0)
        after, commit_ts = shared.after, shared.through
        if after is None:
            return
        try:
            shared.reader = this_search
            request = source.request(
                state.ScanRequest,
                prefix=source.prefix,
                at=commit_ts,
                page=requests.page(source.prefix, _PAGE_RECORDS, after, False),
                verified=source.verified,
            )
            responses = await session.collect(request, timeout_s_max=session.timeout_s - waited_s)
            records = [record for response in responses for record in response.records]
            await compute(session, _add_page, shared, after, records)
        finally:
            # This calls no function, so a signal cannot interrupt it.
            if shared.reader is this_search:
                shared.reader = None


async def _wait_for_turn(session: Session, shared: SharedIndex, commit_ts: int) -> float:
    """Wait until no search is reading a page that this commit needs. Return the wait for that page.

    A reader may be stuck, as on an event loop that has stopped. So this gives each page half of
    the timeout, which leaves the other half to read it. It polls, because the searches may be in
    any thread and on any event loop.
    """
    patience_s, poll_s = session.timeout_s / 2, _POLL_S_MIN
    position, since_s, waited_s = (shared.after, shared.through), time.monotonic(), 0.0
    while shared.reader is not None and not shared.has_reached(commit_ts) and waited_s < patience_s:
        await session.sleep(min(poll_s, patience_s - waited_s))
        poll_s = min(2 * poll_s, _POLL_S_MAX)
        if (shared.after, shared.through) != position:
            position, since_s = (shared.after, shared.through), time.monotonic()
        waited_s = time.monotonic() - since_s
    return min(waited_s, patience_s)


def _add_page(shared: SharedIndex, after: str, records: list[state.Record]) -> None:
    changes = _changes(shared, records)

    def add() -> None:
        if shared.after == after:  # Otherwise another search has added this page.
            for change in changes:
                shared.index.apply(change)
            shared.after = records[-1].key if len(records) == _PAGE_RECORDS else None

    shared.change(add)


def _changes(shared: SharedIndex, records: Iterable[state.Record]) -> list[Change]:
    """Prepare records for `index.apply`. This calls the user's functions."""
    try:
        return [
            shared.index.prepare(decode.result_of(record, 0), reads.encoded_value(record))
            for record in records
        ]
    except Exception as error:
        signal_safety.reraise_if_from_handler(error)
        shared.is_stuck = True
        raise


# -- Catching up


async def _bring_up_to(session: Session, source: Source, shared: SharedIndex, head: Head) -> bool:
    """Finish loading an index, and catch up. Return False if it has to be replaced."""
    if shared.is_damaged or shared.is_stuck:
        return False
    if source.needs_words and not shared.index.has_words:
        return False  # The index that replaces it serves every mode.
    try:
        is_same_history = await _is_same_history(session, source, shared.head, head)
        return is_same_history and await _catch_up(session, source, shared, head)
    except TrimmedError:
        return False


async def _is_same_history(session: Session, source: Source, known: Head, latest: Head) -> bool:
    """Return whether a known commit is still in the cluster's history."""
    if known.commit_ts > latest.commit_ts:
        # Either a concurrent search saw a later commit, or the cluster was restored.
        latest = await resolve(session, source, None)
        if known.commit_ts > latest.commit_ts:
            return False
    is_latest = known.commit_ts == latest.commit_ts
    actual = latest if is_latest else await resolve(session, source, known.commit_ts)
    return actual.chain_hash == known.chain_hash


async def _catch_up(session: Session, source: Source, shared: SharedIndex, head: Head) -> bool:
    """Apply the events up to `head`, page by page. Return False if they cannot update the index."""
    this_search, limit, event_count, waited_s = object(), _FIRST_EVENTS, 0, 0.0
    while (through := shared.through) < head.commit_ts:
        try:
            # Only later pages take turns. Otherwise all searches of a busy worker would queue here.
            if event_count > 0:
                shared.reader = this_search
            request = requests.replay(
                *(source.namespace, source.agent_id, through + 1, head.commit_ts),
                limit=limit,
                prefix=source.prefix,
            )
            responses = await session.collect(request, timeout_s_max=session.timeout_s - waited_s)
            events = [event for response in responses for event in response.events]
            operations = [operation for event in events for operation in event.operations]
            event_count += len(events)
            if event_count >= _CATCH_UP_EVENTS_MAX or any(map(_needs_rebuild, operations)):
                return False
            # A replay omits earlier agents that had the same name, including their removal.
            if await _removed_at(session, source, head) > through:
                return False
            await _load(session, source, shared)
            end_ts = events[-1].commit_ts if len(events) == limit else head.commit_ts
            await compute(session, _advance, shared, events, end_ts, head)
        finally:
            if shared.reader is this_search:
                shared.reader = None
        # Aim at a page of records, but grow slowly: the next events may be larger.
        events_per_page = _PAGE_RECORDS * len(events) // max(len(operations), 1)
        limit = max(1, min(events_per_page, 4 * limit))
        waited_s = await _wait_for_turn(session, shared, head.commit_ts)
    await _load(session, source, shared)
    return True


async def _removed_at(session: Session, source: Source, head: Head) -> int:
    request = source.request(history_pb2.LineageRequest, at=head.commit_ts, without_forks=True)
    return int((await reads.read_one(session, request)).removed_at)


def _needs_rebuild(operation: state.EventOperation) -> bool:
    is_implicit = operation.system_change.WhichOneof("kind") in _IMPLICIT_CHANGES
    return is_implicit or operation.erased or operation.trimmed


def _advance(shared: SharedIndex, events: list[state.Event], end_ts: int, head: Head) -> None:
    commits = [(event.commit_ts, _changes(shared, _records(event))) for event in events]

    def apply() -> None:
        for commit_ts, changes in commits:
            if changes and commit_ts > shared.through:
                shared.since = commit_ts
                for change in changes:
                    shared.index.apply(change)
        shared.through = max(shared.through, end_ts)
        shared.head = max(shared.head, head, key=lambda head: head.commit_ts)

    shared.change(apply)


def _records(event: state.Event) -> list[state.Record]:
    return [
        state.Record(
            key=operation.key,
            value=operation.value,
            version=operation.version,
            commit_ts=event.commit_ts,
            committed_at_us=event.committed_at_us,
            exists=operation.HasField("value"),
        )
        for operation in event.operations
        if not operation.HasField("system_change")
    ]


# -- Moving through the past


class MovingIndex:
    """An index of the past, for one search at a time at points that mostly ascend."""

    def __init__(self) -> None:
        self._shared: SharedIndex | None = None
        self._ahead: deque[state.Event] = deque()
        """The events after the index's commit, up to `_read_through`."""
        self._read_through = 0

    async def at(
        self, session: Session, source: Source, commit_ts: int, horizon: int
    ) -> SharedIndex:
        """Return the index at a commit. It may read events ahead, up to commit `horizon`."""
        if (shared := self._shared) is not None and shared.since <= commit_ts:
            with suppress(TrimmedError, AgentNotFoundError):
                if await self._advance(session, source, shared, commit_ts, max(commit_ts, horizon)):
                    return shared
        self._ahead.clear()
        self._shared = await of_the_past(session, source, Head(commit_ts, b""), commit_ts)
        self._read_through = commit_ts
        return self._shared

    async def _advance(
        self, session: Session, source: Source, shared: SharedIndex, commit_ts: int, horizon: int
    ) -> bool:
        """Return False if the events cannot update the index, or are too many."""
        event_count = 0
        while shared.through < commit_ts:
            if self._read_through == shared.through and not await self._read_ahead(
                session, source, horizon
            ):
                return False
            end_ts, events = min(commit_ts, self._read_through), []
            while self._ahead and self._ahead[0].commit_ts <= end_ts:
                events.append(self._ahead.popleft())
            event_count += len(events)
            operations = (operation for event in events for operation in event.operations)
            if event_count >= _CATCH_UP_EVENTS_MAX or any(map(_needs_rebuild, operations)):
                return False
            await compute(session, _advance, shared, events, end_ts, shared.head)
        return True

    async def _read_ahead(self, session: Session, source: Source, end_ts: int) -> bool:
        through, names = self._read_through, (source.namespace, source.agent_id)
        request = requests.replay(
            *names, through + 1, end_ts, limit=_PAGE_RECORDS, prefix=source.prefix
        )
        events = [event for response in await session.collect(request) for event in response.events]
        self._ahead.extend(events)
        self._read_through = events[-1].commit_ts if len(events) == _PAGE_RECORDS else end_ts
        # A replay omits earlier agents that had the same name, including their removal.
        return await _removed_at(session, source, Head(end_ts, b"")) <= through
