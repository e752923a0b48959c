"""The `forget` command."""

import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

import click

from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._values.formatting import one_line
from statehouse.cli.common import output
from statehouse.cli.common.settings import ACTOR, Settings, command, wait_option
from statehouse.cli.common.thread_filter import thread_filter_options
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.errors import InvalidRequestError, StatehouseError
from statehouse.forgetting._customer.items import Gap, Item, ItemState
from statehouse.forgetting._customer.report import LIMITS, Report
from statehouse.forgetting._customer.request import Request, parse_acceptances

_LEFT: Final[dict[ItemState, str]] = {
    "failed": "not erased",
    "shared": "shared, undecided (--include-shared or --keep NAME)",
    "proposed": "proposed, undecided (--erase NAME or --keep NAME)",
    "kept": "kept",
}


@command()
@thread_filter_options
@click.option(
    "--memories",
    metavar="NAME",
    multiple=True,
    help="Also erase this memory, or this namespace and those below it, such as memories/u217."
    " With a filter, it is only proposed if another customer wrote there, or if it is a namespace"
    " without the customer's id. Without one, a namespace is only proposed if several customers"
    " wrote there. May be repeated.",
)
@click.option("--erase", metavar="NAME", multiple=True, help="Accept a proposal. May be repeated.")
@click.option(
    "--keep",
    metavar="NAME",
    multiple=True,
    help="Decline a proposal, or all proposed keys of an agent, or keep a shared thread. May be"
    " repeated.",
)
@click.option("--include-shared", is_flag=True, help="Also erase threads that other users share.")
@click.option(
    "--check",
    metavar="TEXT",
    multiple=True,
    help="Search all history for this text, such as an email address, and propose what has it. It"
    " is not stored. May be repeated.",
)
@click.option(
    "--accept",
    metavar="KIND=COUNT",
    multiple=True,
    help="Accept that up to COUNT places could not be examined, as the report lists them: no-user,"
    " lost-link or unsearched. It is recorded. May be repeated.",
)
@click.option(
    "--dry-run", is_flag=True, help="Only list what would be erased and what would remain."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation. It accepts nothing.")
@click.option(
    "--reason",
    type=TEXT_OR_EMPTY,
    default="",
    help="Recorded permanently. Required unless --dry-run.",
)
@wait_option
def forget(
    settings: Settings,
    thread_filter: ThreadFilter,
    memories: tuple[str, ...],
    erase: tuple[str, ...],
    keep: tuple[str, ...],
    include_shared: bool,
    check: tuple[str, ...],
    accept: tuple[str, ...],
    dry_run: bool,
    yes: bool,
    reason: str,
    wait: float,
) -> None:
    """Permanently erase a customer's threads and memories.

    `forget user_id=u217 --check ada@example.com` erases the threads that ever belonged to that
    user, with their forks. It proposes the memories that are named after the user or that those
    threads wrote, and asks about each. After an interruption, run the same command again.

    If several tenants use the id, name one, as in `forget tenant=acme user_id=7`.

    Other threads that read an erased memory lose their recorded model requests, and keep their
    conversations.

    Exits with code 0 only if all that was selected is erased, nothing is undecided,
    --check found nothing, and whatever could not be attributed or searched is accepted.

    If you already know which agent or key must go, use `erase`.
    """
    # Slow to import, and `--help` loads this module.
    from statehouse.forgetting._customer import procedure
    from statehouse.forgetting._customer.check import Search

    try:
        request = Request(
            thread_filter,
            memories=memories,
            include_shared=include_shared,
            erase=frozenset(erase),
            keep=frozenset(keep),
            checks=check,
            accept=parse_acceptances(accept),
        )
        request.check_reason(reason, ACTOR)
    except InvalidRequestError as error:
        raise click.UsageError(output.escape(str(error))) from None
    if not (dry_run or reason.strip()):
        raise click.UsageError("--reason is required; it is recorded with the erasures")
    if not (dry_run or yes or sys.stdin.isatty()):
        raise click.UsageError("pass --yes to erase without a terminal, or --dry-run")
    now, search = datetime.now(UTC), Search()

    def preview(request: Request) -> Report:
        with output.live_line() as show:
            return procedure.preview(
                settings.client, request, now, lambda step: show(one_line(step)), search=search
            )

    if dry_run:
        plan = preview(request)
        settings.show(plan.to_dict(), "\n".join(_preview_lines(plan)))
        return
    confirmed, has_begun = None, False
    if not yes:
        plan = _confirmed(preview(request), preview)
        request, confirmed = plan.request, {item.name for item in plan.having("selected")}

    def progress(step: str) -> None:
        nonlocal has_begun
        has_begun |= step.startswith(procedure.ERASING)
        show(one_line(step))

    try:
        with output.live_line() as show:
            report = procedure.forget(
                settings.client,
                request,
                now,
                progress,
                confirmed=confirmed,
                wait_s=wait,
                actor=ACTOR,
                reason=reason,
                search=search,
            )
    except (KeyboardInterrupt, StatehouseError):
        if has_begun:
            output.note("part of the data may be erased; run the same command again to finish")
        raise
    outcome = {"problems": report.problems, "is_complete": report.is_complete}
    settings.show(report.to_dict() | outcome, "\n".join(_result_lines(report)))
    if report.problems:
        raise click.exceptions.Exit(output.EXIT_FAILED)


def _confirmed(plan: Report, preview: Callable[[Request], Report]) -> Report:
    """Ask about each proposal, about those that the accepted ones lead to, and about each gap."""
    while groups := plan.groups("proposed"):
        erase, keep = set(plan.request.erase), set(plan.request.keep)
        for name, items in groups.items():
            output.note("\n".join(["proposed:", *map(_line, items)]))
            # There is no default, because either answer is a decision.
            question = output.escape(one_line(f"Erase {name}?"))
            (erase if click.confirm(question, default=None, err=True) else keep).add(name)
        request = replace(plan.request, erase=frozenset(erase), keep=frozenset(keep))
        plan = preview(request)
    for gap in plan.open_gaps:
        output.note("\n".join([*_describe_gap(gap, "not examined"), f"  {gap.advice}"]))
        if click.confirm("Accept that, and record it?", default=None, err=True):
            accept = {**plan.request.accept, gap.kind: gap.count}
            plan = replace(plan, request=replace(plan.request, accept=accept))
    if plan.having("selected") or plan.requests.threads or plan.notes.note_count:
        output.note("\n".join(_preview_lines(plan)))
        click.confirm("Erase permanently?", abort=True, err=True)
    return plan


def _preview_lines(plan: Report) -> Iterator[str]:
    selected = plan.having("selected")
    yield "would erase:" if selected or plan.requests.threads else "would erase nothing"
    for item in selected:
        is_namespace = item.kind == "memory" and not item.address.key
        size = f" ({item.key_count:,} item(s))" if is_namespace else ""
        is_contested = item.other_writers or item.other_thread_count
        warning = f": {item.why}" if is_contested else ""
        yield "  " + one_line(f"{item.kind} {item.name}{size}{warning}")
        yield from ("    " + one_line(f"and in its fork {fork}") for fork in item.forks)
    if plan.requests.threads:
        yield "  " + one_line(plan.requests.summary)
    yield from _section("already erased", plan.having("erased"))
    yield from _left_lines(plan)
    yield from (f"unknown: {text}" for text in plan.unknown)
    yield from _gap_lines(plan)
    yield from plan.notes.sentences
    if plan.check:
        yield from _check_lines(plan, "would remain")
    yield LIMITS


def _result_lines(report: Report) -> Iterator[str]:
    if not report.items:
        yield "found nothing to erase; if you expected data, check the id and the namespace"
    title = "no longer readable" if report.waiting else "erased, and read back as empty"
    yield from _section(title, report.having("erased"))
    if report.requests.threads:
        yield one_line(f"{title}: {report.requests.summary}")
    yield from _section("written after the preview, and not erased", report.having("selected"))
    yield from _left_lines(report)
    yield from _gap_lines(report)
    yield from report.notes.sentences
    yield from _check_lines(report, "remains")
    yield from report.warnings
    yield LIMITS
    yield from (one_line(f"NOT COMPLETE: {problem}") for problem in report.problems)


def _left_lines(report: Report) -> Iterator[str]:
    for state, title in _LEFT.items():
        yield from _section(title, report.having(state))
    for name, items in report.groups("proposed").items():
        if len(items) > 1:
            yield one_line(f"The NAME {name} decides {len(items):,} of these at once.")
    if report.narrowing_summary:
        yield report.narrowing_summary


def _gap_lines(report: Report) -> Iterator[str]:
    for gap in report.accepted_gaps:
        yield from _describe_gap(gap, "not examined, and accepted")
    for gap in report.open_gaps:
        yield from _describe_gap(gap, "not examined")
        yield f"  {gap.advice}"
        yield f"  To finish without examining them, pass --accept {gap.acceptance}"
    if report.unlinked_summary:
        yield one_line(report.unlinked_summary)


def _describe_gap(gap: Gap, title: str) -> list[str]:
    return [f"{title}: {gap.description}", "  " + one_line(gap.examples)]


def _check_lines(report: Report, verb: str) -> Iterator[str]:
    hint = "" if report.check else " To search for an email or a phone number, pass --check TEXT."
    yield report.check_summary + hint
    for finding in report.check.findings if report.check else ():
        yield "  " + one_line(f"{verb}: {finding.name}: {finding.summary}")
    if report.trimmed_summary:
        yield report.trimmed_summary


def _section(title: str, items: list[Item]) -> list[str]:
    return [f"{title}:", *map(_line, items)] if items else []


def _line(item: Item) -> str:
    why = f": {item.why}" if item.why else ""
    return "  " + one_line(f"{item.kind} {item.name}{why}")
