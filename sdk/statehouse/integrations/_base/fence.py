"""Keeps a writer that has read a thread from writing once that thread is deleted or erased.

A run holds its conversation in memory, so its next commit would store the erased data again. Each
of its commits therefore has two preconditions, both `unchanged_since` the point that it read:

- One on `_UNWRITTEN_KEY`. Nothing writes that key, but removing an agent changes all of its keys.
  So this fails exactly if the thread was removed, as by `forget` and `expire`, even if the run has
  no parent yet or the id was reused since.
- One on the *parent*: the checkpoint or message that the writer continues from. This fails if the
  thread's keys were erased or deleted, and its agent stayed.

Neither conflicts with other writers. A run also holds the memories that it has read or written, and
those can be erased while its thread stays, or before it has one. `MemoryFence` covers that. See
docs/design/data-lifecycle.md#fencing-writers.
"""

import logging
import threading
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Final, NamedTuple, TypeVar

from statehouse import AsyncStatehouse, AsyncTransaction, Get
from statehouse._values.names import RESERVED
from statehouse.errors import (
    AgentNotFoundError,
    Conflict,
    ConflictError,
    PermissionDeniedError,
    ThreadDeletedError,
    TransactionAbortedError,
    TrimmedError,
)
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.models.events import ErasureChange

Result = TypeVar("Result")

MEMORIES_MAX: Final = 1000
"""A `MemoryFence` keeps this many of the most recently used keys. One read can check them all."""

_UNWRITTEN_KEY: Final = f"{RESERVED}fence"
_ERASURES_KEY: Final = f"{RESERVED}erasures"
"""For a precondition, every erasure in an agent changes this key. That needs feature level 3."""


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

    async def verify(self, client: AsyncStatehouse) -> None:
        """Raise ThreadDeletedError if the thread was removed or the parent erased. Only reads."""
        since, parent = self.position
        reader = client.with_options(namespace=self.namespace, stale=False)
        try:
            is_removed = (await reader.lineage(self.agent_id)).removed_at > since
        except AgentNotFoundError:
            is_removed = True
        if is_removed or (parent and await self._is_erased(client, parent, since)):
            raise thread_deleted(self.agent_id)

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


class Memory(NamedTuple):
    """A key that a writer has used, and the commit_ts at which it read or wrote the value."""

    namespace: str
    agent_id: str
    key: str
    used_at: int


class MemoryFence:
    """Stops a writer once a value that it has read or written is erased. It is thread-safe.

    Its commits require that there was no erasure in those values' agents. So an ordinary write
    never conflicts with them. After an erasure of other keys, one commit is checked and repeated.

    Args:
        memories: What the writer has used so far.
        own_actor: The erasures of this actor do not stop the writer. With `erase_on_delete`, a
            store erases whenever the application deletes, as when it merges two memories.
    """

    def __init__(self, memories: Iterable[Memory] = (), *, own_actor: str | None = None) -> None:
        self._own_actor = own_actor
        self._lock = threading.Lock()
        self._memories: dict[tuple[str, str, str], tuple[Memory, int]] = {}
        """By address: the first use, and the commit_ts up to which no erasure stops the writer."""
        self.note(memories)

    def __bool__(self) -> bool:
        return bool(self._memories)

    @property
    def memories(self) -> list[Memory]:
        """What the writer has used."""
        with self._lock:
            return [memory for memory, _ in self._memories.values()]

    def note(self, memories: Iterable[Memory]) -> None:
        """Add memories. The first use of a key counts: the writer may still hold that value."""
        with self._lock:
            for memory in memories:
                address = memory.namespace, memory.agent_id, memory.key
                self._memories[address] = self._memories.pop(address, (memory, memory.used_at))
                if len(self._memories) > MEMORIES_MAX:
                    del self._memories[next(iter(self._memories))]

    def add_to(self, tx: AsyncTransaction) -> None:
        """Add one precondition for each agent."""
        oldest: dict[tuple[str, str], int] = {}
        with self._lock:
            for memory, since in self._memories.values():
                agent = memory.namespace, memory.agent_id
                oldest[agent] = min(since, oldest.get(agent, since))
        for (namespace, agent_id), since in oldest.items():
            tx.require(agent_id, _ERASURES_KEY, unchanged_since=since, namespace=namespace)

    async def check(
        self,
        client: AsyncStatehouse,
        error: ConflictError,
        *,
        needs_parent: bool = False,
    ) -> None:
        """Like `Fence.check`. Memories have no parent, so `needs_parent` has no effect."""
        for conflict in filter(is_erasure_conflict, error.conflicts):
            agent, erased_at = (conflict.namespace, conflict.agent_id), conflict.actual_commit_ts
            with self._lock:
                older = {
                    address: memory
                    for address, (memory, since) in self._memories.items()
                    if (memory.namespace, memory.agent_id) == agent and since < erased_at
                }
            reader = client.with_options(namespace=conflict.namespace, stale=False)
            if older and await self._is_any_erased(reader, list(older.values())):
                raise _memory_erased(conflict.agent_id) from None
            with self._lock:
                for address in older.keys() & self._memories.keys():
                    memory, since = self._memories[address]
                    self._memories[address] = memory, max(since, erased_at)

    async def _is_any_erased(self, client: AsyncStatehouse, memories: Sequence[Memory]) -> bool:
        """Return whether another actor has erased one of some memories of one agent."""
        reads = [Get(memory.agent_id, memory.key, at=memory.used_at) for memory in memories]
        try:
            rows = await client.read(*reads, preview_bytes=0)
            unexplained = [row for row in rows if row.erased]
            if not unexplained or self._own_actor is None:
                return bool(unexplained)
            start = min(memory.used_at for memory in memories) + 1
            # This has no end, because the rows also show the erasures since the rejected commit.
            events = client.replay(memories[0].agent_id, start, preview_bytes=0)
            erasures = [
                (event.metadata.actor, operation.system_change)
                async for event in events
                for operation in event.operations
                if isinstance(operation.system_change, ErasureChange)
            ]
        except TrimmedError:  # Retention has removed the evidence.
            return True
        for row in unexplained:
            actors = {actor for actor, change in erasures if change.covers(row.key, row.commit_ts)}
            if actors != {self._own_actor}:
                return True
        return False


AnyFence = Fence | MemoryFence


def is_erasure_conflict(conflict: Conflict) -> bool:
    """Return whether a failed precondition is that of a `MemoryFence`."""
    return conflict.key == _ERASURES_KEY


def is_denied(error: TransactionAbortedError) -> bool:
    """Return whether a commit lacked a permission. A fence needs one to read its agent."""
    return isinstance(error.cause, PermissionDeniedError)


async def commit_memory(
    client: AsyncStatehouse,
    fences: Sequence[AnyFence],
    commit: Callable[[Sequence[AnyFence]], Awaitable[Result]],
    *,
    needs_parent: bool,
) -> Result:
    """Write to another agent on behalf of threads, and retry conflicts.

    Args:
        client: The client.
        fences: Those of the threads, and of the memories that they have used.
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
        if not (any(fences) and is_denied(error)):
            raise
    # A user of memories may lack the permission to read threads.
    result = await retry_conflicts(client, partial(commit, ()))
    warn_of_unfenced_write()
    return result


@cache
def warn_of_unfenced_write() -> None:
    """Log, once, that a commit had to do without a fence."""
    logging.getLogger("statehouse").warning(
        "the user of a saver or store may not read the threads or memories that a run has used, so"
        " that run can write even after they were erased. Grant that user read on both. This is"
        " logged once"
    )


def _memory_erased(agent_id: str) -> ThreadDeletedError:
    return ThreadDeletedError(
        f"a value of {agent_id!r} was erased after this run had used it. Nothing was written."
        " Discard what the run holds in memory; to continue, start a new run"
    )


def thread_deleted(agent_id: str) -> ThreadDeletedError:
    """Return the error for a write that the fence has rejected."""
    return ThreadDeletedError(
        f"thread {agent_id!r}, or the part of it that this write follows, was deleted, erased or"
        " expired after it was read. Nothing was written. Discard what the run holds in memory;"
        " to continue, read the thread again"
    )
