"""What to copy, in the terms of `forget`."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final, Self

from statehouse.errors import InvalidRequestError, NotFoundError
from statehouse.forgetting._customer.request import Request

UNDECODED: Final = "undecoded"
"""The kind of gap for the threads and memories with values that cannot be decoded."""
_GAP_KINDS: Final = ("no-user", "lost-link", UNDECODED)


@dataclass(frozen=True, slots=True)
class AccessRequest:
    """A customer's data, and the operator's decisions about it.

    Attributes:
        selection: Its `erase` has the names to include, and its `keep` those to omit.
        undecoded_max: How many items with undecoded values the operator accepts.
    """

    selection: Request
    undecoded_max: int

    @classmethod
    def of(cls, selection: Request, accept: Mapping[str, int]) -> Self:
        """Add the accepted gaps to a selection. Raises InvalidRequestError for an unknown kind."""
        if not set(accept).issubset(_GAP_KINDS):
            raise InvalidRequestError(
                f"only {', '.join(_GAP_KINDS)} can be accepted; nothing was written"
            )
        others = {kind: count for kind, count in accept.items() if kind != UNDECODED}
        return cls(replace(selection, accept=others), accept.get(UNDECODED, 0))


@contextmanager
def about_a_copy() -> Iterator[None]:
    """Make the errors of the code that is shared with `forget` say that no file was written."""
    try:
        yield
    except (InvalidRequestError, NotFoundError) as error:
        error.args = (str(error).replace("nothing was erased", "nothing was written"),)
        raise
