"""Idempotency keys that the application chooses. The node remembers them, per user.

See docs/design/state-machine.md#idempotency-keys.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from hashlib import sha256

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse._values.retry_key import RetryKey


class IdempotencyKey:
    """One transaction's idempotency key."""

    is_step = False
    """Whether it names what its commit does, so that any second use of it is a repeat."""
    agent_id = ""
    """The agent that a step is about."""

    def __init__(self, namespace: str, key: str) -> None:
        self._name = key
        self._message = state.IdempotencyKey(
            namespace=requests.checked_name(namespace, "namespace"),
            key=requests.checked_name(key, "idempotency_key"),
        )

    def field(self) -> bytes:
        """Encode the key as a field of a CommitRequest."""
        return state.CommitRequest(idempotency_key=self._message).SerializeToString()

    async def look_up(self, session: Session) -> state.GetIdempotencyKeyResponse:
        """Ask the leader whether the key was used."""
        request = state.GetIdempotencyKeyRequest(idempotency_key=self._message)
        response: state.GetIdempotencyKeyResponse = await session.unary(
            "GetIdempotencyKey", request
        )
        if response.commit_ts:
            note_use(self)
        return response

    async def unused_at(self, session: Session) -> int:
        """Return a commit_ts at which the key was unused.

        Raises:
            AlreadyCommittedError: It has been used.
        """
        response = await self.look_up(session)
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

    def __init__(
        self, namespace: str, request_key: str, action: str, agent_id: str, *names: object
    ) -> None:
        digest = sha256(json.dumps([request_key, action, agent_id, *names]).encode()).hexdigest()
        super().__init__(namespace, f"step/{digest}")
        self._name, self.agent_id = request_key, agent_id


Key = IdempotencyKey | RetryKey


@dataclass(slots=True)
class KeyedRequest:
    """One attempt at a request to the gateway, which may need several commits.

    A handler takes the key of a commit before it reads whether that commit is needed. So the
    gateway knows all keys with which another attempt could write; see `gateway/keys.py`.
    """

    key: str | None
    has_committed: bool = False
    taken: dict[bytes | str, Key] = field(default_factory=dict)
    used: set[bytes | str] = field(default_factory=set)
    """The keys with which this attempt or another is known to have committed."""

    def unused(self) -> list[Key]:
        """Return the keys that were taken, and are not known to be used, in that order."""
        return [key for name, key in self.taken.items() if name not in self.used]


_request: ContextVar[KeyedRequest | None] = ContextVar("keyed_request", default=None)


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


def note_use(key: Key | None) -> None:
    """Tell the current `keyed_request`, if any, that some attempt has committed with a key."""
    if key is not None and (request := _request.get()):
        request.used.add(_name_of(key))


def take(key: Key) -> None:
    """Tell the current `keyed_request`, if any, that it commits with a key if it has to write."""
    if request := _request.get():
        request.taken[_name_of(key)] = key


def step_key(namespace: str, action: str, agent_id: str, *names: object) -> StepKey | None:
    """Take the key of a step of the current `keyed_request`. Return None outside one."""
    request = _request.get()
    if not (request and request.key):
        return None
    key = StepKey(namespace, request.key, action, agent_id, *names)
    take(key)
    return key


def key_of(namespace: str, text: str) -> Key:
    """Return the key that a transaction has with this `idempotency_key`."""
    return text if isinstance(text, RetryKey) else IdempotencyKey(namespace, text)


def _name_of(key: Key) -> bytes | str:
    return key if isinstance(key, RetryKey) else key.field()


async def check_unused(session: Session, key: IdempotencyKey | None) -> None:
    """Raise AlreadyCommittedError if the key has been used."""
    if key is not None:
        await key.unused_at(session)
