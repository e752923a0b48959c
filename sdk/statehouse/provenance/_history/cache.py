"""What one trace has read from the node. None of it depends on a verdict, so it is read once.

Several walks may use it at the same time in one event loop. So an entry is added only when it is
complete, and the worst that can happen is that two walks read the same thing.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from statehouse._toolkit.progress import StageProgress, ignore_progress
from statehouse.conversations._attribution.attribution import Key
from statehouse.conversations._decoding.decoders import fits_any_layout
from statehouse.conversations._settings.answer_tools import read_answer_tools
from statehouse.conversations._settings.imports import is_copy_incomplete
from statehouse.conversations._text.wording import Wording
from statehouse.conversations.model import Placeholder, Step
from statehouse.errors import LostValueError, NotFoundError, PermissionDeniedError, TrimmedError
from statehouse.integrations.langgraph._decoder.request_summary import CALLS_SHOWN
from statehouse.integrations.langgraph._decoder.requests import ModelRequest, read_step_record
from statehouse.limits import SEARCH_TEXTS_MAX
from statehouse.memories import store_layout as layout
from statehouse.models.events import Read, ReplayEvent
from statehouse.models.history import KeyVersion
from statehouse.provenance._history.gaps import Gaps
from statehouse.provenance._history.source_times import earliest_and_latest, read_update_time
from statehouse.provenance._history.thread_cache import ThreadCache
from statehouse.provenance._history.turns import Agent
from statehouse.provenance._history.versions import (
    address_of,
    read_values,
)
from statehouse.provenance.model import MemoryVersion

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

VERSIONS_PER_SCAN: Final = 1024
"""How many more versions the node accepts in one scan for the readers of a version."""
_GIVEN_LINES_MAX: Final = 5


def _lines_with(wording: Wording, requests: Iterable[ModelRequest]) -> tuple[str, ...]:
    """Return the first distinct lines with some words, outside the model's own messages."""
    found: dict[str, None] = {}
    for request in requests:
        given = [message for message in request.messages if message.get("type") != "ai"]
        for line in replace(request, messages=given).lines():
            if wording.spans(line):
                found[line.strip()] = None
    return tuple(found)[:_GIVEN_LINES_MAX]


class TrimmedHistory(NamedTuple):
    """The commit_ts from which nothing is trimmed, and the time of the first commit from there."""

    complete_from: int
    complete_since: datetime | None


@dataclass(frozen=True, slots=True, eq=False)
class SearchHits:
    """Where the node has found some texts, outside the store. They are only candidates.

    Attributes:
        threads: The threads.
        beyond_limit: Those of them that the `search_limit` leaves out.
        other_versions: The versions that are no part of a thread, such as ADK's memories.
    """

    threads: list[Agent]
    beyond_limit: set[Agent]
    other_versions: list[Read]


class HistoryCache:
    """Reads history up to one commit on demand, and each part of it at most once.

    Attributes:
        end_ts: The last commit that the trace considers.
        gaps: What could not be read so far.
        threads: The threads.
        followed: The versions whose readers a finished walk has read.
    """

    def __init__(
        self, client: AsyncStatehouse, wording: Wording, *, end_ts: int, search_limit: int | None
    ) -> None:
        self._client = client
        self._search_limit = search_limit
        self._wording = wording
        self._progress: StageProgress = ignore_progress
        self.end_ts = end_ts
        self.gaps = Gaps()
        self.threads = ThreadCache(client, end_ts=end_ts, gaps=self.gaps, progress=self.progress)
        self.followed: set[Read] = set()
        self._answer_tools: dict[str, frozenset[str] | None] = {}
        self._hits: dict[tuple[str, str], SearchHits] = {}
        self._update_times: dict[Read, datetime | None] = {}
        self._trimmed: dict[tuple[str, str], TrimmedHistory | None] = {}
        self._versions_with_words: dict[str, set[tuple[int, Key]]] = {}
        self._key_histories: dict[tuple[Key, int], list[KeyVersion]] = {}
        self._exists: dict[Key, bool] = {}
        # None for a version that the caller may not read.
        self._values: dict[tuple[Key, int, int], MemoryVersion | None] = {}
        self._readers: dict[Read, list[ReplayEvent]] = {}
        self._given_lines: dict[tuple[Agent, str], tuple[str, ...] | None] = {}

    def use(self, client: AsyncStatehouse, progress: StageProgress | None) -> None:
        """Make the next reads with this client, and report them to `progress` if there is one."""
        self._client = client
        self.threads.use(client)
        if progress is not None:
            self._progress = progress

    def progress(self, stage: str, done: int, total: int) -> None:
        """Report progress."""
        self._progress(stage, done, total)

    def client(self, namespace: str) -> AsyncStatehouse:
        """Return a client for a namespace."""
        return self._client.with_options(namespace=namespace)

    async def answer_tools(self, namespace: str) -> frozenset[str] | None:
        """Return the tools that reach a namespace's customers, or None if nobody named them.

        Raises:
            PermissionDeniedError: The caller may not read the namespace's settings.
        """
        if namespace not in self._answer_tools:
            self._answer_tools[namespace] = await read_answer_tools(self.client(namespace))
        return self._answer_tools[namespace]

    async def given_lines(self, thread: Agent, step: Step) -> tuple[str, ...] | None:
        """Return the lines with the words in a step's requests; None if it has no readable one."""
        if (thread, step.id) not in self._given_lines:
            lines = None
            with suppress(LostValueError, NotFoundError, PermissionDeniedError):
                client = self.client(thread.namespace)
                record = await read_step_record(client, thread.agent_id, step, limit=CALLS_SHOWN)
                requests = [call.request() for call in record.calls]
                if requests:
                    lines = _lines_with(self._wording, requests)
            self._given_lines[thread, step.id] = lines
        return self._given_lines[thread, step.id]

    # -- Searching for the words

    def known_hits(self, namespace: str, text: str) -> SearchHits | None:
        """Return the result of the search that included a text, or None if none has."""
        return self._hits.get((namespace, text))

    async def search_threads(self, namespace: str, texts: Iterable[str]) -> None:
        """Search for the texts that have no `known_hits`, in as few requests as possible."""
        new_texts = [text for text in texts if (namespace, text) not in self._hits]
        if new_texts and await is_copy_incomplete(self.client(namespace), self.end_ts):
            self.gaps.add("incomplete_copy")
        for start in range(0, len(new_texts), SEARCH_TEXTS_MAX):
            batch = new_texts[start : start + SEARCH_TEXTS_MAX]
            threads: dict[Agent, list[Read]] = {}
            other_versions = []
            for agent, versions in (await self._agents_with(namespace, Wording(batch))).items():
                for version in versions:
                    if version.commit_ts > self.end_ts:
                        continue
                    if fits_any_layout(agent.agent_id, version.key):
                        threads.setdefault(agent, []).append(version)
                    else:
                        other_versions.append(version)
            beyond_limit = await self._beyond_limit(namespace, threads)
            hits = SearchHits(sorted(threads), beyond_limit, other_versions)
            for text in batch:
                self._hits.setdefault((namespace, text), hits)

    async def _agents_with(self, namespace: str, wording: Wording) -> dict[Agent, list[Read]]:
        """Return the agents outside the store that may ever have had some words, and where."""
        found: dict[Agent, list[Read]] = defaultdict(list)
        searched = 0
        search = self.client(namespace).find_text(
            wording.texts,
            history=True,
            thread_text=True,
            commits=False,
            plain_only=True,
            ignore_punctuation=wording.ignores_punctuation,
        )
        async with aclosing(search) as pages:
            async for page in pages:
                searched += page.searched
                self.progress("searching threads", searched, 0)
                for match in page.matches:
                    is_in_store = match.agent_id.startswith(layout.AGENTS)
                    if match.place == "value" and not match.is_inherited and not is_in_store:
                        agent = Agent(namespace, match.agent_id)
                        found[agent].append(Read(*agent, match.key, match.version, match.commit_ts))
                for skipped in page.unsearchable:
                    is_in_store = skipped.agent_id.startswith(layout.AGENTS)
                    if skipped.reason == "opaque" and not is_in_store:
                        self.gaps.add("encryption", skipped.agent_id)
        return found

    async def _beyond_limit(self, namespace: str, threads: dict[Agent, list[Read]]) -> set[Agent]:
        # The limit exists to save time, so threads that are already cached do not count.
        unread = {agent: found for agent, found in threads.items() if agent not in self.threads}
        if self._search_limit is None or len(unread) <= self._search_limit:
            return set()
        self.progress("finding the earliest and the latest threads", 0, len(unread))
        chosen = await earliest_and_latest(self.client(namespace), unread, self._search_limit)
        return unread.keys() - chosen

    async def versions_with_words(self, namespace: str) -> set[tuple[int, Key]]:
        """Return the commit_ts and key of each memory's version in which the node finds them."""
        if namespace in self._versions_with_words:
            return self._versions_with_words[namespace]
        client = self.client(namespace)
        access = await client.auth.check_access("read")
        if not access.allowed:
            self.gaps.add("permissions")
        candidates = set()
        searched = 0
        search = client.find_text(
            self._wording.texts,
            history=True,
            prefix=layout.AGENTS,
            commits=False,
            plain_only=True,
            ignore_punctuation=self._wording.ignores_punctuation,
        )
        async with aclosing(search) as pages:
            async for page in pages:
                searched += page.searched
                self.progress("searching memories", searched, 0)
                for match in page.matches:
                    if match.place == "value" and layout.is_item(match.key):
                        address = Key(namespace, match.agent_id, match.key)
                        candidates.add((match.commit_ts, address))
                for skipped in page.unsearchable:
                    if skipped.reason == "opaque" and layout.is_item(skipped.key):
                        name = layout.memory_name(skipped.agent_id, skipped.key)
                        self.gaps.add("encryption", name)
        self._versions_with_words[namespace] = candidates
        return candidates

    # -- Retention

    async def trimmed(self, namespace: str, agent_id: str = "") -> TrimmedHistory | None:
        """Return how far a namespace or an agent is trimmed; None if it is not, or is hidden."""
        if (namespace, agent_id) not in self._trimmed:
            self._trimmed[namespace, agent_id] = await self._read_trimmed(namespace, agent_id)
        return self._trimmed[namespace, agent_id]

    async def _read_trimmed(self, namespace: str, agent_id: str) -> TrimmedHistory | None:
        client = self.client(namespace)
        try:
            # The node refuses a replay from the first commit if any later event was trimmed.
            await _time_of_first(client.replay(agent_id, 1, limit=1, preview_bytes=0))
        except (NotFoundError, PermissionDeniedError):
            return None
        except TrimmedError as error:
            earliest = error.earliest
        else:
            return None
        try:
            time = await _time_of_first(client.replay(agent_id, earliest, limit=1, preview_bytes=0))
        except TrimmedError:  # Retention is at work right now.
            time = None
        return TrimmedHistory(complete_from=earliest, complete_since=time)

    # -- Versions

    async def key_history(self, address: Key, end_ts: int) -> list[KeyVersion]:
        """Return all versions of a key, in the generation that its agent had at `end_ts`."""
        if (address, end_ts) not in self._key_histories:
            client = self.client(address.namespace)
            history = client.history(address.agent_id, address.key, end_ts=end_ts)
            self._key_histories[address, end_ts] = [version async for version in history]
        return self._key_histories[address, end_ts]

    async def update_time(self, version: Read) -> datetime | None:
        """Return when an imported memory was last updated in its source, if that is stored."""
        if version not in self._update_times:
            client = self.client(version.namespace)
            self._update_times[version] = await read_update_time(client, version)
        return self._update_times[version]

    async def exists(self, address: Key) -> bool:
        """Return False if a key was deleted or has expired, or if its agent was removed."""
        if address not in self._exists:
            client = self.client(address.namespace)
            read = client.get_state(address.agent_id, address.key, at=self.end_ts, preview_bytes=0)
            self._exists[address] = (await read).exists
        return self._exists[address]

    async def read_values(self, reads: Iterable[Read]) -> list[MemoryVersion]:
        """Return the distinct versions with their values, and note the unreadable ones as gaps."""
        wanted = {(address_of(read), read.version, read.commit_ts): read for read in reads}
        missing = {name: read for name, read in wanted.items() if name not in self._values}
        if missing:
            found: dict[tuple[Key, int, int], MemoryVersion | None] = dict.fromkeys(missing)
            for version in await read_values(self._client, missing.values()):
                found[address_of(version), version.version, version.commit_ts] = version
                if isinstance(version.value, Placeholder):
                    self.gaps.add_loss(version.value, version.name)
            self._values.update(found)
        values = [self._values[name] for name in wanted]
        return [value for value in values if value is not None]

    # -- Readers

    def known_readers(self, version: Read) -> list[ReplayEvent] | None:
        """Return the commits that read a version, or None if no scan has covered it."""
        return self._readers.get(version)

    async def scan_for_all_readers(self, versions: Sequence[Read]) -> None:
        """Find the readers of versions, given oldest first, in as few scans as possible."""
        while unscanned := [version for version in versions if version not in self._readers]:
            first, *others = unscanned
            later = [version for version in others if version.namespace == first.namespace]
            await self.scan_for_readers(first, later[:VERSIONS_PER_SCAN])

    async def scan_for_readers(self, first: Read, later: Sequence[Read]) -> None:
        """Find the readers of some versions, in one scan of all commits after the first."""
        scan = self.client(first.namespace).impact(
            first.agent_id,
            first.key,
            first.version,
            also=[(item.agent_id, item.key, item.version) for item in later],
            progress=lambda done, total: self.progress("scanning commits", done, total),
        )
        result = await scan
        # `result.trimmed` is also set if retention trimmed only other namespaces. So it is used
        # only if the caller lacks the permissions for the exact check in `trimming.py`.
        if result.trimmed and "permissions" in self.gaps:
            self.gaps.add("retention")

        readers: dict[Read, list[ReplayEvent]] = {version: [] for version in (first, *later)}
        by_address: dict[tuple[Key, int], Read] = {}
        # A read through a fork names the fork as its agent, so it is recognized without the agent.
        by_key: dict[tuple[str, int], Read] = {}
        for version in readers:
            for commit_ts in await self._commits_with_value_of(version):
                by_address[address_of(version), commit_ts] = version
                by_key[version.key, commit_ts] = version
        for event in result.readers:
            # A commit that wrote nothing has passed no text on.
            if event.commit_ts > self.end_ts or not event.operations:
                continue
            for read in event.reads or ():
                match = by_address.get((address_of(read), read.commit_ts))
                match = match or by_key.get((read.key, read.commit_ts))
                if match is not None:
                    readers[match].append(event)
        self._readers.update(readers)

    async def _commits_with_value_of(self, version: Read) -> list[int]:
        """Return the commit of a version, and those right after it that only attached vectors."""
        history = await self.key_history(address_of(version), self.end_ts)
        after = bisect_right(history, version.commit_ts, key=lambda stored: stored.commit_ts)
        commits = [version.commit_ts]
        while after < len(history) and history[after].attached:
            commits.append(history[after].commit_ts)
            after += 1
        return commits


async def _time_of_first(replay: Any) -> datetime | None:
    events: list[ReplayEvent] = [event async for event in replay]
    return events[0].committed_at if events else None
