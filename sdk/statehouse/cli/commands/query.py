"""The query command."""

from typing import Any, Final

import click

from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._values import codec
from statehouse._values.formatting import format_value_summary
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, command, point
from statehouse.conversations._threads.redaction import for_display
from statehouse.models.search import FoundRecord

_PAGE_RECORDS: Final = 20
_EXAMPLE: Final = """'{"status": "open", "amount": {"$gt": 5000}}'"""


def _conditions(text: str) -> dict[str, Any]:
    """Parse a filter (a click type)."""
    try:
        where = codec.parse_json(text)
    except (ValueError, RecursionError) as error:
        raise click.BadParameter(f"it is not JSON ({error}); example: {_EXAMPLE}") from None
    if not isinstance(where, dict):
        raise click.BadParameter(f"it is no JSON object; example: {_EXAMPLE}")
    return where


@command()
@click.argument("agent_prefix", type=TEXT_OR_EMPTY)
@click.option("--key", help="Only this key of each agent.")
@click.option("--key-prefix", type=TEXT_OR_EMPTY, default="", help="Only keys with this prefix.")
@click.option("--where", type=_conditions, metavar="JSON", help=f"Conditions, such as {_EXAMPLE}.")
@click.option("--order-by", metavar="FIELD", help="Sort by this field, not by agent and key.")
@click.option("--descending", is_flag=True, help="Put the highest values of that field first.")
@click.option(
    "--at", type=point, help='Query at this point: a commit number, a date, a time or "1h ago".'
)
@click.option("--limit", type=click.IntRange(1), help=f"Page size [{_PAGE_RECORDS}].")
@click.option(
    "--cursor", type=TEXT_OR_EMPTY, help="Pagination cursor, printed after the previous page."
)
@click.option("--count", is_flag=True, help="Print only the number of all matching records.")
def query(
    settings: Settings,
    order_by: str | None,
    descending: bool,
    limit: int | None,
    cursor: str | None,
    count: bool,
    **wanted: Any,
) -> None:
    """List records across agents, by their fields.

    It covers the agents whose ids begin with AGENT_PREFIX.
    """
    if count:
        if order_by or descending or limit or cursor:
            raise click.UsageError("--count takes no --order-by, --descending, --limit or --cursor")
        total = settings.client.count(**wanted)
        settings.show({"count": total}, str(total))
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
