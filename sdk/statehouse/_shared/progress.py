"""Shows the progress of a transfer on stderr: live on a terminal, and periodically in a log."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

_MIB: Final = 1024 * 1024
_REDRAW_INTERVAL_S: Final = 0.2
_LOG_INTERVAL_S: Final = 30.0


@contextmanager
def progress(text: str, total_bytes: int | None) -> Iterator[Callable[[int], None]]:
    """Yield a function that adds completed bytes. `total_bytes` is None for a pipe."""
    # The text can contain names that came from the cluster.
    text = "".join(filter(str.isprintable, text))
    is_terminal = sys.stderr.isatty()
    total_text = "" if total_bytes is None else f" of {total_bytes / _MIB:.1f}"
    done_bytes, shown_at_s = 0, time.monotonic()

    def show() -> None:
        line = f"{text}: {done_bytes / _MIB:.1f}{total_text} MiB"
        _write(f"\r{line}" if is_terminal else f"{line}\n")

    def advance(size_bytes: int) -> None:
        nonlocal done_bytes, shown_at_s
        done_bytes += size_bytes
        if time.monotonic() > shown_at_s + (_REDRAW_INTERVAL_S if is_terminal else _LOG_INTERVAL_S):
            shown_at_s = time.monotonic()
            show()

    if not is_terminal:
        _write(f"{text}\n" if total_bytes is None else f"{text}: {total_bytes / _MIB:.1f} MiB\n")
    try:
        yield advance
    finally:
        if is_terminal:
            show()
            _write("\n")


def _write(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()
