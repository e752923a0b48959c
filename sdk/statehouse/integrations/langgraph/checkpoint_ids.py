"""Keeps the ids of a thread's checkpoints increasing when the clocks of its hosts differ.

LangGraph takes the highest id for the latest checkpoint, and generates ids (UUIDv6, RFC 9562) from
one clock per process. A host whose clock is behind would store turns that are never read again. So
that clock follows stored ids, as a hybrid logical clock does (Kulkarni et al., 2014), but only
within a maximum offset from the cluster's time. Ids that a request only names never move it.
"""

from datetime import UTC, datetime, timedelta
from typing import Any, Final

from langgraph.checkpoint.base import id as ids

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse.integrations.langgraph.layout import GraphKeys

OFFSET_MAX: Final = timedelta(days=1)
"""How far an id may be ahead of its commit. It covers a host with the wrong time zone."""

_UUID_EPOCH: Final = datetime(1582, 10, 15, tzinfo=UTC)
_TICKS_PER_US: Final = 10


def follow(record: Any) -> None:
    """Generate ids above that of a stored checkpoint, unless it is too far ahead of its commit."""
    ticks = _ticks_of(record.value["id"])
    if ticks is None or ticks <= (ids._last_v6_timestamp or 0):
        return
    generated_at = _UUID_EPOCH + timedelta(microseconds=ticks // _TICKS_PER_US)
    if generated_at <= record.committed_at + OFFSET_MAX:
        ids._last_v6_timestamp = ticks


async def check_order(
    client: AsyncStatehouse, graph: GraphKeys, checkpoint_id: str, parent_id: str | None
) -> None:
    """Reject a new checkpoint whose id is older than its parent's, so that it would be lost."""
    if not parent_id or checkpoint_id >= parent_id:
        return
    if _ticks_of(checkpoint_id) is None or _ticks_of(parent_id) is None:
        return
    key, parent_key = graph.checkpoint(checkpoint_id), graph.checkpoint(parent_id)
    records = await client.get_many(graph.thread, [key, parent_key], preview_bytes=0)
    if records[parent_key].exists and not records[key].exists:
        raise InvalidRequestError(
            f"thread {graph.thread}: checkpoint {checkpoint_id} was not stored, because its id is"
            f" older than that of its parent, {parent_id}, and the thread would not continue from"
            " it. Correct the clock of the host that wrote the parent, then retry once that id's"
            " time has passed, or continue in a new thread"
        )


def _ticks_of(checkpoint_id: str) -> int | None:
    """Return the time in a UUIDv6, in units of 100 ns, or None for any other id."""
    try:
        parsed = ids.UUID(checkpoint_id)
    except ValueError:
        return None
    return parsed.time if parsed.version == 6 else None
