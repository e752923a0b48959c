"""Adds the current seed or case to an exception raised inside a loop."""

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def failure_context(case: object) -> Iterator[None]:
    """Add the case to any exception as a note and re-raise it."""
    try:
        yield
    except BaseException as error:
        error.add_note(f"failed at {case}")
        raise
