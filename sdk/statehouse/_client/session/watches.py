"""What `watch` returns, and the position from which a watch without `after` starts."""

import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from typing import Any, Generic, Self, TypeAlias, TypeVar

from statehouse._client.session.session import Session
from statehouse.errors import StatehouseError, TransactionAbortedError, UnavailableError

Item_co = TypeVar("Item_co", covariant=True)

Watch: TypeAlias = Generator[Item_co, None, None]
"""The watch of the blocking client."""


class WatchStart:
    """The last commit before a watch was opened.

    The first answer counts, whoever asked: the background, the watch's reader, or a commit of the
    same client. That commit is sent only afterwards, so the watch cannot miss it.
    """

    def __init__(self, latest: Callable[[Session, float], Awaitable[int]], wait_s: float) -> None:
        """`latest` returns the latest commit_ts, and tries for at most the given seconds."""
        self._latest = latest
        self._wait_s = wait_s
        self._commit_ts: int | None = None
        self._error: StatehouseError | None = None

    async def commit_ts(self, session: Session) -> int:
        """Return the position, or raise the error that kept the client from learning it."""
        await self.learn(session)
        if self._error is not None:
            raise self._error
        return self._commit_ts or 0

    async def learn(self, session: Session) -> None:
        """Ask for the position, unless it is known. An error is kept for the watch's reader.

        Asking again later would skip the commits in between without a sign.
        """
        try:
            await self._ask(session, self._wait_s)
        except StatehouseError as error:
            self._settle(session, None, error)

    async def learn_before_commit(self, session: Session) -> None:
        """Like `learn`, but within the commit's timeout, which an outage thus does not double."""
        try:
            await self._ask(session, math.inf)
        except UnavailableError as error:
            raise TransactionAbortedError(f"nothing was committed: {error}", error) from None
        except StatehouseError as error:
            self._settle(session, None, error)

    @property
    def _is_settled(self) -> bool:
        return self._commit_ts is not None or self._error is not None

    async def _ask(self, session: Session, wait_s: float) -> None:
        if not self._is_settled:
            self._settle(session, await self._latest(session, wait_s), None)

    def _settle(
        self, session: Session, commit_ts: int | None, error: StatehouseError | None
    ) -> None:
        if not self._is_settled:
            self._commit_ts, self._error = commit_ts, error
        session.watch_starts.discard(self)


class AsyncWatch(AsyncGenerator[Item_co, None], Generic[Item_co]):
    """The events of `AsyncStatehouse.watch`: an asynchronous generator that can also be awaited.

    Awaiting it returns it, once it is certain to deliver every later commit of any client.
    """

    def __init__(
        self,
        items: AsyncGenerator[Item_co, None],
        started: Callable[[], Awaitable[object]] | None = None,
        abandon: Callable[[], object] | None = None,
    ) -> None:
        self._items = items
        self._started = started
        self._abandon = abandon

    def __await__(self) -> Generator[Any, None, Self]:
        if self._started is not None:
            yield from self._started().__await__()
        return self

    def __anext__(self) -> Any:
        return self._items.__anext__()

    def asend(self, value: None) -> Any:
        """As for any asynchronous generator."""
        return self._items.asend(value)

    def athrow(self, *error: Any) -> Any:
        """As for any asynchronous generator."""
        return self._items.athrow(*error)

    async def aclose(self) -> None:
        """End the watch."""
        if self._abandon is not None:
            self._abandon()
        await self._items.aclose()
