"""The `erase` and `remove-agent` commands."""

from collections.abc import Iterator
from typing import Any

import click

from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse.cli.common import output
from statehouse.cli.common.confirmation import confirm, should_ask, yes_option
from statehouse.cli.common.settings import (
    ACTOR,
    CommitTs,
    Settings,
    command,
    partial_names_option,
    reason_option,
    wait_option,
)
from statehouse.errors import PermissionDeniedError
from statehouse.models.retention import (
    ErasureStatus,
    describe_notes,
)

_FORKS_SHOWN = 100


def _show_progress(erasure: ErasureStatus) -> None:
    output.note(
        f"committed at commit {erasure.commit_ts}; "
        f"waiting for the disks of {', '.join(erasure.waiting)}"
    )


def describe_erasure(erasure: ErasureStatus) -> Iterator[str]:
    """Yield the lines that report an erasure or its dry run."""
    if erasure.dry_run:
        yield f"would erase {_describe_scope(erasure)}"
        yield from (f"  {key}" for key in erasure.keys)
        if erasure.key_count > len(erasure.keys):
            yield f"  and {erasure.key_count - len(erasure.keys)} more"
    else:
        text = f"erased at commit {erasure.commit_ts}; purged from the disks of "
        text += ", ".join(erasure.cleared) or "no member yet"
        if erasure.waiting:
            waiting = ", ".join(erasure.waiting)
            text += f"; not confirmed by {waiting}: each purges its disk when it is running"
        yield text
    yield from describe_notes(erasure)
    erase_verb, remain_verb = (
        ("would erase", "would remain") if erasure.dry_run else ("erased", "remains")
    )
    for fork in erasure.forks[:_FORKS_SHOWN]:
        yield f"{erase_verb} in a fork: {_describe_scope(fork)}"
    if len(erasure.forks) > _FORKS_SHOWN:
        yield f"and in {len(erasure.forks) - _FORKS_SHOWN} more forks"
    for copy in erasure.remaining:
        yield f"{remain_verb}: {copy}"
    if erasure.incomplete:
        yield "there may be more copies: too many to list, or in agents that you may not read"


def _describe_scope(erasure: ErasureStatus) -> str:
    text = (
        f"{erasure.version_count} version(s) of {erasure.key_count} key(s) of agent {erasure.agent}"
    )
    return f"{text}, with its removal" if erasure.removed else text


@command("agent")
@click.option("--key", default="", help="Erase the values of this key.")
@click.option("--prefix", default="", help="Erase the values of all keys with this prefix.")
@partial_names_option
@click.option("--all", "everything", is_flag=True, help="Erase the values of all keys.")
@click.option("--before", type=CommitTs(min=1), help="Only values older than this commit number.")
@click.option("--forks", is_flag=True, help="Also erase what its forks wrote to those keys.")
@click.option("--remove", is_flag=True, help="With --all: also remove the agent.")
@click.option("--dry-run", is_flag=True, help="List what would be erased and what would remain.")
@click.option(
    "--reason",
    type=TEXT_OR_EMPTY,
    default="",
    help="Recorded permanently. Required unless --dry-run.",
)
@yes_option
@wait_option
def erase(settings: Settings, agent: str, wait: float, yes: bool, **options: Any) -> None:
    """Permanently erase values of AGENT from all history.

    Values are also erased where forks inherit them, and purged from every member's disk. The
    commits that wrote them lose their actor, reason and extra; key names remain. The output lists
    ancestors, forks and merge targets that may still hold copies. Backups, dumps and the disks of
    removed nodes are not affected.

    On a terminal, --prefix and --all show the dry run first, and you are asked to confirm.

    Exits with code 1 if a member has not confirmed within --wait; the erasure is still committed.

    To keep the history, use `delete`. To find and erase one customer's data, use `forget`.
    """
    if sum(bool(options[name]) for name in ("key", "prefix", "everything")) != 1:
        raise click.UsageError("specify exactly one of --key, --prefix and --all")
    if options["remove"] and (options["before"] or not options["everything"]):
        raise click.UsageError("--remove requires --all and cannot be used with --before")
    if not (options["reason"].strip() or options["dry_run"]):
        raise click.UsageError("--reason is required; it is recorded with the erasure")
    options.update(before=options["before"] or 0, timeout=wait)
    if not (options["key"] or options["dry_run"]) and should_ask(yes):
        _confirm_erasure(settings, agent, options)
    try:
        erasure = settings.client.erase(agent, actor=ACTOR, on_progress=_show_progress, **options)
    except KeyboardInterrupt:
        output.note("interrupting does not undo an erasure; run it again to see if it committed")
        raise
    settings.show(erasure.to_dict(), "\n".join(describe_erasure(erasure)))
    if erasure.waiting and wait:
        raise click.exceptions.Exit(output.EXIT_FAILED)


def _confirm_erasure(settings: Settings, agent: str, options: dict[str, Any]) -> None:
    dry_run: dict[str, Any] = options | {"dry_run": True}
    try:
        lines = list(describe_erasure(settings.client.erase(agent, **dry_run)))
    except PermissionDeniedError:
        if not options["everything"]:
            raise  # Erasing by prefix needs the same permission as its dry run.
        # Erasing everything needs no permission to read, but its dry run does.
        lines = [f"would erase all keys of agent {agent}; you may not read which those are"]
    confirm(settings, lines, "Erase permanently?")


@command("agent")
@reason_option
def remove_agent(settings: Settings, agent: str) -> None:
    """Remove AGENT and all its keys.

    Its history stays readable, and its name can be reused.

    To delete one key, use `delete`. To destroy the history too, use `erase`.
    """
    commit_ts = settings.client.remove_agent(agent, **settings.metadata)
    settings.show_commit(f"removed agent {agent}", commit_ts)
