"""`retention`, `erase` and `remove-agent`: how much of history is kept, and what is forgotten."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from statehouse.cli import output
from statehouse.cli.settings import ACTOR, Settings, command, duration, reason_option

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse.models.retention import ErasureStatus

_FORKS_SHOWN = 100
_agents_option = click.option("--agents", default="", help="Only agents with this prefix.")
_keys_option = click.option("--keys", default="", help="Only keys with this prefix.")


@click.group()
def retention() -> None:
    """Say how much of history is kept. Without a rule, all of it is."""


@command(group=retention, name="set")
@_agents_option
@_keys_option
@click.option(
    "--versions", type=click.IntRange(min=0), default=0, help="How many last versions stay."
)
@click.option(
    "--for",
    "max_age",
    type=duration,
    metavar="DURATION",
    default="0h",
    help="How long a replaced version stays: 12h, 30d, 8w.",
)
@click.option("--everything", is_flag=True, help="Keep all, whatever a rule for more says.")
@click.option("--dry-run", is_flag=True, help="Only tell what would go.")
@reason_option
def set_rule(settings: Settings, everything: bool, dry_run: bool, **rule: Any) -> None:
    """Keep less of the past, or more.

    With --versions and --for, a version is kept as long as either says so. What a label, a fork or
    a cursor needs is always kept, and so is the last hour.
    """
    if everything == bool(rule["versions"] or rule["max_age"]):
        raise click.UsageError("say what to keep: --versions, --for or both, or --everything")
    if not dry_run:
        commit_ts = settings.client.set_retention(**rule, **settings.about)
        settings.show(rule | {"commit_ts": commit_ts}, f"set: commit_ts {commit_ts}")
        return
    found = settings.client.preview_retention(**rule)
    text = (
        f"{found.versions} versions and {found.events} whole commits would go, "
        f"{found.size_bytes:,} bytes before compression"
    )
    if found.pinned:
        text += f"; labels and forks keep {found.pinned} versions more"
    if found.unread:
        text += f"; cursors that lag behind keep {found.unread} commits more"
    settings.show(found.to_dict(), text)


@command(group=retention, name="list")
def list_rules(settings: Settings) -> None:
    """List the rules of the namespace."""
    settings.show_table(
        ("AGENTS", "KEYS", "KEPT"),
        settings.client.list_retention_rules(),
        lambda rule: (f"{rule.agents}*", f"{rule.keys}*", str(rule)),
        nothing="There are no rules: everything is kept.",
    )


@command(group=retention, name="delete")
@_agents_option
@_keys_option
@reason_option
def delete_rule(settings: Settings, agents: str, keys: str) -> None:
    """Delete the rule for exactly these agents and keys."""
    commit_ts = settings.client.delete_retention(agents=agents, keys=keys, **settings.about)
    settings.show_commit("deleted", commit_ts)


def _show_progress(erased: ErasureStatus) -> None:
    output.note(
        f"committed at commit_ts {erased.commit_ts}; "
        f"waiting for the disks of {', '.join(erased.waiting)}"
    )


def _describe(erased: ErasureStatus) -> Iterator[str]:
    """Yields the lines that report an erasure or its dry run."""
    if erased.dry_run:
        yield f"would erase {_extent(erased)}"
        yield from (f"  {key}" for key in erased.keys)
        if erased.key_count > len(erased.keys):
            yield f"  and {erased.key_count - len(erased.keys)} more"
    else:
        text = f"erased at commit_ts {erased.commit_ts}; gone from the disks of "
        text += ", ".join(erased.cleared) or "no member yet"
        if erased.waiting:
            waiting = ", ".join(erased.waiting)
            text += f"; not confirmed by {waiting}: each clears its disk when it is up"
        yield text
    erase, remain = ("would erase", "would remain") if erased.dry_run else ("erased", "remains")
    for fork in erased.forks[:_FORKS_SHOWN]:
        yield f"{erase} in a fork: {_extent(fork)}"
    if len(erased.forks) > _FORKS_SHOWN:
        yield f"and in {len(erased.forks) - _FORKS_SHOWN} more forks"
    for copy in erased.remaining:
        yield f"{remain}: {copy}"
    if erased.incomplete:
        yield "there may be more copies: too many to list, or in agents that you may not read"


def _extent(erased: ErasureStatus) -> str:
    text = f"{erased.version_count} version(s) of {erased.key_count} key(s) of agent {erased.agent}"
    return f"{text}, with its removal" if erased.removed else text


@command("agent")
@click.option("--key", default="", help="Erase the values of this key.")
@click.option("--prefix", default="", help="Erase those of all keys with this prefix.")
@click.option("--everything", is_flag=True, help="Erase those of all keys.")
@click.option("--before", type=click.IntRange(1), help="Only from earlier commits.")
@click.option("--forks", is_flag=True, help="Also erase what its forks wrote under those keys.")
@click.option("--remove", is_flag=True, help="With --everything: also remove the agent.")
@click.option("--dry-run", is_flag=True, help="Only list what would go and what would remain.")
@click.option("--reason", default="", help="Why; kept for ever. Required, except for a dry run.")
@click.option("--wait", "timeout", default=600.0, show_default=True, help="Seconds for all disks.")
def erase(
    settings: Settings, agent: str, key: str, prefix: str, everything: bool, **options: Any
) -> None:
    """Forget values of AGENT for good. At every point, in its forks, and on every disk.

    Names and metadata stay. The output names the ancestors, forks and merged agents that may still
    hold copies; backups, dumps and the disks of removed nodes are yours to find. Exit code 1 if a
    member has not confirmed when --wait runs out; the erasure has committed then, too.
    """
    if sum(map(bool, (key, prefix, everything))) != 1:
        raise click.UsageError("say what to erase: --key, --prefix or --everything")
    if options["remove"] and (options["before"] or not everything):
        raise click.UsageError("--remove needs --everything, and no --before")
    if not (options["reason"].strip() or options["dry_run"]):
        raise click.UsageError(
            "say why with --reason: the record keeps it when the values are gone"
        )
    what: dict[str, Any] = {"key": key, "prefix": prefix}
    options["before"] = options["before"] or 0
    options["on_progress"] = _show_progress
    try:
        erased = settings.client.erase(agent, everything=everything, actor=ACTOR, **what, **options)
    except KeyboardInterrupt:
        output.note("Ctrl-C takes no erasure back: erase again to learn if it was made")
        raise
    settings.show(erased.to_dict(), "\n".join(_describe(erased)))
    if erased.waiting and options["timeout"]:
        raise click.exceptions.Exit(output.EXIT_FAILED)


@command("agent")
@reason_option
def remove_agent(settings: Settings, agent: str) -> None:
    """End AGENT with all its keys. Its past stays readable; its name may be used anew."""
    commit_ts = settings.client.remove_agent(agent, **settings.about)
    settings.show_commit(f"removed agent {agent}", commit_ts)
