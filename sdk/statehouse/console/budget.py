"""Limits the work that formatting untrusted text may cause, for each text and for each page.

A limit on length is not enough: a Markdown table of 1.3 kB can have 65,536 cells. So whatever can
take more than linear time counts its steps with `spend`, and shows the text in a plainer form if
that raises. A step is about the work of parsing one token of Markdown. Counting steps rather than
seconds makes a page look the same on a busy machine.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

PAGE_STEPS_MAX: Final = 60_000
TEXT_STEPS_MAX: Final = 15_000
_STEPS_PER_CHARACTER: Final = 3
"""A table with one digit in each cell, the densest ordinary Markdown, takes nearly this many."""
_STEPS_OF_EMPTY_TEXT: Final = 100


class OverBudgetError(Exception):
    """The current text or page has used up its steps."""


@dataclass(slots=True)
class _Budget:
    steps_left: float


# A context variable reaches the functions that templates and parsers call, and is separate for
# each of the pages that are being rendered.
_BUDGETS: Final[ContextVar[tuple[_Budget, ...]]] = ContextVar("budgets", default=())


@contextmanager
def for_page() -> Iterator[None]:
    """Limit the steps of all texts that are formatted in a block or a decorated function."""
    with _limit(PAGE_STEPS_MAX):
        yield


def for_text(length: int) -> AbstractContextManager[None]:
    """Limit the steps in the block to what a text of `length` characters may take."""
    return _limit(min(_STEPS_OF_EMPTY_TEXT + _STEPS_PER_CHARACTER * length, TEXT_STEPS_MAX))


def spend(steps: float) -> None:
    """Count work against the current text and page.

    Raises:
        OverBudgetError: One of them does not have that many steps left.
    """
    # The text comes first, so that the page does not pay for work that the text is refused.
    for budget in reversed(_BUDGETS.get()):
        budget.steps_left -= steps
        if budget.steps_left < 0:
            raise OverBudgetError


@contextmanager
def _limit(steps: int) -> Iterator[None]:
    token = _BUDGETS.set((*_BUDGETS.get(), _Budget(steps)))
    try:
        yield
    finally:
        _BUDGETS.reset(token)
