"""Sends retry keys as op ids, and finds the commits of their earlier attempts."""

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._client.session.ids import CLIENT_ID_BYTES, Identity, Op
from statehouse._client.session.session import Session
from statehouse._values.retry_key import RetryKey


class RetryKeyExpiredError(errors.TransactionError):
    """The key's commit_ts is unusable. This attempt wrote nothing, but an earlier one may have."""


def op_of(key: RetryKey, namespace: str) -> Op:
    return Op(Identity(key.born_at, key.secret(namespace)[:CLIENT_ID_BYTES]), key.sequence)


async def require_reached(session: Session, key: RetryKey) -> None:
    """Reject a key whose commit_ts the cluster has not reached, as happens after a restore.

    The node would not recognize a late repeat of it, and `first_event` would miss its commit.
    """
    if key.born_at > session.reached_commit_ts:
        await session.unary("GetMany", state.GetManyRequest())
    if key.born_at > session.reached_commit_ts:
        raise RetryKeyExpiredError(
            f"the retry key has commit {key.born_at}, which this cluster has not reached; it may"
            " have been restored from a backup. Nothing was written; use a new key with a recent"
            " commit_ts"
        )


async def first_event(
    session: Session, key: RetryKey, namespace: str, agent_id: str, txn_id: str
) -> state.Event | None:
    """Find the key's commit in an agent's history. None does not prove that there is none."""
    request = state.ReplayRequest(
        namespace=namespace, agent_id=agent_id, preview_bytes=0, skip_trimmed=True
    )
    request.start.commit_ts = key.born_at + 1
    try:
        responses = await session.collect(request)
    except errors.UnavailableError as error:
        raise errors.OutcomeUnknownError(str(error), error) from None
    except (errors.PermissionDeniedError, errors.InvalidRequestError, errors.NotFoundError):
        return None
    events = (event for response in responses for event in response.events)
    return next((event for event in events if event.txn_id == txn_id), None)


def committed_error(commit_ts: int) -> errors.AlreadyCommittedError:
    return errors.AlreadyCommittedError(
        f"this retry key already committed at commit {commit_ts}; this call wrote nothing:"
        " treat the request as done",
        commit_ts,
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
