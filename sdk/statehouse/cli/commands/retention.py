"""The `retention`, `erase` and `remove-agent` commands."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any

import click

from statehouse._client.calls import rule_crossings
from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse.cli.common import output
from statehouse.cli.common.settings import (
    ACTOR,
    CommitTs,
    Settings,
    command,
    duration,
    partial_names_option,
    reason_option,
    wait_option,
)
from statehouse.errors import PermissionDeniedError
from statehouse.models.retention import (
    ErasureStatus,
    RetentionPreview,
    RetentionRule,
    describe_notes,
)

_FORKS_SHOWN = 100
_EFFECT_ON_THREADS = (
    "A rule deletes no thread: each keeps its current messages, with any personal data in them. It"
    " trims the history of deleted threads, the earlier checkpoints of LangGraph threads and the"
    " earlier versions of memories, so older answers can no longer be explained or run again. To"
    " remove old threads, use `statehousectl expire`."
)
_agents_option = click.option("--agents", default="", help="Only agents with this prefix.")
_keys_option = click.option("--keys", default="", help="Only keys with this prefix.")
_yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation on a terminal.")


def _should_ask(yes: bool) -> bool:
    """Ask only on a terminal, so that a scheduled job needs no --yes."""
    return not yes and sys.stdin is not None and sys.stdin.isatty()


def _confirm(settings: Settings, preview: Iterable[str], question: str) -> None:
    """Show where a command would act and what it would do. Raises `click.Abort` for a no."""
    place = f"cluster {','.join(settings.endpoints)}, namespace {settings.namespace}"
    output.note("\n".join([place, *preview]))
    click.confirm(question, abort=True, err=True)


@click.group()
def retention() -> None:
    """Manage retention rules. By default all history is kept.

    A rule removes old versions, and keeps current values. To delete idle threads, use `expire`.
    """


@command(group=retention, name="set")
@_agents_option
@_keys_option
@click.option(
    "--versions", type=click.IntRange(min=0), default=0, help="Keep this many versions of each key."
)
@click.option(
    "--max-age",
    type=duration,
    metavar="DURATION",
    default="0h",
    help="Keep a version for this long after it is replaced, such as 12h, 30d or 8w.",
)
@click.option(
    "--partial-names/--no-partial-names",
    default=None,
    help="Whether a rule for ticket-7 trims ticket-70 too. It does not by default, and you must"
    " choose if such a longer name exists.",
)
@click.option("--all", "keep_all", is_flag=True, help="Keep everything, overriding broader rules.")
@click.option("--dry-run", is_flag=True, help="Report what would be trimmed, without setting it.")
@_yes_option
@reason_option
def set_rule(settings: Settings, keep_all: bool, dry_run: bool, yes: bool, **rule: Any) -> None:
    """Create or replace the rule for these agent and key prefixes.

    With both --versions and --max-age, a version is kept while either applies. The last hour of
    history is always kept, as is anything that a label, fork or cursor needs.

    On a terminal, a rule that trims is previewed first, and you are asked to confirm it.

    A rule deletes no thread and none of its current messages: see `expire`.
    """
    if keep_all == bool(rule["versions"] or rule["max_age"]):
        raise click.UsageError("specify what to keep: --versions, --max-age or both, or --all")
    if not keep_all and _may_cover_threads(rule["keys"]):
        output.note(_EFFECT_ON_THREADS)
    arguments: dict[str, Any] = rule | {"max_age": timedelta(seconds=rule["max_age"])}
    rule["partial_names"] = bool(rule["partial_names"])
    if dry_run or _should_ask(yes):
        # Do not preview, or ask about, a rule that would be refused.
        with suppress(PermissionDeniedError):
            rule_crossings.check_set(settings.client.retention.list(), RetentionRule(**rule))
    if dry_run:
        preview = settings.client.retention.preview(**arguments)
        replaced = _existing_rule(settings, rule["agents"], rule["keys"])
        document = preview.to_dict() | {"replaced": replaced}
        settings.show(document, "\n".join(_preview_lines(preview, replaced)))
        return
    if not keep_all and _should_ask(yes):
        _confirm_rule(settings, RetentionRule(**rule), arguments)

    try:
        replaced = _existing_rule(settings, rule["agents"], rule["keys"])
    except PermissionDeniedError:
        replaced = None
        output.note("you may not read the rules, so it is unknown whether this replaces one")
    commit_ts = settings.client.retention.set(**arguments, **settings.metadata)
    text = f"set: commit {commit_ts}"
    if replaced:
        text += f"\nreplaced {_describe_rule(replaced)}"
    settings.show(rule | {"commit_ts": commit_ts, "replaced": replaced}, text)


def _confirm_rule(settings: Settings, rule: RetentionRule, arguments: dict[str, Any]) -> None:
    lines = [f"would set {_describe_rule(rule)}"]
    try:
        preview = settings.client.retention.preview(**arguments)
        lines += _preview_lines(preview, _existing_rule(settings, rule.agents, rule.keys))
    except PermissionDeniedError:
        lines.append("there is no preview, because you may not read the whole namespace")
    _confirm(settings, lines, "Set the rule, and trim history permanently?")


def _existing_rule(settings: Settings, agents: str, keys: str) -> RetentionRule | None:
    """Return the rule with exactly these prefixes, if there is one."""
    for rule in settings.client.retention.list():
        if (rule.agents, rule.keys) == (agents, keys):
            return rule
    return None


def _describe_rule(rule: RetentionRule) -> str:
    return f"the rule for {rule_crossings.describe_scope(rule)} that keeps {rule}"


def _preview_lines(preview: RetentionPreview, replaced: RetentionRule | None) -> Iterator[str]:
    if replaced:
        yield f"would replace {_describe_rule(replaced)}"
    yield describe_preview(preview)


def describe_preview(preview: RetentionPreview) -> str:
    """Return what a rule would trim now, and what it would have to keep."""
    text = (
        f"{preview.versions} versions and {preview.events} whole commits would be trimmed, "
        f"{preview.size_bytes:,} bytes before compression"
    )
    if preview.pinned:
        text += f"; labels and forks pin {preview.pinned} more versions"
    if preview.unread:
        text += f"; lagging cursors pin {preview.unread} more commits"
    return text


def _may_cover_threads(key_prefix: str) -> bool:
    """Only LangGraph replaces the keys that hold a thread's steps."""
    from statehouse.integrations.langgraph._format.layout import THREAD_KEYS  # Slow to import.

    return THREAD_KEYS.startswith(key_prefix) or key_prefix.startswith(THREAD_KEYS)


@command(group=retention, name="list")
def list_rules(settings: Settings) -> None:
    """List the rules of the namespace."""
    rules = settings.client.retention.list()
    settings.show_table(
        ("AGENTS", "KEYS", "KEPT"),
        rules,
        lambda rule: (*rule.patterns, str(rule)),
        empty="There are no rules: everything is kept.",
    )
    for crossing in rule_crossings.crossings(rules):
        overlap = rule_crossings.describe_scope(crossing.overlap)
        output.note(f"warning: {crossing}. To keep it, set a rule with --all for {overlap}")


@command(group=retention, name="delete")
@_agents_option
@_keys_option
@_yes_option
@reason_option
def delete_rule(settings: Settings, agents: str, keys: str, yes: bool) -> None:
    """Delete the rule with exactly these agent and key prefixes.

    Other rules then apply to its keys, and may trim what it has kept. On a terminal, the rule is
    shown first, and you are asked to confirm.
    """
    # If there is no such rule, there is nothing to confirm: the deletion below reports the error.
    if _should_ask(yes) and (rule := _existing_rule(settings, agents, keys)):
        lines = [
            f"would delete {_describe_rule(rule)}",
            "any other rule that matches these keys then applies, and trims them permanently",
        ]
        _confirm(settings, lines, "Delete the rule?")
    commit_ts = settings.client.retention.delete(agents=agents, keys=keys, **settings.metadata)
    settings.show_commit("deleted", commit_ts)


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
@_yes_option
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
    if not (options["key"] or options["dry_run"]) and _should_ask(yes):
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
    _confirm(settings, lines, "Erase permanently?")


@command("agent")
@reason_option
def remove_agent(settings: Settings, agent: str) -> None:
    """Remove AGENT and all its keys.

    Its history stays readable, and its name can be reused.

    To delete one key, use `delete`. To destroy the history too, use `erase`.
    """
    commit_ts = settings.client.remove_agent(agent, **settings.metadata)
    settings.show_commit(f"removed agent {agent}", commit_ts)
