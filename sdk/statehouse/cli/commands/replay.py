"""The `replay`, `tail` and `inspect` commands."""

from __future__ import annotations

import json
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from statehouse._shared import suggestions
from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._shared.replicated import markers
from statehouse._values.formatting import (
    counted,
    format_login,
    format_ts,
    format_value_summary,
    one_line,
)
from statehouse.cli.commands.conversation_state import file_diff_lines, state_text
from statehouse.cli.common import output
from statehouse.cli.common.conversation import (
    EventFormatter,
    Replay,
    decode_if_readable,
    is_thread,
    raw_option,
    split_by_agent,
    step_lines,
)
from statehouse.cli.common.settings import (
    Point,
    Settings,
    command,
    note_commits_in_second,
    point,
    prefix_option,
    preview_option,
    refuse_unix_time,
    start_option,
    verbose_option,
)
from statehouse.conversations._threads.redaction import for_display
from statehouse.errors import InvalidRequestError, NotFoundError
from statehouse.models.diff import ABSENT, readable_changes
from statehouse.models.effects import is_routine_lease
from statehouse.models.events import (
    Operation,
    ReplayEvent,
    claimed_actor,
    format_increment,
    format_system_change,
    replay_state,
)
from statehouse.models.state import state_hash

if TYPE_CHECKING:
    from statehouse._client.blocking.client import Statehouse


STEP_HELP = """\
n, Enter  next event              p        previous event
g POINT   go to the first event at or after a commit number, timestamp or label
s         show the state          s KEY    show one key, field or file in full
q         quit                    h        show this help"""


TAIL_ENTRIES = 10
INSPECT_KEYS_SHOWN = 10
INSPECT_EVENTS_SHOWN = 5


@command()
@click.argument("agent", type=TEXT_OR_EMPTY)
@start_option
@click.option("--end-ts", "--until", "end_ts", type=point, help="End at this point (inclusive).")
@click.option(
    "--run", "run_id", type=TEXT_OR_EMPTY, default="", help="Only the commits of this run."
)
@prefix_option
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    default=0,
    help="Only the last N entries, or with --start-ts the first N. An entry is one operation or"
    " message, so a transaction may be shown in part; with JSON output it is a whole transaction."
    " 0 for no limit.",
)
@click.option("--with-reads", is_flag=True, help="Include the keys that each transaction read.")
@click.option("--with-before", is_flag=True, help="Include the previous value of each key.")
@preview_option
@verbose_option
@raw_option
@click.option("--json", "as_json", is_flag=True, help="Same as -o json: one event per line.")
@click.option("--step", is_flag=True, help="Step through the events interactively; h shows help.")
@click.option(
    "--verify", is_flag=True, help="Rebuild the state from events and compare it with the server's."
)
def replay(
    settings: Settings,
    agent: str,
    start_ts: Point | None,
    end_ts: Point | None,
    run_id: str,
    prefix: str,
    limit: int,
    verbose: bool,
    raw: bool,
    as_json: bool,
    step: bool,
    verify: bool,
    **options: Any,
) -> None:
    """Show the events of AGENT in commit order.

    Pass "" as AGENT to show the whole namespace.

    The commits of a framework integration are shown as messages, tool calls, errors and
    interrupts. Turns that the thread has since left, as after an edit or a regeneration, are marked
    (abandoned). With --prefix, keys are shown instead.
    JSON output, --with-reads, --with-before and --preview-bytes imply --raw. A graph's
    steps are in the order of their commits, which can differ from the order in which they ran.

    An effect is shown as its start and its outcome. Its lease appears only if it expired, or with
    --raw.

    A POINT is a commit number, an ISO 8601 date or time, an age such as "1h ago", or a label.

    For only the latest events, use `tail`. For the versions of one key, use `history`.
    """
    if step and verify:
        raise click.UsageError("--step and --verify are mutually exclusive")
    if limit and (step or verify):
        raise click.UsageError("--limit cannot be used with --step or --verify")
    if verify and (start_ts or run_id or prefix):
        raise click.UsageError(
            "--verify needs all events from the beginning; omit --start-ts, --run and --prefix"
        )
    if verify and not agent:
        raise click.UsageError("--verify needs an AGENT; for everything, use `verify`")
    if as_json:
        settings.output = "json"
    note_commits_in_second(settings, agent, end_ts)
    if verify:
        _verify(settings, agent, end_ts)
    elif step:
        events = _EventRange(settings.client, agent, start_ts, end_ts, run_id, prefix, raw)
        _step_through(settings, events)
    else:
        raw = raw or any(value is not None and value is not False for value in options.values())
        settings.with_before = options["with_before"]
        options |= settings.event_options(verbose, options["preview_bytes"])
        options |= {"start_ts": start_ts, "end_ts": end_ts, "run_id": run_id, "prefix": prefix}
        read, new_formatter = _replay_and_formatter(
            settings, agent, options, verbose=verbose, raw=raw
        )
        entries: Iterable[ReplayEvent | str]
        if limit and start_ts is None:
            entries = _last_entries(read, new_formatter, limit).entries
        else:
            entries = islice(new_formatter().entries(read()), limit or None)
        if not output.stream(entries) and not settings.json:
            _report_no_events(settings, agent)


def _replay_and_formatter(
    settings: Settings, agent: str, options: dict[str, Any], *, verbose: bool, raw: bool
) -> tuple[Replay, Callable[[], EventFormatter]]:
    """Return a function that reads an agent's events, and one that makes a formatter for them."""
    read = partial(settings.client.replay, agent, **options)
    new_formatter = partial(EventFormatter, settings, agent, verbose=verbose, raw=raw)
    if options["prefix"]:
        return read, partial(new_formatter, has_all_keys=False)
    if not raw and options.get("with_before") and is_thread(settings, agent):
        # Most commits of a thread are shown as steps, which need no previous values.
        return partial(read, with_before=False), partial(new_formatter, read_before=read)
    return read, new_formatter


def _report_no_events(settings: Settings, agent: str) -> None:
    """Say why a replay is empty. As in v1, an unknown agent is not an error."""
    if not agent:
        output.line(f"Namespace {settings.namespace!r} has no events in that range.")
        return
    try:
        settings.require_agent(agent)
    except NotFoundError as error:
        output.line(f"No events: {error}.")
    else:
        output.line(f"Agent {agent!r} has no events in that range.")


class _Tail(NamedTuple):
    """The end of a history's output, the events behind it, and the formatter that has seen them."""

    entries: deque[ReplayEvent | str]
    events: list[ReplayEvent]
    formatter: EventFormatter


def _last_entries(
    read: Replay,
    new_formatter: Callable[[], EventFormatter],
    count: int,
) -> _Tail:
    """Return the last `count` entries, oldest first, without reading the whole history."""
    # Read one event even for no entries, because `tail --follow` resumes after the last event.
    event_count = max(count, 1)
    while True:
        formatter, events = new_formatter(), list(read(last=event_count))
        entries = deque(formatter.entries(events), maxlen=count)
        if formatter.entries_since_repeat >= count or len(events) < event_count:
            return _Tail(entries, events, formatter)
        # An integration's bookkeeping commits have no output, and a checkpoint repeats the results
        # of its tasks, possibly after those of later tasks.
        event_count *= 4


def _verify(settings: Settings, agent: str, end: Point | None) -> None:
    """Rebuild the state from events and compare its hash with that of the stored state."""
    snapshot = settings.client.snapshot(agent, at=end)
    if not snapshot.records:
        settings.require_agent(agent)
    rebuilt = replay_state(settings.client.replay(agent, end_ts=snapshot.commit_ts))
    replayed_hash, stored = state_hash(rebuilt).hex(), state_hash(snapshot).hex()
    commit_ts, keys = snapshot.commit_ts, len(snapshot.records)
    if replayed_hash == stored or settings.json:
        settings.show(
            {"agent_id": agent, "commit_ts": commit_ts, "keys": keys}
            | {"ok": replayed_hash == stored, "replayed_hash": replayed_hash, "state_hash": stored},
            f"replay matches the state at commit {commit_ts}: {counted(keys, 'key')}, "
            f"state hash {stored}",
        )
    if replayed_hash != stored:
        raise click.ClickException(
            f"replaying {agent!r} up to commit {commit_ts} gives state hash "
            f"{replayed_hash}, but the cluster has {stored};"
            f" run `{suggestions.cluster_command('verify')}`"
        )


@command()
@click.argument("agent", type=TEXT_OR_EMPTY)
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(min=0),
    default=TAIL_ENTRIES,
    show_default=True,
    help="Number of operations to show (events with JSON output).",
)
@click.option("-f", "--follow", is_flag=True, help="Keep showing new events until interrupted.")
@prefix_option
@verbose_option
@raw_option
def tail(
    settings: Settings, agent: str, lines: int, follow: bool, prefix: str, **style: bool
) -> None:
    """Show the most recent operations or messages of AGENT.

    Pass "" as AGENT to show the whole namespace.

    For all of them, use `replay`. To follow every agent at once, use `watch`.
    """
    options = settings.event_options(style["verbose"]) | {"prefix": prefix}
    read, new_formatter = _replay_and_formatter(settings, agent, options, **style)
    entries, latest, formatter = _last_entries(read, new_formatter, lines)
    if not latest and not settings.json:
        selection = f" with the prefix {prefix!r}" if prefix else ""
        subject = f"Agent {agent!r}" if agent else f"Namespace {settings.namespace!r}"
        output.note(f"{subject} has no events{selection} yet.")
    output.stream(entries)
    if follow:
        after = latest[-1].commit_ts + 1 if latest else None
        new_events = read(start_ts=after, follow=True)
        output.stream(formatter.entries(new_events, live=True))


@command("agent")
def inspect(settings: Settings, agent: str) -> None:
    """Summarize the keys and recent events of AGENT.

    To see every event, use `replay`.
    """
    snapshot = settings.client.snapshot(agent)
    read = partial(settings.client.replay, agent, end_ts=snapshot.commit_ts)
    event_count = sum(1 for _ in read(preview_bytes=0))
    recent = list(read(last=INSPECT_EVENTS_SHOWN, **settings.event_options()))
    keys = list(snapshot.records)
    document = {
        "namespace": settings.namespace,
        "agent_id": agent,
        "served_at": snapshot.commit_ts,
        "key_count": len(keys),
        "keys": keys[:INSPECT_KEYS_SHOWN],
        "event_count": event_count,
        "recent": for_display(recent),
    }
    lines = [
        f"Agent: {agent}",
        f"Namespace: {settings.namespace}",
        f"As of: commit {snapshot.commit_ts}",
    ]
    lines += [f"Keys: {len(keys)}", *(f"  • {key}" for key in keys[:INSPECT_KEYS_SHOWN])]
    if len(keys) > INSPECT_KEYS_SHOWN:
        lines.append(f"  ... and {len(keys) - INSPECT_KEYS_SHOWN} more")
    lines.append(f"Events: {event_count}")
    # A few events are too little to decode a thread's steps from, so they are shown as keys.
    formatter = EventFormatter(settings, agent, verbose=False, raw=False, has_all_keys=False)
    if entries := [f"  {entry}" for entry in formatter.entries(recent)]:
        lines += ["Recent activity:", *entries]
    settings.show(document, "\n".join(lines))


@dataclass(frozen=True, slots=True)
class _EventRange:
    """The events that `replay --step` visits."""

    client: Statehouse
    agent: str
    start: Point | None
    end: Point | None
    run_id: str
    prefix: str
    raw: bool

    def first(self, start: Point | None) -> ReplayEvent | None:
        """Return the first event at or after `start`, if any."""
        return self._fetch(start, self.end, limit=1)

    def before(self, commit_ts: int) -> ReplayEvent | None:
        """Return the last event before `commit_ts`, if any."""
        return self._fetch(self.start, commit_ts - 1, last=1)

    def _fetch(self, start: Point | None, end: Point | None, **count: Any) -> ReplayEvent | None:
        events = self.client.replay(
            self.agent, start, end, run_id=self.run_id, prefix=self.prefix, **count
        )
        return for_display(next(events, None))


def _step_through(settings: Settings, events: _EventRange) -> None:
    """Show the first event, then read commands from stdin until `q` or EOF.

    Only the current event is kept in memory. Every step queries the cluster, so the output is exact
    for a history of any length, even while it grows.
    """
    current = events.first(events.start)
    if current is None:
        _report_no_events(settings, events.agent)
        return
    first_ts = current.commit_ts
    _show_event(settings, events, current)
    if _is_interactive(settings):
        output.note(STEP_HELP)
    for command_name, argument in _read_commands(settings):
        target: ReplayEvent | None = None
        match command_name:
            case "" | "n":
                target = events.first(current.commit_ts + 1)
            case "p":
                target = events.before(current.commit_ts)
            case "g":
                target = _seek(settings, events, argument)
                if target is not None and target.commit_ts < first_ts:
                    target = events.first(first_ts)
            case "s":
                _show_state(settings, events, current, argument)
            case "h":
                output.note(STEP_HELP)
            case _:
                output.note(
                    f"unknown command {command_name!r}; use n, p, g POINT, s, s KEY, q or h"
                )
        if target is not None:
            current = target
            _show_event(settings, events, current)
        elif command_name in ("", "n", "p"):
            output.note(
                "this is the first event" if command_name == "p" else "this is the last event"
            )


def _read_commands(settings: Settings) -> Iterator[tuple[str, str]]:
    # Invalid UTF-8 from a stray keystroke must not end the session.
    stdin = click.open_file("-", encoding="utf-8", errors="replace")
    while True:
        if _is_interactive(settings):
            click.echo("> ", err=True, nl=False)
        line = stdin.readline()
        command_name, _, argument = line.strip().partition(" ")
        if not line or command_name == "q":
            return
        yield command_name, argument.strip()


def _is_interactive(settings: Settings) -> bool:
    return sys.stdin.isatty() and not settings.json


def _seek(settings: Settings, events: _EventRange, argument: str) -> ReplayEvent | None:
    try:
        start = point(argument)
        refuse_unix_time(settings, start)
        target = events.first(start)
    except (click.BadParameter, InvalidRequestError, NotFoundError) as error:
        # An invalid point must not end the session.
        output.note(str(error))
        return None
    if target is None:
        output.note(f"no event at or after {argument}")
    return target


def _show_event(settings: Settings, events: _EventRange, event: ReplayEvent) -> None:
    if settings.json:
        output.stream([event])
        return
    heading = [f"commit {event.commit_ts}", format_ts(event.committed_at)]
    output.line("  ".join([*heading, *format_login(event.login)]))
    actor = claimed_actor(event.metadata.actor, event.login)
    metadata = replace(event.metadata, actor=actor, extra=markers.without(event.metadata.extra))
    for name, value in metadata.to_dict().items():
        output.line(one_line(f"  {name}: {format_value_summary(value)}"))
    if events.agent:
        _show_changes(settings, events, event)
        return
    for part in split_by_agent(event):
        if part.agent_id:
            output.line(one_line(f"  agent {part.agent_id}"))
        _show_changes(settings, replace(events, agent=part.agent_id), part)


def _show_changes(settings: Settings, events: _EventRange, event: ReplayEvent) -> None:
    decoded = {}
    if not events.raw:
        operations = [op for op in event.operations if not is_routine_lease(op)]
        event = replace(event, operations=operations)
        if not events.prefix:
            decoded = decode_if_readable(settings, events.agent, [event])
    for commit in decoded.values():
        for step in commit.steps:
            lines = step_lines(step) + file_diff_lines(events.client, events.agent, step)
            output.stream(f"  {line}" for line in lines)
        others = [operation for operation in event.operations if operation.key not in commit.keys]
        event = replace(event, operations=others)
    keys = list(dict.fromkeys(op.key for op in event.operations if op.system_change is None))
    # Read the previous values in one request, to show what each operation changed.
    before = for_display(events.client.get_many(events.agent, keys, at=event.commit_ts - 1))
    values = {key: record.value if record.exists else ABSENT for key, record in before.items()}
    for operation in event.operations:
        if operation.system_change is not None:
            output.line(one_line(f"  * {format_system_change(operation)}"))
            continue
        for text in _format_change(operation, values[operation.key]):
            output.line(one_line(f"  {text}"))
        values[operation.key] = ABSENT if operation.deleted else operation.value


def _format_change(operation: Operation, before: Any) -> Iterator[str]:
    """Yield the lines for one operation: its key, then the fields that changed."""
    name = f"{operation.key} v{operation.version}"
    if operation.deleted:
        yield f"- {name}"
        return
    value = format_value_summary(operation.value) + format_increment(operation, before)
    yield f"{'+' if before is ABSENT else '~'} {name}  {value}"
    for change in readable_changes(before, operation.value) if before is not ABSENT else ():
        yield f"    {change}" if change.path else f"    was {format_value_summary(change.before)}"


def _show_state(settings: Settings, events: _EventRange, event: ReplayEvent, key: str) -> None:
    if not events.agent:
        output.note("a state belongs to one agent; to see it, step through that AGENT")
        return
    is_raw = events.raw or settings.json
    if not is_raw and (text := state_text(events.client, events.agent, event, key)):
        output.line(text)
        return
    if key:
        _show_key(settings, events, event, key)
        return
    snapshot = for_display(events.client.snapshot(events.agent, at=event.commit_ts))
    lines = [f"state at commit {event.commit_ts}: {counted(len(snapshot.records), 'key')}"]
    records = snapshot.records.values()
    lines += [
        f"  {record.key} v{record.version}  {format_value_summary(record.value)}"
        for record in records
    ]
    output.stream([snapshot if settings.json else "\n".join(lines)])


def _show_key(settings: Settings, events: _EventRange, event: ReplayEvent, key: str) -> None:
    record = for_display(events.client.get_state(events.agent, key, at=event.commit_ts))
    if settings.json:
        output.stream([record])
    elif not record.exists:
        output.note(f"{key!r} does not exist at this point")
    elif isinstance(record.value, bytes):
        output.line(f"{key} v{record.version}  {len(record.value)} bytes")
    else:
        value = json.dumps(record.value, ensure_ascii=False, indent=2)
        output.line(f"{key} v{record.version}\n{value}")
