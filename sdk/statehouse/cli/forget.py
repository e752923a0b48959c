"""The `forget` command."""

import sys
from collections.abc import Iterator
from datetime import UTC, datetime

import click

from statehouse._forget.model import LIMITS, Report, Request
from statehouse._values.formatting import one_line
from statehouse.cli import output
from statehouse.cli.settings import ACTOR, Settings, command
from statehouse.cli.thread_filter import thread_filter_options
from statehouse.conversations.filters import ThreadFilter
from statehouse.errors import InvalidRequestError, StatehouseError
from statehouse.integrations.langgraph.store_layout import namespace_name, parse_namespace


@command()
@thread_filter_options
@click.option(
    "--memories",
    metavar="NAMESPACE",
    help="Also erase this memory namespace, such as memories/u217, and those below it.",
)
@click.option("--include-shared", is_flag=True, help="Also erase threads that other users share.")
@click.option(
    "--dry-run", is_flag=True, help="Only list what would be erased and what would remain."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--reason", default="", help="Recorded permanently. Required unless --dry-run.")
@click.option(
    "--wait",
    type=click.FloatRange(0),
    default=600.0,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait for all members to purge their disks.",
)
def forget(
    settings: Settings,
    thread_filter: ThreadFilter,
    memories: str | None,
    include_shared: bool,
    dry_run: bool,
    yes: bool,
    reason: str,
    wait: float,
) -> None:
    """Permanently erase a customer's threads and memories.

    Select the threads by metadata or tag, as in `forget user_id=u217 --memories memories/u217`.
    Their forks are erased too. The result lists what remains, such as memories that those threads
    wrote elsewhere. After an interruption, run the same command again.

    Exits with code 1 if a matching thread or a selected memory is left, or a member has not
    confirmed within --wait.
    """
    from statehouse._forget import procedure  # Slow to import, and `--help` loads every command.

    request = _request(thread_filter, memories, include_shared)
    if not (dry_run or reason.strip()):
        raise click.UsageError("--reason is required; it is recorded with the erasures")
    if not (dry_run or yes or sys.stdin.isatty()):
        raise click.UsageError("pass --yes to erase without a terminal, or --dry-run")
    now = datetime.now(UTC)
    with output.live_line() as show:
        plan = procedure.preview(settings.client, request, now, lambda step: show(one_line(step)))
    summary = "\n".join(_preview_lines(request, plan))
    if dry_run:
        settings.show(plan, summary)
        return
    if not (plan.threads or plan.erased or plan.remaining or request.memories):
        output.fail(f"No thread matches {thread_filter}, so nothing was erased; check the filter.")
    if not yes:
        output.note(summary)
        click.confirm("Erase permanently?", abort=True, err=True)
    try:
        with output.live_line() as show:
            report = procedure.forget(
                settings.client,
                request,
                now,
                lambda step: show(one_line(step)),
                confirmed=set(plan.threads),
                wait_s=wait,
                actor=ACTOR,
                reason=reason,
            )
    except (KeyboardInterrupt, StatehouseError):
        output.note("part of the data may be erased; run the same command again to finish")
        raise
    document = report.to_dict() | {"is_erased": report.is_erased}
    settings.show(document, "\n".join(_result_lines(request, report)))
    if not report.is_erased:
        raise click.exceptions.Exit(output.EXIT_FAILED)


def _request(thread_filter: ThreadFilter, memories: str | None, include_shared: bool) -> Request:
    if memories == "":
        raise click.UsageError("--memories is empty")
    # With an unset shell variable, memories/$USER_ID would select everyone's memories.
    if memories and memories.endswith("/"):
        raise click.UsageError("--memories must not end with a slash")
    try:
        return Request(thread_filter, parse_namespace(memories or ""), include_shared)
    except InvalidRequestError as error:
        raise click.UsageError(output.escape(str(error))) from None


def _preview_lines(request: Request, plan: Report) -> Iterator[str]:
    yield f"would erase {len(plan.threads)} thread(s)"
    yield from (f"  {agent_id}" for agent_id in plan.threads)
    yield from (f"  {agent_id} (fork)" for agent_id in plan.forks)
    if request.memories:
        yield f"would erase {plan.memory_count} memories in {namespace_name(request.memories)}"
    if plan.erased:
        yield f"already erased: {len(plan.erased)} thread(s)"
    yield from _remaining_lines(plan, "would remain")


def _result_lines(request: Request, report: Report) -> Iterator[str]:
    erased = f"{len(report.erased)} thread(s)"
    if request.memories and not report.memory_count:
        erased += f" and the memories in {namespace_name(request.memories)}"
    if report.waiting:
        waiting = ", ".join(report.waiting)
        yield f"no longer readable, but not yet purged from the disks of {waiting}: {erased}"
    else:
        yield f"erased and verified: {erased}"
    yield from _remaining_lines(report, "remains")
    if not report.is_erased:
        yield "NOT COMPLETE: see above, then run the same command again"


def _remaining_lines(report: Report, verb: str) -> Iterator[str]:
    for item in report.remaining:
        yield one_line(f"{verb}: {item.kind} {item.name}: {item.advice}")
    if report.incomplete:
        yield "there may be more copies: too many to list, or in agents that you may not read"
    yield LIMITS
