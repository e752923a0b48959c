# Generated from aio/effects.py by scripts/tools/generate_sync.py; do not edit.
"""Runs an external action once, across crashes and concurrent callers.

An attempt records its intent, runs the action and records the outcome, all under the effect's
lease. The first attempt acquires the lease in the commit of its intent, and the commit of an
outcome releases it. If the call is abandoned, its clean-up withdraws a start whose action was never
called, or records the outcome or the interruption, and only then releases the lease.

The record is an ordinary key, so a rollback, a merge, an erasure or the removal of the agent can
replace it. None of these undoes the action, so the outcome is taken from the key's history rather
than from its current value; see docs/design/client.md#effects.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from typing import Any, Final, Literal

from statehouse_proto.v2 import history_pb2 as wire
from statehouse_proto.v2.state_pb2 import ListAgentsRequest

from statehouse import limits
from statehouse._client.blocking.driver import Driver
from statehouse._client.blocking.group import Group
from statehouse._client.blocking.leases import Lease, Leases
from statehouse._client.blocking.transaction import Transaction
from statehouse._client.calls import history, interruptions, leases, reads, replay
from statehouse._client.calls.scope import Scope
from statehouse._client.calls.transactions import sending
from statehouse._client.wire import commits, requests
from statehouse._shared import markers, name_boundary
from statehouse._values import callbacks, codec, converter, effect_values, http_errors
from statehouse.errors import (
    ConflictError,
    EffectFailedError,
    EffectNotRecordedError,
    EffectResultError,
    EffectUnknownError,
    InvalidRequestError,
    LeaseHeldError,
    LeaseLostError,
    PermissionDeniedError,
    StatehouseError,
    TypeMismatchError,
)
from statehouse.models.effects import (
    BEGUN,
    DONE,
    FAILED,
    LOST,
    STATE_METADATA,
    WITHDRAWN,
    Effect,
    EffectContext,
)
from statehouse.models.events import LeaseChange, Metadata
from statehouse.models.history import Lineage
from statehouse.models.state import StateResult

_log = logging.getLogger("statehouse")

Action = Callable[[], Any] | Callable[[EffectContext], Any]
OnUnknown = Literal["retry"] | Action | None

RESOLVED_METADATA: Final = "effect.resolved"
"""A metadata key in the commit of an outcome that was entered with `resolve`."""

_ERROR_CHARACTERS_MAX: Final = 2000
_HOLDER_CHARACTERS_MAX: Final = limits.NAME_BYTES_MAX // 4

_UNFINISHED_ACTION: Final = (
    "The action was called, so the effect's outcome stays unknown; if it did nothing before"
    ' returning, repeat the corrected call with on_unknown="retry"'
)

# Another key is another idempotency key, so it is advised only if the action did not happen.
_ARGUMENTS_ADVICE: Final = {
    BEGUN: (
        "It may have happened: repeat the call with the recorded arguments, or find out, and"
        " record the outcome with `effects.list_unknown` and `effects.resolve`"
    ),
    DONE: "It has happened: repeat the call with the recorded arguments to get its result",
    FAILED: "It has failed, and did not happen: to try other arguments, pass another key=",
}


class Effects(Group):
    """The effects whose outcome is unknown, available as `Statehouse.effects`."""

    def list_unknown(
        self, agent_id: str | None = None, run_id: str | None = None, *, prefix: str | None = None
    ) -> list[Effect]:
        """List the effects that began, have no outcome, and are not being attempted now.

        This replays the commits of all effects of the agent, or else of the namespace, and the node
        may scan that whole history for them. Erased effects are not listed.

        Args:
            agent_id: The agent that stores the records. Without it, all agents, also removed ones;
                that needs permission to read the namespace, and omits what a fork only inherits.
            run_id: Only effects of this run.
            prefix: Instead of `agent_id`: only the agents whose ids begin with this. That needs
                permission to read all of them.

        Returns:
            The effects by agent and record key, to be passed to `effects.resolve`.

        Raises:
            InvalidRequestError: `agent_id` is only a prefix of agents, as `claim` is of `claim/7`,
                or comes with `prefix`.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        self._scope.check_unpinned()
        prefix = requests.checked_name("" if prefix is None else prefix, "prefix", empty=True)
        if agent_id is not None:
            requests.checked_name(agent_id, "agent_id")
            if prefix:
                raise InvalidRequestError("pass either an agent or a prefix of agents, not both")
        states = self._last_states(agent_id, prefix, run_id)
        if agent_id is not None and not states:
            self._refuse_prefix(agent_id)
        begun = {record for record, state in states.items() if state == BEGUN}
        leases = Leases(self._session, self._scope.with_options(stale=False))
        held = [lease for owner in {owner for owner, _ in begun} for lease in leases.list(owner)]
        effects = []
        for owner, key in sorted(begun - {(lease.agent_id, lease.name) for lease in held}):
            store = EffectStore(self._session, self._scope, owner)
            effect, _ = store.find(Effect.from_record_key(key))
            if effect is not None and effect.state == BEGUN:
                effects.append(effect)
        return effects

    def _last_states(
        self, agent_id: str | None, agent_prefix: str, run_id: str | None
    ) -> dict[tuple[str, str], str]:
        """Return the state by agent and key. It is BEGUN if the last write was not an attempt's.

        The current records would not do: a rollback or a removal hides an effect, and undoes none.
        """
        prefix = "effects/" if run_id is None else Effect(run_id, "", "", None).record_key
        namespace = self._scope.namespace
        fields: dict[str, Any] = {"prefix": prefix, "agent_prefix": agent_prefix}
        request = requests.replay(namespace, agent_id or "", preview_bytes=0, **fields)
        states = {}
        for event in self._session.iterate(replay.events, request):
            for operation in event.operations:
                owner = agent_id or operation.agent_id
                if operation.system_change is None and Effect.is_record_key(operation.key):
                    states[owner, operation.key] = event.metadata.extra.get(STATE_METADATA, BEGUN)
        return states

    def _refuse_prefix(self, agent_id: str) -> None:
        """Refuse an id such as `claim/`, for which an empty list would look like good news."""

        def first_agents(prefix: str, *, removed: bool = False) -> list[str]:
            page = requests.page(prefix, 1, "", False)
            request = ListAgentsRequest(
                namespace=self._scope.namespace, prefix=prefix, page=page, removed=removed
            )
            return self._session.run(reads.items, request, "agents")

        # `task-1` is no prefix of `task-10`, but an agent that may not exist yet.
        endings = name_boundary.SEPARATORS if name_boundary.may_cut(agent_id) else ("",)
        with suppress(PermissionDeniedError):  # The caller may read only this one agent.
            if first_agents(agent_id) in ([], [agent_id]):
                return
            for prefix in (agent_id + ending for ending in endings):
                found = first_agents(prefix)
                if found and first_agents(agent_id, removed=True) != [agent_id]:
                    raise InvalidRequestError(
                        f"there is no agent {agent_id!r}, but there is {found[0]!r}; for all agents"
                        f" that begin so, pass prefix={prefix!r} (in statehousectl, --prefix)"
                    )

    def resolve(
        self,
        agent_id: str,
        effect: Effect,
        *,
        result: Any = None,
        error: str = "",
        actor: str = "",
        reason: str = "",
        caused_by: int | Sequence[int] | None = (),
    ) -> Effect:
        """Record the outcome of an effect that has none, or a result that could not be stored.

        Args:
            agent_id: The agent that stores the record.
            effect: From `effects.list_unknown`, or from an EffectError.
            result: What later calls of `effect` return.
            error: If not empty, the effect did not happen, and later calls raise EffectFailedError.
            actor: Who decided the outcome.
            reason: Why. By default, the commit says that the effect was resolved by hand.
            caused_by: The commits that led to the decision. The effect's last attempt is added.

        Returns:
            The effect as it is now recorded.

        Raises:
            EffectUnknownError: Another attempt has begun or finished since. Nothing was written.
            InvalidRequestError: The effect belongs to another agent. Nothing was written. This
                cannot be detected if this agent's record of the same name was erased or trimmed.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        metadata = attribution(actor, reason or f"{effect} resolved by hand", caused_by)
        metadata = replace(metadata, extra=markers.kept_entries({RESOLVED_METADATA: "true"}))
        store = EffectStore(self._session, self._scope, agent_id, metadata)
        return store.resolve(effect, result, error)


def attribution(actor: str, reason: str, caused_by: int | Sequence[int] | None) -> Metadata:
    """Check and return what every commit of one call says about its origin."""
    causes = requests.causes(caused_by)
    requests.metadata(actor, reason, caused_by=causes)
    return Metadata(actor, reason, caused_by=causes)


@dataclass(slots=True)
class _Attempt:
    """How far one call has got, so that its clean-up knows what is left to do.

    Attributes:
        lease: The effect's lease.
        typed_arguments: The arguments as they were passed, whose types know their defaults.
        first_start: The commit that records the intent and acquires the lease, if there is one.
        starts: The commits of this call's intent, unless an earlier attempt had left a record.
        is_called: Whether the action may have begun.
        record_outcome: Records how the action ended. It is set until that has succeeded or failed.
        last_write: The latest commit that `record_outcome` has tried.
    """

    lease: Lease
    typed_arguments: Any
    first_start: Transaction | None = None
    starts: list[Transaction] = field(default_factory=list)
    is_called: bool = False
    record_outcome: Callable[[], Effect] | None = None
    last_write: Transaction | None = None

    @property
    def has_unused_start(self) -> bool:
        """Whether a start may be recorded although the action was never called."""
        return not self.is_called and any(tx.commit_ts or tx._is_unfinished() for tx in self.starts)


class EffectStore:
    """The effects of one agent. Reads are linearizable, whatever the scope."""

    def __init__(
        self, session: Driver, scope: Scope, agent_id: str, metadata: Metadata | None = None
    ) -> None:
        self._session = session
        self._metadata = metadata or Metadata()
        self._agent_id = agent_id
        self._namespace = scope.namespace
        self._scope = scope.with_options(stale=False)

    def run(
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
        effect = effect.in_agent(self._namespace, self._agent_id)
        record = self._read(effect)
        recorded = self._reconstruct(effect, record) if record.exists else None
        if recorded is not None and recorded.has_ended:
            _check_arguments(recorded, effect, typed_arguments)
            return _outcome_of(recorded, result_type, recorded.result)
        # After a crash, the next owner of a claim must not wait longer for the effect's lease.
        ttl_us = requests.checked_us(ttl, "ttl", limits.LEASE_TTL_US_MIN, limits.LEASE_TTL_US_MAX)
        ttl = min([ttl_us / 1e6, *(claim.ttl for claim in claims)])
        holder = _holder_name(self._metadata.actor)
        lease = Lease(
            self._session, self._scope, self._agent_id, effect.record_key, ttl, holder=holder
        )
        attempt = _Attempt(lease, typed_arguments)
        try:
            # The first attempt records its intent in the commit that acquires the lease. A later
            # one must first find out, under the lease, how the earlier one ended.
            if not record.commit_ts:
                attempt.first_start = self._transaction(effect, record.served_at)
                attempt.starts.append(attempt.first_start)
            lease._acquire(together_with=attempt.first_start)
            if attempt.first_start is not None and attempt.first_start.commit_ts:
                effect = replace(effect, commit_ts=attempt.first_start.commit_ts)
            with self._session.keep_alive(leases.renew, lease, *claims):
                outcome, result = self._attempt(effect, action, on_unknown, failures, attempt)
            _release(lease)
        except GeneratorExit:
            raise  # Its event loop is gone.
        except BaseException:
            if attempt.has_unused_start or attempt.record_outcome is not None:
                self._session.detach(partial(self._clean_up, effect, attempt), claims)
            else:
                _release(lease)
            raise
        return _outcome_of(outcome, result_type, result)

    def _clean_up(self, effect: Effect, attempt: _Attempt) -> None:
        """Finish an abandoned attempt. The release is last, so that no waiter sees it half done."""
        # Encoding the result can raise anything again, and the lease would be renewed for ever.
        with suppress(Exception):
            if not attempt.is_called:
                self._withdraw(effect, attempt)
            elif self._learn_outcome(attempt.last_write):
                if attempt.lease._ending_ts:
                    attempt.lease._set_ended()  # The outcome has released it.
            elif attempt.record_outcome is not None:
                attempt.record_outcome()
        _release(attempt.lease)

    def _withdraw(self, effect: Effect, attempt: _Attempt) -> None:
        """Delete this call's start, unless anything has been recorded since."""
        acquired_at = self._learn_outcome(attempt.first_start)
        if acquired_at and not attempt.lease.commit_ts:
            attempt.lease._set_held(acquired_at, time.monotonic())
        started_at = max([self._learn_outcome(start) for start in attempt.starts])
        if started_at:
            with self._begin(replace(effect, state=WITHDRAWN)) as tx:
                tx.delete(self._agent_id, effect.record_key, if_unchanged_since=started_at)

    def _learn_outcome(self, tx: Transaction | None) -> int:
        return 0 if tx is None else self._session.run(sending.learn_outcome, tx)

    def resolve(self, effect: Effect, result: Any, error: str) -> Effect:
        """Record an outcome, unless another attempt began or ended since `effect` was read."""
        self._scope.write_claims()
        recorded, read_at = self.find(effect)
        self._check_owner(effect, recorded)
        is_superseded = recorded is not None and recorded.commit_ts != effect.commit_ts
        if recorded is not None and recorded.state == DONE and recorded.error and not error:
            effect = recorded  # It is known to have happened, and only lacks its result.
        elif recorded is not None and (
            recorded.has_ended or (is_superseded and recorded.state != LOST)
        ):
            raise _taken_over_error(recorded)
        state = FAILED if error else DONE
        final_record = replace(
            effect, state=state, result=result, error=error, agent_id=self._agent_id
        )
        attempts = [recorded.commit_ts] if recorded is not None and recorded.state != LOST else []
        return self._commit(self._transaction(final_record, read_at, attempts), final_record)

    def _check_owner(self, effect: Effect, recorded: Effect | None) -> None:
        """Refuse another agent's effect, whose outcome would suppress this agent's own action."""
        own_keys = {effect.in_agent(self._namespace, self._agent_id).idempotency_key}
        if recorded is not None:
            own_keys.add(recorded.idempotency_key)  # A fork inherits its parent's attempt.
        if effect.idempotency_key and effect.idempotency_key not in own_keys:
            raise InvalidRequestError(
                f"{effect} was not begun in agent {self._agent_id!r}; nothing was written. Pass "
                "the agent that it was listed or run in"
            )

    def find(self, effect: Effect) -> tuple[Effect | None, int]:
        """Return the effect's record, or None if it never began, and the commit_ts of the read."""
        record = self._read(effect)
        return self._reconstruct(effect, record), record.served_at

    def _read(self, effect: Effect) -> StateResult:
        address = commits.key_address(self._namespace, self._agent_id, effect.record_key)
        return self._session.run(reads.get_by_address, address, effect.record_key, None)

    def _reconstruct(self, effect: Effect, record: StateResult) -> Effect | None:
        if not record.commit_ts:
            return None
        if record.exists and (recorded := Effect.of(record, self._agent_id)).state == DONE:
            # Trust only this agent's own success. A record merged from a fork may hide its outcome.
            own_effect = effect.in_agent(self._namespace, self._agent_id)
            if recorded.idempotency_key == own_effect.idempotency_key and not recorded.error:
                return recorded
        best_record, end_ts = None, record.served_at
        while end_ts:
            best_record = _more_definite(self._search_history(effect, end_ts), best_record)
            if best_record is not None and best_record.state == DONE:
                break
            end_ts = self._previous_generation_end(end_ts)
        return best_record

    def _search_history(self, effect: Effect, end_ts: int) -> Effect | None:
        best_record = None
        request = requests.build(
            wire.VersionsRequest,
            namespace=self._namespace,
            agent_id=self._agent_id,
            key=effect.record_key,
            newest_first=True,
            **requests.span(None, end_ts, None),
        )
        with closing(self._session.iterate(history.versions, request)) as versions:
            for version in versions:
                if version.erased or version.trimmed:
                    lost = replace(effect, state=LOST, commit_ts=version.commit_ts)
                    return _more_definite(lost, best_record)
                if not version.exists:
                    if version.metadata.extra.get(STATE_METADATA) == WITHDRAWN:
                        break  # The start before it had no action, and no earlier attempt.
                    continue
                recorded = Effect.of(version, self._agent_id)
                is_attempt = STATE_METADATA in version.metadata.extra
                if is_attempt and recorded.state == DONE:
                    return recorded
                best_record = _more_definite(recorded, best_record)
                if is_attempt:
                    break  # That attempt already took all earlier versions into account.
        return best_record

    def _previous_generation_end(self, at: int) -> int:
        """Return the last commit_ts of a removed agent with this id that `history` omits, or 0.

        If an agent id was reused for a fork, `history` shows the parent's past instead of its own.
        """
        request = requests.build(
            wire.LineageRequest,
            namespace=self._namespace,
            agent_id=self._agent_id,
            at=at,
            without_forks=True,
        )
        lineage = self._session.run(reads.model, request, Lineage)
        return lineage.removed_at - 1 if lineage.ancestry and lineage.removed_at else 0

    def _attempt(
        self,
        effect: Effect,
        action: Action,
        on_unknown: OnUnknown,
        failures: tuple[type[Exception], ...],
        attempt: _Attempt,
    ) -> tuple[Effect, Any]:
        """Return the final record, and the result before it was encoded.

        `effect` has a commit_ts if this call has already recorded its intent.
        """
        lease = attempt.lease
        if effect.commit_ts and effect.commit_ts == lease.commit_ts:
            return self._perform(effect, action, failures, attempt)
        recorded, read_at = self.find(effect)
        # If the lease expired while our intent was being committed, its action is known not to
        # have run.
        is_own_intent = (
            recorded is not None
            and recorded.state == BEGUN
            and recorded.commit_ts == effect.commit_ts
        )
        if recorded is not None and not is_own_intent:
            _check_arguments(recorded, effect, attempt.typed_arguments)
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
                found = self._look_up(recorded, context._bind(on_unknown), lease.ttl)
                if found is not None:
                    done = _completed_record(effect, found)
                    return self._commit_unless_ended(
                        self._transaction(done, read_at), done, found, attempt
                    )
            if on_unknown is None or recorded.state == LOST:
                raise _outcome_unknown(recorded)
        start = self._transaction(effect, read_at)
        if recorded is None or is_own_intent:
            attempt.starts.append(start)
        start.require(lease)
        start._begins_under = lease
        intent, result = self._commit_unless_ended(start, effect, None, attempt)
        if intent.has_ended:
            return intent, result
        return self._perform(intent, action, failures, attempt)

    def _look_up(self, recorded: Effect, lookup: Callable[[], Any], ttl_s: float) -> Any:
        """Return what the lookup finds. None counts only once the last attempt's time is up."""

        def ask() -> Any:
            found = callbacks.checked_result(self._session.outcome_of(lookup()), "on_unknown")
            if found is not None and effect_values.may_mean_not_found(found):
                raise _ambiguous_answer_error(recorded, found)
            return found

        if recorded.state == LOST:
            return ask()  # It never runs again.
        # Measured first: a slow lookup may answer after that time with what it saw before.
        remaining_s = self._session.run(
            interruptions.remaining_s, self._namespace, self._agent_id, recorded, ttl_s
        )
        ends_at_s = time.monotonic() + remaining_s
        found = ask()
        if found is not None or not remaining_s:
            return found
        wait_s = max(ends_at_s - time.monotonic(), 0)
        self._session.pause(min(wait_s, self._session.timeout_s))
        found = ask()
        if found is None and wait_s > self._session.timeout_s:
            raise _still_running_error(recorded, wait_s - self._session.timeout_s)
        return found

    def _commit_unless_ended(
        self, tx: Transaction, effect: Effect, result: Any, attempt: _Attempt
    ) -> tuple[Effect, Any]:
        """Commit a new state and return it with `result`, or return an outcome that came first."""
        try:
            return self._commit(tx, effect), result
        except EffectUnknownError:
            # A person, or a worker that lost the lease, may just have recorded the outcome.
            recorded, _ = self.find(effect)
            if recorded is None or not recorded.has_ended:
                raise
            _check_arguments(recorded, effect, attempt.typed_arguments)
            return recorded, recorded.result

    def _perform(
        self,
        intent: Effect,
        action: Action,
        failures: tuple[type[Exception], ...],
        attempt: _Attempt,
    ) -> tuple[Effect, Any]:
        """Call the action of an attempt that has begun, and record how it ended."""
        call = EffectContext(intent.idempotency_key, attempt.lease.token)._bind(action)
        # Ctrl-C can arrive at any call, so none stands between the action and the notes about it.
        attempt.is_called = True
        try:
            result = call()
            if not self._session.is_blocking:
                result = self._session.outcome_of(result)
        except failures as error:
            failed = replace(intent, state=FAILED, error=_error_text(error))
            attempt.record_outcome = partial(self._finish, failed, attempt)
            raise _failed_error(_end(attempt, attempt.record_outcome)) from error
        except BaseException as error:
            # The outcome stays unknown. The write requires the lease, so that it cannot disturb a
            # worker that has taken over. If it fails, the caller still needs the action's error.
            unknown = replace(intent, error=_error_text(error))
            attempt.record_outcome = partial(self._record_interruption, unknown, attempt)
            is_abandoned = not isinstance(error, Exception) or self._session.is_caller_cancelled()
            if not is_abandoned:  # Otherwise the clean-up records it.
                with suppress(StatehouseError):
                    _end(attempt, attempt.record_outcome)
            raise
        attempt.record_outcome = partial(self._record_result, intent, result, attempt)
        return _end(attempt, attempt.record_outcome), result

    def _record_interruption(self, unknown: Effect, attempt: _Attempt) -> Effect:
        """Record that the action was interrupted now, and for how long its request may land."""
        extra = {interruptions.TTL_METADATA: str(attempt.lease.ttl)}
        try:
            return self._write_and_release(unknown, attempt, extra)
        except StatehouseError:
            # As after a crash, only the lease's expiry can now make the next attempt wait.
            attempt.lease._set_ended()
            raise

    def _record_result(self, intent: Effect, result: Any, attempt: _Attempt) -> Effect:
        """Record what the action returned, or else hand it to the caller in an error."""
        callbacks.checked_result(result, "action", _UNFINISHED_ACTION)
        try:
            return self._finish(_completed_record(intent, result), attempt)
        except StatehouseError as cause:
            message = (
                f"the action of {intent} in agent {self._agent_id!r} returned, but recording its"
                " result failed, so it may have run twice, or may run again. Keep the `result` of"
                " the EffectNotRecordedError, and check the external service for a duplicate."
                f" The cause: {cause}"
            )
            # A caller that was cancelled never sees the error. The result may be confidential.
            _log.warning("%s", message)
            error = EffectNotRecordedError(message, intent)
            if isinstance(cause, EffectUnknownError) and cause.effect.commit_ts != intent.commit_ts:
                error.effect = cause.effect  # The record of the attempt that took over.
            error.result = result
            raise error from cause

    def _finish(self, final_record: Effect, attempt: _Attempt) -> Effect:
        """Record the outcome of our attempt, even if the lease is lost: the action has run."""
        with suppress(ConflictError, LeaseLostError):
            return self._write_and_release(final_record, attempt)
        attempt.lease._ending_ts = 0
        try:
            return self._write_outcome(final_record, final_record.commit_ts, attempt)
        except EffectUnknownError:
            recorded, read_at = self.find(final_record)
            if recorded is not None and recorded.state == LOST:
                # Writing would restore erased arguments. An erased effect never reruns.
                return final_record
            if recorded is not None and (
                recorded.has_ended or recorded.commit_ts != final_record.commit_ts
            ):
                raise _taken_over_error(recorded) from None
            return self._write_outcome(final_record, read_at, attempt)

    def _write_and_release(
        self, effect: Effect, attempt: _Attempt, extra: Mapping[str, str] | None = None
    ) -> Effect:
        """End our attempt in one commit, if it still has the lease and its record is unchanged."""
        lease = attempt.lease
        with self._transaction(effect, effect.commit_ts, extra=extra) as tx:
            tx.require(lease)
            tx._buffer_system_change(lease.agent_id, LeaseChange(lease.name, "", 0))
            attempt.last_write, lease._ending_ts = tx, lease.commit_ts
        lease._set_ended()
        return replace(effect, commit_ts=tx.commit_ts)

    def _write_outcome(self, effect: Effect, read_at: int, attempt: _Attempt) -> Effect:
        attempt.last_write = self._transaction(effect, read_at)
        return self._commit(attempt.last_write, effect)

    def _commit(self, tx: Transaction, effect: Effect) -> Effect:
        """Commit the `_transaction` of a new state."""
        try:
            return replace(effect, commit_ts=tx.commit())
        except ConflictError as error:
            raise EffectUnknownError(
                f"the record of {effect} changed concurrently; nothing was written. Call `effect` "
                "again to read its current state",
                effect,
            ) from error

    def _transaction(
        self,
        effect: Effect,
        read_at: int,
        causes: Sequence[int] = (),
        extra: Mapping[str, str] | None = None,
    ) -> Transaction:
        """Return a transaction that records a state, unless the key changed after `read_at`."""
        tx = self._begin(effect, causes, extra)
        tx.put(self._agent_id, effect.record_key, effect.to_record(), if_unchanged_since=read_at)
        return tx

    def _begin(
        self, effect: Effect, causes: Sequence[int] = (), extra: Mapping[str, str] | None = None
    ) -> Transaction:
        entries = {**(extra or {}), STATE_METADATA: effect.state}
        metadata = requests.metadata(
            run_id=effect.run_id,
            tool_call_id=effect.key,
            actor=self._metadata.actor,
            reason=self._metadata.reason or str(effect),
            caused_by=list(dict.fromkeys([*self._metadata.caused_by, *causes])),
            extra=markers.kept_entries(entries, self._metadata.extra),
        )
        tx = Transaction(self._session, self._scope, None, metadata)
        tx._is_coordination = True
        return tx


def _end(attempt: _Attempt, record_outcome: Callable[[], Effect]) -> Effect:
    """Record an attempt's outcome. Only an interruption leaves that to the clean-up."""
    try:
        record = record_outcome()
    except StatehouseError:
        attempt.record_outcome = None
        raise
    attempt.record_outcome = None
    return record


def _release(lease: Lease) -> None:
    with suppress(StatehouseError):  # Usually the outcome has already released it.
        lease.release()


def _holder_name(actor: str) -> str | None:
    """Return an actor as a lease's holder, which must be short and have no control characters."""
    start = actor[:_HOLDER_CHARACTERS_MAX]
    return "".join(character if character.isprintable() else " " for character in start) or None


def _more_definite(earlier: Effect | None, later: Effect | None) -> Effect | None:
    """Return the record with the more definite state, or on a tie the later one."""
    ranks = (BEGUN, LOST, FAILED, DONE)
    records = [record for record in (later, earlier) if record is not None]
    return max(records, key=lambda record: ranks.index(record.state), default=None)


def _check_arguments(recorded: Effect, effect: Effect, typed_arguments: Any) -> None:
    if recorded.state == LOST or effect_values.are_same_arguments(
        recorded.arguments, effect.arguments, typed_arguments
    ):
        return
    raise InvalidRequestError(
        f"{effect} was started with the arguments {recorded.arguments!r:.100}, not with "
        f"{effect.arguments!r:.100}; this call did not run it. {_ARGUMENTS_ADVICE[recorded.state]}"
    )


def _completed_record(effect: Effect, result: Any) -> Effect:
    """Return the record of an effect that happened, even if its result cannot be stored."""
    done = replace(effect, state=DONE, result=result)
    try:
        record: Any = codec.as_stored(done.to_record())
    except InvalidRequestError as error:
        return replace(done, result=None, error=_storable(str(error)))
    return replace(done, result=record["result"])


def _error_text(error: BaseException) -> str:
    """Return an exception's class and message, such as `CardDeclined: no funds`.

    The class has no field of its own, because older clients reject a record with an unknown field.
    """
    name, message = type(error).__name__, ""
    with suppress(Exception):  # A broken `__str__` must not lose the outcome.
        message = http_errors.safe_str(error)
    return _storable(f"{name}: {message}" if message else name)


def _storable(problem: str) -> str:
    return problem[:_ERROR_CHARACTERS_MAX].encode(errors="replace").decode()


def _failed_error(effect: Effect) -> EffectFailedError:
    return EffectFailedError(f"{effect} failed: {effect.error}", effect)


def _outcome_of(effect: Effect, result_type: Any, original: Any) -> Any:
    """Return the recorded result of an effect that has ended, or raise an EffectError."""
    if effect.state == FAILED:
        raise _failed_error(effect)
    if effect.error:
        problem = f"its result was not stored; record one with `effects.resolve` ({effect.error})"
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
            "again. Find out whether it happened, then record that with `effects.resolve`",
            effect,
        )
    event = f"raised {effect.error}" if effect.error else "began"
    return EffectUnknownError(
        f"{effect} {event} at commit {effect.commit_ts}, and its outcome is unknown. Find out "
        "whether it happened and record that with `effects.resolve`, or pass `on_unknown=`",
        effect,
    )


def _ambiguous_answer_error(effect: Effect, answer: Any) -> EffectUnknownError:
    """Taken for "not found", the answer could pay twice. Taken for a result, it could never pay."""
    return EffectUnknownError(
        f"on_unknown returned {answer!r:.40}, which does not tell whether {effect} happened; it was"
        " not run, and nothing was recorded. Return None if it did not happen, as `found or None`"
        " does. If that is its result, record it with `effects.resolve`",
        effect,
    )


def _still_running_error(effect: Effect, remaining_s: float) -> LeaseHeldError:
    return LeaseHeldError(
        f"{effect} was interrupted, and the lookup has not found it, but its request may still"
        f" arrive for {remaining_s:.1f} s. It was not run again; call `effect` again later"
    )


def _taken_over_error(effect: Effect) -> EffectUnknownError:
    return EffectUnknownError(
        f"{effect} was taken over by another attempt and is now {effect.state} (commit "
        f"{effect.commit_ts}); this outcome was not recorded",
        effect,
    )
