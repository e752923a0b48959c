"""Lets a coroutine that is written once serve both the blocking and the asyncio client.

With a blocking client, nothing that it awaits suspends, so it needs no event loop.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import aclosing, closing
from functools import wraps
from inspect import isawaitable
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    ParamSpec,
    Protocol,
    TypeAlias,
    TypeVar,
    cast,
    overload,
)

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse, Statehouse

Client: TypeAlias = "Statehouse | AsyncStatehouse"
Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")
Result_co = TypeVar("Result_co", covariant=True)


class _ForBothClients(Protocol[Parameters, Result_co]):
    @overload
    def __call__(
        self, client: Statehouse, /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> Result_co: ...
    @overload
    def __call__(
        self, client: AsyncStatehouse, /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> Coroutine[Any, Any, Result_co]: ...


def for_both_clients(
    function: Callable[Concatenate[Client, Parameters], Coroutine[Any, Any, Result]],
) -> _ForBothClients[Parameters, Result]:
    """Make a function return its result to a blocking client, and a coroutine to an asyncio one."""

    @wraps(function)
    def call(client: Client, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Any:
        coroutine = function(client, *args, **kwargs)
        if hasattr(client, "__aenter__"):
            return coroutine
        with closing(coroutine):
            try:
                coroutine.send(None)
            except StopIteration as stop:
                return stop.value
        raise RuntimeError("a decoder may await only the reads of its Source")

    return cast("_ForBothClients[Parameters, Result]", call)


async def resolved(result: Awaitable[Result] | Result) -> Result:
    """Return the result of a method of either client."""
    return cast("Result", await result if isawaitable(result) else result)


async def each(items: AsyncIterator[Result] | Iterator[Result]) -> AsyncGenerator[Result, None]:
    """Yield the items of either client's stream, and close it afterwards."""
    if isinstance(items, AsyncIterator):
        async with aclosing(cast("Any", items)):
            async for item in items:
                yield item
    else:
        with closing(cast("Any", items)):
            for item in items:
                yield item
