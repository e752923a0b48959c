"""Sends retry keys as op ids, and finds out how their earlier attempts ended."""

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._client.calls.transactions.idempotency import note_use
from statehouse._client.session.ids import CLIENT_ID_BYTES, Identity, Op
from statehouse._client.session.session import Session
from statehouse._values.retry_key import RetryKey


class RetryKeyExpiredError(errors.TransactionError):
    """The key's commit_ts is unusable. This attempt wrote nothing, but an earlier one may have."""


class RetryKeyRefusedError(errors.TransactionError):
    """The node has refused an attempt with the key, so none has written or will."""


def op_of(key: RetryKey, namespace: str) -> Op:
    return Op(Identity(key.born_at, key.secret(namespace)[:CLIENT_ID_BYTES]), key.sequence)


async def require_reached(session: Session, key: RetryKey) -> None:
    """Reject a key whose commit_ts the cluster has not reached, as happens after a restore.

    The node would not recognize a late repeat of it.
    """
    if key.born_at > session.reached_commit_ts:
        await session.unary("GetMany", state.GetManyRequest())
    if key.born_at > session.reached_commit_ts:
        raise RetryKeyExpiredError(
            f"the retry key has commit {key.born_at}, which this cluster has not reached; it may"
            " have been restored from a backup. Nothing was written; use a new key with a recent"
            " commit_ts"
        )


async def look_up(
    session: Session, key: RetryKey, namespace: str
) -> state.GetIdempotencyKeyResponse:
    """Ask the leader how the key's last transaction ended. No other can have committed."""
    client_id = op_of(key, namespace).identity.client_id
    op_id = state.OpId(client_id=client_id, born_at=key.born_at)
    request = state.GetIdempotencyKeyRequest(op_id=op_id)
    try:
        response: state.GetIdempotencyKeyResponse = await session.unary(
            "GetIdempotencyKey", request
        )
    except errors.UnavailableError as error:
        raise errors.OutcomeUnknownError(str(error), error) from None
    except errors.InvalidRequestError:
        cause = errors.UpgradeNeededError(
            "the node cannot look up a retry key; upgrade the cluster"
        )
        raise errors.OutcomeUnknownError(str(cause), cause) from None
    if response.commit_ts:
        note_use(key)
    return response


async def metadata_of(session: Session, commit_ts: int) -> bytes | None:
    """Return the encoded metadata of a commit, or None if that cannot be read."""
    try:
        responses = await session.collect(state.ReplayRequest(commits=[commit_ts]))
    except errors.StatehouseError:
        return None
    events = (event for response in responses for event in response.events)
    return next((event.metadata.SerializeToString() for event in events), None)


def committed_error(commit_ts: int) -> errors.AlreadyCommittedError:
    return errors.AlreadyCommittedError(
        f"this retry key already committed at commit {commit_ts}; this call wrote nothing:"
        " treat the request as done",
        commit_ts,
    )


def refused_error(refusal: str) -> RetryKeyRefusedError:
    return RetryKeyRefusedError(
        "an earlier attempt with this retry key was refused, so no attempt has written or will;"
        f" use a new key to try again. The refusal was: {refusal}"
    )


def unknown_error() -> errors.OutcomeUnknownError:
    return errors.OutcomeUnknownError(
        "an earlier attempt with this retry key may or may not have committed, and repeating it"
        " cannot tell; read to find out",
        is_final=True,
    )


async def expired_error(session: Session) -> RetryKeyExpiredError:
    """Return the error, once the session knows a commit_ts for a new key."""
    try:
        await session.unary("GetMany", state.GetManyRequest())
    except errors.StatehouseError as error:
        raise errors.TransactionAbortedError(f"nothing was committed: {error}", error) from None
    return RetryKeyExpiredError(
        "the retry key is too old, so this attempt wrote nothing; if an earlier one may have, read"
        " to find out, and otherwise use a new key with a recent commit_ts"
    )
