"""Polls a condition with a deadline. Tests use this instead of sleeping."""

import time
from collections.abc import Callable
from typing import TypeVar

from statehouse.errors import UnavailableError

T = TypeVar("T")

PAUSE_MIN_S, PAUSE_MAX_S = 0.002, 0.1

TIMEOUT_S = 300.0
"""The limit of every wait in a helper. It equals pytest's limit for the whole test, which therefore
strikes first. It ends only the waits that pytest cannot: in threads, teardowns and scripts."""


def eventually(
    condition: Callable[[], T], *, timeout_s: float = TIMEOUT_S, description: str = "the condition"
) -> T:
    """Return the first truthy result of `condition`; raise AssertionError at the deadline.

    A failed assertion or an UnavailableError inside `condition` means "not yet". Any other
    exception propagates.
    """
    started_s = time.monotonic()
    while True:
        # Read the clock first, so that the last attempt starts after the deadline even if this
        # process stalls.
        waited_s = time.monotonic() - started_s
        last: object
        try:
            value = condition()
            if value:
                return value
            last = value
        except (AssertionError, UnavailableError) as error:
            last = error
        if waited_s >= timeout_s:
            raise AssertionError(
                f"{description} did not hold within {timeout_s:g} s; last: {last!r}"
            )
        # Back off: fast conditions are seen quickly, and slow ones are not slowed by polling.
        try:
            time.sleep(min(max(waited_s / 10, PAUSE_MIN_S), PAUSE_MAX_S))
        except BaseException as interruption:  # Such as pytest's timeout.
            interruption.add_note(f"while waiting for {description}; last: {last!r}")
            raise
