"""Keeps the ids of a thread's checkpoints increasing when the clocks of its hosts differ.

LangGraph takes the highest id for the latest checkpoint, and generates ids (UUIDv6, RFC 9562) from
one clock per process. A host whose clock is behind would store turns that are never read again.
That clock serves all threads and savers of the process, so nothing here adjusts it. Instead, a read
waits out a small offset, like Spanner's commit wait (Corbett et al., 2012), and a checkpoint that
would still be lost is rejected.
"""

from typing import Final

from langgraph.checkpoint.base import id as ids

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse._toolkit.views import sleep
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.integrations.langgraph._saver.parent import Surroundings

WAIT_S_MAX: Final = 5.0
"""The largest offset between two hosts' clocks that is waited out."""

_TICKS_PER_S: Final = 10_000_000


async def wait_for_clock(client: AsyncStatehouse, latest_id: str) -> None:
    """Wait until this host generates ids above a thread's latest, unless that takes too long."""
    if 0 < (ahead_s := _ahead_s(latest_id)) <= WAIT_S_MAX:
        await sleep(client, ahead_s)


def precedes(checkpoint_id: str, parent_id: str) -> bool:
    """Return whether a checkpoint's id was generated before its parent's."""
    if checkpoint_id >= parent_id:
        return False
    return _ticks_of(checkpoint_id) is not None and _ticks_of(parent_id) is not None


def check_order(
    graph: GraphKeys, checkpoint_id: str, parent_id: str, surroundings: Surroundings
) -> None:
    """Reject a new checkpoint that would be lost behind its parent or behind a later clock's."""
    own, parent, latest = surroundings
    if _ticks_of(checkpoint_id) is None or own.exists or not latest:
        return
    precedes_parent = precedes(checkpoint_id, parent_id)
    latest_id = latest[0].value["id"]
    ahead_s = _ahead_s(latest_id)
    # A later id that is not ahead of this clock is that of a concurrent run, which may win.
    if (precedes_parent and parent.exists) or (checkpoint_id < latest_id and ahead_s > 0):
        raise InvalidRequestError(
            f"thread {graph.thread}: checkpoint {checkpoint_id} was not stored, because its id is"
            f" older than that of {latest_id}, and the thread would not continue from it. That id"
            f" is {ahead_s:.0f} s ahead of this host's clock. Synchronize the hosts' clocks, and"
            " restart the worker whose clock was wrong: LangGraph keeps generating ids from the"
            " latest time that it has seen. Then retry once that time has passed, or continue in a"
            " new thread"
        )


def _ahead_s(checkpoint_id: str) -> float:
    """Return how far an id is ahead of those that this process generates, or 0."""
    return max((_ticks_of(checkpoint_id) or 0) - ids.uuid6().time, 0) / _TICKS_PER_S


def _ticks_of(checkpoint_id: str) -> int | None:
    """Return the time in a UUIDv6, in units of 100 ns, or None for any other id."""
    try:
        parsed = ids.UUID(checkpoint_id)
    except ValueError:
        return None
    return parsed.time if parsed.version == 6 else None
