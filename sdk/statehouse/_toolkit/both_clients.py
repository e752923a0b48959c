"""Lets a coroutine that is written once serve both the blocking and the asyncio client.

Write the function for the asyncio client:

    @for_both_clients
    async def latest_commit(client: AsyncStatehouse) -> int:
        head = await client.head()
        return head.commit_ts

Given a blocking client, the function gets its `inline_view`, whose calls never suspend, and runs to
its end without an event loop. It must therefore await nothing else, such as `asyncio.sleep` or
`asyncio.gather`.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar, cast, overload

from statehouse.errors import TransactionAbortedError

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse, Statehouse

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
    function: Callable[Concatenate[AsyncStatehouse, Parameters], Coroutine[Any, Any, Result]],
) -> _ForBothClients[Parameters, Result]:
    """Make a function return its result to a blocking client, and a coroutine to an asyncio one."""

    @wraps(function)
    def call(
        client: Statehouse | AsyncStatehouse, /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> Any:
        # Not at the top, because the command line must show its help without loading gRPC.
        from statehouse import Statehouse
        from statehouse._toolkit.views import inline_view, run_inline

        if isinstance(client, Statehouse):
            return run_inline(function(inline_view(client), *args, **kwargs))
        return function(client, *args, **kwargs)

    return cast("_ForBothClients[Parameters, Result]", call)


@contextmanager
def raising_abort_cause() -> Iterator[None]:
    """Raise the cause of a TransactionAbortedError in its place, as `put` and `fork` do.

    A transaction's `commit` wraps the reason, so `except PermissionDeniedError` would miss it.
    """
    try:
        yield
    except TransactionAbortedError as error:
        raise error.cause or error from None
