"""Makes and finds the copies of a thread.

A copy is a fork, so it reads the values of its original until it is *detached*: `erasure.py` then
writes them into the copy, and finally the key `DETACHED`. A later copy of that copy inherits the
key, so what counts is whether the key was written after the copy's line left the original.
"""

import logging
from collections.abc import Collection
from contextlib import suppress
from typing import Final, NamedTuple

from statehouse import AsyncStatehouse, Get, NotFoundError, Scan
from statehouse._bridge import fork_unless_written, live_forks
from statehouse.errors import AgentNotFoundError, IncompleteDeletionError
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations.langgraph._format.layout import CHECKPOINTS, DETACHED
from statehouse.models.events import ErasureChange

_NAMES_SHOWN_MAX: Final = 100


class Copy(NamedTuple):
    """A copy that has checkpoints.

    Attributes:
        thread: Its agent id.
        is_detached: Whether it needs no value that an erasure of the original covers.
        examined_at: A commit_ts at which that was so.
    """

    thread: str
    is_detached: bool
    examined_at: int


async def copy_thread(client: AsyncStatehouse, source: str, target: str) -> None:
    """Fork a thread, unless it has no checkpoints."""

    async def attempt() -> None:
        rows = await client.scan_prefix(source, CHECKPOINTS, limit=1, preview_bytes=0)
        if rows:
            # A fork chooses its point before it commits. If the source is detached in between,
            # that point has inherited values, and their erasure may not find this copy in time.
            await fork_unless_written(
                client, source, target, DETACHED, since=rows[0].served_at, actor="langgraph"
            )

    with suppress(AgentNotFoundError):  # It was deleted meanwhile.
        await retry_conflicts(client, attempt)


async def live_copies(client: AsyncStatehouse, thread: str) -> list[Copy]:
    """Return the copies of a thread, of deleted ones with its id, and of those copies in turn.

    Originals come before their copies. Those that the caller may not read are left out.

    Raises:
        IncompleteDeletionError: There are too many to list.
    """
    try:
        # All forks are listed for any key, and the node counts the versions of that key in each.
        names, is_incomplete = await live_forks(client, thread, ErasureChange(key=DETACHED))
    except NotFoundError:
        return []
    if is_incomplete and (await client.auth.check_access("read")).allowed:
        raise IncompleteDeletionError("it has had too many copies to list them all")
    copies = []
    for name in names:
        if copy := await examine(client, name, original=thread):
            copies.append(copy)
    return copies


async def examine(client: AsyncStatehouse, thread: str, *, original: str | None) -> Copy | None:
    """Return a thread as a copy of `original`, or of any thread. None if it is no live copy."""
    queries = Get(thread, DETACHED), Scan(thread, CHECKPOINTS, limit=1)
    marker, checkpoints = await client.read(*queries, preview_bytes=0)
    if not checkpoints:
        return None
    # Read this last. If another copy has taken the id since, the marker is then too old to count.
    lineage = await client.lineage(thread, forks=False)
    for fork in lineage.ancestry:
        if original in (None, fork.parent_id):
            is_detached = marker.exists and marker.commit_ts > fork.forked_at
            return Copy(thread, is_detached, marker.served_at)
    return None


def warn_of_copies(thread: str, copies: Collection[str]) -> None:
    """Log that an erasure has not reached these copies, if there are any."""
    if not copies:
        return
    names = ", ".join(map(repr, sorted(copies)[:_NAMES_SHOWN_MAX]))
    if len(copies) > _NAMES_SHOWN_MAX:
        names += f" and {len(copies) - _NAMES_SHOWN_MAX} more"
    logging.getLogger("statehouse").warning(
        "an erasure in thread %r leaves its copies, which keep what it had when they were made:"
        " %s. To erase that too, delete them with erase_on_delete, or forget their user",
        thread,
        names,
    )
