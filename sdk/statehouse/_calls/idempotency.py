"""Idempotency keys that the application chooses.

See docs/design/client.md#typed-values-idempotency-keys-and-queue-delays.

A keyed transaction also writes a record of its key, on the condition that there is none. The state
machine therefore admits one commit per key, and the record and the writes are never separated.
"""

import hmac
from collections.abc import Sequence
from contextlib import aclosing
from hashlib import sha256
from typing import Final

from statehouse_proto.v2 import state_pb2 as state
from statehouse_proto.v2.history_pb2 import LineageRequest

from statehouse import errors
from statehouse._calls import reads, replay
from statehouse._session.session import Session
from statehouse._values import codec, embedding
from statehouse._wire import commits, requests
from statehouse.models.events import Operation
from statehouse.models.history import Lineage
from statehouse.models.state import StateResult, us_of_datetime

AGENT_ID: Final = ".idempotency-keys"
"""A separate agent, so that no fork, rollback, merge or claim of another affects the records."""


class IdempotencyKey:
    """One transaction's idempotency key."""

    def __init__(self, namespace: str, key: str) -> None:
        self._key = requests.checked_name(key, "idempotency_key")
        # Key names cannot be erased, so the idempotency key is stored only as a hash.
        self._name = sha256(key.encode()).hexdigest()
        self._address = commits.key_address(namespace, AGENT_ID, self._name)

    def fields(self, operations: Sequence[bytes]) -> list[bytes]:
        """Encode the conditional write of the record, to follow the other operations."""
        fingerprint = codec.encode(self._fingerprint(operations))
        return [
            commits.operation(self._address, fingerprint),
            commits.expects_absent(self._address),
        ]

    async def read(self, session: Session) -> StateResult:
        """Read the record. Its commit_ts is that of the original transaction."""
        return await reads.get_by_address(session, self._address, self._name, None)

    def matches(self, record: StateResult, operations: Sequence[bytes]) -> bool:
        """Return whether the original transaction had the same operations."""
        return bool(record.value == self._fingerprint(operations))

    def used_error(self, record: StateResult, problem: str) -> errors.IdempotencyKeyError:
        return errors.IdempotencyKeyError(
            f"idempotency key {self._key!r} already committed at commit_ts {record.commit_ts},"
            f" {problem}; this call wrote nothing",
            record.commit_ts,
        )

    async def original_response(
        self, session: Session, record: StateResult, operations: Sequence[bytes]
    ) -> state.CommitResponse:
        """Rebuild the response to the original transaction from its event.

        Raises:
            IdempotencyKeyError: It had results, and they can no longer be read.
        """
        writes = state.CommitRequest.FromString(b"".join(operations)).operations
        response = state.CommitResponse(commit_ts=record.commit_ts)
        if record.committed_at is not None:
            response.committed_at_us = us_of_datetime(record.committed_at)
        written_by_agent = {
            agent: await _operations_at(session, *agent, record.commit_ts)
            for agent in {(operation.namespace, operation.agent_id) for operation in writes}
        }
        for index, operation in enumerate(writes):
            unmatched = written_by_agent[operation.namespace, operation.agent_id]
            if operation.action and unmatched is None:
                raise self.used_error(record, "but its results can no longer be read")
            is_skipped = operation.action == state.ACTION_CREATE and not (
                unmatched and (unmatched[0].action, unmatched[0].key) == ("create", operation.key)
            )
            original = unmatched.pop(0) if unmatched and not is_skipped else None
            response.versions.append(original.version if original else 0)
            if is_skipped:
                response.results.add(operation=index, skipped=True)
            elif original and operation.action == state.ACTION_APPEND:
                response.results.add(operation=index, key=original.key)
            elif original and operation.action == state.ACTION_ADD and not original.erased:
                response.results.add(operation=index, sum=original.value)
        return response

    def _fingerprint(self, operations: Sequence[bytes]) -> str:
        # A keyed hash: testing a guess of an erased value requires the idempotency key.
        writes = b"".join(map(_without_vectors, operations))
        return hmac.digest(self._key.encode(), writes, "sha256").hex()


def _without_vectors(operation: bytes) -> bytes:
    """Strip an encoded write of its vectors, which a model may not reproduce exactly in a retry."""
    if embedding.MARKER not in operation:
        return operation
    request = state.CommitRequest.FromString(operation)
    value = request.operations[0].value
    text, vectors = embedding.detach(value.json)
    if vectors is None:
        return operation
    value.json = text
    return request.SerializeToString(deterministic=True)


async def _operations_at(
    session: Session, namespace: str, agent_id: str, commit_ts: int
) -> list[Operation] | None:
    """Return what a commit wrote to an agent, or None if that is not completely readable."""
    # The preview is long enough for any 64-bit sum.
    request = requests.replay(namespace, agent_id, commit_ts, commit_ts, preview_bytes=32)
    operations: list[Operation] = []
    lineage_request = requests.build(LineageRequest, namespace=namespace, agent_id=agent_id)
    try:
        lineage = await reads.model(session, lineage_request, Lineage)
        if lineage.ancestry and lineage.removed_at > commit_ts:
            return None  # The name now belongs to a fork, whose history is its parent's.
        async with aclosing(replay.events(session, request)) as batches:
            async for batch in batches:
                operations += [operation for event in batch for operation in event.operations]
    except (errors.TrimmedError, errors.PermissionDeniedError):
        return None
    return None if any(operation.trimmed for operation in operations) else operations
