"""The `revert` and `rollback` commands."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from statehouse._values.formatting import counted
from statehouse.cli.commands.writes import extra_for
from statehouse.cli.common.settings import (
    CommitTs,
    Point,
    Settings,
    at_option,
    command,
    partial_names_option,
    reason_option,
)

if TYPE_CHECKING:
    from statehouse.models.diff import RollbackPlan


@command("agent")
@click.argument("commit_ts", type=CommitTs(min=1))
@reason_option
def revert(settings: Settings, agent: str, commit_ts: int) -> None:
    """Undo the changes that one commit made to AGENT.

    Fails if any of those keys has been written since.
    """
    extra = extra_for(agent)
    new_ts = settings.client.revert(agent, commit_ts, **settings.metadata, extra=extra)
    settings.show_commit(f"reverted commit {commit_ts} of agent {agent}", new_ts)


@command("agent")
@at_option("Point to roll back to (required)")
@click.option("--prefix", default="", help="Only keys with this prefix.")
@partial_names_option
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@reason_option
def rollback(
    settings: Settings, agent: str, at: Point | None, dry_run: bool, **selection: Any
) -> None:
    """Roll AGENT back to an earlier point, in a new commit.

    If the changes do not fit in one commit, nothing is changed. Then use --prefix.
    """
    if at is None:
        raise click.UsageError("--at is required: a commit number, a timestamp or a label")
    plan = settings.client.tooling.plan_rollback(agent, at, **selection)
    if not plan.changes:
        settings.require_agent(agent)
    if dry_run:
        _show_rollback(settings, plan)
        return
    metadata: dict[str, Any] = settings.metadata | {"extra": extra_for(agent)}
    if commit_ts := settings.client.tooling.apply_rollback(plan, **metadata):
        settings.show_commit(f"rolled back agent {agent}", commit_ts)
    else:
        settings.show({"commit_ts": None}, "No differences; nothing was written.")


def _show_rollback(settings: Settings, plan: RollbackPlan) -> None:
    """Show a plan as a diff from now to its result, and fail if it is known not to commit."""
    # Slow to import.
    from statehouse._toolkit.approved import check_rollback
    from statehouse.conversations._threads.redaction import for_display
    from statehouse.models.diff import Diff, KeyChange

    agent = plan.agent_id
    keys = []
    for change in plan.changes:
        restored = None if change.key in plan.expired else change.before
        is_deleted_again = restored is None and change.after is None
        current = change.before if is_deleted_again else change.after
        keys.append(KeyChange(change.key, before=current, after=restored))
    diff = for_display(Diff(settings.namespace, agent, agent, plan.as_of, plan.at, tuple(keys)))
    summary = f"would change {counted(len(keys), 'key')}; nothing was written"
    settings.show(diff.to_dict() | {"commit_ts": None}, "\n".join([*diff.lines(), summary]))
    check_rollback(settings.client, plan)
