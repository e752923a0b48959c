"""What the asyncio client needs of a session. Whatever stands in for one is checked against it."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager
from typing import Any, Protocol, Self

from statehouse._client.session.drivers import Arguments, AsyncCleanup, Batches, Result
from statehouse._client.session.ids import OpIds
from statehouse._client.session.session import Session
from statehouse._client.session.watchdog import Renew
from statehouse._client.session.watches import AsyncWatch, WatchStart
from statehouse.config import ClientConfig
from statehouse.models.leases import HeldLease


class AsyncRunner(Protocol):
    """Runs single calls, which is all that a transaction needs."""

    config: ClientConfig

    async def run(
        self,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, Result]],
        *arguments: *Arguments,
    ) -> Result:
        """Return the result of `call(session, *arguments)`."""


class AsyncDriver(AsyncRunner, Protocol):
    """Also runs streams, background work and the application's functions. See `AsyncSession`."""

    is_blocking: bool

    @property
    def timeout_s(self) -> float: ...
    @property
    def op_ids(self) -> OpIds: ...
    @property
    def cluster_id(self) -> str: ...
    def jitter(self) -> float: ...
    def without_root_spans(self) -> Self: ...
    def iterate(
        self, call: Callable[[Session, *Arguments], Batches], *arguments: *Arguments
    ) -> AsyncGenerator[Any, None]: ...
    def open_watch(
        self, items: AsyncGenerator[Result, None], start: WatchStart | None
    ) -> AsyncWatch[Result]: ...
    def repeat(
        self,
        wait_s: float,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, float | None]],
        *arguments: *Arguments,
    ) -> Callable[[], object]: ...
    async def detach(self, work: AsyncCleanup, claims: tuple[HeldLease, ...] = ()) -> None: ...
    def keep_alive(self, renew: Renew, *leases: HeldLease) -> AbstractContextManager[None]: ...
    async def pause(self, wait_s: float) -> None: ...
    def result_of(self, result: Awaitable[Result], /) -> Awaitable[Result]: ...
    async def outcome_of(self, result: Any, /) -> Any: ...
    def is_caller_cancelled(self) -> bool: ...
    async def close(self) -> None: ...
