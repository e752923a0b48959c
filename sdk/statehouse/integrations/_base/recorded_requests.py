"""Tells a thread's recorded model requests from its conversation.

Only LangGraph's saver records requests. They are kept in the thread's agent, but can be erased
without the conversation. So whatever reacts to the erasure of a thread, such as the fence that all
integrations share, has to recognize them.
"""

from typing import Final

from statehouse.models.events import ErasureChange, Operation

REQUESTS_PREFIX: Final = "langgraph/request/"


def erases_only_requests(change: object) -> bool:
    """Return whether a system change is an erasure that covers nothing but recorded requests."""
    if not isinstance(change, ErasureChange):
        return False
    return (change.key or change.prefix).startswith(REQUESTS_PREFIX)


def concerns_only_requests(operation: Operation) -> bool:
    """Return whether an operation writes, deletes or erases recorded requests, and nothing else."""
    if operation.system_change is None:
        return operation.key.startswith(REQUESTS_PREFIX)
    return erases_only_requests(operation.system_change)
