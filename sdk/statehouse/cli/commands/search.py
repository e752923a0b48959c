"""The search command."""

from typing import Any

import click

from statehouse._shared import suggestions
from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._values.formatting import format_value_summary
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, at_option, command, prefix_option
from statehouse.cli.common.where import where_option
from statehouse.conversations._threads.redaction import for_display


def _search_all_hint() -> str:
    return (
        f"To search all threads and memories, run: {suggestions.command('threads --search TEXT')}"
    )


@command("agent")
@click.argument("query", type=TEXT_OR_EMPTY, nargs=-1, metavar="QUERY...")
@prefix_option
@where_option
@click.option("--limit", type=click.IntRange(1), default=10, help="Maximum number of hits [10].")
@at_option("Search at this point")
def search(settings: Settings, agent: str, query: tuple[str, ...], **options: Any) -> None:
    """Search the records of AGENT for the keywords in QUERY."""
    if not query:
        raise click.UsageError(f"Give both AGENT and QUERY. {_search_all_hint()}")
    hits = for_display(settings.client.search(agent, " ".join(query), **options))
    if settings.json:
        output.json_document(hits)
    elif hits:
        rows = [
            (f"{hit.score:.2f}", hit.key, hit.record.commit_ts, format_value_summary(hit.value))
            for hit in hits
        ]
        output.table(("SCORE", "KEY", "COMMIT", "VALUE"), rows)
    elif not settings.client.list_keys(agent, prefix=options["prefix"], at=options["at"], limit=1):
        scope = f" with the prefix {options['prefix']!r}" if options["prefix"] else ""
        output.line(f"Agent {agent!r} has no records{scope}, so nothing was searched.")
        output.line(_search_all_hint())
    else:
        output.line(f"No record of agent {agent!r} matches.")
