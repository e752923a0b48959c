"""Repeats a step's reads of the store, each at the point at which the step made it.

One point for a whole step would be wrong, because others write between its reads. So its commit
lists the point of each read, and how many results that had. A read takes the first entry that
*fits*: there, it gets as many results, and only versions that the step had got by then.

A read without an entry is new, or its step is older than that list. It is tried at the points of
the versions that the step got, and at the step's start and end. If those disagree, it is unsure.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, NamedTuple

from langgraph.store.base import GetOp, SearchOp

from statehouse import AsyncStatehouse
from statehouse._toolkit.reruns import Past
from statehouse._toolkit.views import pinned_view
from statehouse.errors import PointOutOfRangeError
from statehouse.integrations.langgraph._runtime.step_inputs import StoreRead, store_reads_in
from statehouse.integrations.langgraph._store import reader
from statehouse.integrations.langgraph._store.store import StatehouseStore
from statehouse.memories.store_layout import AGENTS, item_address

Version = tuple[str, str, str, int]
"""A namespace, an agent, a key and a version."""

_TRIED_POINTS_MAX: Final = 8


class Answer(NamedTuple):
    """The result of a read at a point, with the versions that a step would record for it."""

    result: Any
    point: int
    versions: list[Version]
    result_count: int


class PastStore:
    """The reads of a step, and of those that follow it."""

    def __init__(self, pasts: Sequence[Past], checkpoint: Any) -> None:
        """`pasts` are in the order of their commits, and `checkpoint` is the first one's record."""
        self._past, self._checkpoint = pasts[-1], checkpoint
        self._entries = [
            entry for past in pasts for entry in store_reads_in(past.decoded.metadata.extra)
        ]
        self._read_at: dict[Version, int] = {
            (read.namespace, read.agent_id, read.key, read.version): read.read_at
            for past in reversed(pasts)
            for read in past.decoded.reads or ()
            if read.agent_id.startswith(AGENTS)
        }
        self._unread = set(self._read_at)
        self._estimated = Counter[str]()
        """How many reads of each agent had no entry."""
        self._ambiguous: set[str] = set()

    async def read(
        self, store: StatehouseStore, client: AsyncStatehouse, op: Any, span: tuple[int, int]
    ) -> Answer:
        """Repeat a read. `span` has the first and last point that the step's own writes allow."""
        answer = await self._at_entry(store, client, op, span)
        if answer is None:
            answer = await self._estimate(store, client, op, span)
        self._unread.difference_update(answer.versions)
        for version in answer.versions:
            if version not in self._read_at:
                self._past.note_unrecorded(f"{version[1]}/{version[2]}")
        return answer

    def finish(self) -> None:
        """Note what only the end of the step shows."""
        for agent_id in sorted(self._ambiguous):
            if self._estimated[agent_id] > 1:
                self._note_unknown_point(agent_id)
        for _, agent_id, key, _ in sorted(self._unread):
            self._past.note_approximate(f"it no longer reads {agent_id}/{key}")

    def _fits(self, answer: Answer) -> bool:
        """A version is recorded with the point at which the step first got it."""
        never = answer.point + 1
        return all(self._read_at.get(each, never) <= answer.point for each in answer.versions)

    async def _at_entry(
        self, store: StatehouseStore, client: AsyncStatehouse, op: Any, span: tuple[int, int]
    ) -> Answer | None:
        answers: dict[StoreRead, Answer] = {}
        # Concurrent reads may come in another order this time.
        for entry in list(dict.fromkeys(self._entries))[:_TRIED_POINTS_MAX]:
            if not entry.served_at:
                break
            point = min(max(entry.served_at, span[0]), span[1])
            answer = answers[entry] = await answer_at(store, client, op, point)
            if answer.result_count == entry.result_count and self._fits(answer):
                self._use(entry)
                return answer
        # It asks for something else than before, and so gets the store as it was at that moment.
        for entry in self._entries[:1]:
            self._use(entry)
            return answers.get(entry)
        return None

    def _use(self, entry: StoreRead) -> None:
        with suppress(ValueError):  # A concurrent read has taken it.
            self._entries.remove(entry)

    async def _estimate(
        self, store: StatehouseStore, client: AsyncStatehouse, op: Any, span: tuple[int, int]
    ) -> Answer:
        agent_id, (first, last) = _agent_of(op), span
        recorded = {
            point
            for (_, agent, _, _), point in self._read_at.items()
            if agent_id in (agent, AGENTS) and first <= point <= last
        }
        start = min(max(await self._start(client), first), last)
        points = [*sorted(recorded)[:_TRIED_POINTS_MAX], *sorted({start, last} - recorded)]
        answers = [await answer_at(store, client, op, point) for point in points]
        fitting = list(filter(self._fits, answers)) or answers
        best = max(fitting, key=lambda answer: len(self._unread.intersection(answer.versions)))
        self._estimated[agent_id] += 1
        if any((each.versions, each.result) != (best.versions, best.result) for each in fitting):
            self._ambiguous.add(agent_id)
            if not best.versions or not self._fits(best):
                self._note_unknown_point(agent_id)
        return best

    async def _start(self, client: AsyncStatehouse) -> int:
        """Estimate the commit at which the step began. LangGraph stores its checkpoint later."""
        start: int = min(self._checkpoint.commit_ts, self._past.at)
        with suppress(PointOutOfRangeError):
            created = await client.as_of(datetime.fromisoformat(self._checkpoint.value["ts"]))
            start = min(start, created.commit_ts or start)
        return start

    def _note_unknown_point(self, agent_id: str) -> None:
        self._past.note_approximate(f"{agent_id} changed during the step, at an unrecorded moment")


async def answer_at(store: StatehouseStore, client: AsyncStatehouse, op: Any, point: int) -> Answer:
    """Run a read at a point, and neither record it nor renew a TTL."""
    (read,) = await store._read_all(pinned_view(client, max(point, 1)), [op])  # noqa: SLF001
    versions = [
        (client.namespace, item.agent_id, item.row.key, item.row.version)
        for item in (read.items if isinstance(op, GetOp) else read.hits)
        if item.row.committed_at is not None
    ]
    return Answer(read.result, point, versions, read.result_count)


def _agent_of(op: Any) -> str:
    """Return the agent that a read covers, or `AGENTS` if it may be any."""
    if isinstance(op, GetOp):
        return item_address(op.namespace, op.key)[0]
    return reader.keys_of(op.namespace_prefix).agent_id if isinstance(op, SearchOp) else AGENTS
