"""Sends the values that do not fit into a commit ahead of it, in parts."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors, limits
from statehouse._client.session.session import Session
from statehouse._client.wire import commits
from statehouse._values import manifests

_WRITES: Final = (state.ACTION_WRITE, state.ACTION_CREATE)
_UPLOADED_BYTES_MIN: Final = 256
"""A manifest would save next to nothing on a shorter value."""
_PARTS_PER_CALL_MAX: Final = 128
_CONDITIONS_MAX: Final = 100
"""Each call repeats this many conditions of the commit. Integrations add their fences first."""


class LargeValue(NamedTuple):
    """A value to upload."""

    header: state.UploadValue
    data: bytes


class _Part(NamedTuple):
    """The index of a value in its upload and of a part in that value, and the part's data."""

    value: int
    part: int
    data: memoryview


def extract(fields: list[bytes]) -> tuple[list[bytes], list[LargeValue]]:
    """Replace values in the fields of a commit by manifests, and return both.

    It takes every value above PART_BYTES_MAX, and then the longest ones until the commit fits.

    Raises:
        TooLargeError: The transaction is too large even so.
    """
    fields, size_bytes = list(fields), sum(map(len, fields))
    large: dict[int, LargeValue] = {}
    for index in sorted(range(len(fields)), key=lambda index: -len(fields[index])):
        field, must_shrink = fields[index], size_bytes > limits.TRANSACTION_BYTES_MAX
        inline_bytes_max = _UPLOADED_BYTES_MIN if must_shrink else limits.PART_BYTES_MAX
        if len(field) <= inline_bytes_max or not field.startswith(commits.OPERATION):
            continue
        [operation] = state.CommitRequest.FromString(field).operations
        data = operation.value.json or operation.value.raw
        is_movable = len(data) > inline_bytes_max and operation.action in _WRITES
        if is_movable or len(data) > limits.PART_BYTES_MAX:
            large[index] = _replace_value(operation, data)
            fields[index] = commits.field(commits.OPERATION, operation.SerializeToString())
            size_bytes += len(fields[index]) - len(field)
    values = [large[index] for index in sorted(large)]
    _check_size("the transaction is", size_bytes, "transaction_bytes_max")
    upload_bytes = sum(len(value.data) for value in values)
    _check_size("the large values of the transaction are", upload_bytes, "upload_bytes_max")
    return fields, values


def _replace_value(operation: state.Operation, data: bytes) -> LargeValue:
    manifest = manifests.encode(data, operation.value.HasField("json"))
    operation.value.large.manifest = manifest
    header = state.UploadValue(
        namespace=operation.namespace,
        agent_id=operation.agent_id,
        key=operation.key,
        manifest=manifest,
    )
    return LargeValue(header, data)


def _check_size(subject: str, size_bytes: int, limit: str) -> None:
    maximum: int = getattr(limits, limit.upper())
    if size_bytes > maximum:
        problem = f"{subject} {size_bytes} bytes"
        raise errors.TooLargeError.for_limit(limit, maximum, size_bytes, problem, "split it")


def conditions_in(fields: list[bytes]) -> list[state.Precondition]:
    """Return the preconditions of a commit that an erasure can make fail for good."""
    encoded = b"".join(field for field in fields if field.startswith(commits.PRECONDITION))
    preconditions = state.CommitRequest.FromString(encoded).preconditions
    return [each for each in preconditions if each.HasField("unchanged_since")][:_CONDITIONS_MAX]


async def upload(
    session: Session, values: list[LargeValue], conditions: Sequence[state.Precondition] = ()
) -> bytes:
    """Upload the values, and return the id for their commit. Each call has its own timeout.

    The upload stops early once an erasure has doomed one of the commit's `conditions`, since the
    values may be the erased ones. The commit then reports the conflict, or that it is a repeat.

    Raises:
        NotFoundError: The cluster closed the upload meanwhile.
    """
    request = state.BeginUploadRequest(values=[value.header for value in values])
    upload_id: bytes = (await session.unary("BeginUpload", request)).upload_id
    parts = [
        _Part(number, index, data)
        for number, value in enumerate(values)
        for index, data in enumerate(manifests.split(value.data))
    ]
    try:
        while parts:
            part_request = _next_request(upload_id, parts)
            part_request.conditions.extend(conditions)
            response = await session.unary("UploadPart", part_request)
            if response.is_refused:
                break
            del parts[: 1 + response.further_stored]
    except errors.StatehouseError as error:
        await abort(session, upload_id, error)
        raise
    except (asyncio.CancelledError, KeyboardInterrupt):
        # Nobody else knows the id, and an open upload takes up space until it counts as idle.
        session.clean_up(abort, upload_id, None)
        raise
    return upload_id


def _next_request(upload_id: bytes, parts: list[_Part]) -> state.UploadPartRequest:
    """Return a request with as many of the first parts as fit into one call."""
    first, *further = parts[:_PARTS_PER_CALL_MAX]
    request = state.UploadPartRequest(
        upload_id=upload_id, value=first.value, part=first.part, data=bytes(first.data)
    )
    size_bytes = len(first.data)
    for value, part, data in further:
        size_bytes += len(data)
        if size_bytes > limits.PART_BYTES_MAX:
            break
        request.further.add(value=value, part=part, data=bytes(data))
    return request


async def abort(session: Session, upload_id: bytes, cause: BaseException | None) -> None:
    """Discard an upload after a failure, unless that would mean waiting for another timeout.

    The cluster discards idle uploads by itself.
    """
    if not isinstance(cause, errors.UnavailableError | errors.OutcomeUnknownError):
        with suppress(errors.StatehouseError):
            await session.unary("AbortUpload", state.AbortUploadRequest(upload_id=upload_id))
