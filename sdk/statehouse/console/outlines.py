"""Keeps the outlines of the threads that one user is looking at.

A page reads an outline itself only if that takes few bytes. Otherwise it is sent without, and the
browser asks for the page again with `count=1`, which waits. Later pages read only new commits.
"""

import asyncio
import math
from dataclasses import dataclass, field
from typing import Final

from statehouse.console.queries import NamespaceView
from statehouse.conversations._threads.outline import Outline
from statehouse.conversations._threads.outlining import (
    OutlineMemo,
    OutlineTooLargeError,
    read_outline,
)

BYTES_PER_PAGE_MAX: Final = 10 * 2**20
"""What a page reads of one thread without `count=1`: about 1,500 steps, or 40 screenshots."""
THREADS_MAX: Final = 32
IDLE_S: Final = 600
"""An outline has the start of each message, so it does not stay in memory unused."""


@dataclass(slots=True)
class _Entry:
    memo: OutlineMemo = field(default_factory=OutlineMemo)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    is_behind: bool = False
    """Whether it is known to need more than a page may read."""
    expiry: asyncio.TimerHandle | None = None


class Outlines:
    """The outlines of the most recently shown threads. The node checks access on every use."""

    def __init__(self) -> None:
        self._entries: dict[tuple[str, str], _Entry] = {}

    def has_whole(self, view: NamespaceView, agent_id: str, path: str) -> bool:
        """Return whether all of a conversation has been outlined, up to some commit."""
        entry = self._entries.get((view.namespace, agent_id))
        return entry is not None and path in entry.memo.whole_paths

    async def read(
        self,
        view: NamespaceView,
        agent_id: str,
        path: str,
        *,
        limit: int | None = None,
        before: str = "",
        waits: bool,
    ) -> Outline | None:
        """Return an outline as `read_outline` does, or None if it is large, unless one `waits`."""
        entry = self._use((view.namespace, agent_id))
        if entry.is_behind and not waits:
            return None
        async with entry.lock:
            try:
                outline = await view.decode(
                    read_outline,
                    agent_id,
                    view.head,
                    path=path,
                    limit=limit,
                    before=before or None,
                    memo=entry.memo,
                    bytes_max=math.inf if waits else BYTES_PER_PAGE_MAX,
                )
            except OutlineTooLargeError:
                entry.is_behind = True
                return None
            except BaseException:
                entry.memo = OutlineMemo()  # A cancelled worker may still be using the old one.
                raise
            entry.is_behind = False
            return outline

    def _use(self, key: tuple[str, str]) -> _Entry:
        entry = self._entries[key] = self._drop(key) or _Entry()
        entry.expiry = asyncio.get_running_loop().call_later(IDLE_S, self._drop, key)
        for oldest in list(self._entries)[:-THREADS_MAX]:
            self._drop(oldest)
        return entry

    def _drop(self, key: tuple[str, str]) -> _Entry | None:
        entry = self._entries.pop(key, None)
        if entry and entry.expiry:
            entry.expiry.cancel()
        return entry
