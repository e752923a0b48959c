"""Waiting on a condition with a deadline: the only way tests wait for something to happen."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, TypeVar

from statehouse.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

PAUSE_MIN_S, PAUSE_MAX_S = 0.002, 0.1

TIMEOUT_S = 60.0
"""Only a failure takes so long, and a busy machine may stand still for seconds."""


def eventually(
    condition: Callable[[], T], *, timeout_s: float = TIMEOUT_S, what: str = "the condition"
) -> T:
    """Returns the first truthy value of `condition`; AssertionError when the deadline passes.

    An assertion that fails inside `condition` counts as "not yet", and so does a node that does not
    answer or has no leader; any other exception is raised.
    """
    began_s = time.monotonic()
    while True:
        # Before the look: however long this process then stands still, the last one is late enough.
        waited_s = time.monotonic() - began_s
        last: object
        try:
            value = condition()
            if value:
                return value
            last = value
        except (AssertionError, UnavailableError) as not_yet:
            last = not_yet
        if waited_s >= timeout_s:
            raise AssertionError(f"{what} did not hold within {timeout_s:g} s; last: {last!r}")
        # What is quick is seen at once, and what is slow is not slowed by looking.
        time.sleep(min(max(waited_s / 10, PAUSE_MIN_S), PAUSE_MAX_S))
