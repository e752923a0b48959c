"""Leaves out of commits what their reader may not see: a commit may touch agents of others."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import structs

if TYPE_CHECKING:
    from typing import Any

    from statehouse_proto.v2 import history_pb2, state_pb2

    from statehouse_server.core.model import Event
    from statehouse_server.rpc.auth.authorization import Caller

HIDDEN: Final = "hidden"
"""Stands for the names of agents and keys."""


def hide(commit: history_pb2.ExplainedCommit, caller: Caller) -> None:
    """Hides names and values of other agents; and who made the commit, if all of it is theirs."""
    event = commit.event
    seen = [_is_shown(row, caller) for row in event.operations]
    for row in (*commit.reads, *commit.ranges):
        _is_shown(row, caller)
    if not any(seen):
        hide_maker(event)


def hide_maker(event: state_pb2.Event) -> None:
    """Hides who made a commit, and why."""
    event.txn_id = event.user = ""
    event.ClearField("metadata")


def _is_shown(row: Any, caller: Caller) -> bool:
    """Whether the caller may see it; otherwise only its place among the commits is left."""
    if caller.sees(row.namespace, row.agent_id):
        return True
    commit_ts = getattr(row, "commit_ts", 0)
    row.Clear()
    row.agent_id = HIDDEN
    if hasattr(row, "key"):
        row.key = HIDDEN
    if commit_ts:
        row.commit_ts = commit_ts
    return False


def without_reads_of_others(event: Event, caller: Caller) -> Event:
    """Leaves out what the transaction had read of other agents."""
    context = event.context
    if context is None:
        return event
    reads = [row for row in context.reads if caller.sees(row.namespace, row.agent_id)]
    ranges = [row for row in context.ranges if caller.sees(row.namespace, row.agent_id)]
    return structs.replace(event, context=structs.replace(context, reads=reads, ranges=ranges))
