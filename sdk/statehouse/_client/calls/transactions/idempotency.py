"""Idempotency keys that the application chooses. The node remembers them, per user.

See docs/design/state-machine.md#idempotency-keys.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from hashlib import sha256

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._client.session.session import Session
from statehouse._client.wire import requests


@dataclass(slots=True)
class KeyedRequest:
    """A request to the gateway that may need several commits."""

    key: str | None
    has_committed: bool = False


_request: ContextVar[KeyedRequest | None] = ContextVar("keyed_request", default=None)


class IdempotencyKey:
    """One transaction's idempotency key."""

    is_step = False
    """Whether it names what its commit does, so that any second use of it is a repeat."""

    def __init__(self, namespace: str, key: str) -> None:
        self._name = key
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
            f"idempotency key {self._name!r} already committed at commit {commit_ts};"
            " this call wrote nothing: treat the request as done",
            commit_ts,
        )


class StepKey(IdempotencyKey):
    """The key of one step of a request, derived from the request's key and the step's names."""

    is_step = True

    def __init__(self, namespace: str, request_key: str, names: tuple[object, ...]) -> None:
        digest = sha256(json.dumps([request_key, *names]).encode()).hexdigest()
        super().__init__(namespace, f"step/{digest}")
        self._name = request_key


@contextmanager
def keyed_request(key: str | None) -> Iterator[KeyedRequest]:
    """Within the block, commit each fork, merge, removal and erasure at most once for this key.

    Their operations depend on the state that they find, and a request may need several of them.
    """
    request = KeyedRequest(None if key is None else requests.checked_name(key, "idempotency_key"))
    token = _request.set(request)
    try:
        yield request
    finally:
        request.key = None  # Tasks that it started have a copy of the context.
        _request.reset(token)


def note_commit() -> None:
    """Tell the current `keyed_request`, if any, that something was written."""
    if request := _request.get():
        request.has_committed = True


def step_key(namespace: str, *names: object) -> StepKey | None:
    """Return the key of a step of the current `keyed_request`, or None outside one."""
    request = _request.get()
    return StepKey(namespace, request.key, names) if request and request.key else None


async def check_unused(session: Session, key: IdempotencyKey | None) -> None:
    """Raise AlreadyCommittedError if the key has been used."""
    if key is not None:
        await key.unused_at(session)
