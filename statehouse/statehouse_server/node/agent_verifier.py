"""Verifies large agents in the background, on every node, so that no read waits for that.

An agent is queued by its first verified read, or by a search for large agents, which lets a
follower finish before it becomes the leader. Its pages then go into the pool. The work pauses while
a file is known to be corrupt.
"""

import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

from statehouse_server.core.errors import RequestError
from statehouse_server.logs import Log
from statehouse_server.node.pacing import BackgroundPace
from statehouse_server.node.pool_filler import PoolFiller
from statehouse_server.storage.integrity.verified_agents import Fault, LargeAgent
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import CorruptBlockError

_log = Log("storage")

_POLL_S: Final = 1.0
_SEARCH_REST_FACTOR: Final = 1000
_SEARCH_REST_S_MIN: Final = 10.0
_SEARCH_REST_S_MAX: Final = 3600.0
"""The search for agents that have become large passes every agent. So the pause after it grows with
its CPU time, between these bounds."""


class _StartOverError(Exception):
    """A snapshot has replaced what was being verified, or it is not safe to read on."""


def _rest_s(work_s: float) -> float:
    return min(max(work_s * _SEARCH_REST_FACTOR, _SEARCH_REST_S_MIN), _SEARCH_REST_S_MAX)


class AgentVerifier:
    """Checks the large agents of a store, and reports what it and verified reads find.

    Args:
        has_clients: Returns whether clients are using this node.
        report: Records the commit_ts at which a verification failed.
    """

    def __init__(
        self,
        store: StateStore,
        has_clients: Callable[[], bool],
        report: Callable[[int], Awaitable[None]],
    ) -> None:
        self._store = store
        self._pace = BackgroundPace(store, has_clients)
        self._report = report
        self._agents = store.verified_agents

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            self._agents = self._store.verified_agents
            try:
                await self._verify_database()
            except (_StartOverError, CorruptBlockError):  # The store has recorded the latter.
                continue

    async def _verify_database(self) -> None:
        searched_through, next_search_s = -1, -math.inf
        filler = PoolFiller(self._store, self._share_time)
        while True:
            await self._pause(_POLL_S)
            await self._check_queued()
            commit_ts = self._store.head.commit_ts
            if commit_ts > searched_through and time.monotonic() >= next_search_s:
                work_s = await self._search(changed_after=searched_through)
                searched_through, next_search_s = commit_ts, time.monotonic() + _rest_s(work_s)
            await filler.fill_if_due()

    async def _search(self, changed_after: int) -> float:
        """Check the large agents with a later commit. Returns the CPU time of finding them."""
        work_s = 0.0
        agent_key: bytes | None = b""
        while agent_key is not None:
            started_s = time.thread_time()
            with self._store.view() as view:
                agent_key = view.large_agents.examine_next(agent_key, changed_after)
            work_s += time.thread_time() - started_s
            await self._check_queued()
            await self._share_time()
        return work_s

    async def _check_queued(self) -> None:
        while (agent := self._agents.next_unchecked()) is not None:
            try:
                await self._check(agent)
            except RequestError:  # Its values are being erased.
                self._agents.postpone(agent)
                await self._pause(_POLL_S)

    async def _check(self, agent: LargeAgent) -> None:
        started_s = time.monotonic()
        fault = await self._find_fault(agent)
        if fault is not None:
            # A check assumes that nothing is trimmed if there was no retention rule at its start.
            # The finding takes the agent out of service, so confirm it with a new view.
            fault = await self._find_fault(agent)
        self._agents.finish(agent, fault)
        namespace, agent_id = agent.names
        if fault is None:
            seconds = round(time.monotonic() - started_s, 1)
            _log.info("Large agent verified", namespace=namespace, agent=agent_id, seconds=seconds)
        else:
            _log.error(
                "A large agent failed verification",
                namespace=namespace,
                agent=agent_id,
                commit_ts=fault.commit_ts,
            )

    async def _find_fault(self, agent: LargeAgent) -> Fault | None:
        with self._store.view() as view:
            steps = view.large_agents.check(agent)
            while True:
                try:
                    next(steps)
                except StopIteration as end:
                    fault: Fault | None = end.value
                    return fault
                await self._share_time()

    async def _share_time(self) -> None:
        """Pause if this turn is used up."""
        if pause_s := self._pace.due_pause_s():
            await self._pause(pause_s)

    async def _pause(self, seconds: float) -> None:
        """Sleep, and report any new finding. Raises _StartOverError."""
        await self._pace.pause(seconds)
        if self._store.verified_agents is not self._agents:
            raise _StartOverError
        if bad_commit_ts := self._agents.bad_commit_ts:
            await self._report(bad_commit_ts)
            # Only now, because this keeps reads from the pool until the store has the finding.
            self._agents.bad_commit_ts = 0
        if self._store.has_corrupt_file:
            raise _StartOverError
