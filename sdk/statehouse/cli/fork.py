"""`fork`, `lineage` and `merge`: start an agent from another, and bring changes back."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from statehouse._merge.three_way import WORDS
from statehouse.cli import output
from statehouse.cli.settings import Point, Settings, at_option, command, reason_option
from statehouse.errors import MergeConflictError
from statehouse.formatting import format_value_summary
from statehouse.models.diff import ABSENT
from statehouse.models.merge import conflict_to_dict

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from statehouse.errors import MergeConflict
    from statehouse.models.merge import Merge, Word


@command("agent", "new")
@at_option("The state and history to begin with; now, if it is left out")
@reason_option
def fork(settings: Settings, agent: str, new: str, at: Point | None) -> None:
    """Start the agent NEW as AGENT was. With its history; nothing is copied."""
    point = settings.client.fork(agent, new, at, **settings.about)
    settings.show(point, f"{new} is {agent} at commit_ts {point.commit_ts}")


@command("agent")
def lineage(settings: Settings, agent: str) -> None:
    """Show the ancestors of AGENT, its parent first, and its forks."""
    origins = settings.client.lineage(agent)
    lines = [
        f"{step.agent_id} is {step.parent_id} at commit_ts {step.commit_ts}, "
        f"forked by commit {step.forked_at}"
        for step in origins.ancestry
    ] or [f"Agent {agent} is no fork."]
    lines.append(f"Forks of {agent}: {len(origins.forks)}")
    lines += [f"  • {child.agent_id} at commit_ts {child.commit_ts}" for child in origins.forks]
    settings.show(origins, "\n".join(lines))


@command("source", "target")
@click.option(
    "--choose",
    "choices",
    multiple=True,
    metavar="[PREFIX=]CHOICE",
    help="For keys that both changed: source, target, union (of lists) or error; the longest "
    "prefix counts. May be repeated.",
)
@click.option("--prefix", default="", help="Merge only keys that start with this.")
@at_option("Merge SOURCE as it was then; now, if it is left out")
@click.option("--in-parts", is_flag=True, help="In several transactions if one cannot hold all.")
@click.option("--dry-run", is_flag=True, help="Only show what would be written.")
@reason_option
def merge(
    settings: Settings,
    source: str,
    target: str,
    choices: tuple[str, ...],
    at: Point | None,
    in_parts: bool,
    **options: Any,
) -> None:
    """Apply what SOURCE changed since the fork to TARGET.

    It is one transaction. If both changed a key differently, nothing is written, such keys are
    listed, and the exit code is 1; --choose decides for them.
    """
    options |= {"strategy": _chosen(choices), "source_at": at, "atomic": not in_parts}
    settings.reason = settings.reason or "merge"
    try:
        merged = settings.client.merge(source, target, **options, **settings.about)
    except MergeConflictError as error:
        conflicts = error.conflicts
        document = {"source": source, "target": target, "commit_ts": None}
        listed = [conflict_to_dict(conflict) for conflict in conflicts]
        settings.show(document | {"conflicts": listed}, "\n".join(_sides(conflicts)))
    else:
        conflicts = merged.conflicts
        settings.show(
            merged, "\n".join([*_summary(merged, options["dry_run"]), *_sides(conflicts)])
        )
    if conflicts:
        done = "parts that were merged before stay" if in_parts else "nothing was written"
        output.fail(f"both changed these keys: {done}; --choose says which counts")


def _chosen(choices: Iterable[str]) -> dict[str, Word]:
    chosen: dict[str, Any] = {}
    for text in choices:
        prefix, _, word = text.rpartition("=")
        if word not in WORDS:
            raise click.UsageError(f"--choose {text!r} ends with none of {', '.join(WORDS)}")
        chosen[prefix] = word
    return chosen


def _summary(merged: Merge, dry_run: bool) -> Iterator[str]:
    for key in merged.written:
        yield f"  {key.key}  {_shown(key.value, 'deleted')}  ({key.how})"
    if merged.commit_ts is not None:
        done = f"merged {len(merged.written)} keys of {merged.source} into {merged.target}, "
        done += f"commit_ts {merged.commit_ts}"
    elif dry_run:
        done = f"would write {len(merged.written)} keys"
    else:
        done = f"{merged.source} has nothing new for {merged.target}"
    yield f"{done}; common base: {merged.base_agent_id} at commit_ts {merged.base_ts}"


def _sides(conflicts: Iterable[MergeConflict]) -> Iterator[str]:
    for conflict in conflicts:
        yield f"! {conflict.key}"
        for side in ("base", "source", "target"):
            yield f"    {side}: {_shown(getattr(conflict, side), 'nothing')}"


def _shown(value: Any, absent: str) -> str:
    return absent if value is ABSENT else format_value_summary(value)
