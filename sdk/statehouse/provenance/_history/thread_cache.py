"""Reads threads on demand, and finds the turn that made a commit or wrote a version."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby, islice
from typing import TYPE_CHECKING, Final

from statehouse._toolkit.progress import StageProgress
from statehouse.conversations._attribution.attribution import written_by
from statehouse.conversations._decoding.shared_reads import read_together
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._threads.reading import read_page
from statehouse.conversations.customers import CustomerId, distinct
from statehouse.conversations.model import CALLING_THREAD
from statehouse.errors import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    TrimmedError,
)
from statehouse.integrations.langgraph._decoder.branches import is_one_chain
from statehouse.integrations.langgraph._decoder.graph import GraphReader
from statehouse.models.events import Metadata, Read
from statehouse.provenance._history.gaps import Gaps
from statehouse.provenance._history.thread_history import read_generations
from statehouse.provenance._history.turn_users import (
    FieldHistory,
    read_field_history,
    read_turn_customers,
)
from statehouse.provenance._history.turns import Agent, ThreadHistory, ThreadTurn
from statehouse.provenance._history.versions import (
    application_reads,
    event_at,
    store_commits_by_thread,
    versions_written_by,
)

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_THREADS_PER_BATCH: Final = 8
"""More would save little, and all that a batch has read is in memory at once."""


@dataclass(frozen=True, slots=True)
class WriteContext:
    """Who made a write, and what its commit read.

    Attributes:
        turns: The turn that made it. If that turn belongs to a subagent, the turn that called the
            subagent follows. Empty for a write outside any thread.
        reads: What the write's own commit read. Background work records its reads there.
    """

    turns: tuple[ThreadTurn, ...]
    reads: tuple[Read, ...]

    @property
    def own_turn(self) -> ThreadTurn | None:
        """The turn closest to the write: the subagent's rather than its caller's."""
        return self.turns[0] if self.turns else None

    @property
    def outermost_turn(self) -> ThreadTurn | None:
        """The turn closest to the user: the caller's rather than the subagent's."""
        return self.turns[-1] if self.turns else None


class ThreadCache:
    """Reads each thread at most once.

    Args:
        client: The client.
        end_ts: The last commit to consider.
        gaps: Receives the threads that cannot be read.
        progress: Receives the number of threads that were read.
    """

    def __init__(
        self, client: AsyncStatehouse, *, end_ts: int, gaps: Gaps, progress: StageProgress
    ) -> None:
        self._client = client
        self._end_ts = end_ts
        self._gaps = gaps
        self._progress = progress
        self._expected_count = 0
        self._generations: dict[Agent, list[ThreadHistory]] = {}
        self._history_by_turn: dict[ThreadTurn, ThreadHistory] = {}
        self._turn_by_commit: dict[tuple[Agent, int], ThreadTurn] = {}
        self._customers_by_turn: dict[ThreadTurn, tuple[CustomerId, ...]] = {}
        self._field_histories: dict[ThreadTurn, FieldHistory] = {}
        self._abandoned_steps: dict[ThreadHistory, set[str]] = {}
        self._write_by_commit: dict[int, WriteContext] = {}
        self._store_commits: dict[Agent, dict[int, str]] = {}
        self._background_writes: dict[tuple[ThreadHistory, str], dict[ThreadTurn, list[Read]]] = {}
        self._written: dict[tuple[str, int], list[Read]] = {}

    def __contains__(self, agent: Agent) -> bool:
        return agent in self._generations

    def use(self, client: AsyncStatehouse) -> None:
        """Make the next reads with this client."""
        self._client = client

    def _client_for(self, namespace: str) -> AsyncStatehouse:
        return self._client.with_options(namespace=namespace)

    # -- Threads and their turns

    async def generations(self, agent: Agent) -> list[ThreadHistory]:
        """Return the generations of a thread; none if the agent is not one, or may not be read."""
        if agent not in self._generations:
            await self.load([agent])
        return self._generations.get(agent, [])

    async def load(self, agents: Iterable[Agent]) -> None:
        """Read the threads that are not cached yet, several in each request."""
        missing = [agent for agent in dict.fromkeys(agents) if agent.agent_id and agent not in self]
        for namespace, group in groupby(missing, lambda agent: agent.namespace):
            client = self._client_for(namespace)
            while batch := list(islice(group, _THREADS_PER_BATCH)):
                found = await read_together(client, batch, self._read)
                for agent, histories in zip(batch, found, strict=True):
                    self._add(agent, histories)

    async def _read(self, latest: Source, agent: Agent) -> list[ThreadHistory]:
        try:
            return await read_generations(latest, agent, self._end_ts)
        except PermissionDeniedError:
            self._gaps.add("permissions")
        except TrimmedError:
            self._gaps.add("retention", agent.agent_id)
        except InvalidRequestError:
            pass  # The name came from a commit's metadata, and cannot be an agent's.
        return []

    def _add(self, agent: Agent, histories: list[ThreadHistory]) -> None:
        # If another task has cached this thread meanwhile, keep that copy and discard ours, because
        # turns are compared by identity.
        for history in self._generations.setdefault(agent, histories):
            for turn in history.turns:
                self._history_by_turn[turn] = history
                for commit_ts in turn.commits:
                    self._turn_by_commit[agent, commit_ts] = turn
        count = len(self._generations)
        total = self._expected_count if count <= self._expected_count else 0
        self._progress("reading threads", count, total)

    def expect(self, agents: Iterable[Agent]) -> None:
        """Announce the threads that will be read next, so that the progress has a total."""
        self._expected_count = len(self._generations.keys() | agents)

    async def turn_at(self, agent: Agent, commit_ts: int) -> ThreadTurn | None:
        """Return the turn that a commit belongs to, if the agent is a thread."""
        await self.generations(agent)
        return self._turn_by_commit.get((agent, commit_ts))

    def history_of(self, turn: ThreadTurn) -> ThreadHistory:
        """Return the thread that a turn belongs to."""
        return self._history_by_turn[turn]

    async def customers_of(self, turn: ThreadTurn) -> tuple[CustomerId, ...]:
        """Return the customer of a turn, or all of its thread if history does not say which."""
        history = self.history_of(turn)
        # A LangGraph thread lists every user that it has had, and other threads only the latest.
        # If the list is complete and has at most one customer, the turn need not be looked up.
        is_langgraph = bool(turn.checkpoints)
        is_list_complete = is_langgraph or len(history.turns) == 1
        if is_list_complete and len(history.customers) <= 1 and not history.has_several_tenants:
            return history.customers
        if turn not in self._customers_by_turn:
            client = self._client_for(turn.thread.namespace)
            if turn not in self._field_histories:
                field_history = await read_field_history(client, history)
                self._field_histories.update(dict.fromkeys(history.turns, field_history))
            self._customers_by_turn[turn] = await read_turn_customers(
                client, history, turn, self._field_histories[turn]
            )
        return self._customers_by_turn[turn] or history.customers

    async def only_customer_of(self, turn: ThreadTurn) -> CustomerId | None:
        """Return the customer of a turn, if history says who it is."""
        customers = await self.customers_of(turn)
        return customers[0] if len(customers) == 1 else None

    async def customers_of_thread(self, history: ThreadHistory) -> tuple[CustomerId, ...]:
        """Return a thread's customers. If it has several tenants, its turns show whose each is."""
        if not history.has_several_tenants:
            return history.customers
        found = [customer for turn in history.turns for customer in await self.customers_of(turn)]
        ids = {customer.id for customer in found}
        found += [customer for customer in history.customers if customer.id not in ids]
        return distinct(found)

    async def abandoned_steps(self, history: ThreadHistory) -> set[str]:
        """Return the ids of the steps that are not on a thread's current branch."""
        if history not in self._abandoned_steps:
            self._abandoned_steps[history] = await self._read_abandoned_steps(history)
        return self._abandoned_steps[history]

    async def _read_abandoned_steps(self, history: ThreadHistory) -> set[str]:
        # A branch needs a second run, or a step that removes messages. Most threads have neither,
        # which saves reading them again.
        steps = [step for turn in history.turns for step in turn.steps if not step.path]
        run_count = len([step for step in steps if step.starts_run])
        may_have_branches = run_count > 1 or any(step.removed for step in steps)
        if not may_have_branches or history.is_deleted:
            return set()
        client = self._client_for(history.agent.namespace)
        last_commit = max(commit_ts for turn in history.turns for commit_ts in turn.commits)
        try:
            if await _has_only_grown(Source(client, history.agent.agent_id, last_commit), history):
                return set()
            conversation = await read_page(client, history.agent.agent_id, at=last_commit)
        except (NotFoundError, PermissionDeniedError, TrimmedError):
            return set()
        return {step.id for branch in conversation.abandoned for step in branch.steps}

    # -- From turns to their writes

    async def writes_of(self, turn: ThreadTurn, store_namespace: str) -> list[Read]:
        """Return the versions that a turn wrote, oldest first.

        Args:
            turn: The turn.
            store_namespace: The store in which to look for the turn's background work.
        """
        written = []
        for commit_ts in dict.fromkeys(turn.write_commits):
            written += await self.versions_written_at(turn.thread.namespace, commit_ts)
        scope = self.history_of(turn), store_namespace
        if scope not in self._background_writes:
            self._background_writes[scope] = await self._find_background_writes(*scope)
        written += self._background_writes[scope].get(turn, [])
        return sorted(written, key=lambda version: version.commit_ts)

    async def versions_written_at(self, namespace: str, commit_ts: int) -> list[Read]:
        """Return the memories and other keys of the application that a commit wrote."""
        if (namespace, commit_ts) not in self._written:
            event = await event_at(self._client_for(namespace), commit_ts)
            self._written[namespace, commit_ts] = versions_written_by(event) if event else []
        return self._written[namespace, commit_ts]

    async def _find_background_writes(
        self, thread: ThreadHistory, namespace: str
    ) -> dict[ThreadTurn, list[Read]]:
        """Return, by turn, what a thread's background work wrote to the store.

        Such a commit names the thread in its metadata, but is not in any turn's `write_commits`.
        """
        listed = set()
        for turn in thread.turns:
            listed.update(turn.write_commits)
        by_turn: dict[ThreadTurn, list[Read]] = {}
        commits = await self._store_commits_naming(Agent(namespace, thread.agent.agent_id))
        for commit_ts, agent_id in commits.items():
            # `write_commits` has only commit numbers. Reading a commit by number alone needs access
            # to the whole namespace, so for other callers it is read through its agent.
            is_known = commit_ts in listed and await self.versions_written_at(
                thread.agent.namespace, commit_ts
            )
            if is_known or commit_ts > self._end_ts:
                continue
            event = await event_at(self._client_for(namespace), commit_ts, agent_id)
            if event is None:
                self._gaps.add("retention")
            elif written := versions_written_by(event):
                write = await self.write_of(written[0], event.metadata)
                for turn in write.turns:
                    by_turn.setdefault(turn, []).extend(written)
        return by_turn

    async def _store_commits_naming(self, thread: Agent) -> dict[int, str]:
        if thread not in self._store_commits:
            # One request serves many threads, and those that have been read are usually next.
            namespace = thread.namespace
            known = {Agent(namespace, agent.agent_id) for agent in self._generations}
            names = [agent.agent_id for agent in known if agent not in self._store_commits]
            found = await store_commits_by_thread(self._client_for(namespace), names)
            for name, commits in found.items():
                self._store_commits[Agent(namespace, name)] = commits
        return self._store_commits[thread]

    # -- From a write to its turns

    async def write_of(self, version: Read, metadata: Metadata) -> WriteContext:
        """Return the turns that wrote a version, and what its commit read.

        Args:
            version: The version.
            metadata: The metadata of its commit.
        """
        commit_ts = version.commit_ts
        if commit_ts in self._write_by_commit:
            return self._write_by_commit[commit_ts]

        event = await event_at(self._client_for(version.namespace), commit_ts, version.agent_id)
        reads = application_reads(event) if event else []
        thread = Agent(version.namespace, metadata.extra.get("thread_id", ""))
        caller = Agent(version.namespace, metadata.extra.get(CALLING_THREAD, ""))

        turns = []
        own_turn = await self._writing_turn(thread, version)
        if own_turn is not None:
            turns.append(own_turn)
            if caller.agent_id and own_turn.thread != caller:
                own_turn.mark_as_subagent()
        calling_turn = await self._turn_listing_write(caller, commit_ts)
        if calling_turn is None:
            calling_turn = await self._last_turn_begun_before(caller, commit_ts)
        if calling_turn is not None:
            turns.append(calling_turn)

        write = WriteContext(turns=tuple(turns), reads=tuple(reads))
        self._write_by_commit[commit_ts] = write
        return write

    async def _writing_turn(self, thread: Agent, version: Read) -> ThreadTurn | None:
        """Return the turn that wrote a version, given the thread that its commit names."""
        # A step lists the store writes that it made while it ran.
        turn = await self._turn_listing_write(thread, version.commit_ts)
        if turn is not None:
            return turn

        # Most threads have a single turn, which saves the requests for following links.
        latest = await self._last_turn_begun_before(thread, version.commit_ts)
        if latest is not None and len(await self._all_turns(thread)) == 1:
            return latest

        # Background work commits after its step has ended, and links back to that step.
        turn = await self._turn_linked_from(version)
        if turn is not None:
            return turn

        # Otherwise we assume the turn that had begun last, since a write usually follows its turn
        # closely. Example: turns begin at commits 10 and 20, so a write at 25 goes to the second.
        return latest

    async def _all_turns(self, thread: Agent) -> list[ThreadTurn]:
        turns = []
        for history in await self.generations(thread):
            turns.extend(history.turns)
        return turns

    async def _turn_listing_write(self, thread: Agent, commit_ts: int) -> ThreadTurn | None:
        for turn in await self._all_turns(thread):
            if commit_ts in turn.write_commits:
                return turn
        return None

    async def _last_turn_begun_before(self, thread: Agent, commit_ts: int) -> ThreadTurn | None:
        for turn in reversed(await self._all_turns(thread)):
            if turn.commits and turn.commits[0] < commit_ts:
                return turn
        return None

    async def _turn_linked_from(self, version: Read) -> ThreadTurn | None:
        client = self._client_for(version.namespace)
        try:
            writer = await written_by(client, version.agent_id, version.key, version.version)
            if writer is None or not writer.steps:
                return None
            return await self.turn_at(Agent(writer.namespace, writer.agent_id), writer.commit_ts)
        except (NotFoundError, PermissionDeniedError, TrimmedError):
            return None


async def _has_only_grown(source: Source, history: ThreadHistory) -> bool:
    """Return whether each run of a LangGraph thread finished, and the next went on from there.

    That is the usual case, and checking it costs far less than decoding the thread again.
    """
    if not all(turn.checkpoints and turn.ends_with_answer for turn in history.turns):
        return False
    count = sum(len(turn.commits) for turn in history.turns)
    return await is_one_chain(GraphReader(source, ""), expected_count=count)
