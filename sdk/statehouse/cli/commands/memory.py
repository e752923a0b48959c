"""The `memory` commands, for the items of the LangGraph store."""

import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from statehouse import provenance
from statehouse._shared import suggestions
from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._values.formatting import counted, format_ts, format_value_summary, one_line
from statehouse.cli.commands import state, tracing
from statehouse.cli.commands.erase import describe_erasure
from statehouse.cli.commands.period_revert import revert_period
from statehouse.cli.commands.repair_preview import Preview, value_lines
from statehouse.cli.common import output, value_input
from statehouse.cli.common.settings import (
    ACTOR,
    Point,
    Settings,
    command,
    permanent_reason_option,
    point,
    reason_option,
    version_option,
)
from statehouse.errors import OutcomeUnknownError, StatehouseError
from statehouse.forgetting._customer.items import Address
from statehouse.forgetting._customer.report import LIMITS
from statehouse.memories import browsing, editing
from statehouse.memories.store_layout import (
    memory_address,
    memory_name,
    namespace_name,
    parse_namespace,
)
from statehouse.models.diff import ABSENT
from statehouse.models.state import value_to_dict

if TYPE_CHECKING:
    from statehouse.forgetting._memory import MemoryErasure

_ERASE_WAIT_S: Final = 600.0


@click.group()
def memory() -> None:
    """Browse and repair the LangGraph store's memories.

    A memory's NAME is its namespace and key, joined by slashes, as the console shows it:
    memories/u217/address. The commands get, history, explain and impact accept it too.
    """


@command(group=memory, name="list")
@click.argument("path", type=TEXT_OR_EMPTY, default="")
@click.option(
    "--prefix", type=TEXT_OR_EMPTY, default="", help="Only labels and keys that start with this."
)
@click.option(
    "--after", type=TEXT_OR_EMPTY, default="", help="Continue where the previous page ended."
)
@click.option(
    "--limit", type=click.IntRange(1, 1000), default=100, show_default=True, help="The page size."
)
def list_memories(settings: Settings, path: str, **options: Any) -> None:
    """List what is in the namespace PATH, such as memories/u217."""
    page = browsing.browse(settings.client, parse_namespace(path), **options)
    namespaces = [f"{namespace_name(namespace)}/" for namespace in page.namespaces]
    items = {memory_name(page.agent_id, item.key): item for item in page.items}
    if not (namespaces or items):
        settings.require_readable()
    if settings.json or not (namespaces or items):
        records = [{"name": name, **item.to_dict()} for name, item in items.items()]
        document = {"namespaces": namespaces, "memories": records, "next": page.next}
        settings.show(document, "There are no such memories.")
    else:
        rows: list[tuple[object, ...]] = [(name, "", "", "") for name in namespaces]
        rows += [
            (name, item.version, format_ts(item.committed_at), format_value_summary(item.value))
            for name, item in items.items()
        ]
        output.table(("NAME", "VERSION", "UPDATED", "VALUE"), rows)
    if page.next is not None:
        output.note(f"there are more: add --after {shlex.quote(page.next)}")


@command("name", group=memory)
@version_option
def get(settings: Settings, name: str, version: int | None) -> None:
    """Show the memory NAME."""
    agent, key = memory_address(name)
    click.get_current_context().invoke(state.get, agent=agent, key=key, version=version)


def _repair_options(function: Callable[..., None]) -> Callable[..., None]:
    for option in (
        reason_option,
        click.option("--dry-run", is_flag=True, help="Only show what would change."),
        click.option(
            "--if-version", type=click.IntRange(1), help="Only if this is still its version."
        ),
    ):
        function = option(function)
    return function


@command("name", "value", group=memory)
@_repair_options
def edit(settings: Settings, name: str, value: str, **options: Any) -> None:
    """Replace the value of NAME with the JSON object VALUE.

    If VALUE is "-", it is read from stdin. The store embeds the new text when it next searches.
    """
    parsed = value_input.parse_json(value)
    _repair(settings, editing.plan_edit(settings.client, memory_address(name), parsed), **options)


@command("name", group=memory)
@click.option(
    "--version", type=click.IntRange(1), help="Defaults to the last one with another value."
)
@_repair_options
def restore(settings: Settings, name: str, version: int | None, **options: Any) -> None:
    """Write an earlier version of NAME again, with its vectors."""
    repair = editing.plan_restore(settings.client, memory_address(name), version)
    _repair(settings, repair, **options)


@command("name", group=memory)
@_repair_options
def delete(settings: Settings, name: str, **options: Any) -> None:
    """Delete the memory NAME, keeping its history."""
    _repair(settings, editing.plan_delete(settings.client, memory_address(name)), **options)


@command("name", group=memory)
@click.option("--dry-run", is_flag=True, help="List what would be erased and what would remain.")
@click.option(
    "--reason",
    type=TEXT_OR_EMPTY,
    default="",
    help="Recorded permanently. Required unless --dry-run.",
)
def erase(settings: Settings, name: str, dry_run: bool, reason: str) -> None:
    """Permanently erase all versions of the memory NAME.

    The threads of this namespace that read it lose their recorded model requests, and keep their
    conversations. After an interruption, run the same command again.

    Exits with code 1 if such requests remain, or a member has not purged its disk in time.
    """
    # Slow to import, and `--help` loads this module.
    from statehouse.forgetting import _memory

    if not (dry_run or reason.strip()):
        raise click.UsageError("--reason is required; it is recorded with the erasure")
    agent, key = memory_address(name)
    client, address = settings.client, Address(agent, key=key)
    with output.live_line() as show:

        def progress(step: str) -> None:
            show(one_line(step))

        if dry_run:
            result = _memory.preview(client, address, progress)
        else:
            try:
                result = _memory.erase(
                    client, address, progress, wait_s=_ERASE_WAIT_S, actor=ACTOR, reason=reason
                )
            except KeyboardInterrupt:
                output.note("interrupting does not undo an erasure; run it again to finish")
                raise
    settings.show(result.to_dict(), "\n".join(_erasure_lines(result)))
    if not dry_run and (result.status.waiting or result.requests.failures):
        raise click.exceptions.Exit(output.EXIT_FAILED)


def _erasure_lines(erasure: "MemoryErasure") -> Iterator[str]:
    yield from describe_erasure(erasure.status)
    requests, is_dry_run = erasure.requests, erasure.status.dry_run
    if requests.threads:
        yield one_line(f"{'would erase' if is_dry_run else 'erased'} {requests.summary}")
    for thread, why in requests.failures.items():
        verb = "would remain" if is_dry_run else "NOT ERASED"
        yield one_line(f"{verb}: the recorded model requests of thread {thread}: {why}")
    if requests.is_incomplete:
        yield (
            "if a thread that you may not read has recorded requests that quote this memory, they"
            " remain; a user who may read and erase the whole namespace can repeat this command"
        )
    yield from erasure.warnings
    yield LIMITS


@command("start", group=memory, name="repair")
@tracing.text_option
@tracing.start_at_option
@click.option(
    "--with",
    "replacement",
    type=TEXT_OR_EMPTY,
    help="The right words, to put in place of the wrong ones.",
)
@click.option("--statement", help="The right sentence, for the wrong sentences in other words.")
@click.option(
    "--edit",
    "edits",
    multiple=True,
    metavar="ID=TEXT",
    help="Rewrite one text of the preview. Repeatable.",
)
@click.option(
    "--choose",
    "choices",
    multiple=True,
    metavar="NAME=ACTION",
    help="For one memory: replace, drop, restore, delete or skip. Repeatable.",
)
@permanent_reason_option
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@click.option("--yes", is_flag=True, help="Do not ask, and skip what a model has guessed.")
def repair_all(
    settings: Settings,
    start: str,
    *,
    text: str,
    at: Point | None,
    replacement: str | None,
    statement: str | None,
    edits: Sequence[str],
    choices: Sequence[str],
    dry_run: bool,
    yes: bool,
) -> None:
    """Correct a wrong fact in all its copies, and check what remains.

    START is a thread or a memory that has the wrong words. The copies are those of `trace`, with
    its verdicts. A wrong sentence for which you give no right text is dropped. Other memories with
    the words are skipped, unless you choose an action. Run it again to resume.

    The preview includes a model's guesses. You can reject or edit each of them, and accepting the
    preview confirms the rest.

    It exits with 1 if a memory or a thread still has the words or a confirmed sentence, or if some
    could not be searched. Sentences that nobody has checked are only counted.
    """
    if not all("=" in edit for edit in edits):
        raise click.UsageError("--edit takes ID=TEXT, with the id of a text in the preview")
    if not (dry_run or settings.reason.strip()):
        raise click.UsageError("--reason is required; it is recorded with the commits")
    if not (dry_run or yes or sys.stdin.isatty()):
        raise click.UsageError("pass --yes to repair without a terminal, or --dry-run")
    if not all("=" in choice for choice in choices):
        raise click.UsageError("--choose takes NAME=ACTION, such as faq/returns=restore")
    actions: dict[str, Any] = dict(choice.rsplit("=", 1) for choice in choices)
    trace = tracing.run_trace(settings, start, None, text, at=at, version=None)
    preview = Preview(
        settings, trace, replacement, statement=statement, actions=actions, with_guesses=not yes
    )
    preview.edit(dict(edit.split("=", 1) for edit in edits))
    notes = [f"sentences: {trace.counts}", *tracing.note_lines(trace)]
    for source in trace.likely_sources:
        notes += tracing.source_lines(source, trace)
    if dry_run:
        settings.show({"plan": preview.plan}, "\n".join([*preview.lines(), "nothing was written"]))
        output.note("\n".join(notes))
        return
    output.note("\n".join([*preview.lines(), *notes]))
    if not yes:
        preview.ask()
    _apply(settings, preview.trace, preview.plan)


@command(group=memory)
@click.argument("repair_id", required=False)
@click.option("--since", type=point, help="Undo what was written after this point.")
@click.option("--until", type=point, help="Undo it up to this point (inclusive).")
@click.option("--folder", metavar="PATH", help="Only in this folder, such as memories/u217.")
@click.option(
    "--undelete/--no-undelete",
    default=None,
    help="Whether to bring back what the period deleted, which a customer may have asked for.",
)
@permanent_reason_option
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@click.option("--yes", is_flag=True, help="Do not ask.")
def revert(
    settings: Settings,
    repair_id: str | None,
    *,
    since: Point | None,
    until: Point | None,
    folder: str | None,
    undelete: bool | None,
    dry_run: bool,
    yes: bool,
) -> None:
    """Undo a repair, or what a period wrote to the memories.

    With --since and --until, it previews and asks. It restores what the application changed in
    that period, and deletes what it created. Repairs, operators' changes and memories that were
    written since stay. Nothing that was erased or has expired comes back. Run it again to resume.

    A POINT is a commit number, an ISO 8601 date or time, or an age such as "1h ago". With --folder,
    it can also be a label of that folder's agent.

    With REPAIR_ID, it undoes that repair or revert, except in memories that have changed since.

    It exits with 1 if a memory was left alone because it changed meanwhile, or if the period
    deleted one and you pass neither --undelete nor --no-undelete.
    """
    if repair_id is None:
        if since is None or until is None:
            raise click.UsageError("pass a REPAIR_ID, or both --since and --until")
        revert_period(
            settings, since, until, folder or "", dry_run=dry_run, yes=yes, undelete=undelete
        )
        return
    if since is not None or until is not None or folder or dry_run or undelete is not None:
        raise click.UsageError(
            "REPAIR_ID takes no --since, --until, --folder, --undelete or --dry-run"
        )
    if not settings.reason.strip():
        raise click.UsageError("--reason is required; it is recorded with the commits")
    result = provenance.revert_repair(settings.client, repair_id, **settings.metadata)
    settings.show(result, "\n".join(_result_lines(result)))
    if result.conflicts:
        raise click.exceptions.Exit(output.EXIT_FAILED)


def _apply(settings: Settings, trace: provenance.Trace, plan: provenance.RepairPlan) -> None:
    own = settings.client.namespace
    namespaces = {change.namespace for change in plan.changes if change.action != "skip"} or {own}
    undo = "; ".join(
        suggestions.command(
            "memory revert", plan.id, options=["--reason", "REASON"], namespace=name
        )
        for name in sorted(namespaces)
    )
    try:
        with output.stage_progress() as report:
            client = settings.client
            result = provenance.apply_repair(client, plan, progress=report, **settings.metadata)
            if confirmed := plan.verdicts:
                trace = provenance.continue_trace(client, trace, confirmed, progress=report)
            remaining = provenance.find_remaining(client, trace, progress=report)
    except (KeyboardInterrupt, StatehouseError):
        output.note(f"Memories may have been changed. Run this again to resume, or undo it: {undo}")
        raise
    lines = list(_result_lines(result))
    if result.changed:
        lines.append(f"to undo it: {undo}")
    lines += tracing.draft_lines(trace)
    lines += _remaining_lines(remaining, trace)
    settings.show({"plan": plan, "result": result, "remaining": remaining}, "\n".join(lines))
    if result.conflicts or remaining.memories or remaining.threads or remaining.gaps:
        raise click.exceptions.Exit(output.EXIT_FAILED)


def _result_lines(result: provenance.RepairResult) -> Iterator[str]:
    yield f"changed {counted(len(result.changed), 'memory')}"
    yield from (one_line(f"left alone, as it has changed: {name}") for name in result.conflicts)


def _remaining_lines(remaining: provenance.Remaining, trace: provenance.Trace) -> Iterator[str]:
    counts = counted(len(remaining.memories), "memory"), counted(len(remaining.threads), "thread")
    yield f"a search finds it in {' and '.join(counts)}"
    yield from (f"  {tracing.version_line(version, trace)}" for version in remaining.memories)
    for thread in remaining.threads:
        parts = [f"thread {thread.thread_id}", *map(str, thread.customer_ids)]
        if not thread.is_traced:
            parts.append("(it may be honest here: read it first)")
        yield "  " + one_line("  ".join(parts))
    if remaining.threads:
        yield (
            "Those threads can store it again on their next turn. Correct them with"
            " statehouse.integrations.langgraph.correct_threads."
        )
    yield f"unchecked sentences on the recorded paths: {trace.counts.unchecked:,}"
    if trace.counts.unchecked:
        yield "They may say the same in other words. Decide them with `trace`, and repair again."
    if trace.counts.guessed:
        yield f"{trace.counts.guessed:,} of the verdicts are a judge's guesses"
    if trace.gaps:
        yield "The trace was incomplete, so there may be copies in other words that it did not see."
    yield from tracing.gap_lines(remaining.gaps)


def _repair(
    settings: Settings, repair: editing.Repair, dry_run: bool, if_version: int | None
) -> None:
    """Show a repair, and commit it unless this is a dry run."""
    name, version = memory_name(repair.agent_id, repair.current.key), repair.current.version
    if not (dry_run or settings.reason.strip()):
        raise click.UsageError("--reason is required; it is recorded with the commit")
    if if_version not in (None, version):
        raise click.ClickException(
            output.escape(f"{name} is at version {version}, not {if_version}; nothing was written")
        )
    commit_ts = None if dry_run else _commit(settings, repair, name)
    document = {
        "name": name,
        "replaced_version": version,
        "before": None if repair.before is ABSENT else value_to_dict(repair.before),
        "after": None if repair.value is ABSENT else value_to_dict(repair.value),
        "commit_ts": commit_ts,
    }
    outcome = (
        f"nothing was written; to make exactly this change, add --if-version {version}"
        if dry_run
        else f"version {version + 1}, commit {commit_ts}\nwho read the replaced version:"
        f" {suggestions.command('impact', name, options=['--version', version])}"
    )
    settings.show(
        document,
        "\n".join([f"{name} v{version}", *value_lines(repair.before, repair.value), outcome]),
    )


def _commit(settings: Settings, repair: editing.Repair, name: str) -> int:
    try:
        return editing.commit(settings.client, repair, **settings.metadata)
    except OutcomeUnknownError:
        # Repeating a restore that did commit would bring the bad value back.
        raise click.ClickException(
            "the request timed out, so the change may or may not have been committed; check with"
            f" `{suggestions.command('history', name)}` before retrying"
        ) from None
