"""The `expire` command."""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import TYPE_CHECKING, Any, Final

import click

from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._values.formatting import format_ts, one_line
from statehouse.cli.commands.retention import describe_preview
from statehouse.cli.common import output
from statehouse.cli.common.settings import ACTOR, Settings, command, duration, wait_option
from statehouse.conversations import Thread
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.errors import InvalidRequestError, PermissionDeniedError, StatehouseError
from statehouse.models.retention import RetentionPreview, RetentionRule

if TYPE_CHECKING:
    from statehouse._toolkit.cluster import ClusterTime
    from statehouse.forgetting._expiry import ExpiryOutcome, ExpiryPlan

_THREADS_SHOWN: Final = 20
_STEPS_PER_LOG_LINE: Final = 1000
_CLOCK_DIFFERENCE_MAX: Final = timedelta(minutes=5)
"""A larger difference between two readings of the time is worth a warning."""
_SPARED: Final = {
    "active": "written or forked more recently",
    "importing": "imported within the last minute, and perhaps incomplete; run this again later",
    "claimed": "claimed by a worker",
    "waiting": "waiting for a human; --include-waiting expires these too",
    "paused": "stopped in mid-run, as at interrupt_before; --include-waiting expires these too",
    "fork": "with a fork that stays, or that you may not read",
    "shared": "that other users have had too; `forget` lets you decide about these",
    "uncertain": "whose latest metadata cannot be read; `forget` lets you decide about these",
    "missing-metadata": (
        "that have the user, but never had some of the filter's other metadata; `forget` lets you"
        " decide about these"
    ),
    "own-keys": "whose agents also have your application's own data",
    "denied": "for which you lack permission",
}


@command()
@click.argument("where", nargs=-1, metavar="[NAME=VALUE]...")
@click.option(
    "--idle",
    type=duration,
    required=True,
    metavar="DURATION",
    help="How long a thread must have been idle, such as 12h, 90d or 8w.",
)
@click.option(
    "--keep-history",
    type=duration,
    metavar="DURATION",
    help="Also set the namespace's retention rule, which permanently trims older history.",
)
@click.option(
    "--erase",
    is_flag=True,
    help="Permanently erase the threads with their history, also those deleted that long ago.",
)
@click.option("--include-waiting", is_flag=True, help="Also threads that wait for a human.")
@click.option(
    "--include-own-keys",
    is_flag=True,
    help="Also your application's own keys in the agents of LangGraph threads.",
)
@click.option("--limit", type=click.IntRange(1), help="At most this many, the oldest first.")
@click.option("--dry-run", is_flag=True, help="Only list what would expire and what is spared.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--scheduled",
    is_flag=True,
    help="This is the daily job: report success to the cluster, for an alert if it stops.",
)
@click.option(
    "--reason", type=TEXT_OR_EMPTY, default="idle thread expired", help="Recorded permanently."
)
@wait_option
def expire(
    settings: Settings,
    where: tuple[str, ...],
    idle: int,
    keep_history: int | None,
    dry_run: bool,
    yes: bool,
    scheduled: bool,
    reason: str,
    wait: float,
    **options: Any,
) -> None:
    """Delete or erase idle threads.

    It covers every framework, or with NAME=VALUE the threads whose latest metadata is that, as for
    `forget`. The memories that a thread wrote stay, and so do your own keys in the agent of a
    LangGraph thread. A thread is spared if it becomes active meanwhile, has a fork that stays, or
    waits for a human. A deleted thread's history stays until a retention rule trims it. The command
    is safe to schedule, and to repeat after an interruption.

    To bound the disk, add --keep-history. It sets the same rule as `retention set --max-age`, for
    all agents of the namespace, and needs the admin permission unless that rule is already set.

    An imported LangGraph thread or ADK session is idle since its last activity in the source,
    and a session of the OpenAI Agents SDK since its import. Idleness is measured by the cluster's
    clock.

    Exits with code 1 if an idle thread cannot be deleted, or a member has not confirmed an erasure
    within --wait.

    To keep the threads and remove only their old history, use `retention`.
    """
    from statehouse.forgetting import _expiry  # Slow to import, and `--help` loads this module.

    thread_filter = _filter(where)
    if not idle:
        raise click.UsageError("--idle must be at least 1h")
    if not (dry_run or yes or sys.stdin.isatty()):
        raise click.UsageError("pass --yes to expire threads without a terminal, or --dry-run")
    change = _rule_change(settings, keep_history, where)
    now, trusted_time = _read_time(settings)
    cutoff = _cutoff(trusted_time, idle)
    with _progress() as progress:
        plan = _expiry.preview(settings.client, cutoff, thread_filter, progress, now=now, **options)
    if dry_run:
        _show(settings, plan, plan, cutoff, now, change)
        return
    if (plan.threads or change) and not yes:
        lifetimes = _lifetimes(settings, plan, plan.threads, change)
        output.note("\n".join(_lines(plan, plan, cutoff, now, lifetimes, change)))
        click.confirm(_question(plan, change), abort=True, err=True)
    if change:
        # The rule goes first, so that a user who may not set it has deleted nothing.
        max_age = timedelta(seconds=change.rule.max_age)
        settings.client.retention.set(max_age=max_age, actor=ACTOR, reason=reason)
    try:
        with _progress() as progress:
            outcome = _expiry.expire(
                settings.client, plan, progress, wait_s=wait, actor=ACTOR, reason=reason
            )
    except (KeyboardInterrupt, StatehouseError):
        output.note("some threads may have expired; run the same command again to finish")
        raise
    _show(settings, plan, outcome, cutoff, now, change)
    is_denied = any(why == "denied" for _, why in outcome.spared)
    if outcome.failed or is_denied or (outcome.waiting and wait):
        raise click.exceptions.Exit(output.EXIT_FAILED)
    if scheduled:
        try:
            settings.client.cluster.record_thread_expiry()
        except StatehouseError as error:
            output.note(f"Warning: the expiry is complete, but its metric was not updated: {error}")


def _filter(where: tuple[str, ...]) -> ThreadFilter:
    try:
        thread_filter = ThreadFilter(where=where)
    except InvalidRequestError as error:
        raise click.UsageError(str(error)) from None
    if not all(value.strip() for value in thread_filter.metadata.values()):
        raise click.UsageError("a value in NAME=VALUE is empty; nothing has expired")
    return thread_filter


def _read_time(settings: Settings) -> "ClusterTime":
    """Return the cluster's time, and warn if it or this host's may be wrong."""
    from statehouse._toolkit.cluster import cluster_time
    from statehouse._toolkit.views import inline_view, run_inline

    time = run_inline(cluster_time(inline_view(settings.client)))
    host_now = datetime.now(UTC)
    if abs(host_now - time.now) > _CLOCK_DIFFERENCE_MAX:
        output.note(
            f"Warning: this host's clock says {format_ts(host_now)}, and the cluster's says"
            f" {format_ts(time.now)}. Idleness is measured by the cluster's; correct the wrong one"
        )
    if time.now - time.trusted > _CLOCK_DIFFERENCE_MAX:
        output.note(
            f"Warning: the cluster's date has jumped ahead to {format_ts(time.now)}, or it was"
            f" stopped that long, so idleness is counted only up to {format_ts(time.trusted)}. If"
            " the date is right, nothing needs doing: a run in an hour or later expires the rest"
        )
    return time


def _cutoff(until: datetime, idle_s: int) -> datetime:
    try:
        return until - timedelta(seconds=idle_s)
    except OverflowError:
        raise click.UsageError("--idle is too long") from None


@dataclass(frozen=True, slots=True)
class _RuleChange:
    """The retention rule that --keep-history sets, the one it replaces, and what it trims now."""

    rule: RetentionRule
    replaced: RetentionRule | None
    preview: RetentionPreview


def _rule_change(
    settings: Settings, max_age_s: int | None, where: tuple[str, ...]
) -> _RuleChange | None:
    """Return what --keep-history changes. None if it is not given, or its rule is already set."""
    if max_age_s is None:
        return None
    if not max_age_s:
        raise click.UsageError("--keep-history must be at least 1h")
    if where:
        raise click.UsageError(
            "--keep-history applies to the whole namespace, so it cannot be used with NAME=VALUE;"
            " nothing has expired"
        )
    rule = RetentionRule(max_age=max_age_s)
    rules = settings.client.retention.list()
    replaced = next((other for other in rules if not other.agents and not other.keys), None)
    if replaced == rule:
        return None
    preview = settings.client.retention.preview(max_age=timedelta(seconds=max_age_s))
    return _RuleChange(rule, replaced, preview)


def _question(plan: "ExpiryPlan", change: _RuleChange | None) -> str:
    if change:
        return f"{'Erase' if plan.erase else 'Delete'} the threads, and trim history permanently?"
    return "Erase permanently?" if plan.erase else "Delete?"


@contextmanager
def _progress() -> Iterator[Callable[[str], None]]:
    """Redraw a status line on a terminal, and print one now and then to a scheduler's log."""
    steps = count(1)
    with output.live_line() as redraw:

        def show(step: str) -> None:
            redraw(one_line(step))
            if next(steps) % _STEPS_PER_LOG_LINE == 0 and not sys.stderr.isatty():
                output.note(step)

        yield show


_Lifetimes = Counter[timedelta | None] | None
"""See `history_lifetimes`. None if the rules cannot be read."""


def _lifetimes(
    settings: Settings, plan: "ExpiryPlan", threads: Sequence[Thread], change: _RuleChange | None
) -> _Lifetimes:
    from statehouse.forgetting._expiry import history_lifetimes

    if plan.erase or not threads:
        return Counter()
    try:
        rules = settings.client.retention.list()
    except PermissionDeniedError:
        return None
    if change:
        narrower_rules = [rule for rule in rules if rule.agents or rule.keys]
        rules = [*narrower_rules, change.rule]
    return history_lifetimes(threads, rules)


def _show(
    settings: Settings,
    plan: "ExpiryPlan",
    result: "ExpiryPlan | ExpiryOutcome",
    cutoff: datetime,
    now: datetime,
    change: _RuleChange | None,
) -> None:
    lifetimes = _lifetimes(settings, plan, result.threads, change)
    document = {
        "dry_run": result is plan,
        "erase": plan.erase,
        "idle_since": cutoff.isoformat(),
        "threads": [_document_of(thread) for thread in result.threads],
        "already_deleted": [
            thread.agent_id for thread in result.threads if thread.agent_id in plan.deletions
        ],
        "spared": [_document_of(thread) | {"reason": why} for thread, why in result.spared],
        "failed": [
            _document_of(thread) | {"error": error}
            for thread, error in getattr(result, "failed", ())
        ],
        "own_keys": _own_keys_left(plan, result),
        "postponed": plan.postponed,
        "waiting": getattr(result, "waiting", ()),
        "history": None
        if lifetimes is None
        else [
            {"threads": number, "kept_s": lifetime and lifetime.total_seconds()}
            for lifetime, number in lifetimes.items()
        ],
    }
    if change:
        document["retention"] = {
            "rule": change.rule.to_dict(),
            "replaced": change.replaced and change.replaced.to_dict(),
            "preview": change.preview.to_dict(),
        }
    settings.show(document, "\n".join(_lines(plan, result, cutoff, now, lifetimes, change)))


def _own_keys_left(plan: "ExpiryPlan", result: "ExpiryPlan | ExpiryOutcome") -> dict[str, str]:
    """Return `plan.own_keys` for the threads that have expired, or stay because of those keys."""
    threads = result.threads + [thread for thread, why in result.spared if why == "own-keys"]
    agent_ids = {thread.agent_id for thread in threads}
    return {agent: names for agent, names in plan.own_keys.items() if agent in agent_ids}


def _own_keys_lines(own_keys: dict[str, str]) -> Iterator[str]:
    if not own_keys:
        return
    yield (
        f"your application's own keys stay in {len(own_keys):,} agent(s); --include-own-keys"
        " expires such keys with their threads, and `erase` erases them afterwards"
    )
    for agent_id, names in list(own_keys.items())[:_THREADS_SHOWN]:
        yield "  " + one_line(f"{agent_id}: {names}")
    if len(own_keys) > _THREADS_SHOWN:
        yield f"  and {len(own_keys) - _THREADS_SHOWN:,} more; -o json lists them all"


def _document_of(thread: Thread) -> dict[str, Any]:
    fields = thread.to_dict()
    return {name: fields[name] for name in ("agent_id", "framework", "last_activity")}


def _lines(
    plan: "ExpiryPlan",
    result: "ExpiryPlan | ExpiryOutcome",
    cutoff: datetime,
    now: datetime,
    lifetimes: _Lifetimes,
    change: _RuleChange | None,
) -> Iterator[str]:
    is_preview, threads = result is plan, result.threads
    verb = "erase" if plan.erase else "delete"
    action = f"would {verb}" if is_preview else f"{verb}d"
    yield f"{action} {len(threads):,} thread(s) that were idle since {format_ts(cutoff)}"
    if deleted := sum(thread.agent_id in plan.deletions for thread in threads):
        yield f"{deleted:,} of them were already deleted; what has reused their ids stays"
    if is_preview:
        for thread in threads[:_THREADS_SHOWN]:
            last_activity = format_ts(thread.last_activity)
            yield "  " + one_line(f"{thread.agent_id}  {thread.framework}  {last_activity}")
        if threads[_THREADS_SHOWN:]:
            yield f"  and {len(threads) - _THREADS_SHOWN:,} more; -o json lists them all"
    if plan.postponed:
        yield f"{plan.postponed:,} more are left for the next run, because of --limit"
    for why, number in Counter(why for _, why in result.spared).items():
        yield f"spared {number:,} {_SPARED[why]}"
    yield from _own_keys_lines(_own_keys_left(plan, result))
    for thread, error in getattr(result, "failed", ()):
        yield one_line(f"failed for {thread.agent_id}: {error}")
    if waiting := getattr(result, "waiting", ()):
        yield f"not confirmed by {', '.join(waiting)}: each purges its disk when it is running"
    if plan.erase and threads:
        yield "not covered: names, the memories that they wrote, copies in other threads, backups"
    yield from _history_lines(lifetimes, now)
    if change:
        yield from _rule_lines(change, is_preview=is_preview)


def _rule_lines(change: _RuleChange, *, is_preview: bool) -> Iterator[str]:
    days = change.rule.max_age / timedelta(days=1).total_seconds()
    verb = "would set" if is_preview else "set"
    yield f"{verb} the namespace's retention rule to keep {days:g} day(s) of history"
    if change.replaced:
        yield f"  in place of the rule that keeps {change.replaced}"
    if is_preview:
        yield f"  {describe_preview(change.preview)}"
    yield "  older answers can then no longer be traced or run again"


def _history_lines(lifetimes: _Lifetimes, now: datetime) -> Iterator[str]:
    if lifetimes is None:
        yield "their history stays until a retention rule trims it; you may not read the rules"
        return
    for lifetime, number in lifetimes.items():
        if lifetime is None:
            yield (
                f"the history of {number:,} stays readable and on disk, because no retention rule"
                " trims all of it; set one, as with --keep-history 30d"
            )
        else:
            yield (
                f"the history of {number:,} stays readable until"
                f" {format_ts(now + lifetime)}; retention then trims it, unless a"
                " fork or cursor needs it"
            )
