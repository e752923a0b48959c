# Generated from _async/effects.py by scripts/generate_sync.py; do not edit.
"""Runs an action on the outside world once, across crashes and concurrent callers.

An attempt takes the effect's lease, records that it begins, runs the action and records the result.
The record is an ordinary key, so a rollback, a merge, an erasure or the removal of the agent can
replace it. None of these undoes the action, so the key's history decides, not its current value:
see docs/decisions/0036.
"""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, cast

from statehouse_proto.v2 import history_pb2 as wire

from statehouse import values
from statehouse._calls import leases, reads
from statehouse.errors import (
    ConflictError,
    EffectFailedError,
    EffectUnknownError,
    InvalidRequestError,
    StatehouseError,
)
from statehouse.models.effects import BEGUN, DONE, FAILED, LOST, Effect, EffectContext
from statehouse.models.history import Lineage

if TYPE_CHECKING:
    from collections.abc import Callable, Generator
    from datetime import timedelta
    from typing import Literal

    from statehouse._sync.client import Statehouse
    from statehouse.models.history import KeyVersion
    from statehouse.models.leases import HeldLease
    from statehouse.models.state import StateResult

    Action = Callable[[], Any] | Callable[[EffectContext], Any]
    Unknown = Literal["again"] | Action | None

_STATE: Final = "effect.state"
"""In the metadata of an attempt's commits; a record that was copied or rolled back lacks it."""


class Effects:
    """The methods of `Statehouse` for effects."""

    def effect(
        self,
        agent_id: str,
        run_id: str,
        name: str,
        action: Action,
        *,
        key: str = "",
        arguments: Any = None,
        unknown: Unknown = None,
        failures: tuple[type[Exception], ...] = (),
        ttl: float | timedelta = 10.0,
        namespace: str | None = None,
    ) -> Any:
        """Runs an action once for this agent, run, name and key.

        A worker that is paused for longer than `ttl` can resume after another one has retried the
        action. Only the outside service can prevent that duplicate: send it the idempotency key.

        Args:
            agent_id: The agent that stores the record.
            run_id: The run that the effect belongs to.
            name: What the effect does, such as "charge".
            action: Does it. If it has a required parameter, it receives an `EffectContext`.
            key: Distinguishes effects with the same name.
            arguments: A JSON value that is recorded, and must be the same at every attempt.
            unknown: What to do if an earlier attempt began and recorded no outcome. None raises
                EffectUnknownError. "again" runs the action again. A function, called like
                `action`, returns the result, or None if the effect did not happen.
            failures: Exceptions that mean the effect did not happen. They are recorded.
            ttl: Seconds after the death of a worker until another one may continue.
            namespace: Overrides the client's namespace.

        Returns:
            The result of the action, from this attempt or from the record.

        Raises:
            EffectFailedError: An earlier attempt raised one of `failures`.
            EffectUnknownError: The outcome is not on record; settle it with `resolve_effect`.
            InvalidRequestError: The effect was begun with other arguments, or `unknown` is invalid.
            LeaseHeldError: Another attempt was still running after the client's timeout.
            LeaseLostError: The lease expired before the action was called.
        """
        store = EffectStore(cast("Statehouse", self), agent_id, namespace)
        return store.run(Effect(run_id, name, key, arguments), action, unknown, failures, ttl)

    def unknown_effects(
        self, agent_id: str, run_id: str | None = None, *, namespace: str | None = None
    ) -> list[Effect]:
        """Lists the effects that began, have no outcome, and are not being attempted now.

        Reads the agent's events, so its cost grows with the agent's history, also with `run_id`.
        Erased effects are not listed.
        """
        client = cast("Statehouse", self)
        prefix = "effects/" if run_id is None else Effect(run_id, "", "", None).place
        states: dict[str, str] = {}
        for event in client.replay(agent_id, namespace=namespace, prefix=prefix, preview_bytes=0):
            keys = [operation.key for operation in event.operations if operation.mark is None]
            state = event.metadata.extra.get(_STATE, BEGUN)
            states |= dict.fromkeys(filter(Effect.is_record_key, keys), state)
        held = {lease.name for lease in client.list_leases(agent_id, namespace=namespace)}
        store = EffectStore(client, agent_id, namespace)
        candidates = [key for key in sorted(states.keys() - held) if states[key] == BEGUN]
        effects = [(store.find(Effect.named(key)))[0] for key in candidates]
        return [effect for effect in effects if effect is not None and effect.state == BEGUN]

    def resolve_effect(
        self,
        agent_id: str,
        effect: Effect,
        *,
        result: Any = None,
        error: str = "",
        namespace: str | None = None,
    ) -> Effect:
        """Records the outcome of an effect that has none.

        Args:
            agent_id: The agent that stores the record.
            effect: From `unknown_effects`, or from an EffectUnknownError.
            result: What later calls return.
            error: If not empty, the effect did not happen, and later calls raise EffectFailedError.
            namespace: Overrides the client's namespace.

        Returns:
            The effect as it is now recorded.

        Raises:
            EffectUnknownError: Another attempt began or ended since; nothing was written.
        """
        store = EffectStore(cast("Statehouse", self), agent_id, namespace)
        return store.settle(effect, result, error)


class EffectStore:
    """The effects of one agent; with a claim, each of its writes requires that claim."""

    def __init__(
        self,
        client: Statehouse,
        agent_id: str,
        namespace: str | None,
        claim: HeldLease | None = None,
    ) -> None:
        self._client = client
        self._agent_id = agent_id
        self._namespace = client._namespace(namespace)
        self._claims = () if claim is None else (claim,)

    def run(
        self,
        effect: Effect,
        action: Action,
        unknown: Unknown,
        failures: tuple[type[Exception], ...],
        ttl: float | timedelta,
    ) -> Any:
        """Runs the action unless the effect has ended; returns its result."""
        if not (unknown is None or unknown == "again" or callable(unknown)):
            raise InvalidRequestError(f'unknown={unknown!r}: it takes None, "again" or a function')
        effect = effect.in_agent(self._namespace, self._agent_id)
        record = self._client.get_state(self._agent_id, effect.place, self._namespace)
        known = self._resolve(effect, record) if record.exists else None
        if known is not None and known.has_ended:
            _check_arguments(known, effect)
            return _outcome_of(known)
        lease = self._client.lease(self._agent_id, effect.place, ttl, namespace=self._namespace)
        lease.acquire()
        try:
            with self._client._session.keep_alive(leases.renew, lease, *self._claims):
                return self._attempt(effect, action, unknown, failures, lease)
        finally:
            with suppress(StatehouseError):
                lease.release()

    def settle(self, effect: Effect, result: Any, error: str) -> Effect:
        """Records an outcome, unless another attempt began or ended since `effect` was read."""
        known, read_at = self.find(effect)
        is_superseded = known is not None and known.commit_ts != effect.commit_ts
        if known is not None and (known.has_ended or (is_superseded and known.state != LOST)):
            raise _taken_over(known)
        ended = replace(effect, state=FAILED if error else DONE, result=result, error=error)
        return self._write(ended, read_at)

    def find(self, effect: Effect) -> tuple[Effect | None, int]:
        """Returns what is known of the effect (None: it never began), and as of which commit_ts."""
        record = self._client.get_state(self._agent_id, effect.place, self._namespace)
        return self._resolve(effect, record), record.served_at

    def _resolve(self, effect: Effect, record: StateResult) -> Effect | None:
        if not record.commit_ts:
            return None
        if record.exists and (known := Effect.of(record)).state == DONE:
            # Any other outcome may be a fork's, which a merge wrote over this agent's own.
            own = effect.in_agent(self._namespace, self._agent_id)
            if known.idempotency_key == own.idempotency_key:
                return known
        found, end_ts = None, record.served_at
        while end_ts:
            found = _prevailing(self._search_history(effect, end_ts), found)
            if found is not None and found.state == DONE:
                break
            end_ts = self._end_of_hidden_past(end_ts)
        return found

    def _search_history(self, effect: Effect, end_ts: int) -> Effect | None:
        found = None
        versions = self._client.history(
            self._agent_id,
            effect.place,
            end_ts=end_ts,
            reverse=True,
            namespace=self._namespace,
        )
        with closing(cast("Generator[KeyVersion, None]", versions)) as newest_first:
            for version in newest_first:
                if version.erased or version.trimmed:
                    lost = replace(effect, state=LOST, commit_ts=version.commit_ts)
                    return _prevailing(lost, found)
                if not version.exists:
                    continue
                known, is_attempt = Effect.of(version), _STATE in version.metadata.extra
                if is_attempt and known.state == DONE:
                    return known
                found = _prevailing(known, found)
                if is_attempt:
                    break  # That attempt had searched everything before it.
        return found

    def _end_of_hidden_past(self, at: int) -> int:
        """Returns the last commit_ts of the name's past that `history` omits at `at`, or 0.

        A name that was reused for a fork shows its parent's history, and not its own past.
        """
        request = self._client._request(
            wire.LineageRequest, self._namespace, agent_id=self._agent_id, at=at
        )
        lineage = self._client._session.run(reads.model, request, Lineage)
        return lineage.removed_at - 1 if lineage.ancestry and lineage.removed_at else 0

    def _attempt(
        self,
        effect: Effect,
        action: Action,
        unknown: Unknown,
        failures: tuple[type[Exception], ...],
        lease: HeldLease,
    ) -> Any:
        known, read_at = self.find(effect)
        if known is not None:
            _check_arguments(known, effect)
            if known.has_ended:
                return _outcome_of(known)
            # In a fork, the attempt that is being retried may have been the parent's.
            key = known.idempotency_key or effect.idempotency_key
            effect, known = (replace(state, idempotency_key=key) for state in (effect, known))
            context = EffectContext(key, lease.token)
            if callable(unknown) and (found := self._call(unknown, context)) is not None:
                self._write(replace(effect, state=DONE, result=found), read_at)
                return found
            if unknown is None or known.state == LOST:
                raise _outcome_unknown(known)
        begun = self._write(effect, read_at, lease)
        context = EffectContext(effect.idempotency_key, lease.token)
        try:
            result = self._call(action, context)
        except failures as error:
            self._finish(replace(begun, state=FAILED, error=str(error)))
            raise
        self._finish(replace(begun, state=DONE, result=result))
        return result

    def _call(self, function: Action, context: EffectContext) -> Any:
        return self._client._session.outcome_of(context.call(function))

    def _finish(self, ended: Effect) -> None:
        """Records the outcome of our attempt. It does not need the lease: the action has run."""
        try:
            self._write(ended, ended.commit_ts)
        except EffectUnknownError:
            known, read_at = self.find(ended)
            if known is not None and known.state == LOST:
                return  # Writing would bring erased arguments back; a lost effect is not repeated.
            if known is not None and (known.has_ended or known.commit_ts != ended.commit_ts):
                raise _taken_over(known) from None
            self._write(ended, read_at)

    def _write(self, effect: Effect, read_at: int, *required: HeldLease) -> Effect:
        """Records a new state, unless the key changed after `read_at`."""
        tx = self._client.begin_transaction(
            namespace=self._namespace,
            run_id=effect.run_id,
            tool_call_id=effect.key,
            reason=str(effect),
            extra={_STATE: effect.state},
        )
        for lease in (*self._claims, *required):
            tx.require(lease)
        tx.write(self._agent_id, effect.place, effect.to_record(), if_unchanged_since=read_at)
        try:
            return replace(effect, commit_ts=tx.commit())
        except ConflictError as error:
            raise EffectUnknownError(
                f"the record of {effect} changed concurrently; nothing was written. Call `effect` "
                "again to read its current state",
                effect,
            ) from error


def _prevailing(earlier: Effect | None, later: Effect | None) -> Effect | None:
    """Returns the record that says more about what happened; of equal ones, the later."""
    ranks = (BEGUN, LOST, FAILED, DONE)
    records = [record for record in (later, earlier) if record is not None]
    return max(records, key=lambda record: ranks.index(record.state), default=None)


def _check_arguments(known: Effect, effect: Effect) -> None:
    # As they are read back: a tuple comes as a list.
    arguments = values.decode(*values.encode(effect.arguments))
    if known.state != LOST and known.arguments != arguments:
        raise InvalidRequestError(
            f"{effect} was begun with the arguments {known.arguments!r:.100}, not with "
            f"{effect.arguments!r:.100}; give what differs a key of its own"
        )


def _outcome_of(effect: Effect) -> Any:
    """Returns the result of an effect that has ended, or raises EffectFailedError."""
    if effect.state == FAILED:
        raise EffectFailedError(f"{effect} failed: {effect.error}", effect)
    return effect.result


def _outcome_unknown(effect: Effect) -> EffectUnknownError:
    if effect.state == LOST:
        return EffectUnknownError(
            f"{effect} may have finished, but its record was erased or trimmed; it was not run "
            "again. Find out whether it happened, then record that with `resolve_effect`",
            effect,
        )
    return EffectUnknownError(
        f"{effect} began at commit_ts {effect.commit_ts}, and nobody knows whether it happened; "
        "find out, then record it with `resolve_effect`, or say what to do by `unknown=`",
        effect,
    )


def _taken_over(effect: Effect) -> EffectUnknownError:
    return EffectUnknownError(
        f"{effect} was taken over by another attempt and is now {effect.state} (commit_ts "
        f"{effect.commit_ts}); this outcome was not recorded",
        effect,
    )
