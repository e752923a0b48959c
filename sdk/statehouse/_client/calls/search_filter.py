"""Gives the `where` of a search the meaning that it has in a query."""

from collections.abc import Callable, Mapping
from typing import Any

from statehouse._client.algorithms.search import hints
from statehouse._client.calls import querying
from statehouse._shared.selection import conditions
from statehouse.errors import InvalidRequestError
from statehouse.models.state import StateResult


def where_function(
    where: Mapping[str, Any] | Callable[[StateResult], object] | None,
) -> Callable[[StateResult], object] | None:
    """Return a search's `where` as a function. The node also tests the conditions of a `query`."""
    if where is None or callable(where):
        return where
    if not isinstance(where, Mapping):
        raise InvalidRequestError(
            f"where must be a dict of conditions or a function, got {where!r:.60}"
        )
    wanted = querying.filter_of(where)
    is_match = conditions.compile_conditions(wanted.conditions)
    return hints.Where(lambda record: is_match(wanted.fields_of(record)), wanted.conditions)
