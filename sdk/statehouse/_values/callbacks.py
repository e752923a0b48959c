"""Rejects an application's function if calling it would not do its work.

Calling an async function or a generator function only creates an object. Taking that for the
result would report success for work that never ran.
"""

import inspect
from typing import Any, TypeVar

from statehouse.errors import InvalidRequestError

Result = TypeVar("Result")


def check_function(function: Any, name: str, *, is_awaited: bool = False) -> None:
    """Check a function before anything is done. `is_awaited` allows an async function."""
    if function is None:
        return  # Most optional ones are omitted, and inspecting is slow.
    for candidate in (function, type(function).__call__):
        if inspect.isgeneratorfunction(candidate) or inspect.isasyncgenfunction(candidate):
            problem = "a generator function, which nothing would iterate; pass one that returns"
        elif inspect.iscoroutinefunction(candidate) and not is_awaited:
            problem = (
                "an async function, which nothing would await; pass an ordinary function. Only"
                " `transact` and `effect` of AsyncStatehouse take async ones"
            )
        else:
            continue
        raise InvalidRequestError(f"{name} is {problem}. It did not run, and nothing was written")


def checked_result(result: Result, name: str, outcome: str = "Nothing was written") -> Result:
    """Return what a function returned, unless it is unfinished work. `outcome` ends the error."""
    if inspect.isawaitable(result):
        problem = "an awaitable, which nothing would await"
    elif inspect.isgenerator(result) or inspect.isasyncgen(result):
        problem = "a generator, whose work is not done yet"
    else:
        return result
    if inspect.iscoroutine(result):
        result.close()
    raise InvalidRequestError(f"{name} returned {problem}; return the finished result. {outcome}")
