"""Changes what belongs to a value, but never the value: its attachment and its expiry time."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls import reads
from statehouse._client.calls.transactions.sending import committed
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._client.wire import commits, requests
from statehouse._values import codec
from statehouse.errors import ConflictError
from statehouse.limits import TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX
from statehouse.models.leases import HeldLease
from statehouse.models.state import StateResult

_BATCH_RECORDS: Final = 64
_BATCH_BYTES_MAX: Final = TRANSACTION_BYTES_MAX // 2
"""A larger value gets a commit of its own."""
_TOUCHES_MAX: Final = TRANSACTION_OPERATIONS_MAX // 2
"""This many fit into a transaction even with the longest names."""


async def touch(
    session: Session,
    namespace: str,
    agent_id: str,
    keys: Sequence[str],
    claims: tuple[HeldLease, ...],
) -> list[str]:
    """Restart the TTLs of keys, and return those that have one."""
    addresses = [commits.key_address(namespace, agent_id, key) for key in keys]
    versions: list[int] = []
    for start in range(0, len(keys), _TOUCHES_MAX):
        tx = BaseTransaction(namespace, None, None, claims)
        tx._operations += [
            commits.operation(address, None, action=state.ACTION_TOUCH)
            for address in addresses[start : start + _TOUCHES_MAX]
        ]
        await committed(session, tx, "the touch", "repeating it is safe")
        versions += tx.versions
    return [key for key, version in zip(keys, versions, strict=True) if version]


@dataclass(frozen=True)
class Attacher:
    """Replaces attachments in one agent. See `AsyncTooling.attach`."""

    namespace: str
    agent_id: str
    metadata: bytes | None
    claims: tuple[HeldLease, ...] = ()

    async def attach(
        self, session: Session, attachments: Iterable[tuple[StateResult, bytes]]
    ) -> list[str]:
        """Return the keys that got their attachment."""
        pairs = [(record, codec.checked_attachment(data)) for record, data in attachments]
        written: list[str] = []
        for start in range(0, len(pairs), _BATCH_RECORDS):
            written += await self._attach_batch(session, pairs[start : start + _BATCH_RECORDS])
        return written

    async def _attach_batch(
        self, session: Session, pairs: list[tuple[StateResult, bytes]]
    ) -> list[str]:
        # The node compares the stored bytes, which encoding a decoded value may not reproduce.
        request = requests.build(
            state.GetManyRequest,
            namespace=self.namespace,
            agent_id=self.agent_id,
            keys=[record.key for record, _ in pairs],
            verified=True,
        )
        current, served_at = await reads.stored_records(session, request)
        pending = {
            record.key: reads.encoded_value(stored)._replace(attachment=attachment)
            for (record, attachment), stored in zip(pairs, current, strict=True)
            if stored.exists and stored.commit_ts == record.commit_ts
        }
        written: list[str] = []
        while pending:
            tx = BaseTransaction(self.namespace, None, self.metadata, self.claims)
            buffered = self._buffer(tx, pending, served_at)
            try:
                await committed(session, tx, "a batch of attachments", "read the keys again")
                written += buffered
            except ConflictError as error:
                conflicts = {conflict.key for conflict in error.conflicts}
                if conflicts.isdisjoint(buffered):
                    raise
                pending |= {key: value for key, value in buffered.items() if key not in conflicts}
        return written

    def _buffer(
        self, tx: BaseTransaction, pending: dict[str, codec.Encoded], served_at: int
    ) -> dict[str, codec.Encoded]:
        """Move as many writes as fit from `pending` into a transaction, and return them."""
        buffered: dict[str, codec.Encoded] = {}
        size_bytes = 0
        for key, value in list(pending.items()):
            size_bytes += value.size_bytes
            if buffered and size_bytes > _BATCH_BYTES_MAX:
                break
            buffered[key] = pending.pop(key)
            tx.require(self.agent_id, key, unchanged_since=served_at)
            address = commits.key_address(self.namespace, self.agent_id, key)
            tx._buffer_action(address, value, None, state.ACTION_ATTACH, None)
        return buffered
