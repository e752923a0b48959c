"""Prints results: JSON for programs, aligned tables for people.

Text from the cluster is shown with its control characters escaped, in JSON too: nothing that is
stored can steer the reader's terminal or turn the order of what is read.
"""

from __future__ import annotations

import io
import json
import os
import stat
import sys
from contextlib import contextmanager
from operator import methodcaller
from typing import TYPE_CHECKING, Any, NoReturn

import click

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

EXIT_FAILED = 1

_C0 = [code for code in range(32) if code != 9]  # a line may hold tabs
_UNSAFE = [
    *range(0x7F, 0xA0),  # DEL and the C1 controls: some terminals take U+009B for "ESC ["
    *(0x061C, 0x200E, 0x200F, *range(0x202A, 0x202F), *range(0x2066, 0x206A)),  # text direction
    *(0x2028, 0x2029),  # line and paragraph separators
    *range(0xD800, 0xE000),  # halves of surrogate pairs: UTF-8 cannot hold them
]
_IN_JSON = {code: f"\\u{code:04x}" for code in _UNSAFE}
_IN_TEXT = _IN_JSON | {code: f"\\x{code:02x}" for code in (*_C0, *range(0x7F, 0xA0))}


def plain(text: str) -> str:
    """One line of text, safe to show on a terminal."""
    return text.translate(_IN_TEXT)


def line(text: str = "") -> None:
    """Writes one line, or several, to standard output."""
    click.echo("\n".join(map(plain, text.split("\n"))))


def note(text: str) -> None:
    """Writes a remark to standard error, where it cannot spoil the output."""
    click.echo("\n".join(map(plain, text.split("\n"))), err=True)


def sync_stdout() -> None:
    """Flushes standard output and, if it is redirected to a file, syncs that; raises OSError."""
    sys.stdout.flush()
    try:
        descriptor = sys.stdout.fileno()
    except io.UnsupportedOperation:  # a buffer in memory
        return
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.fsync(descriptor)


def show_log() -> None:
    """Has the client say on standard error what it waits for."""
    import logging

    class Notes(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            note(record.getMessage())

    log = logging.getLogger("statehouse")
    log.setLevel(logging.INFO)
    log.addHandler(Notes())


def fail(text: str) -> NoReturn:
    """Ends the command with this remark and exit code 1."""
    note(text)
    raise click.exceptions.Exit(EXIT_FAILED)


@contextmanager
def live_line() -> Iterator[Callable[[str], None]]:
    """Gives a function that rewrites one line of standard error; does nothing off a terminal."""
    live = sys.stderr.isatty()
    shown = False

    def show(text: str) -> None:
        nonlocal shown
        shown = live
        if live:
            click.echo(f"\r{text:<70}", err=True, nl=False)

    yield show
    if shown:
        click.echo(err=True)


def json_text(value: Any, *, indent: int | None = None) -> str:
    """JSON that is safe to show on a terminal, and reads as the same value.

    An object in it stands for its `to_dict()`.
    """
    form: Any = {"indent": indent, "separators": (",", ":") if indent is None else None}
    text = json.dumps(value, ensure_ascii=False, default=methodcaller("to_dict"), **form)
    # Outside of strings JSON has none of these characters, and inside the escape means the same.
    return text.translate(_IN_JSON)


def json_document(value: Any) -> None:
    """Writes one JSON document, indented."""
    click.echo(json_text(value, indent=2))


def each(entries: Iterable[object]) -> int:
    """Writes texts as they are, and all else as lines of JSON, each at once; returns how many."""
    count = 0
    for entry in entries:
        count += 1
        if isinstance(entry, str):
            line(entry)
        else:
            click.echo(json_text(entry))
    return count


def table(headers: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Writes rows under headers; drawn on a terminal, aligned by spaces elsewhere."""
    cells = [[plain(str(cell)) for cell in row] for row in rows]
    if sys.stdout.isatty():
        _drawn(headers, cells)
        return
    widths = [max(map(len, column)) for column in zip(headers, *cells, strict=True)]
    for row in [list(headers), *cells]:
        padded = (cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        click.echo("  ".join(padded).rstrip())


def _drawn(headers: Sequence[str], cells: list[list[str]]) -> None:
    from rich import box
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    drawn = Table(box=box.SIMPLE_HEAD, pad_edge=False, header_style="bold")
    for header in headers:
        # Folded, never cut: an id that lost its end is of no use.
        drawn.add_column(header, overflow="fold")
    for row in cells:
        # As Text, or a name in square brackets would be taken for markup.
        drawn.add_row(*map(Text, row))
    Console(no_color=bool(os.environ.get("NO_COLOR"))).print(drawn)
