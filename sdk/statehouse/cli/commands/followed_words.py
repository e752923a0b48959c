"""`explain --text`, which shows where a thread had some words, and which calls were given them."""

from collections.abc import Iterator
from typing import Final

import click

from statehouse._shared import suggestions
from statehouse._values.formatting import escape, one_line
from statehouse.cli.common import output
from statehouse.cli.common.settings import Point, Settings
from statehouse.integrations.langgraph._words.following import follow_words
from statehouse.integrations.langgraph._words.model import Passage
from statehouse.integrations.langgraph._words.rows import SCATTERED, Row, rows_of

_LABEL_WIDTH: Final = 14


def print_followed_words(
    settings: Settings, agent: str, text: str, at: Point | None, *, full: bool
) -> None:
    """Follow words through a LangGraph thread, and print their way."""
    with output.live_line() as show:
        followed = follow_words(settings.client, agent, text, at, progress=show)
    if settings.json:
        output.json_document(followed)
        return
    for row in rows_of(followed.findings, full=full):
        for line in _lines(row):
            click.echo(line)
    for notice in followed.notices:
        output.line(one_line(notice))


def _lines(row: Row) -> Iterator[str]:
    """Yield the lines of a row. They are escaped and styled."""
    parts = [f"[{row.node}]", f"commit={row.commit_ts}" if row.commit_ts else "", row.detail]
    yield escape(f"{row.label:{_LABEL_WIDTH}}" + one_line("  ".join(filter(None, parts))))
    indent = " " * (_LABEL_WIDTH + 2)
    if row.passage is not None:
        yield indent + _styled(row.passage)
        if row.passage.is_scattered:
            yield f"{indent}({SCATTERED})"
    if (write := row.dropped_by) is not None:
        yield escape(indent + one_line(str(write)))
        if write.step_commit_ts:
            options = ["--at", write.step_commit_ts, "--request"]
            explain = suggestions.command(
                "explain", write.agent_id, options=options, namespace=write.namespace
            )
            yield f"{indent}see: {explain}"


def _styled(passage: Passage) -> str:
    pieces = [escape(one_line(f"{passage.place}: ")) if passage.place else ""]
    for text, is_match in passage.excerpt:
        escaped = escape(text)
        pieces.append(click.style(escaped, bold=True, underline=True) if is_match else escaped)
    return "".join(pieces)
