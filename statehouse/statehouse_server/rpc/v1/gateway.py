"""Implements the public protocol statehouse.v1 on top of the v2 services, on any node.

Open transactions stay in this node's memory (staging.py). Commits and reads go to the leader
(leader_route.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from google.protobuf.message import Message
from google.protobuf.struct_pb2 import Struct
from statehouse_proto.v1 import statehouse_pb2 as v1
from statehouse_proto.v2 import common_pb2, state_pb2

from statehouse_server.core import validation
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Kind, Operation
from statehouse_server.rpc.auth.authorization import UNRESTRICTED, Caller
from statehouse_server.rpc.backend import Backend
from statehouse_server.rpc.v1 import values
from statehouse_server.rpc.v1.leader_route import LeaderRoute, check_size, with_retries
from statehouse_server.rpc.v1.staging import Identity, Staged, Staging

DEFAULT_NAMESPACE = "default"
DEFAULT_TIMEOUT_MS = 30_000

SWEEP_INTERVAL_S = 1.0
"""How often to call `sweep`."""

_THREAD_BYTES_MIN = 16 * 1024
"""Values above this size are converted in a thread: a megabyte takes a tenth of a second."""

_CONVERTING_BYTES_MAX = 8 * 1024 * 1024
"""The limit on bytes being converted or queued. A converted value can be sixty times larger."""

_Message = TypeVar("_Message", bound="Message")
_Value = TypeVar("_Value")
_Result = TypeVar("_Result")


class V1Gateway:
    """The v1 service; `random_id` returns 16 random bytes."""

    def __init__(
        self,
        backend: Backend,
        route: LeaderRoute,
        version: tuple[str, str],
        *,
        monotonic_s: Callable[[], float],
        random_id: Callable[[], bytes],
    ) -> None:
        self._backend = backend
        self._route = route
        self._version = version
        self._monotonic_s = monotonic_s
        self._random_id = random_id
        self._identities: dict[str, Identity] = {}
        """By user, because a client id belongs to one user."""
        self._staging = Staging(_release)
        self._converter = ThreadPoolExecutor(1, "v1")
        self._converting_bytes = 0

    def sweep(self) -> None:
        """Drop expired transactions."""
        self._staging.sweep(self._monotonic_s())

    async def health(self, request: v1.HealthRequest) -> v1.HealthResponse:
        if cause := self._backend.why_not_ready():
            name = self._backend.status().name
            raise RequestError(Reason.NOT_READY, f"node {name} is not ready: {cause}; try again")
        return v1.HealthResponse(status="ok")

    async def version(self, request: v1.VersionRequest) -> v1.VersionResponse:
        version, git_sha = self._version
        return v1.VersionResponse(version=version, git_sha=git_sha)

    async def begin(
        self, request: v1.BeginTransactionRequest, connection: str, caller: Caller = UNRESTRICTED
    ) -> v1.BeginTransactionResponse:
        timeout_ms = request.timeout_ms if request.HasField("timeout_ms") else DEFAULT_TIMEOUT_MS
        txn_id = self._staging.begin(timeout_ms, self._monotonic_s(), connection, caller)
        return v1.BeginTransactionResponse(txn_id=txn_id)

    async def write(
        self, request: v1.WriteRequest, caller: Caller = UNRESTRICTED
    ) -> v1.WriteResponse:
        self._staging.find(request.txn_id, self._monotonic_s())
        is_small = request.value.ByteSize() < _THREAD_BYTES_MIN
        value = (
            values.json_of(request.value)
            if is_small
            else await asyncio.to_thread(values.json_of, request.value)
        )
        self._stage(request, Kind.JSON, value, caller)
        return v1.WriteResponse()

    async def delete(
        self, request: v1.DeleteRequest, caller: Caller = UNRESTRICTED
    ) -> v1.DeleteResponse:
        self._staging.find(request.txn_id, self._monotonic_s())
        self._stage(request, Kind.TOMBSTONE, b"", caller)
        return v1.DeleteResponse()

    def _stage(
        self, request: v1.WriteRequest | v1.DeleteRequest, kind: Kind, value: bytes, caller: Caller
    ) -> None:
        operation = Operation(
            request.namespace or DEFAULT_NAMESPACE,
            request.agent_id,
            request.key,
            kind.value,
            value,
        )
        validation.check_operation(operation)
        self._staging.stage(request.txn_id, operation, self._monotonic_s(), caller)

    async def commit(
        self, request: v1.CommitRequest, caller: Caller = UNRESTRICTED
    ) -> v1.CommitResponse:
        txn_id = request.txn_id
        if caller.user not in self._identities and self._staging.commit_ts_of(txn_id) is None:
            self._staging.find(txn_id, self._monotonic_s())
            await self._new_identity(caller)
        if (commit_ts := self._staging.commit_ts_of(txn_id)) is None:
            # A repeat waits, so that it never uses an op id that was released or replaced.
            async with self._staging.find(txn_id, self._monotonic_s()).commit_lock:
                commit_ts = await self._commit_once(txn_id, caller)
        return v1.CommitResponse(commit_ts=commit_ts)

    async def _commit_once(self, txn_id: str, caller: Caller) -> int:
        if (commit_ts := self._staging.commit_ts_of(txn_id)) is not None:
            return commit_ts
        staged = self._staging.find(txn_id, self._monotonic_s())
        staged.op_id = staged.op_id or self._identities[caller.user].take()
        response = await self._commit(staged, caller)
        self._staging.committed(staged, response.commit_ts)
        _release(staged)
        return response.commit_ts

    async def _commit(self, staged: Staged, caller: Caller) -> state_pb2.CommitResponse:
        was_outcome_unknown = staged.outcome_unknown
        try:
            return await self._attempt(staged, caller)
        except RequestError as failure:
            if failure.reason is not Reason.OP_ID_EXPIRED:
                raise
            if was_outcome_unknown:
                raise RequestError(
                    Reason.OUTCOME_UNKNOWN,
                    "an earlier attempt had no outcome and its result has expired; it may or may "
                    "not be committed: read the keys it writes",
                ) from None
        # The cluster has dropped this node's session; nothing was committed under this op id.
        _release(staged)
        staged.op_id = (await self._new_identity(caller)).take()
        return await self._attempt(staged, caller)

    async def _attempt(self, staged: Staged, caller: Caller) -> state_pb2.CommitResponse:
        was_outcome_unknown, staged.outcome_unknown = staged.outcome_unknown, True
        try:
            return await self._route.commit(_commit_request(staged), caller)
        except RequestError as failure:
            if failure.reason is not Reason.OUTCOME_UNKNOWN:
                staged.outcome_unknown = was_outcome_unknown
            raise

    async def _new_identity(self, caller: Caller) -> Identity:
        born_at = await self._route.last_commit_ts()
        identity = self._identities[caller.user] = Identity(self._random_id(), born_at)
        return identity

    async def abort(self, request: v1.AbortRequest) -> v1.AbortResponse:
        self._staging.abort(request.txn_id)
        return v1.AbortResponse()

    async def get_state(
        self, request: v1.GetStateRequest, caller: Caller = UNRESTRICTED
    ) -> v1.GetStateResponse:
        return v1.GetStateResponse(**await self._get(request, 0, caller))

    async def get_state_at_version(
        self, request: v1.GetStateAtVersionRequest, caller: Caller = UNRESTRICTED
    ) -> v1.GetStateAtVersionResponse:
        if request.version == 0:  # no such version, but 0 means "latest" to the v2 service
            return v1.GetStateAtVersionResponse()
        return v1.GetStateAtVersionResponse(**await self._get(request, request.version, caller))

    async def _get(
        self,
        request: v1.GetStateRequest | v1.GetStateAtVersionRequest,
        version: int,
        caller: Caller,
    ) -> dict[str, Any]:
        v2_request = state_pb2.GetRequest(
            namespace=request.namespace or DEFAULT_NAMESPACE,
            agent_id=request.agent_id,
            key=request.key,
            version=version,
        )

        async def read() -> dict[str, Any]:
            record = (await self._route.get(v2_request, caller)).record
            value = None
            if record.exists:
                value = await self._converted(_struct_of, record, record.ByteSize())
            return {
                "value": value,
                "version": record.version,
                "commit_ts": record.commit_ts,
                "exists": record.exists,
            }

        return await with_retries(read)

    async def list_keys(
        self, request: v1.ListKeysRequest, caller: Caller = UNRESTRICTED
    ) -> v1.ListKeysResponse:
        keys = await self._route.keys(
            state_pb2.ListKeysRequest(
                namespace=request.namespace or DEFAULT_NAMESPACE, agent_id=request.agent_id
            ),
            caller,
        )
        return _size_checked(v1.ListKeysResponse(keys=keys))

    async def scan_prefix(
        self, request: v1.ScanPrefixRequest, caller: Caller = UNRESTRICTED
    ) -> v1.ScanPrefixResponse:
        v2_request = state_pb2.ScanRequest(
            namespace=request.namespace or DEFAULT_NAMESPACE,
            agent_id=request.agent_id,
            prefix=request.prefix,
        )

        async def read() -> list[v1.StateEntry]:
            records = await self._route.records(v2_request, caller)
            size_bytes = sum([record.ByteSize() for record in records])
            return await self._converted(_entries, records, size_bytes)

        return _size_checked(v1.ScanPrefixResponse(entries=await with_retries(read)))

    async def replay(
        self, request: v1.ReplayRequest, caller: Caller = UNRESTRICTED
    ) -> AsyncGenerator[v1.ReplayEvent, None]:
        namespace = request.namespace or DEFAULT_NAMESPACE
        v2_request = state_pb2.ReplayRequest(namespace=namespace, agent_id=request.agent_id)
        if request.HasField("start_ts"):
            v2_request.start.commit_ts = request.start_ts
        if request.HasField("end_ts"):
            v2_request.end.commit_ts = request.end_ts

        async def convert(event: state_pb2.Event) -> v1.ReplayEvent:
            return await self._converted(_event, event, event.ByteSize())

        async for message in self._route.events(v2_request, convert, caller):
            if message.operations:
                yield _size_checked(message)

    async def _converted(
        self, convert: Callable[[_Value], _Result], value: _Value, size_bytes: int
    ) -> _Result:
        """Convert a value, in a thread if it is large.

        Raises OVERLOADED while the queue is full. The caller should drop the value and retry.
        """
        if size_bytes < _THREAD_BYTES_MIN:
            return convert(value)
        if self._converting_bytes and self._converting_bytes + size_bytes > _CONVERTING_BYTES_MAX:
            raise RequestError(
                Reason.OVERLOADED,
                "too many large values are being read through v1; try again, or use statehouse.v2",
            )
        self._converting_bytes += size_bytes
        try:
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._converter, convert, value)
        finally:
            self._converting_bytes -= size_bytes


def check_replay(request: v1.ReplayRequest) -> None:
    """Require an agent. Without one, the v2 call would replay the whole namespace."""
    validation.check_scope(request.namespace or DEFAULT_NAMESPACE, request.agent_id, "")


def _entries(records: list[state_pb2.Record]) -> list[v1.StateEntry]:
    return _collect_size_checked(
        v1.StateEntry(
            key=record.key,
            value=_struct_of(record),
            version=record.version,
            commit_ts=record.commit_ts,
        )
        for record in records
    )


def _struct_of(record: state_pb2.Record) -> Struct:
    return _struct(record.value, record.key)


def _release(staged: Staged) -> None:
    if staged.op_id is not None:
        staged.op_id.release()


def _commit_request(staged: Staged) -> state_pb2.CommitRequest:
    if staged.op_id is None:
        raise ValueError("a transaction is sent without an op id")
    identity = staged.op_id.identity
    return state_pb2.CommitRequest(
        op_id=state_pb2.OpId(
            client_id=identity.client_id,
            sequence=staged.op_id.sequence,
            acknowledged_through=identity.acknowledged_through(),
            born_at=identity.born_at,
        ),
        operations=[_operation(operation) for operation in staged.operations],
        txn_id=staged.txn_id,
    )


def _operation(operation: Operation) -> state_pb2.Operation:
    is_write = operation.kind == Kind.JSON
    return state_pb2.Operation(
        namespace=operation.namespace,
        agent_id=operation.agent_id,
        key=operation.key,
        value=common_pb2.Value(json=operation.value) if is_write else None,
    )


def _struct(value: common_pb2.Value, key: str) -> Struct:
    if value.HasField("large"):
        return values.struct_of(Kind.LARGE, value.large.manifest, key)
    if value.WhichOneof("kind") == "raw":
        return values.struct_of(Kind.BYTES, value.raw, key)
    return values.struct_of(Kind.JSON, value.json, key)


def _event(event: state_pb2.Event) -> v1.ReplayEvent:
    """Convert an event, omitting system records, which v1 does not have."""
    return v1.ReplayEvent(
        txn_id=event.txn_id,
        commit_ts=event.commit_ts,
        operations=_collect_size_checked(
            v1.Operation(
                key=operation.key,
                value=_struct(operation.value, operation.key)
                if operation.HasField("value")
                else None,
                version=operation.version,
            )
            for operation in event.operations
            if not operation.HasField("system_change")
        ),
    )


def _collect_size_checked(messages: Iterable[_Message]) -> list[_Message]:
    """Collect the parts of a response, failing as soon as they exceed the message size limit."""
    parts, size_bytes = [], 0
    for message in messages:
        size_bytes += message.ByteSize()
        check_size(size_bytes)
        parts.append(message)
    return parts


def _size_checked(message: _Message) -> _Message:
    """Return the response, or raise if it exceeds the message size limit."""
    check_size(message.ByteSize())
    return message
