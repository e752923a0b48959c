"""Shows how far an import or an export is, with its rate and the time left."""

import sys
from collections.abc import Generator, Iterable, Sized
from contextlib import closing
from datetime import timedelta
from time import monotonic
from typing import Final, TypeVar

Item = TypeVar("Item")

_TERMINAL_INTERVAL_S: Final = 0.5
_LOG_INTERVAL_S: Final = 60
_CLEAR_LINE: Final = "\r\x1b[K"


def with_progress(
    items: Iterable[Item], total: int | None = None, label: str = "Copying"
) -> closing[Generator[Item, None, None]]:
    """Report on stderr while items are consumed: in place on a terminal, else once a minute."""
    return closing(_reporting(items, len(items) if isinstance(items, Sized) else total, label))


def _reporting(items: Iterable[Item], total: int | None, label: str) -> Generator[Item, None, None]:
    is_terminal = sys.stderr.isatty()
    interval_s = _TERMINAL_INTERVAL_S if is_terminal else _LOG_INTERVAL_S
    started_at = shown_at = monotonic()
    try:
        for done, item in enumerate(items, start=1):
            yield item
            if (now := monotonic()) - shown_at >= interval_s:
                shown_at = now
                line = f"{label}: {_status(done, total, now - started_at)}"
                _write(f"{_CLEAR_LINE}{line}" if is_terminal else f"{line}\n")
    finally:
        if is_terminal:
            _write(_CLEAR_LINE)


def _status(done: int, total: int | None, elapsed_s: float) -> str:
    rate = done / elapsed_s
    if total is None:
        return f"{done:,}, {rate:,.1f} per second"
    left = timedelta(seconds=round(max(total - done, 0) / rate))
    return f"{done:,} of {total:,}, {rate:,.1f} per second, {left} left"


def _write(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()
