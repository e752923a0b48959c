"""Runs an external action once, across crashes and concurrent callers.

An attempt acquires the effect's lease, records its intent, runs the action and records the result.
The record is an ordinary key, so a rollback, a merge, an erasure or the removal of the agent can
replace it. None of these undoes the action, so the outcome is taken from the key's history rather
than from its current value; see docs/design/client.md#effects-and-recorded-calls.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final, Literal

from statehouse_proto.v2 import history_pb2 as wire

from statehouse._async.leases import AsyncLease
from statehouse._async.transaction import AsyncTransaction
from statehouse._calls import history, leases, reads
from statehouse._session.drivers import AsyncSession
from statehouse._values import callbacks, codec, converter
from statehouse._wire import commits, requests
from statehouse.errors import (
    ConflictError,
    EffectFailedError,
    EffectResultError,
    EffectUnknownError,
    InvalidRequestError,
    StatehouseError,
    TypeMismatchError,
)
from statehouse.models.effects import BEGUN, DONE, FAILED, LOST, Effect, EffectContext
from statehouse.models.history import Lineage
from statehouse.models.leases import HeldLease
from statehouse.models.state import StateResult

Action = Callable[[], Any] | Callable[[EffectContext], Any]
OnUnknown = Literal["retry"] | Action | None

STATE_METADATA: Final = "effect.state"
"""A metadata key in each commit of an attempt. Commits that only copy the record lack it."""

_ERROR_CHARACTERS_MAX: Final = 500

_UNFINISHED_ACTION: Final = (
    "The action was called, so the effect's outcome stays unknown; if it did nothing before"
    ' returning, repeat the corrected call with on_unknown="retry"'
)


class EffectStore:
    """The effects of one agent. If a claim is given, every write requires it."""

    def __init__(
        self,
        session: AsyncSession,
        namespace: str,
        agent_id: str,
        claim: HeldLease | None = None,
    ) -> None:
        self._session = session
        self._agent_id = agent_id
        self._namespace = namespace
        self._claims = () if claim is None else (claim,)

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
        if not (on_unknown is None or on_unknown == "retry" or callable(on_unknown)):
            raise InvalidRequestError(
                f'on_unknown must be None, "retry" or a function, got {on_unknown!r}'
            )
        is_awaited = not self._session.is_blocking
        callbacks.check_function(action, "action", is_awaited=is_awaited)
        callbacks.check_function(on_unknown, "on_unknown", is_awaited=is_awaited)
        if result_type is not None:
            converter.validator_for(result_type)  # Reject an unsupported type before the action.
        # A copy, because the action may mutate the original.
        effect = replace(effect, arguments=codec.as_stored(effect.arguments))
        effect = effect.in_agent(self._namespace, self._agent_id)
        record = await self._read(effect)
        recorded = await self._reconstruct(effect, record) if record.exists else None
        if recorded is not None and recorded.has_ended:
            _check_arguments(recorded, effect)
            return _outcome_of(recorded, result_type, recorded.result)
        lease = AsyncLease(self._session, self._namespace, self._agent_id, effect.record_key, ttl)
        await lease.acquire()
        try:
            with self._session.keep_alive(leases.renew, lease, *self._claims):
                outcome, result = await self._attempt(effect, action, on_unknown, failures, lease)
        finally:
            with suppress(StatehouseError):
                await lease.release()
        return _outcome_of(outcome, result_type, result)

    async def resolve(self, effect: Effect, result: Any, error: str) -> Effect:
        """Record an outcome, unless another attempt began or ended since `effect` was read."""
        recorded, read_at = await self.find(effect)
        is_superseded = recorded is not None and recorded.commit_ts != effect.commit_ts
        if recorded is not None and recorded.state == DONE and recorded.error and not error:
            effect = recorded  # It is known to have happened, and only lacks its result.
        elif recorded is not None and (
            recorded.has_ended or (is_superseded and recorded.state != LOST)
        ):
            raise _taken_over_error(recorded)
        final_record = replace(effect, state=FAILED if error else DONE, result=result, error=error)
        return await self._write(final_record, read_at)

    async def find(self, effect: Effect) -> tuple[Effect | None, int]:
        """Return the effect's record, or None if it never began, and the commit_ts of the read."""
        record = await self._read(effect)
        return await self._reconstruct(effect, record), record.served_at

    async def _read(self, effect: Effect) -> StateResult:
        address = commits.key_address(self._namespace, self._agent_id, effect.record_key)
        return await self._session.run(reads.get_by_address, address, effect.record_key, None)

    async def _reconstruct(self, effect: Effect, record: StateResult) -> Effect | None:
        if not record.commit_ts:
            return None
        if record.exists and (recorded := Effect.of(record)).state == DONE:
            # Trust only this agent's own success. A record merged from a fork may hide its outcome.
            own_effect = effect.in_agent(self._namespace, self._agent_id)
            if recorded.idempotency_key == own_effect.idempotency_key and not recorded.error:
                return recorded
        best_record, end_ts = None, record.served_at
        while end_ts:
            best_record = _more_definite(await self._search_history(effect, end_ts), best_record)
            if best_record is not None and best_record.state == DONE:
                break
            end_ts = await self._previous_generation_end(end_ts)
        return best_record

    async def _search_history(self, effect: Effect, end_ts: int) -> Effect | None:
        best_record = None
        request = requests.build(
            wire.VersionsRequest,
            namespace=self._namespace,
            agent_id=self._agent_id,
            key=effect.record_key,
            newest_first=True,
            **requests.span(None, end_ts, None),
        )
        async with aclosing(self._session.iterate(history.versions, request)) as versions:
            async for version in versions:
                if version.erased or version.trimmed:
                    lost = replace(effect, state=LOST, commit_ts=version.commit_ts)
                    return _more_definite(lost, best_record)
                if not version.exists:
                    continue
                recorded, is_attempt = Effect.of(version), STATE_METADATA in version.metadata.extra
                if is_attempt and recorded.state == DONE:
                    return recorded
                best_record = _more_definite(recorded, best_record)
                if is_attempt:
                    break  # That attempt already took all earlier versions into account.
        return best_record

    async def _previous_generation_end(self, at: int) -> int:
        """Return the last commit_ts of a removed agent with this id that `history` omits, or 0.

        If an agent id was reused for a fork, `history` shows the parent's past instead of its own.
        """
        request = requests.build(
            wire.LineageRequest, namespace=self._namespace, agent_id=self._agent_id, at=at
        )
        lineage = await self._session.run(reads.model, request, Lineage)
        return lineage.removed_at - 1 if lineage.ancestry and lineage.removed_at else 0

    async def _attempt(
        self,
        effect: Effect,
        action: Action,
        on_unknown: OnUnknown,
        failures: tuple[type[Exception], ...],
        lease: HeldLease,
    ) -> tuple[Effect, Any]:
        """Return the final record, and the result before it was encoded."""
        recorded, read_at = await self.find(effect)
        if recorded is not None:
            _check_arguments(recorded, effect)
            if recorded.has_ended:
                return recorded, recorded.result
            # In a fork, the attempt that is being retried may have been the parent's.
            key = recorded.idempotency_key or effect.idempotency_key
            effect, recorded = (replace(state, idempotency_key=key) for state in (effect, recorded))
            context = EffectContext(key, lease.token)
            if callable(on_unknown):
                found = await self._call(on_unknown, context)
                if callbacks.checked_result(found, "on_unknown") is not None:
                    return await self._write(_completed_record(effect, found), read_at), found
            if on_unknown is None or recorded.state == LOST:
                raise _outcome_unknown(recorded)
        intent = await self._write(effect, read_at, lease)
        context = EffectContext(effect.idempotency_key, lease.token)
        try:
            result = await self._call(action, context)
        except failures as error:
            await self._finish(replace(intent, state=FAILED, error=str(error)))
            raise
        callbacks.checked_result(result, "action", _UNFINISHED_ACTION)
        return await self._finish(_completed_record(intent, result)), result

    async def _call(self, function: Action, context: EffectContext) -> Any:
        return await self._session.outcome_of(context.call(function))

    async def _finish(self, final_record: Effect) -> Effect:
        """Record the outcome of our attempt. It does not need the lease: the action has run."""
        try:
            return await self._write(final_record, final_record.commit_ts)
        except EffectUnknownError:
            recorded, read_at = await self.find(final_record)
            if recorded is not None and recorded.state == LOST:
                # Writing would restore erased arguments. An erased effect never reruns.
                return final_record
            if recorded is not None and (
                recorded.has_ended or recorded.commit_ts != final_record.commit_ts
            ):
                raise _taken_over_error(recorded) from None
            return await self._write(final_record, read_at)

    async def _write(self, effect: Effect, read_at: int, *required: HeldLease) -> Effect:
        """Record a new state, unless the key changed after `read_at`."""
        metadata = requests.metadata(
            run_id=effect.run_id,
            tool_call_id=effect.key,
            reason=str(effect),
            extra={STATE_METADATA: effect.state},
        )
        tx = AsyncTransaction(self._session, self._namespace, None, metadata)
        for lease in (*self._claims, *required):
            tx.require(lease)
        tx.put(self._agent_id, effect.record_key, effect.to_record(), if_unchanged_since=read_at)
        try:
            return replace(effect, commit_ts=await tx.commit())
        except ConflictError as error:
            raise EffectUnknownError(
                f"the record of {effect} changed concurrently; nothing was written. Call `effect` "
                "again to read its current state",
                effect,
            ) from error


def _more_definite(earlier: Effect | None, later: Effect | None) -> Effect | None:
    """Return the record with the more definite state, or on a tie the later one."""
    ranks = (BEGUN, LOST, FAILED, DONE)
    records = [record for record in (later, earlier) if record is not None]
    return max(records, key=lambda record: ranks.index(record.state), default=None)


def _check_arguments(recorded: Effect, effect: Effect) -> None:
    if recorded.state != LOST and recorded.arguments != effect.arguments:
        raise InvalidRequestError(
            f"{effect} was started with the arguments {recorded.arguments!r:.100}, not with "
            f"{effect.arguments!r:.100}; use a different key= for different arguments"
        )


def _completed_record(effect: Effect, result: Any) -> Effect:
    """Return the record of an effect that happened, even if its result cannot be stored."""
    done = replace(effect, state=DONE, result=result)
    try:
        record: Any = codec.as_stored(done.to_record())
    except InvalidRequestError as error:
        problem = str(error)[:_ERROR_CHARACTERS_MAX].encode(errors="replace").decode()
        return replace(done, result=None, error=problem)
    return replace(done, result=record["result"])


def _outcome_of(effect: Effect, result_type: Any, original: Any) -> Any:
    """Return the recorded result of an effect that has ended, or raise an EffectError."""
    if effect.state == FAILED:
        raise EffectFailedError(f"{effect} failed: {effect.error}", effect)
    if effect.error:
        problem = f"its result was not stored; record one with `resolve_effect` ({effect.error})"
    else:
        try:
            return converter.from_json(effect.result, result_type, "its recorded result")
        except TypeMismatchError as mismatch:
            problem = str(mismatch)
    error = EffectResultError(f"{effect} happened and will not run again, but {problem}", effect)
    error.result = original
    raise error


def _outcome_unknown(effect: Effect) -> EffectUnknownError:
    if effect.state == LOST:
        return EffectUnknownError(
            f"{effect} may have finished, but its record was erased or trimmed; it was not run "
            "again. Find out whether it happened, then record that with `resolve_effect`",
            effect,
        )
    return EffectUnknownError(
        f"{effect} began at commit_ts {effect.commit_ts}, and its outcome is unknown. Find out "
        "whether it happened and record that with `resolve_effect`, or pass `on_unknown=`",
        effect,
    )


def _taken_over_error(effect: Effect) -> EffectUnknownError:
    return EffectUnknownError(
        f"{effect} was taken over by another attempt and is now {effect.state} (commit_ts "
        f"{effect.commit_ts}); this outcome was not recorded",
        effect,
    )
