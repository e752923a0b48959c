"""Asks the cluster what pages show; all of a page is read at one commit.

Every read is stale: any node answers, also one that is left alone.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from statehouse import ABSENT, PermissionDeniedError, TrimmedError
from statehouse.console import timeline

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from statehouse import (
        Activity,
        AsyncStatehouse,
        Explanation,
        KeyVersion,
        Label,
        Lineage,
        Operation,
        Read,
        RecentRuns,
        ReplayEvent,
        StateResult,
    )
    from statehouse.console.timeline import Timeline

PREVIEW_BYTES: Final = 4096
LOG_EVENTS: Final = 60
"""Before the moment that is shown, and as many after it."""
READS_SHOWN: Final = 16
KEYS_AT_ONCE: Final = 200
FOLDERS_MAX: Final = 40
RUNS_AT_ONCE: Final = 40
AGENTS_ASKED: Final = 100
AGENTS_SEARCHED_MAX: Final = 1000
LAST: Final = "\U0010ffff"
"""Behind a folder's name it sorts after all keys in it."""


@dataclass(frozen=True, slots=True)
class Moment:
    """One event of an agent, and where it stands in the agent's life."""

    event: ReplayEvent
    older: int | None
    newer: int | None
    number: int
    events: int


@dataclass(frozen=True, slots=True)
class Input:
    """A key that a commit had read, and the operation that had set it.

    None: it was not there, or is no longer kept.
    """

    read: Read
    made: ReplayEvent | None
    operation: Operation | None

    @property
    def is_kept(self) -> bool:
        """Whether the history still tells what was read."""
        return self.operation is not None or not self.read.version

    @property
    def value(self) -> Any:
        """What was read."""
        there = self.operation is not None and not self.operation.deleted
        return self.operation.value if self.operation and there else ABSENT

    @property
    def before(self) -> Any:
        """What the key had held before that."""
        return before(self.operation) if self.operation else ABSENT


def before(operation: Operation) -> Any:
    """What the key held before the operation; ABSENT: nothing."""
    was = operation.before
    return was.value if was is not None and was.exists else ABSENT


@dataclass(frozen=True, slots=True)
class Folder:
    """The keys with the same first part; "": those without a folder."""

    name: str
    records: list[StateResult]
    more: bool = False
    """There are more keys than these."""


class Source:
    """One namespace as it is at one commit, `head`."""

    def __init__(self, client: AsyncStatehouse, namespace: str, head: int) -> None:
        self.client = client
        self.namespace = namespace
        self.head = head
        self._about: dict[str, Any] = {"namespace": namespace, "stale": True}

    # -- Events ---------------------------------------------------------------------------------

    async def events(self, agent_id: str, **options: Any) -> list[ReplayEvent]:
        """The events of an agent; long values are cut."""
        options = {"preview_bytes": PREVIEW_BYTES, "end_ts": self.head} | options | self._about
        return await _all(self.client.replay(agent_id, **options))

    async def log(self, agent_id: str, at: int) -> list[ReplayEvent]:
        """The events around a commit, the newest first, without values."""
        old, new = await asyncio.gather(
            self.events(agent_id, last=LOG_EVENTS, end_ts=at, preview_bytes=0),
            self.events(agent_id, start_ts=at + 1, limit=LOG_EVENTS, preview_bytes=0),
        )
        return (old + new)[::-1]

    async def moment(self, agent_id: str, at: int) -> Moment | None:
        """The agent's last event up to a commit; None: it had none."""
        found, old, new, then, now = await asyncio.gather(
            self.events(agent_id, end_ts=at, last=1, with_reads=True, with_before=True),
            # The one before may have a thousand keys, and only its number is shown.
            self.events(agent_id, end_ts=at, last=2, preview_bytes=0),
            self.events(agent_id, start_ts=at + 1, limit=1, preview_bytes=0),
            self.activity(agent_id, end_ts=at, columns=1),
            self.activity(agent_id, end_ts=self.head, columns=1),
        )
        if not found:
            return None
        older = old[0].commit_ts if len(old) > 1 else None
        newer = new[0].commit_ts if new else None
        return Moment(found[0], older, newer, then.events, now.events)

    async def inputs(self, event: ReplayEvent) -> list[Input]:
        """What a commit had read, and how each of these came to be so."""
        return await asyncio.gather(*map(self._input, (event.reads or ())[:READS_SHOWN]))

    async def _input(self, read: Read) -> Input:
        if not read.commit_ts:
            return Input(read, None, None)
        found = self.client.replay(
            read.agent_id,
            read.commit_ts,
            read.commit_ts,
            read.namespace,
            prefix=read.key,
            preview_bytes=PREVIEW_BYTES,
            stale=True,
            with_before=True,
        )
        with suppress(TrimmedError):  # the page says so, and shows the others
            for event in await _all(found):
                for operation in event.operations:
                    if operation.key == read.key and operation.mark is None:
                        return Input(read, event, operation)
        return Input(read, None, None)

    async def latest(self, prefix: str = "") -> list[ReplayEvent]:
        """The last events of the first agents that the user may read, the latest first.

        For users who may not read the whole namespace, and so not what happened last in it.
        """
        names = await self.client.list_agents(prefix=prefix, limit=AGENTS_ASKED, **self._about)
        about = {"last": 1, "preview_bytes": 0}
        found = await asyncio.gather(*(self.events(name, **about) for name in names))
        events = [event for events in found for event in events]
        return sorted(events, key=lambda event: -event.commit_ts)

    async def recent_runs(self, prefix: str, before: int | None = None) -> RecentRuns:
        """The runs with this prefix, the latest first; before: only earlier ones."""
        return await self.client.recent_runs(
            prefix=prefix, before=before, limit=RUNS_AT_ONCE, **self._about
        )

    async def first(self, **options: Any) -> ReplayEvent | None:
        """The first event of the namespace that these options find.

        Without the right to read the whole namespace, it searches the first thousand agents.
        """
        options = {"limit": 1, "preview_bytes": 0} | options
        try:
            return next(iter(await self.events("", **options)), None)
        except PermissionDeniedError:
            pass
        after = ""
        for _ in range(AGENTS_SEARCHED_MAX // AGENTS_ASKED):
            names = await self.client.list_agents(after=after, limit=AGENTS_ASKED, **self._about)
            found = await asyncio.gather(*(self.events(name, **options) for name in names))
            events = [event for events in found for event in events]
            if events or len(names) < AGENTS_ASKED:
                return min(events, key=lambda event: event.commit_ts, default=None)
            after = names[-1]
        return None

    # -- Relations ------------------------------------------------------------------------------

    async def lineage(self, agent_id: str) -> Lineage:
        """Where the agent comes from, and its forks."""
        return await self.client.lineage(agent_id, **self._about)

    async def labels(self, agent_id: str) -> list[Label]:
        """The labels that people and programs gave it, but not those that keep merges."""
        found = await self.client.list_labels(agent_id, **self._about)
        return [one for one in found if not one.name.startswith(("merged/", "merged-keys/"))]

    # -- One key --------------------------------------------------------------------------------

    async def get(self, agent_id: str, key: str, at: int) -> Any:
        """The value that a key had at a commit; None: none."""
        found = await self.client.get_state(
            agent_id, key, at=at, preview_bytes=PREVIEW_BYTES, **self._about
        )
        return found.value

    async def versions(
        self, agent_id: str, key: str, at: int, before: int | None, limit: int, preview_bytes: int
    ) -> list[KeyVersion]:
        """The versions of a key up to a commit, the newest first; before: only earlier ones."""
        options: dict[str, Any] = self._about | {"end_ts": at, "after_version": before}
        found = self.client.history(
            agent_id, key, reverse=True, limit=limit, preview_bytes=preview_bytes, **options
        )
        return [version async for version in found]

    async def explain(self, agent_id: str, key: str, at: int, limit: int) -> Explanation:
        """What led to the value that the key had at a commit."""
        return await self.client.explain(agent_id, key, at, limit=limit, **self._about)

    # -- Time -----------------------------------------------------------------------------------

    async def activity(self, agent_id: str, **options: Any) -> Activity:
        """How many events the agent had when."""
        return await self.client.activity(agent_id, **options, **self._about)

    async def timeline(self, agent_id: str, start: int | None, end: int | None) -> Timeline:
        """The agent's line, or a part of it between two commits."""
        whole = await self.activity(agent_id, start_ts=start, end_ts=end, columns=timeline.COLUMNS)
        parts = timeline.stretches(whole)
        activities = await asyncio.gather(
            *(
                self.activity(
                    agent_id, start_ts=one.first, end_ts=one.last, columns=one.right - one.left
                )
                for one in parts
            )
        )
        return timeline.timeline(parts, activities)

    # -- State ----------------------------------------------------------------------------------

    async def folders(self, agent_id: str, at: int, after: str = "") -> list[Folder]:
        """The agent's keys at a commit, in folders; of each large one only the first."""
        found: dict[str, Folder] = {}
        while len(found) < FOLDERS_MAX:
            records = await self.keys(agent_id, at, after=after)
            for record in records:
                name = folder_of(record.key)
                found.setdefault(name, Folder(name, [])).records.append(record)
            if len(records) < KEYS_AT_ONCE:
                break
            # Maybe there are very many more like the last one: go on behind its folder.
            name = folder_of(records[-1].key)
            found[name] = Folder(name, found[name].records, more=True)
            if not name:
                break
            after = name + LAST
        return [found[name] for name in sorted(found)]

    async def keys(
        self, agent_id: str, at: int, prefix: str = "", after: str = ""
    ) -> list[StateResult]:
        """A page of keys with their values, long ones cut."""
        options: dict[str, Any] = self._about | {"at": at, "after": after, "limit": KEYS_AT_ONCE}
        return await self.client.scan_prefix(
            agent_id, prefix, preview_bytes=PREVIEW_BYTES, **options
        )


def folder_of(key: str) -> str:
    """``step/`` for ``step/0001``; "" for a key without a folder."""
    name, slash, _ = key.partition("/")
    return name + slash if slash else ""


async def _all(found: AsyncIterator[ReplayEvent]) -> list[ReplayEvent]:
    return [event async for event in found]


async def open_source(client: AsyncStatehouse, namespace: str) -> Source:
    """Finds the last commit; all that is asked then is answered as of that one."""
    now = await client.as_of(None, namespace=namespace, stale=True)
    return Source(client, namespace, now.commit_ts)
