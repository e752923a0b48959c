"""For a tool whose request may be sent again: the keys of its commits, and whether they are used.

See docs/design/gateway.md#retries.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final, TypeVar

from statehouse import errors
from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.calls.transactions import idempotency, key_uses
from statehouse._client.calls.transactions.retry_keys import (
    RetryKeyExpiredError as RetryKeyExpiredError,
)
from statehouse._toolkit.views import session_of
from statehouse._values.names import fit_name
from statehouse._values.retry_key import RetryKey

Result = TypeVar("Result")

_REFUSALS: Final = (
    errors.InvalidRequestError,
    errors.LostValueError,
    errors.MergeConflictError,
    errors.NotFoundError,
    errors.PermissionDeniedError,
    errors.TransactionError,
)
_ABOUT_THE_KEY: Final = (
    errors.AlreadyCommittedError,
    errors.IdempotencyKeyError,
    errors.OutcomeUnknownError,
    RetryKeyExpiredError,
)


def is_refusal(error: BaseException) -> bool:
    """Return whether an error says that nothing was written, but only of this attempt."""
    if isinstance(error, errors.TransactionAbortedError):
        error = error.cause or error
    if isinstance(error, (*_ABOUT_THE_KEY, errors.NotAuthenticatedError)):
        return False
    return isinstance(error, _REFUSALS)


def take_key(client: AsyncStatehouse, key: str | None) -> str | None:
    """Return the key of a commit. If that proves unnecessary, the gateway uses the key up."""
    if key is not None:
        idempotency.take(idempotency.key_of(client.namespace, key))
    return key


def take_part_key(
    client: AsyncStatehouse, request_key: str | None, tool: str, name: str
) -> str | None:
    """Like `take_key`, for one of several commits. `name` identifies it in every attempt."""
    if isinstance(request_key, RetryKey):
        return take_key(client, request_key.part(name))
    return take_key(client, request_key and fit_name(f"{tool}/{name}/{request_key}"))


def take_step_key(client: AsyncStatehouse, action: str, agent_id: str) -> idempotency.Key | None:
    """Like `take_key`, for a step of the gateway's current request. See `step_key`."""
    return idempotency.step_key(client.namespace, action, agent_id)


async def is_step_done(client: AsyncStatehouse, action: str, agent_id: str) -> bool:
    """Take the key of a step, and return whether it is used."""
    key = take_step_key(client, action, agent_id)
    return key is not None and bool(await _commit_of(client, key))


async def check_unused(client: AsyncStatehouse, key: str | None) -> None:
    """Raise AlreadyCommittedError if the key has committed. See also `key_uses.commit_of`."""
    if key and (commit_ts := await _commit_of(client, idempotency.key_of(client.namespace, key))):
        raise errors.AlreadyCommittedError(
            f"this idempotency key already committed at commit {commit_ts}; this call wrote"
            " nothing: treat the request as done",
            commit_ts,
        )


@asynccontextmanager
async def recognizing_repeats(client: AsyncStatehouse, key: str | None) -> AsyncIterator[None]:
    """Raise AlreadyCommittedError instead of a refusal, if an attempt has committed with the key.

    A repeat finds another state than the first attempt did, such as a thread that is now deleted.
    """
    try:
        yield
    except errors.StatehouseError as error:
        if is_refusal(error):
            await check_unused(client, key)
        raise


async def commit_once(
    client: AsyncStatehouse,
    key: str | None,
    commit: Callable[[], Awaitable[Result]],
    was_applied: Callable[[int], Awaitable[bool]],
) -> Result | int:
    """Return the result of `commit`, or the commit_ts of an earlier attempt with the key.

    A repeat may send other records than the first attempt, so the node cannot compare the two.
    `was_applied` returns whether the state after a commit is the one that this request asks for.

    Raises:
        IdempotencyKeyError: The key was used for something else.
        OutcomeUnknownError: The key was used, and that state is trimmed or unreadable.
    """
    try:
        async with recognizing_repeats(client, key):
            return await commit()
    except (errors.AlreadyCommittedError, errors.IdempotencyKeyError) as repeat:
        commit_ts = repeat.commit_ts
    used = f"this idempotency key already committed at commit {commit_ts}"
    try:
        if await was_applied(commit_ts):
            return commit_ts
    except (errors.TrimmedError, errors.PermissionDeniedError):
        text = f"{used}, which cannot be compared with this request; read to find out"
        raise errors.OutcomeUnknownError(text, is_final=True) from None
    text = f"{used}, with different writes; this call wrote nothing: use a new key"
    raise errors.IdempotencyKeyError(text, commit_ts)


async def _commit_of(client: AsyncStatehouse, key: idempotency.Key) -> int:
    return await session_of(client).run(key_uses.commit_of, client.namespace, key)
