"""Finds out whether a key of either kind was used, and uses one without writing."""

from statehouse import errors
from statehouse._client.calls.transactions import retry_keys, sending
from statehouse._client.calls.transactions.idempotency import Key, note_use
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._values.retry_key import RetryKey


async def commit_of(session: Session, namespace: str, key: Key) -> int:
    """Return the commit that used a key, or 0. Asking does not use the key.

    Raises:
        RetryKeyExpiredError: The cluster no longer knows.
        OutcomeUnknownError: It did not answer.
    """
    if isinstance(key, RetryKey):
        last = await retry_keys.look_up(session, key, namespace)
        if last.is_expired:
            raise await retry_keys.expired_error(session)
        return last.commit_ts
    try:
        return (await key.look_up(session)).commit_ts
    except errors.UnavailableError as error:
        raise errors.OutcomeUnknownError(str(error), error) from None


async def use_up(session: Session, namespace: str, key: Key) -> bool:
    """Commit nothing with a key, so that no attempt can write with it any more.

    Returns whether another attempt had committed with it.
    """
    was_used = await _commit_as_permitted(session, namespace, key)
    note_use(key)  # Not before: the commit is refused if the request has lost its lease.
    return was_used


async def _commit_as_permitted(session: Session, namespace: str, key: Key) -> bool:
    try:
        return await _commit_nothing(session, namespace, key)
    except errors.PermissionDeniedError:
        if isinstance(key, RetryKey) or not key.agent_id:
            return False  # Only a user who may write could write with this key.
    # A user who may erase but not write needs a commit that names an agent.
    try:
        return await _commit_nothing(session, namespace, key, key.agent_id)
    except errors.PermissionDeniedError:
        return False


async def _commit_nothing(session: Session, namespace: str, key: Key, agent_id: str = "") -> bool:
    while True:
        tx = BaseTransaction(namespace, None, None, ())
        if isinstance(key, RetryKey):
            tx._set_idempotency_key(key)
        else:
            tx._idempotency_key = key
        if agent_id:
            tx.require_not_erased(agent_id, since=session.reached_commit_ts)
        try:
            await sending.committed(session, tx, "the use of the key", "repeat the request")
        except errors.ConflictError:
            continue  # Another attempt's, after which a retry key has a new op id.
        except (errors.AlreadyCommittedError, errors.IdempotencyKeyError):
            return True
        except (retry_keys.RetryKeyExpiredError, retry_keys.RetryKeyRefusedError):
            return False  # No attempt can commit with it.
        return tx.is_duplicate
