"""Reads verified large agents into the pool of pages, so that a new leader searches them fast.

A small agent needs none of this, because reading it takes little time.
"""

import math
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import closing
from typing import Final

from statehouse_server.core.codec import CodecError
from statehouse_server.core.errors import RequestError
from statehouse_server.core.pages import Scope
from statehouse_server.core.pauses import Pause
from statehouse_server.logs import Log
from statehouse_server.storage.page_layers import Keys
from statehouse_server.storage.scope_rows import bounds_of
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import MissingRowError

_log = Log("storage")

_REST_FACTOR: Final = 100
"""Beside a writer there is always something to refill, which gets a hundredth of the time."""


class PoolFiller:
    """Fills the pool of one store.

    Args:
        share_time: Awaited after each short step. It may raise an error to end the work.
    """

    def __init__(self, store: StateStore, share_time: Callable[[], Awaitable[None]]) -> None:
        self._store = store
        self._share_time = share_time
        self._rest_until_s = -math.inf
        self._agent_count = 0

    async def fill_if_due(self) -> None:
        """Go once through the large agents, if one is new or the last round is long enough ago."""
        agents = self._store.verified_agents.verified_large()
        has_new_agents = len(agents) != self._agent_count
        if not has_new_agents and time.monotonic() < self._rest_until_s:
            return
        work_s = await self._run_round([Scope(*names) for names in agents])
        if not has_new_agents:
            self._rest_until_s = time.monotonic() + work_s * _REST_FACTOR
        elif not self._must_give_way():
            self._agent_count = len(agents)
            _log.info("Page pool filled", bytes=self._store.page_pool.size_bytes)

    async def _run_round(self, scopes: list[Scope]) -> float:
        """Returns the CPU time that it took."""
        work_s, started_s = 0.0, time.thread_time()
        with closing(self._steps(scopes)) as steps:
            for _ in steps:
                work_s += time.thread_time() - started_s
                await self._share_time()
                started_s = time.thread_time()
                if self._must_give_way() or not self._store.page_pool.has_spare_room():
                    break
        return work_s

    def _must_give_way(self) -> bool:
        """An erasure would wait for the files that a read holds, and checks come first."""
        return bool(self._store.head.erasures or self._store.verified_agents.next_unchecked())

    def _steps(self, scopes: list[Scope]) -> Generator[Pause, None, None]:
        for scope in scopes:
            yield None
            try:
                yield from self._fill(scope)
            except RequestError:
                continue  # It is being erased, or the read has reported altered data.
            except (CodecError, MissingRowError):
                self._store.verified_agents.bad_commit_ts = self._store.head.commit_ts

    def _fill(self, scope: Scope) -> Generator[Pause, None, None]:
        keys, (position, end) = Keys.of(scope), bounds_of(scope)
        while (position := self._store.page_pool.next_to_fill(keys, position, end)) < end:
            # The pool refuses the pages of a view that lags far behind.
            with self._store.view() as view:
                page_end = yield from view.page_reader(view.commit_ts).fill(scope, position)
            if page_end is None:
                return
            position = page_end
            yield None
