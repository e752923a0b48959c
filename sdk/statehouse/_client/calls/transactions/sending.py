"""Commits a transaction, with or without an idempotency key, and records how that ended."""

from collections.abc import Iterable, Sequence
from contextlib import suppress

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._client.calls.transactions import (
    lease_blocks,
    outside_reads,
    retry_keys,
    slips,
    uploads,
)
from statehouse._client.calls.transactions.commit import pending_commit
from statehouse._client.calls.transactions.idempotency import IdempotencyKey, note_commit, note_use
from statehouse._client.calls.transactions.transaction import (
    ABORTED,
    COMMITTED,
    BaseTransaction,
    OperationResult,
)
from statehouse._client.session.session import Session
from statehouse._client.transport.failure import FailedAttempt
from statehouse._client.wire import commits
from statehouse._values.retry_key import RetryKey


async def commit(session: Session, tx: BaseTransaction) -> int:
    """Commit, or repeat a commit whose outcome is unknown. Return the commit_ts."""
    tx._commit_attempted = True
    if session.watch_starts and not (tx._skips_queue or tx._is_in_doubt()):
        for start in session.watch_starts.copy():
            await start.learn_before_commit(session)
    fences = await _fences(session, tx) if lease_blocks.blocks.get() else ()
    if not tx._is_in_doubt():
        tx._check_usable()
        if fences or tx._outside is not None:
            _add_implied_conditions(tx, fences)
    for watch in slips.watches.get():
        if tx._operations and not tx._is_coordination:
            watch.note_commit(session.op_ids, tx)
    # The block may end while a task of it still commits. The release waits for that.
    for fence in fences:
        fence.lease._cleanups.add(tx)
    try:
        if tx._idempotency_key is not None:
            response = await _send_once(session, tx, tx._idempotency_key)
        elif tx._retry_key is not None:
            response = await _send_as_retry(session, tx, tx._retry_key)
        else:
            response = await _send(session, tx)
    except (errors.AlreadyCommittedError, errors.IdempotencyKeyError):
        note_use(tx._idempotency_key or tx._retry_key)
        raise
    finally:
        for fence in fences:
            fence.lease._cleanups.discard(tx)
    if outside_reads.blocks.get():
        outside_reads.note_commit(session.config, tx._operations, response)
    for fence in fences:
        fence.note_commit(tx._operations)
    return _record_commit(tx, response)


async def committed(session: Session, tx: BaseTransaction, subject: str, advice: str) -> int:
    """Commit, and raise the cause itself instead of a TransactionAbortedError.

    `subject` and `advice` complete the message of an OutcomeUnknownError.
    """
    try:
        return await commit(session, tx)
    except errors.TransactionAbortedError as error:
        raise (error.cause or error) from None
    except errors.OutcomeUnknownError as error:
        text = f"{subject} may or may not have been committed; {advice} ({error.cause})"
        raise errors.OutcomeUnknownError(text, error.cause, error.is_final) from None


def check_size(tx: BaseTransaction) -> None:
    """Raise TooLargeError if a transaction's writes do not fit in one commit. Nothing is sent."""
    uploads.extract(_fields(tx))


async def _fences(session: Session, tx: BaseTransaction) -> Sequence[lease_blocks.Block]:
    # An effect's outcome and a lease's release must be recorded even by a former holder.
    if tx._is_coordination and tx._begins_under is None:
        return ()
    fences = await lease_blocks.fences_of(session, tx._operations)
    acquired = tx._begins_under and lease_blocks.lock_of(tx._begins_under)
    return [fence for fence in fences if lease_blocks.lock_of(fence.lease) != acquired]


def _add_implied_conditions(tx: BaseTransaction, fences: Iterable[lease_blocks.Block]) -> None:
    """Require what was read outside to be unchanged, and the leases of the blocks around it."""
    conditions = [] if tx._outside is None else list(tx._outside.conditions())
    try:
        conditions += [fence.condition() for fence in fences]
    except errors.LeaseLostError:
        tx._end(ABORTED)
        raise
    required = set(tx._preconditions)
    for condition in dict.fromkeys(conditions):
        if condition not in required:
            tx._require(condition)


async def learn_outcome(session: Session, tx: BaseTransaction) -> int:
    """Return the commit_ts after an interrupted commit, or 0 unless it is known to have one.

    A commit that may have been sent is sent again. Any other transaction is aborted.
    """
    tx._abort_on_error()
    if tx.commit_ts is None and tx._is_in_doubt():
        with suppress(errors.StatehouseError):
            await commit(session, tx)
    return tx.commit_ts or 0


async def _send(session: Session, tx: BaseTransaction) -> state.CommitResponse:
    pending = tx._pending
    if pending is None:
        fields, inputs = _fields(tx), tx._provenance
        provenance = [] if inputs is None else inputs.fields(tx.namespace, fields, tx._metadata)
        pending = tx._pending = pending_commit(session, fields, provenance)
        if tx._retry_key is not None:
            pending.fixed_op = retry_keys.op_of(tx._retry_key, tx.namespace)
    try:
        return await pending.send(skips_queue=tx._skips_queue)
    except errors.TransactionError as error:
        if isinstance(error, errors.OutcomeUnknownError):
            error.transaction = tx
        if not _is_retryable(error):
            tx._end(ABORTED)
        elif not pending.uncertain:
            # The caller may add operations before retrying, so build a new request.
            tx._pending = None
        _check_cursors(tx, error)
        raise


async def _send_once(
    session: Session, tx: BaseTransaction, key: IdempotencyKey
) -> state.CommitResponse:
    """Commit, or return the response of an earlier commit with the same idempotency key."""
    # After a read, the writes and the caller's result depend on state that the first commit
    # may not have seen, so they say nothing about whether the request is the same.
    has_read = tx._read_at is not None or key.is_step
    try:
        response = await _send(session, tx)
    except errors.IdempotencyKeyError as error:
        if has_read:
            raise key.committed_error(error.commit_ts) from None
        raise
    if response.duplicate and has_read:
        tx._end(ABORTED)
        raise key.committed_error(response.commit_ts)
    tx.is_duplicate = response.duplicate
    return response


async def _send_as_retry(
    session: Session, tx: BaseTransaction, key: RetryKey
) -> state.CommitResponse:
    """Commit with the key's op id, or return the response of an earlier commit with it."""
    try:
        return await _send(session, tx)
    except errors.ConflictError as conflict:
        # Only a stored conflict keeps every other attempt from committing with this op id.
        if not conflict._is_op_id_unused:  # not for applications
            key.sequence += 1
        raise
    except FailedAttempt as refusal:
        is_expired = isinstance(refusal.error, errors.OutcomeUnknownError)
        first_outcome = refusal.first_outcome
    is_in_doubt = tx._is_in_doubt()
    tx._end(ABORTED)
    if is_expired:
        if is_in_doubt:
            raise retry_keys.unknown_error()
        raise await retry_keys.expired_error(session)
    return await _follow_earlier_attempt(session, tx, key, first_outcome)


async def _follow_earlier_attempt(
    session: Session, tx: BaseTransaction, key: RetryKey, outcome: int | errors.ConflictError | None
) -> state.CommitResponse:
    """End as the attempt did that sent another transaction with the op id, and got `outcome`."""
    if not isinstance(outcome, int):
        # That attempt may have run again, and committed after many conflicts.
        last = await retry_keys.look_up(session, key, tx.namespace)
        if last.is_expired:
            raise retry_keys.unknown_error()
        if last.refusal:
            raise retry_keys.refused_error(last.refusal)
        if last.commit_ts:
            raise retry_keys.committed_error(last.commit_ts)
        # It may have died before its rerun, so this attempt continues in its place.
        key.sequence += 1
        raise outcome or errors.ConflictError(
            "an earlier attempt with this retry key had a conflict; nothing was committed, read"
            " again and retry"
        )
    # If only the metadata differs, such as the traceparent, this gets the first response.
    if (metadata := await retry_keys.metadata_of(session, outcome)) is not None:
        tx._metadata = metadata
        with suppress(FailedAttempt, errors.TransactionError):
            response = await _send(session, tx)
            tx.is_duplicate = True
            return response
        tx._end(ABORTED)
    raise retry_keys.committed_error(outcome)


def _fields(tx: BaseTransaction) -> list[bytes]:
    """Encode the commit request, except for its op id and provenance."""
    txn_id = commits.TXN_ID + tx.txn_id.encode()
    fields = [*tx._operations, *tx._preconditions, txn_id, *tx._ranges]
    if tx._idempotency_key is not None:
        fields.append(tx._idempotency_key.field())
    if tx._read:
        fields.append(commits.earliest_read(min(at for _, at in tx._read.values())))
    if tx._metadata is not None:
        fields.append(commits.field(commits.METADATA, tx._metadata))
    return fields


def _record_commit(tx: BaseTransaction, response: state.CommitResponse) -> int:
    note_commit()
    note_use(tx._idempotency_key or tx._retry_key)
    if tx._results is not None:
        for result in response.results:
            if result.operation not in tx._results:
                continue  # A repeated ownership declaration.
            outcome: OperationResult = not result.skipped
            if result.HasField("key"):
                outcome = result.key
            elif result.HasField("sum"):
                outcome = result.sum
            tx._results[result.operation] = outcome
    tx.commit_ts = response.commit_ts
    tx.committed_at_us = response.committed_at_us
    tx.versions = response.versions[:]
    for index, subscription, change in tx._acknowledged:
        subscription._set_position(change.position, tx.versions[index])
    tx._end(COMMITTED)  # Last, so that after Ctrl-C a repeat does whatever is left.
    return response.commit_ts


def _check_cursors(tx: BaseTransaction, error: errors.TransactionError) -> None:
    """Raise CursorMovedError if the conflict is on the cursor of a subscription."""
    if not isinstance(error, errors.ConflictError):
        return
    moved_cursors = {conflict.key for conflict in error.conflicts if not conflict.agent_id}
    for _, _, change in tx._acknowledged:
        if f"cursor {change.name}" in moved_cursors:
            raise errors.CursorMovedError(
                f"nothing was committed: another subscriber moved the cursor {change.name!r},"
                " or an earlier acknowledgement did whose call was cancelled; subscribe again"
                " to continue from its position",
                error.conflicts,
            ) from None


def _is_retryable(error: errors.StatehouseError) -> bool:
    if isinstance(error, errors.TransactionAbortedError):
        return isinstance(error.cause, errors.UnavailableError)
    return isinstance(error, errors.OutcomeUnknownError)
