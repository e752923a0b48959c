"""Puts what a node returns into the form of the model's results."""

from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Committed


def observed(result):
    """Returns a result as the model reports it: a commit, its conflicts, or a reason."""
    if isinstance(result, Committed):
        return result
    is_conflict = result.reason == Reason.CONFLICT and result.conflicts
    return result.conflicts if is_conflict else Reason(result.reason)


def event_summary(event):
    operations = [
        (
            (change.namespace, change.agent_id, change.key),
            change.version,
            change.kind,
            change.value,
        )
        for change in event.operations
    ]
    return event.commit_ts, event.committed_at_us, event.txn_id, operations
