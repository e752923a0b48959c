"""Erases a deleted thread from history.

Only whole threads are erased. An erasure selects versions by age, and checkpoints share the chunks
of their channels, so erasing some checkpoints would mean writing the others again first. A restore
could not repeat such an erasure, because its backup lacks what was written again.

For the same reason, a fork that still reads the thread's values is not rewritten, but prevents the
erasure, and so the deletion: a deleted thread is no longer listed, so nobody would repeat the call.
See docs/design/integrations.md#erasing-whole-things.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from statehouse import AsyncStatehouse, ConflictError, Get, NotFoundError, Scan
from statehouse._toolkit.erasing import live_forks
from statehouse.conversations.model import THREAD_DELETED
from statehouse.errors import AgentNotFoundError, IncompleteDeletionError, InvalidRequestError
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.deletion import erase_values, in_background
from statehouse.integrations.langgraph._format.layout import (
    CHECKPOINTS,
    DETACHED,
    NEWEST,
    THREAD_KEYS,
)
from statehouse.models.attributes import ATTRIBUTES_KEY
from statehouse.models.events import ErasureChange

_METADATA: Final[dict[str, Any]] = {"actor": "langgraph", "reason": THREAD_DELETED}
_NAMES_SHOWN_MAX: Final = 100


class _BlockedError(Exception):
    """Forks prevent the erasure of a thread. The message says why, and how to go on."""


async def delete_and_erase(
    client: AsyncStatehouse, threads: Iterable[str], delete: Callable[[str], Awaitable[int]]
) -> None:
    """Delete and erase each thread that no fork needs, or that only forks among `threads` need.

    Args:
        client: The client.
        threads: Their agents.
        delete: Deletes one thread, and returns the commit_ts of its end.

    Raises:
        InvalidRequestError: The threads that it names are unchanged. All others are erased.
        IncompleteDeletionError: A thread was forked or written during the call, and so was deleted
            but not erased. The message also names the unchanged ones.
    """
    remaining, unerased = list(dict.fromkeys(threads)), []
    while True:
        refusals = {}
        for thread in remaining:
            try:
                await _check_before_deletion(client, thread)
                await erase_thread(client, thread, await delete(thread))
            except _BlockedError as error:
                refusals[thread] = f"thread {thread!r} was not deleted or erased, because {error}"
            except IncompleteDeletionError as error:
                unerased.append(error)
        # The forks that prevented an erasure may have been among the later threads.
        if len(refusals) == len(remaining):
            break
        remaining = list(refusals)
    if unerased:
        problems = [*map(str, unerased), *refusals.values()]
        raise IncompleteDeletionError("\n".join(problems)) from unerased[0].__cause__
    if refusals:
        raise InvalidRequestError("\n".join(refusals.values()))


async def _check_before_deletion(client: AsyncStatehouse, thread: str) -> None:
    try:
        await retry_conflicts(client, lambda: _check_no_fork_inherits(client, thread))
    except ConflictError as error:
        raise _BlockedError("its forks kept changing. Repeat the call") from error


async def erase_thread(client: AsyncStatehouse, thread: str, deleted_at: int) -> None:
    """Erase the saver's keys in a deleted thread. A conversation that has begun since stays.

    Raises:
        IncompleteDeletionError: A fork still reads the thread's values, or it kept changing.
    """

    async def attempt() -> None:
        newest, checkpoints = await client.read(
            Get(thread, NEWEST), Scan(thread, CHECKPOINTS, limit=1), preview_bytes=0
        )
        has_begun_again = newest.exists or bool(checkpoints)
        # The next conversation may be a fork too, and the erasure would hide what that inherits.
        if has_begun_again and await _inherits(client, thread, original=None):
            raise _not_erased(
                thread,
                "a fork has taken its id since, and would lose what it inherits. Do not repeat the"
                " call unless you want to delete that fork too",
            )
        await _check_no_fork_inherits(client, thread)
        # Always erasing with `before` would be simpler. But such an erasure does not stop a run of
        # the ended conversation from storing memories; see `_base/fence.py`.
        before = deleted_at + 1 if has_begun_again else 0
        with suppress(NotFoundError):
            erased = await client.erase(
                thread,
                prefix=THREAD_KEYS,
                before=before,
                if_unchanged_since=newest.served_at,
                **in_background(_METADATA),
            )
            before = before or erased.commit_ts
            await erase_values(client, thread, keys=[ATTRIBUTES_KEY], before=before, **_METADATA)

    try:
        await retry_conflicts(client, attempt)
    except ConflictError as error:
        raise _not_erased(thread, "it or its forks kept changing. Repeat the call") from error
    except _BlockedError as error:
        raise _not_erased(
            thread, f"{error}. A repeat also deletes any conversation that has begun under this id"
        ) from None


async def _check_no_fork_inherits(client: AsyncStatehouse, thread: str) -> None:
    """Raise _BlockedError if a fork needs the thread's values, directly or not."""
    forks = await _live_forks(client, thread)
    # A thread can be a fork of an earlier one with its id, and does not prevent its own deletion.
    others = sorted(forks - {thread})
    heirs = [fork for fork in others if await _inherits(client, fork, original=thread)]
    if heirs:
        names = ", ".join(map(repr, heirs[:_NAMES_SHOWN_MAX]))
        if len(heirs) > _NAMES_SHOWN_MAX:
            names += f" and {len(heirs) - _NAMES_SHOWN_MAX} more"
        raise _BlockedError(
            f"these forks still read its values: {names}. Delete them with erase_on_delete too,"
            " because they may have stored its text again, and repeat the call. Or use forget,"
            " which erases a customer's threads with their forks. To keep a fork's conversation,"
            " first copy it with a saver that has erase_on_delete, and take a backup"
        )
    # A listed fork may have been forked in turn, and deleted before it was examined.
    if forks and not forks.issuperset(await _live_forks(client, thread)):
        raise ConflictError(f"thread {thread!r} has a new fork")


async def _live_forks(client: AsyncStatehouse, thread: str) -> set[str]:
    """Return the forks of a thread, of deleted ones with its id, and of those forks in turn.

    Raises:
        _BlockedError: The caller may not read one of them, or they are too many.
    """
    try:
        # The forks come from the preview of an erasure, which needs a key, and counts its versions.
        # Any key lists all forks, so this names one that is cheap to count.
        forks, is_incomplete = await live_forks(client, thread, ErasureChange(key=DETACHED))
    except NotFoundError:
        return set()
    if not is_incomplete:
        return set(forks)
    if (await client.auth.check_access("read")).allowed:
        raise _BlockedError(
            "it has had too many forks to list them all. Erase it with forget instead"
        )
    raise _BlockedError(
        "a fork that you have no permission to read may still need its values. Ask a user who may"
        " read the whole namespace to repeat the call. Their call erases the thread, or names the"
        " forks to delete first"
    )


async def _inherits(client: AsyncStatehouse, thread: str, *, original: str | None) -> bool:
    """Return whether a thread has checkpoints, and needs values of `original`, or of any thread.

    A fork that 0.13.0 has detached needs none. A later fork of it inherits the key `DETACHED`, so
    what counts is whether that key was written after the thread's line left the original.
    """
    queries = Get(thread, DETACHED), Scan(thread, CHECKPOINTS, limit=1)
    marker, checkpoints = await client.read(*queries, preview_bytes=0)
    if not checkpoints:
        return False
    with suppress(AgentNotFoundError):  # It was deleted meanwhile.
        for fork in (await client.lineage(thread, forks=False)).ancestry:
            if original in (None, fork.parent_id):
                is_detached = marker.exists and marker.commit_ts > fork.forked_at
                return not is_detached
    return False


def _not_erased(thread: str, problem: str) -> IncompleteDeletionError:
    return IncompleteDeletionError(
        f"thread {thread!r} was deleted, but nothing was erased, because {problem}"
    )
