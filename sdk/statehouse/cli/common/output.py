"""Text, table and JSON output.

Control characters in data from the cluster are escaped, in JSON too, so that stored values cannot
inject terminal escape sequences or bidirectional overrides.
"""

import codecs
import io
import json
import os
import re
import stat
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from operator import methodcaller
from typing import Any, NoReturn

import click
from statehouse_platform.files import sync

from statehouse._values.formatting import JSON_ESCAPES
from statehouse._values.formatting import escape as escape

EXIT_FAILED = 1


def line(text: str = "") -> None:
    """Print one or more lines to stdout."""
    click.echo("\n".join(map(escape, text.split("\n"))))


def note(text: str) -> None:
    """Print one or more lines to stderr."""
    click.echo("\n".join(map(escape, text.split("\n"))), err=True)


def sync_stdout() -> None:
    """Flush stdout, and fsync it if it is a regular file. Raises OSError."""
    sys.stdout.flush()
    try:
        descriptor = sys.stdout.fileno()
    except io.UnsupportedOperation:  # an in-memory buffer
        return
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        sync(descriptor)


def show_log() -> None:
    """Print the client's log messages, such as retries, to stderr."""
    import logging

    class StderrHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            note(record.getMessage())

    log = logging.getLogger("statehouse")
    log.setLevel(logging.INFO)
    log.addHandler(StderrHandler())


def fail(text: str) -> NoReturn:
    """Print `text` to stderr and exit with code 1."""
    note(text)
    raise click.exceptions.Exit(EXIT_FAILED)


@contextmanager
def live_line() -> Iterator[Callable[[str], None]]:
    """Yield a function that redraws a status line on stderr, if stderr is a terminal."""
    is_terminal = sys.stderr.isatty()
    is_drawn = False

    def show(text: str) -> None:
        nonlocal is_drawn
        is_drawn = is_terminal
        if is_terminal:
            click.echo(f"\r{text:<70}", err=True, nl=False)

    try:
        yield show
    finally:
        if is_drawn:
            click.echo(err=True)


_UNSAFE_CHARACTER = re.compile(f"[{''.join(map(chr, JSON_ESCAPES))}]")
"""Unless all of a text is ASCII, `str.translate` takes several times as long as this search."""


def json_text(value: Any, *, indent: int | None = None) -> str:
    """Encode terminal-safe JSON. Model objects are encoded through their `to_dict()`."""
    layout: Any = {"indent": indent, "separators": (",", ":") if indent is None else None}
    # JSON is UTF-8. In any other encoding, such as that of a pipe on Windows, only ASCII is safe.
    is_ascii = codecs.lookup(sys.stdout.encoding or "utf-8").name != "utf-8"
    text = json.dumps(value, ensure_ascii=is_ascii, default=methodcaller("to_dict"), **layout)
    # These characters occur only inside JSON strings, where escaping them preserves the value.
    if text.isascii():
        return text.translate(JSON_ESCAPES)
    return _UNSAFE_CHARACTER.sub(lambda match: JSON_ESCAPES[ord(match[0])], text)


def json_document(value: Any) -> None:
    """Print one indented JSON document."""
    click.echo(json_text(value, indent=2))


def stream(entries: Iterable[object]) -> int:
    """Print each entry as it arrives: strings as text, others as JSON Lines. Return the count."""
    count = 0
    for entry in entries:
        count += 1
        if isinstance(entry, str):
            line(entry)
        else:
            click.echo(json_text(entry))
    return count


def table(headers: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table: formatted by rich on a terminal, otherwise aligned with spaces."""
    cells = [[escape(str(cell)) for cell in row] for row in rows]
    if sys.stdout.isatty():
        _print_rich_table(headers, cells)
        return
    widths = [max(map(len, column)) for column in zip(headers, *cells, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in [headers, *cells]]
    click.echo("\n".join(lines))


def _print_rich_table(headers: Sequence[str], cells: list[list[str]]) -> None:
    from rich import box
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    rich_table = Table(box=box.SIMPLE_HEAD, pad_edge=False, header_style="bold")
    for header in headers:
        # Wrap instead of truncating: a truncated ID is useless.
        rich_table.add_column(header, overflow="fold")
    for row in cells:
        # Text() keeps rich from parsing square brackets as markup.
        rich_table.add_row(*map(Text, row))
    Console(no_color=bool(os.environ.get("NO_COLOR"))).print(rich_table)


@contextmanager
def stage_progress() -> Iterator[Callable[[str, int, int], None]]:
    """Yield a callback that shows a stage, the amount done, and the total if that is not 0."""
    with live_line() as show:

        def report(stage: str, done: int, total: int) -> None:
            show(f"{stage}: {done:,} of {total:,}" if total else f"{stage}: {done:,}")

        yield report
