"""Runs a call that writes, and keeps the two promises of its `Idempotency-Key`.

- A request that succeeded has used all its keys, so a late duplicate writes nothing.
- A refusal does not claim that nothing was written if an attempt has committed.

See docs/design/gateway.md#retries.
"""

from typing import Any

from statehouse import AsyncStatehouse, PermissionDeniedError, StatehouseError
from statehouse._client.calls.transactions import key_uses
from statehouse._client.calls.transactions.idempotency import Key, KeyedRequest, keyed_request
from statehouse._client.calls.transactions.retry_keys import require_reached
from statehouse._toolkit.repeats import is_refusal, take_key
from statehouse._toolkit.views import session_of
from statehouse._values.retry_key import RetryKey
from statehouse.gateway.call import Call, Caller
from statehouse.gateway.errors import cause_of


async def check_key(caller: Caller) -> None:
    """Reject a retry key that is dated beyond the last commit."""
    if isinstance(caller.idempotency_key, RetryKey):
        await session_of(caller.client).run(require_reached, caller.idempotency_key)


async def write_once(call: Call, caller: Caller, request: Any) -> Any:
    """Return the handler's response. After an error, `caller.may_have_written` is set."""
    client = caller.client
    with keyed_request(caller.idempotency_key) as attempt:
        try:
            while True:
                response = await call.handler(caller, request)
                # If another attempt has overtaken this one, it is now answered as a repeat.
                if not await _use_up(client, attempt.unused()):
                    return response
        except StatehouseError as error:
            if isinstance(cause_of(error), PermissionDeniedError):
                take_key(client, caller.idempotency_key)  # The node has not looked at it.
            if is_refusal(error) and not attempt.has_committed:
                caller.may_have_written |= await _has_any_committed(client, attempt)
            raise
        finally:
            caller.may_have_written |= attempt.has_committed


async def _use_up(client: AsyncStatehouse, keys: list[Key]) -> bool:
    """Use up keys until one turns out to be used, and return whether one did."""
    # Backwards: a repeat that finds the first key used may not go on to the others.
    for key in reversed(keys):
        if await session_of(client).run(key_uses.use_up, client.namespace, key):
            return True
    return False


async def _has_any_committed(client: AsyncStatehouse, attempt: KeyedRequest) -> bool:
    if attempt.used:
        return True
    for key in attempt.unused():
        if await session_of(client).run(key_uses.commit_of, client.namespace, key):
            return True
    return False
