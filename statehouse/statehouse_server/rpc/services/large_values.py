"""Uploads large values, and reads them, one part per call."""

import asyncio

from statehouse_proto.v2 import state_pb2

from statehouse_server.core import limits, validation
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

_EMPTY_TRANSACTION = Transaction(b"", 0, "", ())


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
        part = UploadPart(request.upload_id, request.value, request.part, request.data)
        await self._submit(part, caller)
        return state_pb2.UploadPartResponse()

    async def abort_upload(
        self, request: state_pb2.AbortUploadRequest, caller: Caller = UNRESTRICTED
    ) -> state_pb2.AbortUploadResponse:
        await self._submit(CloseUpload(request.upload_id), caller)
        return state_pb2.AbortUploadResponse()

    async def _submit(self, command: UploadCommand, caller: Caller) -> Committed:
        # As for an empty commit: nobody adds a log entry without some write permission.
        caller.authorize(_EMPTY_TRANSACTION)
        return await self._reads.backend.commit(Submission(0, 0, b"", caller.user, upload=command))

    async def get_part(self, request: state_pb2.GetPartRequest) -> state_pb2.GetPartResponse:
        address = PartAddress(*[getattr(request, name) for name in PartAddress._fields])
        async with self._reads.view(request) as view:
            await self._reads.pacer.wait_for_capacity()
            for data in view.parts.find(address):
                if data is not None:
                    return state_pb2.GetPartResponse(data=data)
                await asyncio.sleep(0)
        return state_pb2.GetPartResponse()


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


def check_abort_upload(request: state_pb2.AbortUploadRequest) -> None:
    checked_upload_id(request.upload_id)
