"""Results that asyncio callers may await, and that blocking callers use as they are.

Frameworks have a blocking and an asyncio class with the same method names, such as `setup` and
`close`. One class of ours replaces both, so such a method cannot know how it is being called.
"""

import asyncio
import concurrent.futures
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Self, TypeVar

from statehouse_platform.lazy import cached_property

Result = TypeVar("Result")


class OptionalCoroutine(Coroutine[Any, Any, Result]):
    """Runs an async function if it is awaited. Unlike a coroutine, it may be ignored."""

    def __init__(self, function: Callable[[], Coroutine[Any, Any, Result]]) -> None:
        self._function = function

    @cached_property
    def _coroutine(self) -> Coroutine[Any, Any, Result]:
        return self._function()

    def __await__(self) -> Generator[Any, Any, Result]:
        return self._coroutine.__await__()

    # `asyncio.run` and `create_task` accept only coroutines, which need these three as well.

    def send(self, value: Any) -> Any:
        """Start or resume the function."""
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an exception in the function."""
        return self._coroutine.throw(*error)

    def close(self) -> None:
        """Stop the function."""
        self._coroutine.close()


def completed(result: Result) -> OptionalCoroutine[Result]:
    """Return an optional coroutine that only returns `result`."""
    return OptionalCoroutine(lambda: asyncio.sleep(0, result))


class AwaitableInt(int, OptionalCoroutine[int]):
    """An integer or a truth value, which awaiting returns unchanged."""

    def __new__(cls, value: int) -> Self:
        """Set the value, which is immutable."""
        return super().__new__(cls, value)

    def __init__(self, value: int) -> None:
        OptionalCoroutine.__init__(self, lambda: completed(value))


class FinishedFuture(concurrent.futures.Future[None], OptionalCoroutine[asyncio.Task[None]]):
    """A future that is done. Awaiting it returns a task that is done."""

    def __init__(self) -> None:
        concurrent.futures.Future.__init__(self)
        OptionalCoroutine.__init__(self, _finished_task)
        self.set_result(None)


async def _finished_task() -> asyncio.Task[None]:
    task = asyncio.create_task(asyncio.sleep(0))
    await task
    return task
