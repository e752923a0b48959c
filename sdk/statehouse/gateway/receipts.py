"""Receipts: what a read returns so that a later write, through any gateway, can refer to it."""

from collections.abc import Iterable
from typing import Annotated, Self

import msgspec

from statehouse import AsyncTransaction, StateResult
from statehouse.gateway.call import Body, Count, Name


class Receipt(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The version of a key that a read returned. Pass it unchanged to a write.

    `served_at` is the commit that was read, and `rank` the position in a search's results, from 1.
    """

    namespace: Name
    agent_id: Name
    key: Name
    version: Count
    served_at: Count
    rank: Annotated[int, msgspec.Meta(ge=0, lt=2**32)] = 0

    @classmethod
    def of(cls, namespace: str, agent_id: str, record: StateResult, rank: int = 0) -> Self:
        return cls(namespace, agent_id, record.key, record.version, record.served_at, rank)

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


def observe(tx: AsyncTransaction, reads: Iterable[Receipt]) -> None:
    """Record reads as inputs of a transaction, without making them preconditions."""
    for read in reads:
        tx.observe(read.agent_id, read.record(), namespace=read.namespace, rank=read.rank)
