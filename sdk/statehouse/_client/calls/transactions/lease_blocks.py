"""Fences the commits that are made inside `with client.lease(...)`.

A context variable passes the block on to the client's commits, also in the tasks that the block
starts. Other tasks and threads have their own context, and so are not fenced.

A release ends the fence for those tasks too, unless the lease was lost: they may still be about to
write what they had prepared under it. They can acquire the lease anew, because of several blocks of
one lock only the innermost counts.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar, Token
from typing import Final, Literal

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.session.session import Session
from statehouse._client.wire import commits
from statehouse.config import ClientConfig
from statehouse.errors import LeaseLostError
from statehouse.models.leases import HeldLease

_RELEASE_POLL_S: Final = 0.005

blocks: Final[ContextVar[tuple["Block", ...]]] = ContextVar("lease_blocks", default=())
"""The blocks that the current code runs in, or was started by. Some may have ended."""

_entry: Final[ContextVar[None]] = ContextVar("lease_block_entry")
"""Only its tokens matter: unlike a value, a token is not valid in a copy of its context."""

if hasattr(os, "register_at_fork"):
    # A child would never learn of the release, so it is spared like a thread.
    os.register_at_fork(after_in_child=lambda: blocks.set(()))


class Block:
    """One acquisition of a lease in a block.

    `client` identifies a client, its views, and the twin that an integration makes of it.
    `is_remote` means that a caller of the gateway holds the lease, and that the block is one of its
    requests. Such a block fences the commits to all agents.
    """

    def __init__(self, client: ClientConfig, lease: HeldLease, *, is_remote: bool = False) -> None:
        self.client = client
        self.lease = lease
        self._is_remote = is_remote
        self._has_removed_agent = False
        self.phase: Literal["held", "releasing", "released", "lost"] = "held"
        self._token = lease.commit_ts
        self._entry: Token[None] | None = None
        self._has_exited = False

    def enter(self) -> None:
        """Fence the current context's writes to the lease's agent."""
        self._entry = _entry.set(None)
        blocks.set((*self._others(), self))

    def begin_release(self) -> None:
        """Hold the commits of the block's tasks until it is known whether the lease was lost."""
        if self.phase == "held":
            self.phase = "releasing"

    def end_release(self) -> None:
        """End the fence in the current context, and in all others unless the lease was lost."""
        if self.phase in ("held", "releasing"):
            self.phase = "released" if self.lease._lost is None else "lost"
        blocks.set(self._others())

    def exit(self) -> None:
        """Like `end_release`, and also end the fence in the context that entered the block.

        That is another one if asyncio closes an abandoned generator, which it does in a new task.
        """
        self._has_exited = True
        self.end_release()
        if self.phase == "released":
            self._entry = None  # It keeps its context alive.

    def condition(self) -> bytes:
        """Encode the fence. The node decides unless the loss is known: leases outlast outages."""
        if self.lease.commit_ts != self._token:
            raise LeaseLostError(
                f"{self.lease} was lost while its block ran; nothing was written: acquire it again,"
                " and read what changed"
            )
        return commits.expects_lease(self.lease)

    def note_commit(self, operations: Sequence[bytes]) -> None:
        """Notice if the block has ended its own lease, by removing the lease's agent."""
        self._has_removed_agent |= any(
            self._is_to_agent(each) and each.system_change.HasField("removal")
            for each in _decoded(operations)
        )

    def fences(self, operations: Sequence[state.Operation]) -> bool:
        """Return whether a commit of these operations requires the lease."""
        # A deletion that has removed the agent must finish, or its thread would never be erased.
        if self._is_remote:
            return not self._has_removed_agent
        own = [each for each in operations if self._is_to_agent(each)]
        if self._has_removed_agent:
            return not all(each.system_change.HasField("erasure") for each in own)
        return bool(own)

    def _is_to_agent(self, operation: state.Operation) -> bool:
        return (operation.namespace, operation.agent_id) == lock_of(self.lease)[:2]

    def _others(self) -> tuple["Block", ...]:
        return tuple(block for block in _current() if block.lease is not self.lease)

    def _is_over_here(self) -> bool:
        """Return whether the current context must forget this block. That may be true only once."""
        if self._has_exited and (entry := self._entry) is not None:
            # Either error means that this is not the context that entered the block.
            with suppress(ValueError, RuntimeError):
                _entry.reset(entry)
                self._entry = None
                return True
        return self.phase == "released"


@contextmanager
def requiring(client: ClientConfig, leases: Sequence[HeldLease]) -> Iterator[None]:
    """Fence the client's commits to any agent, with leases that another process holds."""
    required = tuple(Block(client, lease, is_remote=True) for lease in leases)
    token = blocks.set(required)
    try:
        yield
    finally:
        for block in required:
            block.phase = "released"  # Tasks that it started have a copy of the context.
        blocks.reset(token)


def lock_of(lease: HeldLease) -> tuple[str, str, str]:
    """Return what all acquisitions of one lock have in common."""
    return lease.namespace, lease.agent_id, lease.name


def _current() -> tuple[Block, ...]:
    """Return the blocks that still fence the current context, and drop the others from it."""
    current = tuple(block for block in blocks.get() if not block._is_over_here())
    blocks.set(current)
    return current


def _decoded(operations: Sequence[bytes]) -> Sequence[state.Operation]:
    return state.CommitRequest.FromString(b"".join(operations)).operations


async def fences_of(session: Session, operations: Sequence[bytes]) -> list[Block]:
    """Return the blocks that fence a commit of these encoded operations."""
    innermost = {
        lock_of(block.lease): block for block in _current() if block.client is session.config
    }
    if not innermost:
        return []
    written = _decoded(operations)
    own = [block for block in innermost.values() if block.fences(written)]
    give_up_at_s = session.deadline_s()
    while any(block.phase == "releasing" for block in own) and time.monotonic() < give_up_at_s:
        await session.sleep(_RELEASE_POLL_S)
    return [block for block in own if block.phase != "released"]
