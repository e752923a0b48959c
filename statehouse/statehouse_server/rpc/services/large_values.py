"""Uploads large values, and reads them, one part per call."""

import asyncio

from statehouse_proto.v2 import state_pb2

from statehouse_server.core import limits, validation
from statehouse_server.core.apply.erased_reads import older_than_an_erasure
from statehouse_server.core.errors import invalid_argument, too_large
from statehouse_server.core.keys import latest_key
from statehouse_server.core.large_values import UPLOAD_ID_BYTES, PartAddress
from statehouse_server.core.model import (
    BeginUpload,
    CloseUpload,
    Committed,
    Kind,
    Operation,
    Submission,
    Transaction,
    UploadCommand,
    UploadPart,
    UploadValue,
)
from statehouse_server.rpc.auth.authorization import UNRESTRICTED, Caller
from statehouse_server.rpc.services.reads import Reads
from statehouse_server.rpc.wire import commits

_EMPTY_TRANSACTION = Transaction(b"", 0, "", ())
_FURTHER_PARTS_MAX = 127
"""One call alone then never makes the queue of commits long enough to be shed."""


class LargeValues:
    """The handlers of StateService for large values."""

    def __init__(self, reads: Reads) -> None:
        self._reads = reads

    async def begin_upload(
        self, request: state_pb2.BeginUploadRequest, caller: Caller = UNRESTRICTED
    ) -> state_pb2.BeginUploadResponse:
        values = [
            UploadValue(latest_key(value.namespace, value.agent_id, value.key), value.manifest)
            for value in request.values
        ]
        accepted = await self._submit(BeginUpload(tuple(values)), caller)
        return state_pb2.BeginUploadResponse(upload_id=bytes.fromhex(accepted.results[0].key))

    async def upload_part(
        self, request: state_pb2.UploadPartRequest, caller: Caller = UNRESTRICTED
    ) -> state_pb2.UploadPartResponse:
        caller.authorize(_EMPTY_TRANSACTION)
        if self._is_doomed(request, caller):
            return state_pb2.UploadPartResponse(is_refused=True)
        parts = [(request.value, request.part, request.data)]
        parts += [(part.value, part.part, part.data) for part in request.further]
        commands = [UploadPart(request.upload_id, *part) for part in parts]
        await self._commit_together([_submission(command, caller) for command in commands])
        return state_pb2.UploadPartResponse(further_stored=len(request.further))

    def _is_doomed(self, request: state_pb2.UploadPartRequest, caller: Caller) -> bool:
        """Whether the parts may have erased values, which must stay out of the log."""
        backend, conditions = self._reads.backend, commits.conditions_from_wire(request)
        validation.check_conditions(conditions)
        # The answer would reveal an erasure. The commit will be denied for any other condition.
        readable = [
            condition
            for condition in older_than_an_erasure(conditions, backend.head())
            if caller.may_read(condition.namespace, condition.agent_id)
        ]
        if not readable:
            return False
        backend.require_leading()
        with backend.applied() as view:
            return view.is_doomed(readable)

    async def abort_upload(
        self, request: state_pb2.AbortUploadRequest, caller: Caller = UNRESTRICTED
    ) -> state_pb2.AbortUploadResponse:
        await self._submit(CloseUpload(request.upload_id), caller)
        return state_pb2.AbortUploadResponse()

    async def _submit(self, command: UploadCommand, caller: Caller) -> Committed:
        # As for an empty commit: nobody adds a log entry without some write permission.
        caller.authorize(_EMPTY_TRANSACTION)
        return await self._reads.backend.commit(_submission(command, caller))

    async def _commit_together(self, submissions: list[Submission]) -> None:
        """Propose them at once, so that they share a log entry. Raises the first failure."""
        outcomes: asyncio.Queue[Committed | Exception] = asyncio.Queue()
        self._reads.backend.submit([(each, outcomes.put_nowait) for each in submissions])
        for outcome in [await outcomes.get() for _ in submissions]:
            if isinstance(outcome, Exception):
                raise outcome

    async def get_part(self, request: state_pb2.GetPartRequest) -> state_pb2.GetPartResponse:
        address = PartAddress(*[getattr(request, name) for name in PartAddress._fields])
        async with self._reads.view(request) as view:
            await self._reads.pacer.wait_for_capacity()
            for data in view.parts.find(address):
                if data is not None:
                    return state_pb2.GetPartResponse(data=data)
                await asyncio.sleep(0)
        return state_pb2.GetPartResponse()


def _submission(command: UploadCommand, caller: Caller) -> Submission:
    return Submission(0, 0, b"", caller.user, upload=command)


def checked_upload_id(upload_id: bytes) -> bytes:
    """Reject what cannot be the id of an upload."""
    if len(upload_id) != UPLOAD_ID_BYTES:
        raise invalid_argument("upload_id is malformed; pass what BeginUpload returned")
    return upload_id


def check_begin_upload(request: state_pb2.BeginUploadRequest) -> None:
    """Reject invalid names and manifests, and more than one transaction can commit."""
    count, maximum = len(request.values), limits.TRANSACTION_OPERATIONS_MAX
    if not count:
        raise invalid_argument("values is empty; name at least one")
    if count > maximum:
        message = f"{count} values in one upload; at most {maximum} are allowed: split it"
        raise too_large("transaction_operations_max", count, message)
    if (size_bytes := request.ByteSize()) > limits.TRANSACTION_BYTES_MAX:
        message = f"the names and manifests have {size_bytes} bytes; split the transaction"
        raise too_large("transaction_bytes_max", size_bytes, message)
    validation.check_upload(
        [
            Operation(value.namespace, value.agent_id, value.key, Kind.LARGE, value.manifest)
            for value in request.values
        ]
    )


def check_upload_part(request: state_pb2.UploadPartRequest) -> None:
    checked_upload_id(request.upload_id)
    validation.check_value(Kind.BYTES, request.data, "data")
    if (count := len(request.further)) > _FURTHER_PARTS_MAX:
        message = f"further has {count} parts; send at most {_FURTHER_PARTS_MAX} in one call"
        raise invalid_argument(message)
    size_bytes = len(request.data) + sum(len(part.data) for part in request.further)
    if size_bytes > limits.PART_BYTES_MAX:
        message = f"the parts have {size_bytes} bytes; send them in several calls"
        raise too_large("part_bytes_max", size_bytes, message)


def check_abort_upload(request: state_pb2.AbortUploadRequest) -> None:
    checked_upload_id(request.upload_id)
