"""The `fork`, `lineage` and `merge` commands."""

from collections.abc import Iterable, Iterator
from typing import Any

import click

from statehouse._client.algorithms.merge.three_way import STRATEGY_NAMES
from statehouse._shared.replicated import markers
from statehouse._values.formatting import counted, format_value_summary
from statehouse.cli.common import output
from statehouse.cli.common.settings import (
    Point,
    Settings,
    at_option,
    command,
    partial_names_option,
    reason_option,
)
from statehouse.conversations._threads.redaction import for_display
from statehouse.errors import MergeConflict, MergeConflictError
from statehouse.models.diff import ABSENT
from statehouse.models.merge import Merge, StrategyName, conflict_to_dict


@command("agent", "new")
@at_option("Fork at this point instead of now")
@reason_option
def fork(settings: Settings, agent: str, new: str, at: Point | None) -> None:
    """Create the agent NEW as a copy-on-write fork of AGENT."""
    point = settings.client.fork(agent, new, at, **settings.metadata)
    settings.show(point, f"forked {new} from {agent} at commit {point.commit_ts}")


@command("agent")
def lineage(settings: Settings, agent: str) -> None:
    """Show the ancestors and forks of AGENT."""
    result = settings.client.lineage(agent)
    lines = [
        f"{step.agent_id} is a fork of {step.parent_id} at commit {step.commit_ts}, "
        f"created by commit {step.forked_at}"
        for step in result.ancestry
    ] or [f"Agent {agent} is not a fork."]
    lines.append(f"Forks of {agent}: {len(result.forks)}")
    lines += [f"  • {child.agent_id} at commit {child.commit_ts}" for child in result.forks]
    settings.show(result, "\n".join(lines))


@command("source", "target")
@click.option(
    "--strategy",
    "strategies",
    multiple=True,
    metavar="[PREFIX=]STRATEGY",
    help="How to resolve conflicts: source, target, union (of lists) or error. Repeatable; the "
    "longest matching prefix wins.",
)
@click.option("--prefix", default="", help="Only keys with this prefix.")
@partial_names_option
@at_option("Merge SOURCE as of this point instead of now")
@click.option(
    "--no-atomic", is_flag=True, help="Use several transactions if the merge is too large for one."
)
@click.option("--dry-run", is_flag=True, help="Show what would be written, without writing.")
@reason_option
def merge(
    settings: Settings,
    source: str,
    target: str,
    strategies: tuple[str, ...],
    at: Point | None,
    no_atomic: bool,
    **options: Any,
) -> None:
    """Three-way merge the fork SOURCE into its parent TARGET.

    If both changed a key differently and no --strategy covers it, the conflicts are listed, nothing
    is written, and the exit code is 1.
    """
    options |= {"strategy": _parse_strategies(strategies), "source_at": at, "atomic": not no_atomic}
    # `memory revert` must know an operator's write after an erasure too.
    options["extra"] = markers.keep("actor")
    settings.reason = settings.reason or "merge"
    try:
        merged = for_display(settings.client.merge(source, target, **options, **settings.metadata))
    except MergeConflictError as error:
        conflicts = for_display(error.conflicts)
        document = {"source": source, "target": target, "commit_ts": None}
        documents = [conflict_to_dict(conflict) for conflict in conflicts]
        settings.show(document | {"conflicts": documents}, "\n".join(_format_conflicts(conflicts)))
    else:
        conflicts = merged.conflicts
        settings.show(
            merged,
            "\n".join([*_summary(merged, options["dry_run"]), *_format_conflicts(conflicts)]),
        )
        if merged.too_large:
            output.fail(merged.too_large)
    if conflicts:
        outcome = "batches that were already merged remain" if no_atomic else "nothing was written"
        output.fail(f"merge conflict: {outcome}; use --strategy to resolve it")


def _parse_strategies(strategies: Iterable[str]) -> dict[str, StrategyName]:
    by_prefix: dict[str, Any] = {}
    for text in strategies:
        prefix, _, strategy = text.rpartition("=")
        if strategy not in STRATEGY_NAMES:
            raise click.UsageError(
                f"invalid --strategy {text!r}; choose from {', '.join(STRATEGY_NAMES)}"
            )
        by_prefix[prefix] = strategy
    return by_prefix


def _summary(merged: Merge, dry_run: bool) -> Iterator[str]:
    for key in merged.written:
        yield f"  {key.key}  {_format_value(key.value, 'deleted')}  ({key.resolution})"
    if merged.commit_ts is not None:
        text = f"merged {counted(len(merged.written), 'key')} of {merged.source} "
        text += f"into {merged.target}, commit {merged.commit_ts}"
    elif dry_run:
        text = f"would write {counted(len(merged.written), 'key')}"
    else:
        text = f"{merged.source} has nothing new for {merged.target}"
    yield f"{text}; common base: {merged.base_agent_id} at commit {merged.base_ts}"


def _format_conflicts(conflicts: Iterable[MergeConflict]) -> Iterator[str]:
    for conflict in conflicts:
        yield f"! {conflict.key}"
        for side in ("base", "source", "target"):
            yield f"    {side}: {_format_value(getattr(conflict, side), 'absent')}"


def _format_value(value: Any, absent: str) -> str:
    return absent if value is ABSENT else format_value_summary(value)
