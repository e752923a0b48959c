"""Receipts: what a read returns so that a later write, through any gateway, can refer to it."""

from collections.abc import Iterable
from typing import Annotated, Protocol, Self

import msgspec

from statehouse import AsyncStatehouse, AsyncTransaction, StateResult
from statehouse._toolkit.cluster import location_of
from statehouse.gateway.call import Body, Count, Name
from statehouse.gateway.errors import GatewayError
from statehouse.integrations._base.fence import Fence, Position


class Receipt(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The version of a key that a read returned. Pass it unchanged to a write.

    `served_at` is the commit that was read, and `rank` the position in a search's results, from 1.
    A write rejects the receipt if `cluster_id` is another cluster's, as after a restore.
    """

    namespace: Name
    agent_id: Name
    key: Name
    version: Count
    served_at: Count
    rank: Annotated[int, msgspec.Meta(ge=0, lt=2**32)] = 0
    cluster_id: str = ""

    @classmethod
    def of(cls, client: AsyncStatehouse, agent_id: str, record: StateResult, rank: int = 0) -> Self:
        cluster_id, namespace = location_of(client)
        key, version = record.key, record.version
        return cls(namespace, agent_id, key, version, record.served_at, rank, cluster_id)

    def record(self) -> StateResult:
        """Return the record without its value, as `Transaction.observe` takes it."""
        return StateResult(None, self.version, 0, False, self.key, served_at=self.served_at)


class RangeReceipt(Body):
    """The keys that one page of a scan covered: those after `after`, up to and including `last`.

    An empty bound is the end of the prefix. `served_at` is the commit that was read.
    """

    namespace: Name
    agent_id: Name
    prefix: str
    after: str
    last: str
    reverse: bool
    served_at: Count
    cluster_id: str = ""


class ThreadPosition(Body):
    """Where a run is in its thread. Pass the latest one unchanged to each write of that run.

    A write to the thread fails with the reason `ThreadDeleted` if that was deleted, erased or
    expired after the commit `since`. A write to the store fails only if the thread was erased.
    """

    since: Count
    parent: str = ""

    @classmethod
    def of(cls, position: Position | None) -> Self | None:
        return None if position is None else cls(position.since, position.parent)

    def fence(self, namespace: str, agent_id: str) -> Fence:
        return Fence(namespace, agent_id, Position(self.since, self.parent))


class _Issued(Protocol):
    @property
    def cluster_id(self) -> str: ...


async def require_current(client: AsyncStatehouse, *receipts: _Issued) -> None:
    """Reject receipts of another cluster, whose versions and commits mean other data here."""
    issuers = {receipt.cluster_id for receipt in receipts} - {"", location_of(client).cluster_id}
    if not issuers:
        return
    await client.head()  # The client may be new, or itself from before a restore.
    if issuers != {location_of(client).cluster_id}:
        raise GatewayError(
            409,
            "HistoryReplaced",
            "this write is based on reads from another cluster, or from before a restore."
            " Nothing was written; read again, or start the run again",
        )


def observe(tx: AsyncTransaction, reads: Iterable[Receipt]) -> None:
    """Record reads as inputs of a transaction, without making them preconditions."""
    for read in reads:
        tx.observe(read.agent_id, read.record(), namespace=read.namespace, rank=read.rank)
