"""Finds the threads of all frameworks by their metadata, status and last activity.

A search has two stages. The node's index of attributes selects *candidates*, most recently active
first. Each candidate is then checked against all filters, which usually needs only the attributes
that came with it. `tagging` explains what the index has, and why it may select too many threads.
"""

from __future__ import annotations

import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from bisect import insort
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.config import user_metadata
from statehouse.conversations._decoding.decoders import Decoder, decoder_of
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import (
    CONDITIONS_MAX,
    FRAMEWORK,
    LABELS,
    OVERFLOW,
    STATUS,
    UNINDEXED,
    Labels,
    Pair,
    ThreadStatus,
    as_label,
    attribute_value,
    check_status,
    framework_in,
    grouped,
    merged_labels,
    sort_key_of,
    tagged_agents,
    time_of,
)
from statehouse.conversations._threads.reading import check_positive
from statehouse.conversations.model import Thread
from statehouse.errors import InvalidRequestError
from statehouse.models.attributes import FoundAgent

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_CURSOR_SORT_KEY_LIMIT: Final = 2**62
"""A cursor is untrusted. Its sort key must stay well within the 64 bits of a request's field."""


class ListPosition(NamedTuple):
    """Where a thread is in a listing. The highest position is listed first."""

    sort_key: int
    agent_id: str


class Scanned(NamedTuple):
    """A result of `scan_threads`."""

    thread: Thread | None
    """None if this only reports progress."""
    searched: int
    """How many threads were searched so far, including this one."""


@for_both_clients
async def find_threads(
    client: AsyncStatehouse,
    *,
    metadata: Mapping[str, str | int | float | bool] | None = None,
    tags: Iterable[str] | None = None,
    framework: str | None = None,
    status: ThreadStatus | None = None,
    since: datetime | None = None,
    until: datetime | None = None,
    limit: int | None = None,
    cursor: str | None = None,
) -> list[Thread]:
    """Find the threads and sessions that match all filters, among those that the caller may read.

    A page costs about what it returns. Ids that change with each run, such as `run_id`, are not
    indexed: a filter on one reads threads, newest first, until the page is full.

    Args:
        client: The client.
        metadata: Values that the thread must have, such as `{"user_id": "u217"}`. They are
            compared as text, so 7 finds "7". A LangGraph thread has the values of all its runs.
        tags: Tags that the thread must all have.
        framework: Such as `langgraph`.
        status: `waiting` for a human, or `failed`, now.
        since: The earliest last activity, inclusive. Times must be timezone-aware.
        until: The latest last activity, exclusive.
        limit: Return at most this many. Fewer means that there are no more.
        cursor: Continue after the thread with this `cursor`. A thread that became active meanwhile
            moves to the first page.

    Returns:
        The threads, most recently active first.

    Raises:
        InvalidRequestError: A filter or the cursor is malformed.
    """
    search = _checked_search(
        client,
        metadata=metadata,
        tags=tags,
        framework=framework,
        status=status,
        since=since,
        until=until,
        limit=limit,
        cursor=cursor,
    )
    return await search.run()


async def scan_threads(
    client: AsyncStatehouse, words: Sequence[str] = (), **filters: Any
) -> AsyncGenerator[Scanned, None]:
    """Yield the threads that may have all of some words, each once and newest first, and progress.

    The filters are those of `find_threads`. A thread that becomes active during the scan moves to
    the front of the list, which the scan has passed. So a second pass covers the threads that are
    newer than the newest at the start.
    """
    first_pass = _checked_search(client, **filters)
    filters["cursor"] = None
    first_page = await find_threads(client, limit=1, **filters)
    if not first_page:
        return
    newest_at_start = position_of(first_page[0])
    seen, searched = set(), 0
    async with aclosing(first_pass.scan(words)) as items:
        async for thread, searched in items:
            if thread:
                seen.add(thread.agent_id)
            yield Scanned(thread, searched)

    second_pass = replace(_checked_search(client, **filters), sort_key_min=newest_at_start.sort_key)
    async with aclosing(second_pass.scan(words)) as items:
        async for thread, _ in items:
            if thread and thread.agent_id not in seen and position_of(thread) > newest_at_start:
                searched += 1
                yield Scanned(thread, searched)


def _checked_search(
    client: AsyncStatehouse,
    *,
    metadata: Mapping[str, str | int | float | bool] | None = None,
    tags: Iterable[str] | None = None,
    framework: str | None = None,
    status: ThreadStatus | None = None,
    since: datetime | None = None,
    until: datetime | None = None,
    limit: int | None = None,
    cursor: str | None = None,
) -> _ThreadSearch:
    check_positive(limit=limit)
    check_status(status)

    # Both `until` and the cursor exclude the threads from some position on, and the lower one wins.
    upper_bounds = []
    if until is not None:
        # Every agent's id sorts after "", so this excludes all threads of exactly that time.
        sort_key = checked_sort_key(until, argument="until")
        upper_bounds.append(ListPosition(sort_key=sort_key, agent_id=""))
    if cursor:
        upper_bounds.append(_decode_cursor(cursor))

    return _ThreadSearch(
        client=client,
        labels=checked_labels(metadata or {}, tags=tags or ()),
        framework=framework,
        status=status,
        sort_key_min=0 if since is None else checked_sort_key(since, argument="since"),
        before=min(upper_bounds, default=None),
        limit=limit,
    )


@for_both_clients
async def count_threads(client: AsyncStatehouse, /, *, limit: int, **filters: Any) -> int:
    """Return how many threads `find_threads` finds with these filters, up to a limit.

    The node counts them if their attributes decide every filter. Otherwise the threads are read.
    """
    where = await _deciding_attributes(client, filters)
    if where is None:
        return len(await find_threads(client, limit=limit, **filters))
    bounds: dict[str, Any] = {}
    for argument, bound in (("since", "sort_key_from"), ("until", "sort_key_before")):
        if filters.get(argument) is not None:
            bounds[bound] = checked_sort_key(filters[argument], argument=argument)
    count = client.tooling.count_agents(grouped(where), having=[FRAMEWORK], limit=limit, **bounds)
    return await count


async def _deciding_attributes(
    client: AsyncStatehouse, filters: Mapping[str, Any]
) -> list[Pair] | None:
    """Return the attributes that exactly the matching threads have, or None if there are none."""
    # A status in the attributes may be outdated.
    if filters.get("status") is not None:
        return None
    labels = checked_labels(filters.get("metadata") or {}, tags=filters.get("tags") or ())
    conditions = labels.indexed_pairs()
    if conditions != labels.pairs() or len(conditions) > CONDITIONS_MAX:
        return None
    # A thread that overflowed may match although its attributes lack the conditions.
    if conditions:
        overflowed: int = await client.tooling.count_agents({OVERFLOW: "true"}, limit=1)
        if overflowed:
            return None
    if filters.get("framework") is not None:
        conditions.append((FRAMEWORK, filters["framework"]))
    return conditions


@dataclass(slots=True, kw_only=True)
class _ThreadSearch:
    """One call of `find_threads`, or one pass of `scan_threads`.

    Attributes:
        client: The client.
        labels: The metadata and tags that a thread must have.
        framework: The framework that it must have, or None for any.
        status: The status that it must have, or None for any.
        sort_key_min: The lowest sort key that it may have.
        before: A position that it must be below, or None for no bound.
        limit: The size of the page, or None for all matches.
    """

    client: AsyncStatehouse
    labels: Labels
    framework: str | None
    status: ThreadStatus | None
    sort_key_min: int
    before: ListPosition | None
    limit: int | None
    _head_ts: int = 0

    async def run(self) -> list[Thread]:
        """Return the page, ready for display."""
        scope, conditions = self._indexed_filters()
        page = await self._add_matches([], where=scope + conditions)
        if conditions:
            # A thread that overflowed may match although its attributes lack those pairs.
            page = await self._add_matches(page, where=[*scope, (OVERFLOW, "true")])
        return [_for_display(thread) for thread in page]

    async def scan(self, words: Sequence[str]) -> AsyncGenerator[Scanned, None]:
        """Yield the matches that may have all of some words, and progress after each page."""
        scope, conditions = self._indexed_filters()
        results = _OrderedResults(await self._unlisted_matches())
        search = self.client.tooling.find_agents_with_text(
            words,
            grouped(scope + conditions),
            having=[FRAMEWORK],
            sort_key_from=self.sort_key_min,
            sort_key_before=self._sort_key_before(),
        )
        listed = 0
        async with aclosing(search) as pages:
            async for page in pages:
                for agent, rank in zip(page.agents, page.ranks, strict=True):
                    for result in results.take_newer_than(agent.sort_key):
                        yield result
                    results.searched += rank - listed - 1
                    listed = rank
                    if thread := await self._matching_thread(agent):
                        results.add(thread)
                for result in results.take_newer_than(page.sort_key):
                    yield result
                results.searched += page.searched - listed
                listed = page.searched
                yield Scanned(None, results.searched)
        for result in results.take_newer_than(-1):
            yield result

    async def _unlisted_matches(self) -> list[Thread]:
        """Return the matches that the index misses because they overflowed, which is rare."""
        scope, conditions = self._indexed_filters()
        if not conditions:
            return []
        threads = []
        bounds = {"sort_key_from": self.sort_key_min, "sort_key_before": self._sort_key_before()}
        async for agent in tagged_agents(self.client, [*scope, (OVERFLOW, "true")], None, **bounds):
            is_listed = all(value in agent.attributes.get(name, ()) for name, value in conditions)
            if not is_listed and (thread := await self._matching_thread(agent)):
                threads.append(thread)
        return threads

    def _indexed_filters(self) -> tuple[list[Pair], list[Pair]]:
        """Return the attributes that every match has, and those that an overflow may have lost."""
        scope: list[Pair] = []
        if self.framework is not None:
            scope.append((FRAMEWORK, self.framework))
        conditions = self.labels.indexed_pairs()[:CONDITIONS_MAX]
        if self.status is not None:
            conditions.append((STATUS, self.status))
        return scope, conditions

    def _sort_key_before(self) -> int | None:
        if self.before is None:
            return None
        # Threads with the same sort key as `before` may still be below it, by their agent's id.
        return self.before.sort_key + 1 if self.before.agent_id else self.before.sort_key

    async def _add_matches(self, page: list[Thread], *, where: list[Pair]) -> list[Thread]:
        """Return a page after adding the matches among the agents that have some attributes."""
        matches = {thread.agent_id: thread for thread in page}
        candidates = tagged_agents(
            self.client,
            where,
            count=self.limit,
            sort_key_from=self.sort_key_min,
            sort_key_before=self._sort_key_before(),
        )
        async for agent in _in_list_order(candidates):
            position = ListPosition(agent.sort_key, agent.agent_id)
            if len(page) == self.limit and position < position_of(page[-1]):
                break
            if agent.agent_id in matches or (self.before is not None and position >= self.before):
                continue
            thread = await self._matching_thread(agent)
            if thread is None:
                continue
            matches[thread.agent_id] = thread
            if self.limit is not None and len(matches) >= self.limit:
                page = self._first_page(matches.values())
        return self._first_page(matches.values())

    async def _matching_thread(self, agent: FoundAgent) -> Thread | None:
        """Return a candidate's thread, or None if it is no thread or fails a filter."""
        attributes = agent.attributes
        if FRAMEWORK not in attributes:
            return None
        framework = framework_in(attributes)
        decoder = decoder_of(framework)
        source = await self._source_of(agent)

        labels = Labels.of_attributes(attributes)
        if not labels.includes(self.labels) and _may_lack_labels(attributes, wanted=self.labels):
            labels = await _read_all_labels(source, attributes, decoder)
        if not labels.includes(self.labels):
            return None

        status = status_in(attributes)
        thread_id = agent.agent_id
        if decoder is not None:
            # A status in the attributes may be outdated, and one may have been lost to an overflow.
            if status is not None or OVERFLOW in attributes:
                status = await decoder.status(source, status)
            thread_id = await decoder.thread_id(source)

        thread = Thread(
            agent_id=agent.agent_id,
            thread_id=thread_id,
            framework=framework,
            status=status,
            metadata=dict(labels.metadata),
            tags=labels.tags,
            last_activity=time_of(agent.sort_key),
        )
        return thread if self._passes_other_filters(thread) else None

    def _passes_other_filters(self, thread: Thread) -> bool:
        """Return whether a thread passes the filters that are not about its labels."""
        position = position_of(thread)
        if position.sort_key < self.sort_key_min:
            return False
        if self.before is not None and position >= self.before:
            return False
        if self.framework is not None and thread.framework != self.framework:
            return False
        return self.status is None or thread.status == self.status

    async def _source_of(self, agent: FoundAgent) -> Source:
        """Return a source that is at least as recent as a candidate's attributes."""
        if agent.commit_ts > self._head_ts:
            head = await self.client.head()
            self._head_ts = head.commit_ts
        return Source(client=self.client, agent_id=agent.agent_id, commit_ts=self._head_ts)

    def _first_page(self, threads: Iterable[Thread]) -> list[Thread]:
        return sorted(threads, key=position_of, reverse=True)[: self.limit]


async def _in_list_order(agents: AsyncIterator[FoundAgent]) -> AsyncIterator[FoundAgent]:
    """Break the ties of the index as `ListPosition` does, so that a page checks only its threads.

    All threads of one commit may have the same sort key.
    """
    tied: list[FoundAgent] = []
    async for agent in agents:
        if tied and agent.sort_key != tied[0].sort_key:
            while tied:
                yield tied.pop()
        insort(tied, agent, key=lambda item: item.agent_id)
    while tied:
        yield tied.pop()


class _OrderedResults:
    """Holds each thread of a scan back until the node has passed its sort key.

    The index breaks ties in another way than `ListPosition`, on which cursors rely.
    """

    def __init__(self, threads: Sequence[Thread]) -> None:
        self.searched = 0
        self._waiting = sorted(threads, key=position_of)

    def add(self, thread: Thread) -> None:
        insort(self._waiting, thread, key=position_of)

    def take_newer_than(self, sort_key: int) -> Iterator[Scanned]:
        while self._waiting and position_of(self._waiting[-1]).sort_key > sort_key:
            self.searched += 1
            yield Scanned(_for_display(self._waiting.pop()), self.searched)


def status_in(attributes: Mapping[str, list[str]]) -> ThreadStatus | None:
    """Return the status in a thread's attributes. Parallel tasks can leave both; a failure wins."""
    statuses = attributes.get(STATUS, ())
    if "failed" in statuses:
        return "failed"
    if "waiting" in statuses:
        return "waiting"
    return None


def _may_lack_labels(attributes: Mapping[str, list[str]], *, wanted: Labels) -> bool:
    """Return whether a thread may have some wanted label although its attributes lack it."""
    has_overflowed = OVERFLOW in attributes
    wants_unindexed_label = wanted.pairs() != wanted.indexed_pairs()
    return has_overflowed or wants_unindexed_label


async def labels_at(
    client: AsyncStatehouse, agent_id: str, at: int | None, wanted: Labels
) -> tuple[str, Labels]:
    """Return a thread's framework and labels at a commit, or now if `at` is None.

    Labels that are not indexed may be missing, unless they are in `wanted`. Both results are empty
    if the agent is not a thread at that commit.
    """
    attributes = await client.get_attributes(agent_id, at=at)
    framework = framework_in(attributes)
    if not framework:
        return "", Labels()
    if not _may_lack_labels(attributes, wanted=wanted):
        return framework, Labels.of_attributes(attributes)
    if not at:
        head = await client.head()
        at = head.commit_ts
    source = Source(client=client, agent_id=agent_id, commit_ts=at)
    return framework, await _read_all_labels(source, attributes, decoder_of(framework))


async def _read_all_labels(
    source: Source, attributes: dict[str, list[str]], decoder: Decoder | None
) -> Labels:
    """Read a thread's labels, including those that its attributes lack."""
    if UNINDEXED in attributes:
        return await stored_labels(source, attributes)
    indexed = Labels.of_attributes(attributes)
    if decoder is None:
        return indexed
    decoded = await decoder.labels(source)
    if decoded is None:
        return indexed
    # The framework's metadata may lack a user that the attributes have, such as one that came from
    # a graph's state.
    metadata = dict(decoded.metadata)
    for name in user_metadata():
        decoded_ids = decoded.metadata.get(name, ())
        known_ids = {attribute_value(user_id) for user_id in decoded_ids}
        other_ids = [value for value in indexed.metadata.get(name, ()) if value not in known_ids]
        if other_ids:
            metadata[name] = (*decoded_ids, *other_ids)
    return replace(decoded, metadata=metadata)


async def stored_labels(source: Source, attributes: dict[str, list[str]]) -> Labels:
    """Read the metadata and tags of a thread that is marked `UNINDEXED`."""
    (rows,) = await source.read(source.prefix(LABELS))
    return merged_labels(attributes, rows)


def checked_labels(metadata: Mapping[str, Any], *, tags: Iterable[str]) -> Labels:
    """Return the labels that the caller asked for. Raises InvalidRequestError for a bad one.

    `Labels.of` would leave it out, and the filter would then select more threads than intended.
    """
    if isinstance(tags, str):
        raise InvalidRequestError(f"tags must be a list of strings, such as [{tags!r}]")
    tags = list(tags)
    for name, value in metadata.items():
        _check_condition(name, value)
    for tag in tags:
        _check_condition("tags", tag)
    return Labels.of([metadata], tags=tags)


def _check_condition(name: object, value: object) -> None:
    if not isinstance(name, str) or as_label(value) is None:
        raise InvalidRequestError(
            f"cannot filter threads by {name!r}={value!r}; use a string, a number or a boolean"
        )


def checked_sort_key(time: datetime, *, argument: str) -> int:
    """Return the sort key of a time. Raises InvalidRequestError unless it is timezone-aware."""
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise InvalidRequestError(f"{argument} must be a timezone-aware datetime, got {time!r}")
    return sort_key_of(time)


def position_of(thread: Thread) -> ListPosition:
    """Return where a thread is in a listing."""
    return ListPosition(sort_key=sort_key_of(thread.last_activity), agent_id=thread.agent_id)


def _for_display(thread: Thread) -> Thread:
    """Return a match with its cursor, and without the values of credentials."""
    labels = Labels(metadata=thread.metadata).redacted()
    cursor = _encode_cursor(position_of(thread))
    return replace(thread, metadata=dict(labels.metadata), cursor=cursor)


def _encode_cursor(position: ListPosition) -> str:
    text = json.dumps([position.sort_key, position.agent_id])
    return urlsafe_b64encode(text.encode()).decode()


def _decode_cursor(cursor: str) -> ListPosition:
    try:
        decoded = json.loads(urlsafe_b64decode(cursor))
    except (TypeError, ValueError, RecursionError):
        decoded = None
    match decoded:
        case [int(sort_key), str(agent_id)] if 0 <= sort_key < _CURSOR_SORT_KEY_LIMIT:
            return ListPosition(sort_key=sort_key, agent_id=agent_id)
    raise InvalidRequestError("the cursor is malformed; pass a thread's cursor, or None")
