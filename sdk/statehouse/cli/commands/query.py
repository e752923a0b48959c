"""The query command."""

import sys
from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._shared.selection import conditions, ordering
from statehouse._values.formatting import AGE, counted, format_value_summary
from statehouse._values.times import TimeAgo
from statehouse.cli.common import output
from statehouse.cli.common.external_sort import sorted_lines
from statehouse.cli.common.settings import Point, Settings, command, point, refuse_unix_time
from statehouse.cli.common.where import where_option
from statehouse.conversations._threads.redaction import for_display
from statehouse.models.search import FoundRecord
from statehouse.models.state import Preview

if TYPE_CHECKING:
    from statehouse import Statehouse

_PAGE_RECORDS: Final = 20
_EXPORT_PAGE_RECORDS: Final = 1000
_EXPORT_PREVIEW_BYTES: Final = 16 * 1024
"""An export reads longer values one at a time, which bounds the memory of a page."""


def _point_or_age(text: str) -> Point:
    """Parse `--at` (a click type). An age keeps its text, by which a cursor recognizes it."""
    at = point(text)
    return TimeAgo.of(text, at) if isinstance(at, datetime) and AGE.fullmatch(text) else at


@command()
@click.argument("agent_prefix", type=TEXT_OR_EMPTY)
@click.option("--key", help="Only this key of each agent.")
@click.option("--key-prefix", type=TEXT_OR_EMPTY, default="", help="Only keys with this prefix.")
@where_option
@click.option(
    "--order-by",
    metavar="FIELD",
    multiple=True,
    help="Sort by this field, not by agent and key. Repeat it to break ties.",
)
@click.option("--descending", is_flag=True, help="Put the highest values of those fields first.")
@click.option(
    "--at",
    type=_point_or_age,
    metavar="POINT",
    help='Query at this point: a commit number, a date, a time or "1h ago".',
)
@click.option("--limit", type=click.IntRange(1), help=f"Page size [{_PAGE_RECORDS}].")
@click.option(
    "--cursor", type=TEXT_OR_EMPTY, help="Pagination cursor, printed after the previous page."
)
@click.option("--count", is_flag=True, help="Print only the number of all matching records.")
@click.option("--export", is_flag=True, help="Print all matching records as JSON Lines.")
def query(
    settings: Settings,
    *,
    order_by: tuple[str, ...],
    descending: bool,
    limit: int | None,
    cursor: str | None,
    count: bool,
    export: bool,
    **wanted: Any,
) -> None:
    """List records across agents, by their fields.

    It covers the agents whose ids begin with AGENT_PREFIX.
    """
    refuse_unix_time(settings, wanted["at"])
    if count:
        if order_by or descending or limit or cursor or export:
            raise click.UsageError(
                "--count takes no --order-by, --descending, --limit, --cursor or --export"
            )
        total = settings.client.count(**wanted)
        settings.show({"count": total}, str(total))
        return
    if export:
        if limit or cursor:
            raise click.UsageError(
                "--export prints all records, so it takes no --limit or --cursor"
            )
        _export(settings.client, wanted, order_by, descending)
        return
    limit = limit or _PAGE_RECORDS
    rows = settings.client.query(
        **wanted, order_by=order_by, descending=descending, limit=limit + 1, cursor=cursor or None
    )
    headers = ("AGENT", "KEY", "COMMIT", "VALUE")
    settings.show_table(headers, for_display(rows[:limit]), _row, empty="No record matches.")
    if len(rows) > limit:
        output.note(f"Next page: --cursor {rows[limit - 1].cursor}")


def _row(row: FoundRecord) -> tuple[object, ...]:
    return row.agent_id, row.key, row.record.commit_ts, format_value_summary(row.value)


def _export(
    client: "Statehouse", wanted: dict[str, Any], order_by: tuple[str, ...], descending: bool
) -> None:
    """Print every record of one snapshot.

    For each page in the order of a field, the node would examine all records again. So they are
    read once, by agent and key, and sorted here.
    """
    # Not at the top, where it would slow the help.
    from statehouse._client.calls import querying

    order = querying.sort_fields(querying.Order(order_by, descending))
    total = served_at = 0
    with output.live_line() as show_progress:

        def tallied(rows: Iterable[FoundRecord]) -> Iterator[FoundRecord]:
            nonlocal total, served_at
            for row in rows:
                total, served_at = total + 1, row.record.served_at
                # On a terminal, the lines themselves are the progress.
                if total % _EXPORT_PAGE_RECORDS == 0 and not sys.stdout.isatty():
                    show_progress(f"Read {total:,} records")
                yield row

        for line in _lines(tallied(_all_rows(client, wanted)), order):
            click.echo(line)
    summary = f"Exported {counted(total, 'record')} as of commit {served_at}."
    output.note(summary if total else "No record matches.")


def _all_rows(client: "Statehouse", wanted: dict[str, Any]) -> Iterator[FoundRecord]:
    """Yield the records by agent and key. The cursor keeps all pages in one snapshot."""
    read_page = partial(
        client.query, **wanted, limit=_EXPORT_PAGE_RECORDS, preview_bytes=_EXPORT_PREVIEW_BYTES
    )
    cursor = None
    while rows := read_page(cursor=cursor):
        for row in rows:
            record = row.record
            if isinstance(record.value, Preview):
                record = client.get_state(row.agent_id, row.key, at=record.served_at)
            if record.exists:  # Unless it was just erased.
                yield replace(row, record=record)
        if len(rows) < _EXPORT_PAGE_RECORDS:
            return
        cursor = rows[-1].cursor


def _lines(rows: Iterable[FoundRecord], order: ordering.Order) -> Iterator[str]:
    if not order:
        return map(_line, rows)
    lines = ((_sort_values(row, order), _line(row)) for row in rows)
    return sorted_lines(lines, partial(ordering.order_key, order))


def _line(row: FoundRecord) -> str:
    return output.json_text({"agent_id": row.agent_id, **for_display(row.record).to_dict()})


def _sort_values(row: FoundRecord, order: ordering.Order) -> list[Any]:
    fields = conditions.as_fields(row.value)
    return [ordering.sort_value(conditions.field_at(fields, field.name)) for field in order]
