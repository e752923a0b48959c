"""`replay`, `tail` and `inspect`: show the events of an agent."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Any

import click

from statehouse.cli import output
from statehouse.cli.settings import (
    Point,
    Settings,
    command,
    point,
    preview_option,
    start_option,
    verbose_option,
)
from statehouse.cli.stepping import Walk, step_through
from statehouse.models.events import replay_state
from statehouse.models.state import state_hash

if TYPE_CHECKING:
    from statehouse.models.events import ReplayEvent

TAIL_ENTRIES = 10
INSPECT_KEYS_SHOWN = 10
INSPECT_EVENTS_SHOWN = 5


@command("agent")
@start_option
@click.option("--end-ts", "--until", "end_ts", type=point, help="Up to this point, itself too.")
@click.option("--run", "run_id", default="", help="Only the commits of this run.")
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    default=0,
    help="The number of operations (events with JSON); 0: all.",
)
@click.option("--with-reads", is_flag=True, help="Tell what each transaction had read.")
@click.option("--with-before", is_flag=True, help="Tell what each key held before.")
@preview_option
@verbose_option
@click.option("--json", "as_json", is_flag=True, help="The same as -o json: one event a line.")
@click.option("--step", is_flag=True, help="One event at a time, forward and back; h tells how.")
@click.option("--verify", is_flag=True, help="Rebuild the state from the events and compare it.")
def replay(
    settings: Settings,
    agent: str,
    start_ts: Point | None,
    end_ts: Point | None,
    run_id: str,
    limit: int,
    verbose: bool,
    as_json: bool,
    step: bool,
    verify: bool,
    **options: Any,
) -> None:
    """Show the events of AGENT in commit order.

    A point is a commit_ts, a time in ISO 8601, or a label.
    """
    if step and verify:
        raise click.UsageError("--step and --verify exclude each other")
    if limit and (step or verify):
        raise click.UsageError("--limit goes with neither --step nor --verify")
    if verify and (start_ts or run_id):
        raise click.UsageError(
            "--verify needs the events from the first on: leave out --start-ts and --run"
        )
    if as_json:
        settings.output = "json"
    if verify:
        _verify(settings, agent, end_ts)
    elif step:
        step_through(settings, Walk(settings.client, agent, start_ts, end_ts, run_id))
    else:
        # Each event has an operation at least, so this many events are enough.
        most = limit or None
        events = settings.client.replay(
            agent, start_ts, end_ts, limit=most, run_id=run_id, **options
        )
        shown = output.each(islice(settings.entries(events, verbose), most))
        if not shown and not settings.json:
            output.line(f"Agent {agent!r} has no events there.")


def _verify(settings: Settings, agent: str, end: Point | None) -> None:
    """Rebuilds the state from its events and compares it with the cluster's."""
    theirs = settings.client.snapshot(agent, at=end)
    if not theirs.records:
        settings.check_known(agent)
    ours = replay_state(settings.client.replay(agent, end_ts=theirs.commit_ts))
    replayed, kept = state_hash(ours).hex(), state_hash(theirs).hex()
    commit_ts, keys = theirs.commit_ts, len(theirs.records)
    if replayed == kept or settings.json:
        settings.show(
            {"agent_id": agent, "commit_ts": commit_ts, "keys": keys}
            | {"ok": replayed == kept, "replayed_hash": replayed, "state_hash": kept},
            f"the events give the state at commit_ts {commit_ts}: {keys} keys, state hash {kept}",
        )
    if replayed != kept:
        raise click.ClickException(
            f"replayed up to commit_ts {commit_ts}, the events of {agent!r} give state "
            f"{replayed}, but the cluster has {kept}: run `statehousectl verify`"
        )


@command("agent")
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(min=0),
    default=TAIL_ENTRIES,
    show_default=True,
    help="The number of operations (events with JSON).",
)
@click.option("-f", "--follow", is_flag=True, help="Show new events until Ctrl-C.")
@verbose_option
def tail(settings: Settings, agent: str, lines: int, follow: bool, verbose: bool) -> None:
    """Show the last operations of AGENT; with -f, new ones too."""
    # One event at least, even for -n 0: following starts after the last there is.
    ending = list(settings.client.replay(agent, last=max(lines, 1)))
    if not ending and not settings.json:
        output.note(f"Agent {agent!r} has no events yet.")
    output.each(deque(settings.entries(ending, verbose), maxlen=lines))
    if follow:
        after = ending[-1].commit_ts + 1 if ending else None
        coming = settings.client.replay(agent, after, follow=True)
        output.each(settings.entries(coming, verbose))


@command("agent")
def inspect(settings: Settings, agent: str) -> None:
    """Sum up AGENT. Its keys, the number of its events, and the last ones."""
    snapshot = settings.client.snapshot(agent)
    recent: deque[ReplayEvent] = deque(maxlen=INSPECT_EVENTS_SHOWN)
    events = 0
    for event in settings.client.replay(agent, end_ts=snapshot.commit_ts):
        events += 1
        recent.append(event)
    keys = list(snapshot.records)
    document = {
        "namespace": settings.namespace,
        "agent_id": agent,
        "served_at": snapshot.commit_ts,
        "key_count": len(keys),
        "keys": keys[:INSPECT_KEYS_SHOWN],
        "event_count": events,
        "recent": list(recent),
    }
    lines = [f"Agent: {agent}", f"Namespace: {settings.namespace}", f"As of: {snapshot.commit_ts}"]
    lines += [f"Keys: {len(keys)}", *(f"  • {key}" for key in keys[:INSPECT_KEYS_SHOWN])]
    if len(keys) > INSPECT_KEYS_SHOWN:
        lines.append(f"  ... and {len(keys) - INSPECT_KEYS_SHOWN} more")
    lines.append(f"Events: {events}")
    if recent:
        lines += ["Recent activity:", *(f"  {entry}" for entry in settings.entries(recent))]
    settings.show(document, "\n".join(lines))
