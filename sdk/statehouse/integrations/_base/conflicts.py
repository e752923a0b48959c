"""Retries an operation that makes its own transactions."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from statehouse import AsyncStatehouse, AsyncTransaction, ConflictError

Result = TypeVar("Result")


async def retry_conflicts(
    client: AsyncStatehouse, attempt: Callable[[], Awaitable[Result]]
) -> Result:
    """Run `attempt`, and repeat it after a conflict with the backoff and limits of `transact`.

    Raises:
        ConflictError: The attempts or the time ran out.
    """
    with suppress(ConflictError):
        return await attempt()

    async def repeat(unused: AsyncTransaction) -> Result:
        unused.abort()
        return await attempt()

    return await client.transact(repeat)
