"""Fences the commits that are made inside `with client.lease(...)`.

A context variable passes the block on to the client's commits, also in the tasks that the block
starts. Other tasks and threads have their own context, and so are not fenced.

A release ends the fence for those tasks too, unless the lease was lost: they may still be about to
write what they had prepared under it.
"""

import time
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Final, Literal

from statehouse_proto.v2 import state_pb2 as state

from statehouse._session.session import Session
from statehouse._wire import commits
from statehouse.config import ClientConfig
from statehouse.errors import LeaseLostError
from statehouse.models.leases import HeldLease

_RELEASE_POLL_S: Final = 0.005

blocks: Final[ContextVar[tuple["Block", ...]]] = ContextVar("lease_blocks", default=())
"""The blocks that the current code runs in, or was started by. Some may have ended."""


class Block:
    """One acquisition of a lease in a block.

    `client` identifies a client, its views, and the twin that an integration makes of it.
    """

    def __init__(self, client: ClientConfig, lease: HeldLease) -> None:
        self.client = client
        self.lease = lease
        self.phase: Literal["held", "releasing", "released", "lost"] = "held"
        self._token = lease.commit_ts

    def enter(self) -> None:
        """Fence the current context's writes to the lease's agent."""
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

    def condition(self) -> bytes:
        """Encode the fence. The node decides unless the loss is known: leases outlast outages."""
        if self.lease.commit_ts != self._token:
            raise LeaseLostError(
                f"{self.lease} was lost while its block ran; nothing was written: acquire it again,"
                " and read what changed"
            )
        return commits.expects_lease(self.lease)

    def _others(self) -> tuple["Block", ...]:
        return tuple(
            block
            for block in blocks.get()
            if block.lease is not self.lease and block.phase != "released"
        )


async def fences_of(session: Session, operations: Sequence[bytes]) -> list[Block]:
    """Return the blocks that fence a commit of these encoded operations."""
    own = [block for block in blocks.get() if block.client is session.config]
    if all(block.phase == "released" for block in own):
        return []
    written = state.CommitRequest.FromString(b"".join(operations)).operations
    agents = {(operation.namespace, operation.agent_id) for operation in written}
    own = [block for block in own if (block.lease.namespace, block.lease.agent_id) in agents]
    give_up_at_s = session.deadline_s()
    while any(block.phase == "releasing" for block in own) and time.monotonic() < give_up_at_s:
        await session.sleep(_RELEASE_POLL_S)
    return [block for block in own if block.phase != "released"]
