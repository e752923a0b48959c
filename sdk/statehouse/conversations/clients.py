"""Lets a coroutine that is written once serve both the blocking and the asyncio client.

Write the function with `async def`, and pass each result of the client through `resolved` and each
stream through `each`:

    @for_both_clients
    async def latest_commit(client: Client) -> int:
        head = await resolved(client.head())
        return head.commit_ts

With an asyncio client, this is an ordinary coroutine. With a blocking client, `client.head()` has
finished before `resolved` sees its result, so no `await` ever suspends. `for_both_clients` then
runs the coroutine to its end in one step, without an event loop. Such a function must therefore
await nothing else, such as `asyncio.sleep` or `asyncio.gather`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import aclosing, closing, contextmanager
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

from statehouse.errors import TransactionAbortedError

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse, Statehouse

Client: TypeAlias = "Statehouse | AsyncStatehouse"
Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")
Result_co = TypeVar("Result_co", covariant=True)


class _ForBothClients(Protocol[Parameters, Result_co]):
    """The type of a function that `for_both_clients` has decorated."""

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
        if _is_asyncio(client):
            return coroutine
        return _run_without_event_loop(coroutine)

    return cast("_ForBothClients[Parameters, Result]", call)


def _is_asyncio(client: Client) -> bool:
    # Importing `AsyncStatehouse` for `isinstance` would slow down every blocking program.
    return hasattr(client, "__aenter__")


def _run_without_event_loop(coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Return the result of a coroutine that never suspends. Raises RuntimeError if it does."""
    with closing(coroutine):
        try:
            coroutine.send(None)
        except StopIteration as finished:
            return cast("Result", finished.value)
    raise RuntimeError("a decoder may await only the reads of its Source")


async def resolved(result: Awaitable[Result] | Result) -> Result:
    """Return the result of a method of either client, awaiting it if necessary."""
    if isawaitable(result):
        return cast("Result", await result)
    return result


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


@contextmanager
def raising_abort_cause() -> Iterator[None]:
    """Raise the cause of a TransactionAbortedError in its place, as `put` and `fork` do.

    A transaction's `commit` wraps the reason, so `except PermissionDeniedError` would miss it.
    """
    try:
        yield
    except TransactionAbortedError as error:
        raise error.cause or error from None
