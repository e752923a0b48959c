"""The `retention` command."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any

import click

from statehouse._client.calls import rule_crossings
from statehouse.cli.common import output
from statehouse.cli.common.confirmation import confirm, should_ask, yes_option
from statehouse.cli.common.settings import (
    Settings,
    command,
    duration,
    reason_option,
)
from statehouse.errors import PermissionDeniedError
from statehouse.models.retention import (
    RetentionPreview,
    RetentionRule,
)

_EFFECT_ON_THREADS = (
    "A rule deletes no thread: each keeps its current messages, with any personal data in them. It"
    " trims the history of deleted threads, the earlier checkpoints of LangGraph threads and the"
    " earlier versions of memories, so older answers can no longer be explained or run again. To"
    " remove old threads, use `statehousectl expire`."
)
_agents_option = click.option("--agents", default="", help="Only agents with this prefix.")
_keys_option = click.option("--keys", default="", help="Only keys with this prefix.")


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
@yes_option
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
    if dry_run or should_ask(yes):
        # Do not preview, or ask about, a rule that would be refused.
        with suppress(PermissionDeniedError):
            rule_crossings.check_set(settings.client.retention.list(), RetentionRule(**rule))
    if dry_run:
        preview = settings.client.retention.preview(**arguments)
        replaced = _existing_rule(settings, rule["agents"], rule["keys"])
        document = preview.to_dict() | {"replaced": replaced}
        settings.show(document, "\n".join(_preview_lines(preview, replaced)))
        return
    if not keep_all and should_ask(yes):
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
    confirm(settings, lines, "Set the rule, and trim history permanently?")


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
@yes_option
@reason_option
def delete_rule(settings: Settings, agents: str, keys: str, yes: bool) -> None:
    """Delete the rule with exactly these agent and key prefixes.

    Other rules then apply to its keys, and may trim what it has kept. On a terminal, the rule is
    shown first, and you are asked to confirm.
    """
    # If there is no such rule, there is nothing to confirm: the deletion below reports the error.
    if should_ask(yes) and (rule := _existing_rule(settings, agents, keys)):
        lines = [
            f"would delete {_describe_rule(rule)}",
            "any other rule that matches these keys then applies, and trims them permanently",
        ]
        confirm(settings, lines, "Delete the rule?")
    commit_ts = settings.client.retention.delete(agents=agents, keys=keys, **settings.metadata)
    settings.show_commit("deleted", commit_ts)
