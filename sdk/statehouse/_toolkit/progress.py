"""The callback through which a trace, a repair or a search reports its progress."""

from collections.abc import Callable

StageProgress = Callable[[str, int, int], object]
"""Called with the stage, the amount done, and the total or 0 if that is unknown."""


def ignore_progress(stage: str, done: int, total: int) -> None:
    """Do nothing. This is the callback when the caller passes none."""
