"""Finds the threads of all frameworks by their metadata, status and last activity."""

from __future__ import annotations

import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final

from statehouse.config import user_metadata
from statehouse.conversations.clients import Client, for_both_clients, resolved
from statehouse.conversations.decoders import Decoder, decoder_of
from statehouse.conversations.model import Thread
from statehouse.conversations.reading import check_positive
from statehouse.conversations.source import Source
from statehouse.conversations.tagging import (
    CONDITIONS_MAX,
    FRAMEWORK,
    LABELS,
    OVERFLOW,
    STATUS,
    UNINDEXED,
    Labels,
    ThreadStatus,
    as_label,
    check_status,
    merged_labels,
    sort_key_of,
    tagged_agents,
    time_of,
)
from statehouse.errors import InvalidRequestError
from statehouse.models.attributes import FoundAgent

_STATUSES: Final[tuple[ThreadStatus, ...]] = ("failed", "waiting")
"""In order of precedence."""

_Position = tuple[int, str]
"""A sort key and an agent. Threads are listed in descending order of these."""


@for_both_clients
async def find_threads(
    client: Client,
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
    check_positive(limit=limit)
    check_status(status)
    bounds = [(_sort_key(until, "until"), "")] if until is not None else []
    bounds += [_position_in(cursor)] if cursor else []
    search = _Search(
        client,
        _wanted_labels(metadata or {}, tags or ()),
        framework,
        status,
        0 if since is None else _sort_key(since, "since"),
        min(bounds, default=None),
        limit,
    )
    return await search.run()


@dataclass(slots=True)
class _Search:
    """One call of `find_threads`. The index selects candidates, and `_matches` decides."""

    client: Client
    labels: Labels
    framework: str | None
    status: ThreadStatus | None
    sort_key_min: int
    before: _Position | None
    limit: int | None
    _head_ts: int = 0

    async def run(self) -> list[Thread]:
        scope = [] if self.framework is None else [(FRAMEWORK, self.framework)]
        conditions = self.labels.indexed_pairs()[:CONDITIONS_MAX]
        conditions += [(STATUS, self.status)] if self.status else []
        found = await self._search_index(scope + conditions, [])
        if conditions:
            found = await self._search_index([*scope, (OVERFLOW, "true")], found)
        return list(map(_as_result, found))

    async def _search_index(
        self, where: list[tuple[str, str]], found: list[Thread]
    ) -> list[Thread]:
        """Add the matches among the agents with these attributes to a page."""
        threads = {thread.agent_id: thread for thread in found}
        end = None if self.before is None else self.before[0] + 1
        bounds = {"sort_key_from": self.sort_key_min, "sort_key_before": end}
        async for agent in tagged_agents(self.client, where, self.limit, **bounds):
            if len(found) == self.limit and agent.sort_key < position_of(found[-1])[0]:
                break
            if agent.agent_id not in threads and (thread := await self._examine(agent)):
                threads[thread.agent_id] = thread
                if self.limit is not None and len(threads) >= self.limit:
                    found = self._page(threads.values())
        return self._page(threads.values())

    async def _examine(self, agent: FoundAgent) -> Thread | None:
        """Return an agent's thread if it matches. Most need no read."""
        attributes = agent.attributes
        framework = next(iter(attributes.get(FRAMEWORK, ())), None)
        decoder = decoder_of(framework)
        if framework is None:
            return None
        source, labels = await self._source(agent), Labels.of_attributes(attributes)
        has_overflowed = OVERFLOW in attributes
        is_partial = has_overflowed or self.labels.pairs() != self.labels.indexed_pairs()
        if is_partial and not labels.includes(self.labels):
            labels = await _all_labels(source, attributes, decoder)
        if not labels.includes(self.labels):
            return None
        status = next((item for item in _STATUSES if item in attributes.get(STATUS, ())), None)
        if decoder and (status or has_overflowed):
            status = await decoder.status(source, status)
        thread_id = await decoder.thread_id(source) if decoder else agent.agent_id
        thread = Thread(
            agent.agent_id,
            thread_id,
            framework,
            status,
            dict(labels.metadata),
            labels.tags,
            time_of(agent.sort_key),
        )
        return thread if self._matches(thread) else None

    async def _source(self, agent: FoundAgent) -> Source:
        if agent.commit_ts > self._head_ts:
            self._head_ts = (await resolved(self.client.head())).commit_ts
        return Source(self.client, agent.agent_id, self._head_ts)

    def _matches(self, thread: Thread) -> bool:
        position = position_of(thread)
        return (
            position[0] >= self.sort_key_min
            and (self.before is None or position < self.before)
            and self.framework in (None, thread.framework)
            and self.status in (None, thread.status)
            and Labels(thread.metadata, thread.tags).includes(self.labels)
        )

    def _page(self, threads: Iterable[Thread]) -> list[Thread]:
        return sorted(threads, key=position_of, reverse=True)[: self.limit]


async def labels_at(
    client: Client, agent_id: str, at: int | None, wanted: Labels
) -> tuple[str, Labels]:
    """Return a thread's framework, and labels that are complete for the names in `wanted`.

    Both are empty if the agent is not a thread at that commit.
    """
    attributes = await resolved(client.get_attributes(agent_id, at=at))
    framework = next(iter(attributes.get(FRAMEWORK, ())), "")
    if not framework:
        return "", Labels()
    if OVERFLOW not in attributes and wanted.pairs() == wanted.indexed_pairs():
        return framework, Labels.of_attributes(attributes)
    source = Source(client, agent_id, at or (await resolved(client.head())).commit_ts)
    return framework, await _all_labels(source, attributes, decoder_of(framework))


async def _all_labels(
    source: Source, attributes: dict[str, list[str]], decoder: Decoder | None
) -> Labels:
    """Read a thread's labels, including those that its attributes lack."""
    if UNINDEXED in attributes:
        return await stored_labels(source, attributes)
    indexed = Labels.of_attributes(attributes)
    labels = (await decoder.labels(source) if decoder else None) or indexed
    # Only the attributes have a user's id that the framework does not store.
    users = {name: indexed.metadata[name] for name in user_metadata() if name in indexed.metadata}
    return replace(labels, metadata={**users, **labels.metadata})


async def stored_labels(source: Source, attributes: dict[str, list[str]]) -> Labels:
    """Return the metadata and tags of a thread that is marked `UNINDEXED`."""
    (rows,) = await source.read(source.prefix(LABELS))
    return merged_labels(attributes, rows)


def _wanted_labels(metadata: Mapping[str, Any], tags: Iterable[str]) -> Labels:
    if isinstance(tags, str):
        raise InvalidRequestError(f"tags must be a list of strings, such as [{tags!r}]")
    tags = list(tags)
    for name, value in [*metadata.items(), *(("tags", tag) for tag in tags)]:
        if not isinstance(name, str) or as_label(value) is None:
            raise InvalidRequestError(
                f"cannot filter threads by {name!r}={value!r}; use a string, a number or a boolean"
            )
    return Labels.of([metadata], tags)


def _sort_key(time: datetime, name: str) -> int:
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise InvalidRequestError(f"{name} must be a timezone-aware datetime, got {time!r}")
    return sort_key_of(time)


def position_of(thread: Thread) -> _Position:
    """Return what orders a thread among the others. The highest is listed first."""
    return sort_key_of(thread.last_activity), thread.agent_id


def _as_result(thread: Thread) -> Thread:
    metadata = dict(Labels(thread.metadata).redacted().metadata)
    return replace(thread, metadata=metadata, cursor=_cursor_of(thread))


def _cursor_of(thread: Thread) -> str:
    return urlsafe_b64encode(json.dumps(position_of(thread)).encode()).decode()


def _position_in(cursor: str) -> _Position:
    try:
        position = json.loads(urlsafe_b64decode(cursor))
    except (TypeError, ValueError, RecursionError):
        position = None
    match position:
        case [int(sort_key), str(agent_id)] if 0 <= sort_key < 2**62:
            return sort_key, agent_id
    raise InvalidRequestError("the cursor is malformed; pass a thread's cursor, or None")
