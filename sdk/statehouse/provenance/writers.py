"""Relates commits and writes to the turns that made them."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from statehouse.conversations.attribution import written_by
from statehouse.conversations.clients import Client, resolved
from statehouse.errors import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    TrimmedError,
)
from statehouse.models.events import Metadata, Read
from statehouse.provenance.gaps import Gaps
from statehouse.provenance.turns import (
    Agent,
    ThreadHistory,
    Turn,
    is_outside,
    read_history,
    users_in,
)
from statehouse.provenance.versions import THREAD_NAMES, event_at, store_writes, written_in

Progress = Callable[[str, int, int], object]
"""Called with the stage, the amount done, and the total or 0 if that is unknown."""


@dataclass(frozen=True, slots=True)
class Write:
    """The circumstances of a write.

    Attributes:
        turns: The turn that made it, then the one that called that turn's thread as a subagent.
        reads: What its own commit read, as that of background work does.
    """

    turns: tuple[Turn, ...]
    reads: tuple[Read, ...]


class Writers:
    """Reads threads on demand, and at most once, up to the commit `end_ts`."""

    def __init__(self, client: Client, end_ts: int, progress: Progress) -> None:
        self.end_ts, self.progress, self.gaps = end_ts, progress, Gaps()
        self._client = client
        self._writes: dict[int, Write] = {}
        self._threads: dict[Agent, list[ThreadHistory]] = {}
        self._turns: dict[tuple[Agent, int], Turn] = {}
        self._histories: dict[Turn, ThreadHistory] = {}
        self._users: dict[Turn, tuple[str, ...]] = {}

    def client(self, namespace: str) -> Client:
        """Return a client for a namespace."""
        return self._client.with_options(namespace=namespace)

    async def writes_of(
        self, turns: Sequence[Turn], namespaces: Iterable[str]
    ) -> dict[Turn, list[Read]]:
        """Return the versions that turns wrote, including their background work in these stores."""
        found: dict[Turn, dict[int, list[Read]]] = {turn: {} for turn in turns}
        names = list(dict.fromkeys(turn.thread.agent_id for turn in turns))
        for namespace in namespaces:
            for event in await store_writes(self.client(namespace), names):
                if event.commit_ts <= self.end_ts and (written := written_in(event)):
                    for turn in (await self.write_of(written[0], event.metadata)).turns:
                        found.get(turn, {})[event.commit_ts] = written
        for turn, writes in found.items():
            for commit_ts in set(turn.writes) - writes.keys():
                listed = await event_at(self.client(turn.thread.namespace), commit_ts)
                writes[commit_ts] = written_in(listed) if listed else []
        return {
            turn: [version for commit_ts in sorted(writes) for version in writes[commit_ts]]
            for turn, writes in found.items()
        }

    async def write_of(self, version: Read, metadata: Metadata) -> Write:
        """Return the circumstances of the commit that wrote a version."""
        if version.commit_ts not in self._writes:
            event = await event_at(
                self.client(version.namespace), version.commit_ts, version.agent_id
            )
            reads = tuple(filter(is_outside, event.reads or ())) if event else ()
            named = [metadata.extra.get(name, "") for name in THREAD_NAMES]
            own, caller = (Agent(version.namespace, name) for name in named)
            turns = [
                await self._listing_turn(own, version.commit_ts)
                or await self._only_turn(own, version.commit_ts)
                or await self._linked_turn(version)
                or await self._latest_turn(own, version.commit_ts),
                await self._listing_turn(caller, version.commit_ts)
                or await self._latest_turn(caller, version.commit_ts),
            ]
            if turns[0] and caller.agent_id and turns[0].thread != caller:
                turns[0].mark_as_subagent()
            self._writes[version.commit_ts] = Write(tuple(filter(None, turns)), reads)
        return self._writes[version.commit_ts]

    async def _listing_turn(self, thread: Agent, commit_ts: int) -> Turn | None:
        turns = (turn for history in await self.thread(thread) for turn in history.turns)
        return next((turn for turn in turns if commit_ts in turn.writes), None)

    async def _only_turn(self, thread: Agent, commit_ts: int) -> Turn | None:
        """Most threads have one turn, which saves following the write's links."""
        turn_count = sum(len(history.turns) for history in await self.thread(thread))
        return await self._latest_turn(thread, commit_ts) if turn_count == 1 else None

    async def _linked_turn(self, version: Read) -> Turn | None:
        client = self.client(version.namespace)
        with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
            writer = await resolved(
                written_by(client, version.agent_id, version.key, version.version)
            )
            if writer and writer.steps:
                return await self.turn_at(
                    Agent(writer.namespace, writer.agent_id), writer.commit_ts
                )
        return None

    async def _latest_turn(self, thread: Agent, commit_ts: int) -> Turn | None:
        turns = [turn for history in await self.thread(thread) for turn in history.turns]
        started = [turn for turn in turns if turn.commits and turn.commits[0] < commit_ts]
        return started[-1] if started else None

    async def thread(self, agent: Agent) -> list[ThreadHistory]:
        """Return the generations of a thread; none if the agent is not one, or may not be read."""
        if agent not in self._threads and agent.agent_id:
            self._threads[agent] = []
            try:
                self._threads[agent] = await read_history(self._client, agent, self.end_ts)
            except PermissionDeniedError:
                self.gaps.add("permissions")
            except TrimmedError:
                self.gaps.add("retention", agent.agent_id)
            except InvalidRequestError:
                return []  # The name came from a commit's metadata, and cannot be an agent's.
            for history in self._threads[agent]:
                self._histories |= dict.fromkeys(history.turns, history)
                self._turns |= {(agent, ts): turn for turn in history.turns for ts in turn.commits}
            self.progress("reading threads", len(self._threads), 0)
        return self._threads.get(agent, [])

    async def turn_at(self, agent: Agent, commit_ts: int) -> Turn | None:
        """Return the turn that a commit belongs to, if the agent is a thread."""
        await self.thread(agent)
        return self._turns.get((agent, commit_ts))

    async def users_of(self, turn: Turn) -> tuple[str, ...]:
        """Return whose turn it was. If that is unknown, there are several users or none."""
        history = self.history_of(turn)
        # A LangGraph thread lists all its users. Other threads list only the latest.
        if len(history.users) < 2 and (turn.checkpoints or len(history.turns) == 1):
            return history.users
        if turn not in self._users:
            self._users[turn] = await users_in(self.client(turn.thread.namespace), turn)
        return self._users[turn] or history.users

    def history_of(self, turn: Turn) -> ThreadHistory:
        """Return the thread of a turn."""
        return self._histories[turn]
