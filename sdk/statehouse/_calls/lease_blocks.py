"""Fences the commits that are made inside `with client.lease(...)`.

A context variable passes the block on to the client's commits, also in the tasks that the block
starts. Other tasks and threads have their own context, and so are not fenced.
"""

from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse._session.ids import OpIds
from statehouse.models.leases import HeldLease

blocks: Final[ContextVar[tuple["Block", ...]]] = ContextVar("lease_blocks", default=())
"""The blocks that the current code runs in, or was started by. Some may have ended."""


@dataclass(slots=True)
class Block:
    """One block. `client` is the `OpIds` of its session, which all views of one client share."""

    client: OpIds
    lease: HeldLease
    is_open: bool = True
    is_released: bool = False

    def enter(self) -> None:
        """Fence the current context's writes to the lease's agent."""
        blocks.set((*_open_blocks(), self))

    def leave(self) -> None:
        """End the fence, in every context that has inherited it."""
        self.is_open = False
        blocks.set(_open_blocks())


def leases_for(client: OpIds, operations: Sequence[bytes]) -> list[HeldLease]:
    """Return the leases that a client's commit of these encoded operations must require."""
    leases = [
        block.lease for block in _open_blocks() if block.client is client and not block.is_released
    ]
    if not leases:
        return []
    written = state.CommitRequest.FromString(b"".join(operations)).operations
    agents = {(operation.namespace, operation.agent_id) for operation in written}
    return [lease for lease in leases if (lease.namespace, lease.agent_id) in agents]


def _open_blocks() -> tuple[Block, ...]:
    return tuple(block for block in blocks.get() if block.is_open)
