"""Redacts the parts of a commit that a reader may not see: it can span other users' agents."""

from typing import Any, Final

from msgspec import structs
from statehouse_proto.v2 import history_pb2, state_pb2

from statehouse_server.core.model import Event, Provenance
from statehouse_server.rpc.auth.authorization import Caller

HIDDEN: Final = "hidden"
"""Replaces redacted agent and key names."""


def redact(commit: history_pb2.ExplainedCommit, caller: Caller) -> None:
    """Redact unreadable agents' names and values, and the author if nothing is readable."""
    event = commit.event
    visibility = [_redact_unless_readable(row, caller) for row in event.operations]
    for row in (*commit.reads, *commit.ranges):
        _redact_unless_readable(row, caller)
    if not any(visibility):
        redact_author(event)


def redact_author(event: state_pb2.Event) -> None:
    """Redact a commit's author and metadata."""
    event.txn_id = event.user = ""
    event.ClearField("metadata")


def _redact_unless_readable(row: Any, caller: Caller) -> bool:
    """Return whether the caller may see the row. If not, clear everything but its commit_ts."""
    if caller.may_read(row.namespace, row.agent_id):
        return True
    commit_ts = getattr(row, "commit_ts", 0)
    row.Clear()
    row.agent_id = HIDDEN
    if hasattr(row, "key"):
        row.key = HIDDEN
    if commit_ts:
        row.commit_ts = commit_ts
    return False


def without_unreadable_reads(event: Event, caller: Caller) -> Event:
    """Omit the transaction's reads of agents that the caller may not read."""
    context = event.context
    if context is None:
        return event
    reads = [row for row in context.reads if caller.may_read(row.namespace, row.agent_id)]
    ranges = [row for row in context.ranges if caller.may_read(row.namespace, row.agent_id)]
    return structs.replace(event, context=structs.replace(context, reads=reads, ranges=ranges))


def readable_provenance(provenance: Provenance, caller: Caller) -> Provenance | None:
    """Omit provenance from agents that the writer may not read, or `explain` would leak it."""
    may_read = caller.may_read
    observations = [row for row in provenance.observations if may_read(row.namespace, row.agent_id)]
    links = [row for row in provenance.links if may_read(row.namespace, row.agent_id)]
    return Provenance(tuple(observations), tuple(links)) if observations or links else None
