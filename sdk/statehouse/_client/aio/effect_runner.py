"""Runs an external action once, across crashes and concurrent callers.

An attempt records its intent, runs the action and records the outcome, all under the effect's
lease. The first attempt acquires the lease in the commit of its intent, and the commit of an
outcome releases it. If the call is abandoned, its clean-up withdraws a start whose action was never
called, or records the outcome or the interruption, and only then releases the lease.

The reads and commits are in `calls/effect_*.py`. This module calls the application's functions, so
it is generated for each client: a coroutine would turn their StopIteration into a RuntimeError.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, Final, Literal

from statehouse import limits
from statehouse._client.aio.driver import AsyncDriver
from statehouse._client.aio.leases import AsyncLease
from statehouse._client.aio.transaction import AsyncTransaction
from statehouse._client.calls import (
    effect_outcomes,
    effect_records,
    effect_writes,
    interruptions,
    leases,
)
from statehouse._client.calls.effect_writes import Attempt, EffectWriter
from statehouse._client.calls.past import current_past
from statehouse._client.calls.past_effects import PastEffect
from statehouse._client.calls.scope import Scope
from statehouse._client.wire import requests
from statehouse._values import callbacks, codec, converter, effect_values
from statehouse.errors import InvalidRequestError, StatehouseError
from statehouse.models.effects import BEGUN, FAILED, LOST, Effect, EffectContext
from statehouse.models.events import Metadata

Action = Callable[[], Any] | Callable[[EffectContext], Any]
OnUnknown = Literal["retry"] | Action | None

_HOLDER_CHARACTERS_MAX: Final = limits.NAME_BYTES_MAX // 4

_UNFINISHED_ACTION: Final = (
    "The action was called, so the effect's outcome stays unknown; if it did nothing before"
    ' returning, repeat the corrected call with on_unknown="retry"'
)


class EffectRunner:
    """Runs the effects of one agent."""

    def __init__(
        self, session: AsyncDriver, scope: Scope, agent_id: str, metadata: Metadata
    ) -> None:
        self._session = session
        self._scope = scope
        self._agent = scope.namespace, agent_id
        self._agent_id = agent_id
        self._actor = metadata.actor
        new_transaction = partial(AsyncTransaction, session, scope, None)
        self._writer = EffectWriter(new_transaction, self._agent, metadata)

    async def run(
        self,
        effect: Effect,
        action: Action,
        on_unknown: OnUnknown,
        failures: tuple[type[Exception], ...],
        ttl: float | timedelta,
        result_type: Any,
    ) -> Any:
        """Run the action unless the effect has an outcome, and return its result."""
        claims = self._scope.write_claims()
        if not (on_unknown is None or on_unknown == "retry" or callable(on_unknown)):
            raise InvalidRequestError(
                f'on_unknown must be None, "retry" or a function, got {on_unknown!r}'
            )
        is_awaited = not self._session.is_blocking
        callbacks.check_function(action, "action", is_awaited=is_awaited)
        callbacks.check_function(on_unknown, "on_unknown", is_awaited=is_awaited)
        if result_type is not None:
            converter.validator_for(result_type)  # Reject an unsupported type before the action.
        typed_arguments = effect.arguments
        # A copy, because the action may mutate the original.
        effect = replace(effect, arguments=codec.as_stored(typed_arguments))
        effect = effect.in_agent(*self._agent)
        record = await self._session.run(effect_records.read, self._agent, effect)
        recorded = None
        if record.exists:
            recorded = await self._session.run(
                effect_records.reconstruct, self._agent, effect, record
            )
        if (past := current_past()) is not None:
            again = PastEffect(past, effect, typed_arguments)
            recorded = again.replayed(recorded) or await self._run_live(again, action, failures)
            return effect_outcomes.outcome_of(recorded, result_type, recorded.result)
        if recorded is not None and recorded.has_ended:
            effect_outcomes.check_arguments(recorded, effect, typed_arguments)
            return effect_outcomes.outcome_of(recorded, result_type, recorded.result)
        # After a crash, the next owner of a claim must not wait longer for the effect's lease.
        ttl_us = requests.checked_us(ttl, "ttl", limits.LEASE_TTL_US_MIN, limits.LEASE_TTL_US_MAX)
        ttl = min([ttl_us / 1e6, *(claim.ttl for claim in claims)])
        holder = _holder_name(self._actor)
        lease = AsyncLease(
            self._session, self._scope, self._agent_id, effect.record_key, ttl, holder=holder
        )
        attempt = Attempt(lease, typed_arguments)
        try:
            # The first attempt records its intent in the commit that acquires the lease. A later
            # one must first find out, under the lease, how the earlier one ended.
            if not record.commit_ts:
                attempt.first_start = self._writer.transaction(effect, record.served_at)
                attempt.starts.append(attempt.first_start)
            await lease._acquire(together_with=attempt.first_start)
            if attempt.first_start is not None and attempt.first_start.commit_ts:
                effect = replace(effect, commit_ts=attempt.first_start.commit_ts)
            with self._session.keep_alive(leases.renew, lease, *claims):
                outcome, result = await self._attempt(effect, action, on_unknown, failures, attempt)
            await _release(lease)
        except GeneratorExit:
            raise  # Its event loop is gone.
        except BaseException:
            if attempt.has_unused_start or attempt.record_outcome is not None:
                await self._session.detach(partial(self._clean_up, effect, attempt, lease), claims)
            else:
                await _release(lease)
            raise
        return effect_outcomes.outcome_of(outcome, result_type, result)

    async def _run_live(
        self, effect: PastEffect, action: Action, failures: tuple[type[Exception], ...]
    ) -> Effect:
        """Call an action for a rerun, without a lease, and store nothing."""
        call = effect.begin()._bind(action)
        try:
            result = await self._session.outcome_of(call())
        except failures as error:
            raise effect_outcomes.failed_error(effect.failed(error)) from error
        except BaseException as error:
            effect.interrupted(error)
            raise
        return effect.completed(callbacks.checked_result(result, "action"))

    async def _clean_up(self, effect: Effect, attempt: Attempt, lease: AsyncLease) -> None:
        """Finish an abandoned attempt. The release is last, so that no waiter sees it half done."""
        # Encoding the result can raise anything again, and the lease would be renewed for ever.
        with suppress(Exception):
            if not attempt.is_called:
                await self._session.run(self._writer.withdraw, effect, attempt)
            elif await self._session.run(effect_writes.learn_outcome, attempt.last_write):
                if lease._ending_ts:
                    lease._set_ended()  # The outcome has released it.
            elif attempt.record_outcome is not None:
                await attempt.record_outcome()
        await _release(lease)

    async def _attempt(
        self,
        effect: Effect,
        action: Action,
        on_unknown: OnUnknown,
        failures: tuple[type[Exception], ...],
        attempt: Attempt,
    ) -> tuple[Effect, Any]:
        """Return the final record, and the result before it was encoded.

        `effect` has a commit_ts if this call has already recorded its intent.
        """
        lease = attempt.lease
        if effect.commit_ts and effect.commit_ts == lease.commit_ts:
            return await self._perform(effect, action, failures, attempt)
        recorded, read_at = await self._session.run(effect_records.find, self._agent, effect)
        # If the lease expired while our intent was being committed, its action is known not to
        # have run.
        is_own_intent = (
            recorded is not None
            and recorded.state == BEGUN
            and recorded.commit_ts == effect.commit_ts
        )
        if recorded is not None and not is_own_intent:
            effect_outcomes.check_arguments(recorded, effect, attempt.typed_arguments)
            if recorded.has_ended:
                return recorded, recorded.result
            if recorded.state != LOST:
                # Without any new fields, so that a worker of the earlier release can go on too.
                effect = replace(effect, arguments=recorded.arguments)
            # In a fork, the attempt that is being retried may have been the parent's.
            key = recorded.idempotency_key or effect.idempotency_key
            effect, recorded = (replace(state, idempotency_key=key) for state in (effect, recorded))
            context = EffectContext(key, lease.token)
            if callable(on_unknown):
                found = await self._look_up(recorded, context._bind(on_unknown), lease.ttl)
                if found is not None:
                    done = effect_outcomes.completed_record(effect, found)
                    tx = self._writer.transaction(done, read_at)
                    return await self._session.run(
                        self._writer.commit_unless_ended, tx, done, found, attempt
                    )
            if on_unknown is None or recorded.state == LOST:
                raise effect_outcomes.outcome_unknown(recorded)
        start = self._writer.transaction(effect, read_at)
        if recorded is None or is_own_intent:
            attempt.starts.append(start)
        start.require(lease)
        start._begins_under = lease
        intent, result = await self._session.run(
            self._writer.commit_unless_ended, start, effect, None, attempt
        )
        if intent.has_ended:
            return intent, result
        return await self._perform(intent, action, failures, attempt)

    async def _look_up(self, recorded: Effect, lookup: Callable[[], Any], ttl_s: float) -> Any:
        """Return what the lookup finds. None counts only once the last attempt's time is up."""

        async def ask() -> Any:
            found = callbacks.checked_result(await self._session.outcome_of(lookup()), "on_unknown")
            if found is not None and effect_values.may_mean_not_found(found):
                raise effect_outcomes.ambiguous_answer_error(recorded, found)
            return found

        if recorded.state == LOST:
            return await ask()  # It never runs again.
        # Measured first: a slow lookup may answer after that time with what it saw before.
        remaining_s = await self._session.run(
            interruptions.remaining_s, *self._agent, recorded, ttl_s
        )
        ends_at_s = time.monotonic() + remaining_s
        found = await ask()
        if found is not None or not remaining_s:
            return found
        wait_s = max(ends_at_s - time.monotonic(), 0)
        await self._session.pause(min(wait_s, self._session.timeout_s))
        found = await ask()
        if found is None and wait_s > self._session.timeout_s:
            raise effect_outcomes.still_running_error(recorded, wait_s - self._session.timeout_s)
        return found

    async def _perform(
        self,
        intent: Effect,
        action: Action,
        failures: tuple[type[Exception], ...],
        attempt: Attempt,
    ) -> tuple[Effect, Any]:
        """Call the action of an attempt that has begun, and record how it ended."""
        call = EffectContext(intent.idempotency_key, attempt.lease.token)._bind(action)
        # Ctrl-C can arrive at any call, so none stands between the action and the notes about it.
        attempt.is_called = True
        try:
            result = call()
            if not self._session.is_blocking:
                result = await self._session.outcome_of(result)
        except failures as error:
            failed = replace(intent, state=FAILED, error=effect_outcomes.error_text(error))
            attempt.record_outcome = partial(
                self._session.run, self._writer.finish, failed, attempt
            )
            failed = await _end(attempt, attempt.record_outcome)
            raise effect_outcomes.failed_error(failed) from error
        except BaseException as error:
            # The outcome stays unknown. The write requires the lease, so that it cannot disturb a
            # worker that has taken over. If it fails, the caller still needs the action's error.
            unknown = replace(intent, error=effect_outcomes.error_text(error))
            attempt.record_outcome = partial(self._record_interruption, unknown, attempt)
            is_abandoned = not isinstance(error, Exception) or self._session.is_caller_cancelled()
            if not is_abandoned:  # Otherwise the clean-up records it.
                with suppress(StatehouseError):
                    await _end(attempt, attempt.record_outcome)
            raise
        attempt.record_outcome = partial(self._record_result, intent, result, attempt)
        return await _end(attempt, attempt.record_outcome), result

    async def _record_interruption(self, unknown: Effect, attempt: Attempt) -> Effect:
        """Record that the action was interrupted now, and for how long its request may land."""
        extra = {interruptions.TTL_METADATA: str(attempt.lease.ttl)}
        try:
            return await self._session.run(self._writer.write_and_release, unknown, attempt, extra)
        except StatehouseError:
            # As after a crash, only the lease's expiry can now make the next attempt wait.
            attempt.lease._set_ended()
            raise

    async def _record_result(self, intent: Effect, result: Any, attempt: Attempt) -> Effect:
        """Record what the action returned, or else hand it to the caller in an error."""
        callbacks.checked_result(result, "action", _UNFINISHED_ACTION)
        try:
            done = effect_outcomes.completed_record(intent, result)
            return await self._session.run(self._writer.finish, done, attempt)
        except StatehouseError as cause:
            error = effect_outcomes.not_recorded_error(intent, self._agent_id, result, cause)
            raise error from cause


async def _end(attempt: Attempt, record_outcome: Callable[[], Awaitable[Effect]]) -> Effect:
    """Record an attempt's outcome. Only an interruption leaves that to the clean-up."""
    try:
        record = await record_outcome()
    except StatehouseError:
        attempt.record_outcome = None
        raise
    attempt.record_outcome = None
    return record


async def _release(lease: AsyncLease) -> None:
    with suppress(StatehouseError):  # Usually the outcome has already released it.
        await lease.release()


def _holder_name(actor: str) -> str | None:
    """Return an actor as a lease's holder, which must be short and have no control characters."""
    start = actor[:_HOLDER_CHARACTERS_MAX]
    return "".join(character if character.isprintable() else " " for character in start) or None
