"""Idempotency keys that the application chooses. The node remembers them, per user.

See docs/design/state-machine.md#idempotency-keys.
"""

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._session.session import Session
from statehouse._wire import requests


class IdempotencyKey:
    """One transaction's idempotency key."""

    def __init__(self, namespace: str, key: str) -> None:
        self._message = state.IdempotencyKey(
            namespace=requests.checked_name(namespace, "namespace"),
            key=requests.checked_name(key, "idempotency_key"),
        )

    def field(self) -> bytes:
        """Encode the key as a field of a CommitRequest."""
        return state.CommitRequest(idempotency_key=self._message).SerializeToString()

    async def unused_at(self, session: Session) -> int:
        """Return a commit_ts at which the key was unused.

        Raises:
            AlreadyCommittedError: It has been used.
        """
        request = state.GetIdempotencyKeyRequest(idempotency_key=self._message)
        response: state.GetIdempotencyKeyResponse = await session.unary(
            "GetIdempotencyKey", request
        )
        if response.commit_ts:
            raise self.committed_error(response.commit_ts)
        return response.served_at

    def committed_error(self, commit_ts: int) -> errors.AlreadyCommittedError:
        return errors.AlreadyCommittedError(
            f"idempotency key {self._message.key!r} already committed at commit_ts {commit_ts};"
            " this call wrote nothing: treat the request as done",
            commit_ts,
        )
