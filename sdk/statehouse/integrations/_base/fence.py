"""Keeps a writer that has read a thread from writing once that thread is deleted or erased.

A run holds its conversation in memory, so its next commit would store the erased data again. Each
of its commits therefore has two preconditions, both `unchanged_since` the point that it read:

- One on `_UNWRITTEN_KEY`. Nothing writes that key, but removing an agent changes all of its keys.
  So this fails exactly if the thread was removed, as by `forget` and `expire`, even if the run has
  no parent yet or the id was reused since.
- One on the *parent*: the checkpoint or message that the writer continues from. This fails if the
  thread's keys were erased or deleted, and its agent stayed.

Neither conflicts with other writers. See docs/design/data-lifecycle.md#fencing-writers.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Final, NamedTuple, TypeVar

from statehouse import AsyncStatehouse, AsyncTransaction
from statehouse._values.names import RESERVED
from statehouse.errors import (
    Conflict,
    ConflictError,
    PermissionDeniedError,
    ThreadDeletedError,
    TransactionAbortedError,
    TrimmedError,
)
from statehouse.integrations._base.conflicts import retry_conflicts

Result = TypeVar("Result")

_UNWRITTEN_KEY: Final = f"{RESERVED}fence"


class Position(NamedTuple):
    """Where a writer is in its thread.

    Attributes:
        since: The commit_ts at which it last read or wrote the thread.
        parent: The key that it continues from, which had a value then. Empty in a new thread.
    """

    since: int
    parent: str = ""


@dataclass(slots=True)
class Fence:
    """The position of one writer, such as a run. Its concurrent tasks may share it."""

    namespace: str
    agent_id: str
    position: Position

    def advance(self, position: Position) -> None:
        """Move on after a commit that passed the fence. Replies can arrive out of order."""
        if position.since >= self.position.since:
            self.position = position

    def add_to(self, tx: AsyncTransaction) -> None:
        """Add the preconditions to a transaction, which may write to other agents."""
        since, parent = self.position
        tx.require(self.agent_id, _UNWRITTEN_KEY, unchanged_since=since, namespace=self.namespace)
        if parent:
            tx.require(self.agent_id, parent, unchanged_since=since, namespace=self.namespace)

    async def check(
        self, client: AsyncStatehouse, error: ConflictError, *, needs_parent: bool
    ) -> None:
        """Examine a rejected commit. If this returns, the fence will not reject its retry alike.

        Args:
            client: The client.
            error: The rejection.
            needs_parent: Whether a parent that was only deleted stops the writer too. Otherwise it
                goes on, as after another client has popped a chat's last message.

        Raises:
            ThreadDeletedError: The thread was removed, or the parent is gone.
        """
        if self._conflict_on(_UNWRITTEN_KEY, error):
            raise thread_deleted(self.agent_id) from None
        since, parent = self.position
        conflict = self._conflict_on(parent, error) if parent else None
        if conflict is None:
            return
        if conflict.actual_exists:  # It was rewritten, as by a prune that erases.
            self.advance(Position(conflict.actual_commit_ts, parent))
        elif needs_parent or await self._is_erased(client, parent, since):
            raise thread_deleted(self.agent_id) from None
        else:
            self.advance(Position(since))

    def _conflict_on(self, key: str, error: ConflictError) -> Conflict | None:
        address = self.namespace, self.agent_id, key
        for conflict in error.conflicts:
            if (conflict.namespace, conflict.agent_id, conflict.key) == address:
                return conflict
        return None

    async def _is_erased(self, client: AsyncStatehouse, key: str, at: int) -> bool:
        try:
            record = await client.get_state(
                self.agent_id, key, self.namespace, at=at, preview_bytes=0, stale=False
            )
        except TrimmedError:  # Retention has removed the evidence.
            return True
        return record.erased


async def commit_memory(
    client: AsyncStatehouse,
    fences: Sequence[Fence],
    commit: Callable[[Sequence[Fence]], Awaitable[Result]],
    *,
    needs_parent: bool,
) -> Result:
    """Write to another agent on behalf of threads, and retry conflicts.

    Args:
        client: The client.
        fences: Those of the threads.
        commit: Commits one transaction, to which it adds the fences that it is given.
        needs_parent: As for `Fence.check`.
    """

    async def attempt() -> Result:
        try:
            return await commit(fences)
        except ConflictError as error:
            for fence in fences:
                await fence.check(client, error, needs_parent=needs_parent)
            raise

    try:
        return await retry_conflicts(client, attempt)
    except TransactionAbortedError as error:
        if not (fences and isinstance(error.cause, PermissionDeniedError)):
            raise
    # A precondition needs permission to read the thread, which a user of memories may lack.
    result = await retry_conflicts(client, partial(commit, ()))
    _warn_of_unfenced_write()
    return result


@cache
def _warn_of_unfenced_write() -> None:
    logging.getLogger("statehouse").warning(
        "the user who writes memories may not read the thread that they come from, so a run can"
        " write memories even after its thread was erased. Grant that user read on the threads."
        " This is logged once"
    )


def thread_deleted(agent_id: str) -> ThreadDeletedError:
    """Return the error for a write that the fence has rejected."""
    return ThreadDeletedError(
        f"thread {agent_id!r}, or the part of it that this write follows, was deleted, erased or"
        " expired after it was read. Nothing was written. Discard what the run holds in memory;"
        " to continue, read the thread again"
    )
