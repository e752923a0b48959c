"""Names the seed or the case in whatever fails inside a loop."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def failure_context(case: object) -> Iterator[None]:
    """Adds the case to an error's text and lets the error go on."""
    try:
        yield
    except BaseException as error:
        error.add_note(f"failed at {case}")
        raise
