"""`memory revert --since --until`, and the `impact` of such a revert."""

import sys
from collections.abc import Iterator
from typing import Final

import click

from statehouse._shared import suggestions
from statehouse._values.formatting import counted, one_line
from statehouse.cli.commands.repair_preview import value_lines
from statehouse.cli.common import output
from statehouse.cli.common.settings import ACTOR, Point, Settings
from statehouse.conversations._attribution.causes import UNRECORDED_NOTICE
from statehouse.errors import StatehouseError
from statehouse.memories.period_impact import PeriodImpact, find_period_impact
from statehouse.memories.period_log import Obstacle
from statehouse.memories.period_revert import PeriodPlan, apply_period_revert, plan_period_revert
from statehouse.memories.store_layout import parse_namespace
from statehouse.models.diff import ABSENT
from statehouse.provenance import RepairResult

_KEPT_HEADINGS: Final[dict[Obstacle, str]] = {
    "operator": "left alone, as a repair or an operator changed them:",
    "written": "left alone, as they were written since, and may build on a bad version:",
    "deleted": "not restored, as they were deleted, and a customer may have asked for that:",
    "erased": "not restored, as their earlier version was erased:",
    "expired": "not restored, as they have expired:",
    "trimmed": "not restored, as retention has trimmed their earlier version:",
}
_UNDECIDED: Final = "to bring back what was deleted, pass --undelete; to leave it, --no-undelete"
_READERS_TRIMMED: Final = "retention has removed part of this history, so readers may be missing"


def revert_period(
    settings: Settings,
    since: Point,
    until: Point,
    folder: str,
    *,
    dry_run: bool,
    yes: bool,
    undelete: bool | None,
) -> None:
    """Preview the revert of a period, ask, apply it, and say who read what it undid.

    `undelete` is None if the operator has not decided about what the period deleted.
    """
    if not (dry_run or yes or sys.stdin.isatty()):
        raise click.UsageError("pass --yes to revert without a terminal, or --dry-run")
    with output.stage_progress() as report:
        plan = plan_period_revert(
            settings.client, since, until, parse_namespace(folder), report, undelete=undelete
        )
    preview = list(_preview_lines(plan, folder))
    is_undecided = undelete is None and "deleted" in plan.kept.values()
    if is_undecided:
        preview.append(_UNDECIDED)
    if dry_run:
        settings.show({"plan": plan}, "\n".join([*preview, "nothing was written"]))
        return
    output.note("\n".join(preview))
    if plan.changes and not yes:
        click.confirm(f"Change {counted(len(plan.changes), 'memory')}?", abort=True, err=True)

    result = _apply(settings, plan, folder, undelete=undelete)
    lines = [f"changed {counted(len(result.changed), 'memory')}"]
    lines += (one_line(f"left alone, as it has changed: {name}") for name in result.conflicts)
    impact = PeriodImpact([], is_trimmed=False)
    if result.changed:
        lines.append(f"to undo it: {_undo_command(plan)}")
    # The search for readers can take long, and must not hide what was written if it fails.
    if not settings.json:
        output.line("\n".join(lines))
    if result.changed:
        impact = _find_impact(settings, plan.id)
    if settings.json:
        output.json_document({"plan": plan, "result": result, "impact": _impact_document(impact)})
    elif result.changed:
        listing = suggestions.command("impact", plan.id)
        output.line(f"{_impact_summary(impact)}; to list them: {listing}")
    if is_undecided:
        output.note(f"Not finished: {_UNDECIDED}")
    if result.conflicts or is_undecided:
        raise click.exceptions.Exit(output.EXIT_FAILED)


def show_period_impact(settings: Settings, revert_id: str) -> None:
    """List the threads that read the versions which a period's revert has undone."""
    impact = _find_impact(settings, revert_id)
    lines = [_impact_summary(impact)]
    for thread in impact.threads:
        parts = [f"commit={thread.commit_ts}", f"agent={thread.agent_id}"]
        if thread.namespace != settings.namespace:
            parts.append(f"namespace={thread.namespace}")
        lines.append(one_line("  ".join([*parts, f"read {', '.join(sorted(thread.memories))}"])))
    settings.show(_impact_document(impact), "\n".join(lines))
    if not impact.threads:
        output.note(UNRECORDED_NOTICE)


def _preview_lines(plan: PeriodPlan, folder: str) -> Iterator[str]:
    scope = one_line(f" in {folder}") if folder else ""
    yield f"the memories{scope} that were written after commit {plan.since}, up to {plan.until}"
    yield "This covers all of the application's writers in that period, not only one release."
    if plan.is_trimmed:
        yield "Retention has trimmed part of the period, so some of its writes may be missing here."
    sections: dict[str, list[str]] = {"restore:": [], "delete:": []}
    undeleted = sections["bring back what was deleted (a customer may have asked for that):"] = []
    for name, repair in plan.changes.items():
        heading = "delete:" if repair.value is ABSENT else "restore:"
        section = undeleted if name in plan.undeleted else sections[heading]
        section.append(one_line(f"{name} v{repair.current.version}"))
        section += value_lines(repair.before, repair.value)
    for name, obstacle in plan.kept.items():
        sections.setdefault(_KEPT_HEADINGS[obstacle], []).append(one_line(name))
    for heading, lines in sections.items():
        if lines:
            yield heading
            yield from (f"  {line}" for line in lines)
    if plan.already_reverted:
        yield f"already reverted: {counted(len(plan.already_reverted), 'memory')}"
    if not plan.changes:
        yield "there is nothing to revert"


def _apply(
    settings: Settings, plan: PeriodPlan, folder: str, *, undelete: bool | None
) -> RepairResult:
    reason = settings.reason.strip() or f"revert of commits {plan.since + 1} to {plan.until}"
    try:
        with output.stage_progress() as report:
            client = settings.client
            return apply_period_revert(client, plan, reason=reason, actor=ACTOR, progress=report)
    except (KeyboardInterrupt, StatehouseError):
        # With numbers, because an age such as "1h ago" would mean another period by then.
        period = ["--since", str(plan.since), "--until", str(plan.until)]
        scope = ["--folder", folder] if folder else []
        decision = {None: [], True: ["--undelete"], False: ["--no-undelete"]}[undelete]
        resume = suggestions.command("memory revert", options=[*period, *scope, *decision])
        output.note(f"Memories may have been changed. To finish: {resume}")
        output.note(f"To undo it: {_undo_command(plan)}")
        raise


def _undo_command(plan: PeriodPlan) -> str:
    return suggestions.command("memory revert", plan.id, options=["--reason", "REASON"])


def _find_impact(settings: Settings, revert_id: str) -> PeriodImpact:
    with output.stage_progress() as report:
        impact = find_period_impact(settings.client, revert_id, report)
    if impact.is_trimmed:
        output.note(_READERS_TRIMMED)
    return impact


def _impact_summary(impact: PeriodImpact) -> str:
    return f"{counted(len(impact.threads), 'thread')} recorded a read of the reverted versions"


def _impact_document(impact: PeriodImpact) -> dict[str, object]:
    threads = [
        {
            "namespace": thread.namespace,
            "agent_id": thread.agent_id,
            "commit_ts": thread.commit_ts,
            "memories": sorted(thread.memories),
        }
        for thread in impact.threads
    ]
    return {"threads": threads, "trimmed": impact.is_trimmed}
