"""Collects the parts of large values until a commit adopts them, as in S3's multipart upload.

An upload belongs to one user and holds the large values of one transaction. Its id comes from the
log entry that opens it, so a delayed duplicate of any command can never reopen it, or change a
value that was committed. Uploads create no events.

No command reads more open values than it names or discards: a user may hold thousands, and every
commit waits while one is applied.
"""

from collections.abc import Iterator
from hashlib import sha256
from struct import Struct as Packed

from msgspec import structs

from statehouse_server.core import large_values, limits
from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.apply.preconditions import invalid
from statehouse_server.core.codec import CodecError
from statehouse_server.core.errors import Reason
from statehouse_server.core.keys import Table, latest_key, record_key, u64
from statehouse_server.core.large_values import (
    OPEN_BY_KEY,
    OPEN_TOTALS,
    UPLOAD_ID_BYTES,
    VALUE_ID_BYTES,
    OpenValue,
    decode_manifest,
    open_key,
    part_key,
)
from statehouse_server.core.model import (
    BeginUpload,
    CommitResult,
    Committed,
    Kind,
    Operation,
    OperationResult,
    Rejected,
    Transaction,
    UploadCommand,
    UploadPart,
)
from statehouse_server.core.view import Delete, Put, View

_TOTALS = Packed(">QQ")
_CLOSED = Rejected(
    Reason.UPLOAD_CLOSED.value,
    "the upload is closed, because it was idle for too long or one of its keys was erased; this "
    "attempt wrote nothing: upload the values again",
)


class Uploads:
    """The open uploads as of the last applied command."""

    def __init__(self, view: View, commits: Commits) -> None:
        self._view = view
        self._commits = commits
        self._rows: dict[bytes, bytes | None] = {}
        """The changed rows of `Table.UPLOADS`; None if deleted."""
        self._parts: dict[bytes, bytes | None] = {}
        """Likewise for `Table.PARTS`."""
        self.discarded_bytes = 0

    # -- Commands

    def apply(self, command: UploadCommand, user: str, log_index: int) -> CommitResult:
        """Applies a command of this user."""
        if isinstance(command, BeginUpload):
            return self._begin(command, user, log_index)
        if isinstance(command, UploadPart):
            return self._add_part(command, user)
        self.close(user, command.upload_id, if_idle=command.if_idle)
        return self._accepted()

    def _begin(self, command: BeginUpload, user: str, log_index: int) -> CommitResult:
        held_count, held_bytes = self._totals(open_key(user))
        values = [OpenValue(new.key, new.manifest, self._commits.time_us) for new in command.values]
        try:
            size_bytes = sum(decode_manifest(value.manifest).size_bytes for value in values)
        except CodecError as error:
            return invalid(str(error))
        if held_count + len(values) > limits.USER_UPLOAD_VALUES_MAX:
            return _too_many("user_upload_values_max", limits.USER_UPLOAD_VALUES_MAX)
        if held_bytes + size_bytes > limits.USER_UPLOAD_BYTES_MAX:
            return _too_many("user_upload_bytes_max", limits.USER_UPLOAD_BYTES_MAX)
        upload_id = (u64(log_index) + next(self._commits.salts))[:UPLOAD_ID_BYTES]
        for index, value in enumerate(values):
            row_key = open_key(user, _value_id(upload_id, index))
            self._rows[row_key] = large_values.encode_open_value(value)
            self._rows[OPEN_BY_KEY + value.key + row_key] = row_key
        self._add_to_totals(open_key(user), len(values), size_bytes)
        return self._accepted(OperationResult(0, key=upload_id.hex()))

    def _add_part(self, command: UploadPart, user: str) -> CommitResult:
        if not 0 <= command.value < limits.TRANSACTION_OPERATIONS_MAX:
            return invalid(f"the upload has no value {command.value}")
        value_id, index = _value_id(command.upload_id, command.value), command.part
        value = self._get(open_key(user, value_id))
        if value is None:
            return _CLOSED
        manifest = decode_manifest(value.manifest)
        if (
            not 0 <= index < len(manifest.digests)
            or len(command.data) != manifest.part_bytes(index)
            or sha256(command.data).digest() != manifest.digests[index]
        ):
            return invalid(f"part {index} of value {command.value} does not match its manifest")
        self._parts[part_key(value.key, value_id, index)] = command.data
        received = tuple(sorted({*value.received, index}))
        value = structs.replace(value, active_at_us=self._commits.time_us, received=received)
        self._rows[open_key(user, value_id)] = large_values.encode_open_value(value)
        return self._accepted()

    def _accepted(self, *results: OperationResult) -> Committed:
        return Committed(self._commits.commit_ts, self._commits.time_us, (), results)

    # -- Commits

    def check(self, transaction: Transaction, user: str, upload_id: bytes) -> Rejected | None:
        """Returns None if the upload holds every large value of the transaction, in full."""
        for _, operation, value_id in _large_operations(transaction, upload_id):
            value = self._get(open_key(user, value_id))
            if value is None:
                return _CLOSED
            key = latest_key(operation.namespace, operation.agent_id, operation.key)
            if (value.key, value.manifest) != (key, operation.value):
                return invalid(f"the upload has another value in place of key {operation.key!r}")
            if len(value.received) < len(decode_manifest(value.manifest).digests):
                return invalid(f"the upload lacks parts of the value of key {operation.key!r}")
        return None

    def adopt(
        self, transaction: Transaction, user: str, upload_id: bytes, result: Committed
    ) -> None:
        """Hands the parts over to the versions that a checked transaction has just written."""
        skipped = {outcome.index for outcome in result.results if outcome.skipped}
        for index, operation, value_id in _large_operations(transaction, upload_id):
            if index not in skipped:
                key = latest_key(operation.namespace, operation.agent_id, operation.key)
                record = record_key(key, result.commit_ts, result.versions[index])
                self._rows[record] = value_id
                self._remove(open_key(user, value_id), key, operation.value)

    # -- Closing

    def close(self, user: str, upload_id: bytes, *, if_idle: bool = False) -> None:
        """Discards the values of an upload that no commit has adopted."""
        rows = self._scan(open_key(user, upload_id)) if len(upload_id) == UPLOAD_ID_BYTES else []
        values = [(row_key, large_values.decode_open_value(row)) for row_key, row in rows]
        active_at_us = max((value.active_at_us for _, value in values), default=0)
        if not if_idle or large_values.is_idle(active_at_us, self._commits.time_us):
            for row_key, value in values:
                self._discard(row_key, value)

    def close_under(self, prefix: bytes) -> None:
        """Discards every user's open values whose keys have this prefix."""
        for _, row_key in self._scan(OPEN_BY_KEY + prefix):
            if (value := self._get(row_key)) is not None:
                self._discard(row_key, value)

    def _discard(self, row_key: bytes, value: OpenValue) -> None:
        self._remove(row_key, value.key, value.manifest)
        manifest = decode_manifest(value.manifest)
        for index in value.received:
            self._parts[part_key(value.key, row_key[-VALUE_ID_BYTES:], index)] = None
            self.discarded_bytes += manifest.part_bytes(index)

    def _remove(self, row_key: bytes, key: bytes, manifest: bytes) -> None:
        """Removes an open value, but not its parts."""
        self._rows[row_key] = self._rows[OPEN_BY_KEY + key + row_key] = None
        self._add_to_totals(row_key[:-VALUE_ID_BYTES], -1, -decode_manifest(manifest).size_bytes)

    # -- Rows

    def _totals(self, user_prefix: bytes) -> tuple[int, int]:
        """Returns the number and size of the open values whose row keys have a user's prefix."""
        row = self._row(OPEN_TOTALS + user_prefix)
        return (0, 0) if row is None else _TOTALS.unpack(row)

    def _add_to_totals(self, user_prefix: bytes, count: int, size_bytes: int) -> None:
        held_count, held_bytes = self._totals(user_prefix)
        row = _TOTALS.pack(held_count + count, held_bytes + size_bytes)
        self._rows[OPEN_TOTALS + user_prefix] = row if held_count + count else None

    def _get(self, row_key: bytes) -> OpenValue | None:
        row = self._row(row_key)
        return None if row is None else large_values.decode_open_value(row)

    def _row(self, key: bytes) -> bytes | None:
        return self._rows[key] if key in self._rows else self._view.get(Table.UPLOADS, key)

    def _scan(self, prefix: bytes) -> list[tuple[bytes, bytes]]:
        rows: dict[bytes, bytes | None] = {}
        start = prefix
        while (stored := self._view.first(Table.UPLOADS, start)) and stored[0].startswith(prefix):
            rows[stored[0]] = stored[1]
            start = stored[0] + b"\x00"
        rows |= {key: row for key, row in self._rows.items() if key.startswith(prefix)}
        return [(key, row) for key, row in rows.items() if row is not None]

    def add_rows(self, puts: list[Put], deletes: list[Delete]) -> None:
        """Adds the changed rows."""
        for table, rows in ((Table.UPLOADS, self._rows), (Table.PARTS, self._parts)):
            for key, row in rows.items():
                if row is None:
                    deletes.append((table, key))
                else:
                    puts.append((table, key, row))


def _value_id(upload_id: bytes, index: int) -> bytes:
    return upload_id + index.to_bytes(VALUE_ID_BYTES - UPLOAD_ID_BYTES, "big")


def _large_operations(
    transaction: Transaction, upload_id: bytes
) -> Iterator[tuple[int, Operation, bytes]]:
    """Yields the index, the operation and the value id of each write of a large value."""
    large = [entry for entry in enumerate(transaction.operations) if entry[1].kind == Kind.LARGE]
    for number, (index, operation) in enumerate(large):
        yield index, operation, _value_id(upload_id, number)


def _too_many(limit: str, maximum: int) -> Rejected:
    return Rejected(
        Reason.OVERLOADED.value,
        f"this user's open uploads would exceed {limit} = {maximum}; nothing was written: wait "
        "until some have been committed, or have been discarded as idle",
    )
