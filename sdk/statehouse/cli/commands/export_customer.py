"""The `export-customer` command."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

import click

from statehouse._shared.command_line import UserPath
from statehouse._values.formatting import one_line
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, command
from statehouse.cli.common.thread_filter import thread_filter_options
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.errors import InvalidRequestError
from statehouse.forgetting._access.request import AccessRequest, about_a_copy
from statehouse.forgetting._customer.items import first_names
from statehouse.forgetting._customer.report import describe_threads_left
from statehouse.forgetting._customer.request import Request, parse_acceptances
from statehouse.forgetting._results import ExportReport, Item


@command(name="export-customer")
@thread_filter_options
@click.option(
    "--file",
    type=UserPath(dir_okay=False, path_type=Path),
    required=True,
    help="Write the copy here, as JSON Lines that only you can read. It replaces an existing file.",
)
@click.option(
    "--memories",
    metavar="NAME",
    multiple=True,
    help="Also copy this memory or namespace, as for `forget`. May be repeated.",
)
@click.option(
    "--include",
    metavar="NAME",
    multiple=True,
    help="Copy a proposal or a shared thread. May be repeated.",
)
@click.option(
    "--omit",
    metavar="NAME",
    multiple=True,
    help="Leave out a proposal, a thread or a memory. May be repeated.",
)
@click.option("--include-shared", is_flag=True, help="Also copy threads that other users share.")
@click.option(
    "--accept",
    metavar="KIND=COUNT",
    multiple=True,
    help="Accept that up to COUNT places are not in the copy, as the report lists them: no-user,"
    " lost-link or undecoded. May be repeated.",
)
def export_customer(
    settings: Settings,
    thread_filter: ThreadFilter,
    file: Path,
    memories: tuple[str, ...],
    include: tuple[str, ...],
    omit: tuple[str, ...],
    include_shared: bool,
    accept: tuple[str, ...],
) -> None:
    """Copy a customer's data to a file, for an access request.

    `export-customer user_id=u217 --file u217.jsonl` writes the threads that `forget` would erase
    and the memories under that user's id, with their earlier and deleted versions. It changes
    nothing in the cluster.

    What may be someone else's, or cannot be decoded, is left out and listed. Exits with code 1
    until you have decided about each.
    """
    # Slow to import, and `--help` loads this module.
    from statehouse.forgetting._access.export import export

    if str(file) == "-":
        raise click.UsageError("--file needs a path, because the report goes to standard output")
    try:
        with about_a_copy():
            selection = Request(
                thread_filter,
                memories=memories,
                include_shared=include_shared,
                erase=frozenset(include),
                keep=frozenset(omit),
            )
            accepted = parse_acceptances(accept)
            request = AccessRequest.of(selection, accepted)
    except InvalidRequestError as error:
        raise click.UsageError(output.escape(str(error))) from None
    with output.live_line() as show:
        report = export(
            settings.client, request, file, datetime.now(UTC), lambda step: show(one_line(step))
        )
    settings.show(report.to_dict(), "\n".join(_lines(report, file, accepted)))
    if report.problems:
        raise click.exceptions.Exit(output.EXIT_FAILED)


def _lines(report: ExportReport, file: Path, accepted: Mapping[str, int]) -> Iterator[str]:
    if not report.included:
        yield one_line(f"{file} is empty; if you expected data, check the id and the namespace")
    yield from _section(one_line(f"written to {file}"), report.included, says_why=False)
    undecided = report.shared + report.proposed
    yield from _section("left out, undecided (--include NAME or --omit NAME)", undecided)
    yield from _section("omitted", report.omitted)
    for kind, names in report.gaps.items():
        is_accepted = len(names) <= accepted.get(kind, 0)
        decision = "accepted" if is_accepted else f"undecided (--accept {kind}={len(names)})"
        yield from (f"left out as {kind}, {decision}:", "  " + one_line(first_names(names)))
    for title, names in (
        ("another user wrote them under their own id", report.written_by_others),
        ("they were written outside any thread, and lack the id", report.unlinked),
    ):
        if names:
            yield f"left out {len(names):,} memory item(s), because {title}:"
            yield "  " + one_line(first_names(names))
    if report.threads_left:
        yield describe_threads_left(report.threads_left)
    if report.trimmed:
        yield report.trimmed
    yield "This covers one namespace. Review the copy: a tool's result may be about other people."
    yield from (one_line(f"NOT COMPLETE: {problem}") for problem in report.problems)


def _section(title: str, items: Sequence[Item], *, says_why: bool = True) -> Iterator[str]:
    if items:
        yield f"{title}:"
    for item in items:
        why = f": {item.why}" if says_why and item.why else ""
        yield "  " + one_line(f"{item.kind} {item.name}{why}")
        yield from ("    " + one_line(f"and its fork {fork}") for fork in item.forks)
