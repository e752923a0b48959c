"""Sends a commit until its outcome is known."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from statehouse_proto.v2 import state_pb2 as state
from statehouse_proto.varints import varint

from statehouse._client.calls.cluster import status_of_only_cluster
from statehouse._client.calls.transactions import uploads
from statehouse._client.session.ids import Op
from statehouse._client.session.retry import RetryState
from statehouse._client.session.session import Session
from statehouse._client.transport.failure import FailedAttempt
from statehouse._client.wire.commits import OP_ID, field
from statehouse.errors import (
    ConflictError,
    NotFoundError,
    OutcomeUnknownError,
    StatehouseError,
    TooLargeError,
    TransactionAbortedError,
    UnavailableError,
)
from statehouse.limits import PART_BYTES_MAX

RENEWALS_MAX: Final = 3
"""How many new client ids (sessions) one commit may use before it gives up."""

UPLOADS_MAX: Final = 5
"""How often one commit uploads its large values, if erasures keep closing the upload."""


class PendingCommit:
    """A commit in flight. Its op id (idempotency key) is released on garbage collection."""

    _op: Op | None = None
    _response: state.CommitResponse | None = None
    _retry: RetryState | None = None
    """The retry state of a `send` in progress."""
    fixed_op: Op | None = None
    """An op id that other processes also send. If it is refused, `send` raises FailedAttempt."""

    def __init__(self, session: Session, fields: list[bytes]) -> None:
        self._session = session
        self._fields = fields
        self.uncertain = False
        """Whether an earlier attempt may have committed it."""

    @property
    def may_have_committed(self) -> bool:
        """Also true if the response has arrived, since Ctrl-C can keep it from the transaction."""
        return self.uncertain or self._response is not None

    async def send(self, *, skips_queue: bool = False) -> state.CommitResponse:
        """Send the commit and return the response, or raise a TransactionError."""
        if self._response is not None:
            return self._response  # Ctrl-C has kept it from the transaction.
        session = self._session
        retry = session.retry_state("Commit", uncertain=self.uncertain)
        retry.skips_queue = skips_queue
        if (concurrent := self._retry) is not None:
            # Either call may commit the transaction while the other one fails without being sent.
            concurrent.uncertain = retry.uncertain = True
        self._retry = retry
        renewals = 0
        try:
            while True:
                op = self._op or (await self._open())
                op = self.fixed_op or op  # Opening one has also checked the cluster id.
                request = commit_request(op, session.op_ids.acknowledged_through(op), self._fields)
                # An interruption (Ctrl-C, a cancelled task) leaves the outcome unknown.
                self.uncertain = True
                try:
                    response: state.CommitResponse = await session.unary(
                        "Commit", request, retry=retry
                    )
                except FailedAttempt as expired:
                    if self.fixed_op is not None:
                        self.uncertain = retry.uncertain
                        raise
                    # Later commits need a new identity, regardless of this one's outcome.
                    session.op_ids.renew(op.identity)
                    if self._response is not None:
                        # A concurrent call has already committed this transaction. Its traceparent
                        # differed, so the server did not recognize this request as a retry.
                        self.uncertain = False
                        return self._response
                    if retry.uncertain:
                        await session.pause_or_raise(retry, expired)
                    if renewals == RENEWALS_MAX:
                        raise _renewals_exhausted_error(expired) from None
                    renewals += 1
                    self.uncertain = False
                    self.finish()
                else:
                    self.uncertain, self._response = False, response
                    return response
        except StatehouseError:
            self.uncertain = retry.uncertain
            raise
        finally:
            if self._retry is retry:
                self._retry = None

    def finish(self) -> None:
        """Release the op id, so that the cluster can drop the result that it keeps for retries."""
        op = vars(self).pop("_op", None)
        if op is not None:
            self._session.op_ids.close(op)

    __del__ = finish

    async def _open(self) -> Op:
        op_ids = self._session.op_ids
        while (op := op_ids.open()) is None:
            op_ids.begin(await _reached_commit_ts(self._session))
        # Concurrent calls to commit() must send the same op id.
        shared_op: Op = vars(self).setdefault("_op", op)
        if shared_op is not op:
            op_ids.close(op)
        return shared_op


class LargeCommit(PendingCommit):
    """A commit whose large values are uploaded first."""

    _upload_id = b""

    def __init__(
        self, session: Session, fields: list[bytes], values: list[uploads.LargeValue]
    ) -> None:
        super().__init__(session, fields)
        self._own_fields = fields
        self._values = values

    async def send(self, *, skips_queue: bool = False) -> state.CommitResponse:
        """Like `PendingCommit.send`. A retry uploads again only if the upload was closed."""
        for _ in range(UPLOADS_MAX):
            try:
                await self._upload()
                return await super().send(skips_queue=skips_queue)
            except ConflictError as error:
                # The leader may have rejected it without the log, which leaves the upload open.
                await uploads.abort(self._session, self._upload_id, error)
                raise
            except (TransactionAbortedError, OutcomeUnknownError) as error:
                # Its subclasses are about labels and agents.
                if type(error.cause) is not NotFoundError:
                    if self._upload_id and not self.uncertain:
                        await uploads.abort(self._session, self._upload_id, error.cause)
                    raise
                self._upload_id = b""
        raise self._failure(UnavailableError("concurrent erasures kept closing the upload"))

    async def _upload(self) -> None:
        if self._upload_id:
            return
        conditions = uploads.conditions_in(self._own_fields)
        try:
            self._upload_id = await uploads.upload(self._session, self._values, conditions)
        except OutcomeUnknownError as error:
            # That is the outcome of a part, which nobody can read.
            raise self._failure(UnavailableError(f"the upload failed: {error}")) from None
        except StatehouseError as error:
            raise self._failure(error) from None
        upload = state.CommitRequest(upload_id=self._upload_id)
        self._fields = [*self._own_fields, upload.SerializeToString()]

    def _failure(self, cause: StatehouseError) -> StatehouseError:
        if self.uncertain:
            advice = "call commit() again on the same transaction to learn the outcome"
            text = f"the transaction may or may not be committed; {advice} ({cause})"
            return OutcomeUnknownError(text, cause)
        return TransactionAbortedError(f"nothing was committed: {cause}", cause)


def pending_commit(session: Session, fields: list[bytes], provenance: list[bytes]) -> PendingCommit:
    """Prepare a commit from its encoded fields. Raises TransactionAbortedError if too large.

    The provenance has a limit of its own.
    """
    if sum(map(len, fields)) <= PART_BYTES_MAX:
        return PendingCommit(session, fields + provenance)
    try:
        fields, values = uploads.extract(fields)
    except TooLargeError as error:
        raise TransactionAbortedError(f"nothing was committed: {error}", error) from None
    fields += provenance
    return LargeCommit(session, fields, values) if values else PendingCommit(session, fields)


def commit_request(op: Op, acknowledged_through: int, fields: Sequence[bytes]) -> bytes:
    """Encode a CommitRequest from the op id and the already encoded fields."""
    identity = op.identity
    prefix, suffix = _identity_fields(identity.client_id, identity.born_at)
    sequence, acknowledged = varint(op.sequence), varint(acknowledged_through)
    length = varint(len(prefix) + len(sequence) + 1 + len(acknowledged) + len(suffix))
    return b"".join((OP_ID, length, prefix, sequence, b"\x18", acknowledged, suffix, *fields))


@lru_cache(maxsize=64)
def _identity_fields(client_id: bytes, born_at: int) -> tuple[bytes, bytes]:
    """Return the encoded prefix and suffix that all of a client's op ids share."""
    return field(b"\x0a", client_id) + b"\x10", b"\x20" + varint(born_at)


async def _reached_commit_ts(session: Session) -> int:
    """Return a commit_ts that the cluster has reached. Also checks the cluster id.

    Any node that knows a leader can respond. A lagging node may return a commit_ts that is too old,
    so after an identity has expired, an empty read is sent to the leader instead.
    """
    try:
        if session.op_ids.has_expired:
            read: state.GetManyResponse = await session.unary("GetMany", state.GetManyRequest())
            return read.served_at
        status = await status_of_only_cluster(session)
    except StatehouseError as error:
        raise TransactionAbortedError(f"nothing was committed: {error}", error) from None
    return status.commit_ts


def _renewals_exhausted_error(failure: FailedAttempt) -> StatehouseError:
    cause = failure.error
    if isinstance(cause, OutcomeUnknownError):
        cause = StatehouseError(str(cause))
    return TransactionAbortedError(
        f"nothing was committed: the cluster rejects every new op id as too old: {cause}", cause
    )
