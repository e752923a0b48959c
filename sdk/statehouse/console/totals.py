"""The totals of lists. Counting reads every entry, so it stops early unless the user asks."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Self

from statehouse.console.request_context import RequestContext

COUNTED_MAX: Final = 1000
_ALL: Final = 2**31 - 2


@dataclass(frozen=True, slots=True)
class Total:
    """The length of a list, or a number that it exceeds."""

    count: int
    is_exact: bool = True

    @classmethod
    def of(cls, context: RequestContext, length: int) -> Self:
        """Return the total of a list that was read up to one entry beyond `limit_of`."""
        return cls(min(length, limit_of(context)), is_exact=length <= limit_of(context))


def limit_of(context: RequestContext) -> int:
    """Return how many entries the request counts."""
    return _ALL if context.text("count") else COUNTED_MAX


async def count(context: RequestContext, length_up_to: Callable[[int], Awaitable[int]]) -> Total:
    """Return the total of a list, given a function that counts its entries up to a limit."""
    return Total.of(context, await length_up_to(limit_of(context) + 1))
