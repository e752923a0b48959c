"""The commits that record the states of an effect. Each requires that its record is unchanged."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from statehouse._client.calls import effect_outcomes, effect_records
from statehouse._client.calls.transactions import sending
from statehouse._client.calls.transactions.outside_reads import Agent
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse._shared.replicated import markers
from statehouse.errors import ConflictError, EffectUnknownError, InvalidRequestError, LeaseLostError
from statehouse.models.effects import DONE, FAILED, LOST, STATE_METADATA, WITHDRAWN, Effect
from statehouse.models.events import LeaseChange, Metadata
from statehouse.models.leases import HeldLease

RESOLVED_METADATA: Final = "effect.resolved"
"""A metadata key in the commit of an outcome that was entered with `resolve`."""


def attribution(actor: str, reason: str, caused_by: int | Sequence[int] | None) -> Metadata:
    """Check and return what every commit of one call says about its origin."""
    causes = requests.causes(caused_by)
    requests.metadata(actor, reason, caused_by=causes)
    return Metadata(actor, reason, caused_by=causes)


@dataclass(slots=True)
class Attempt:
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

    lease: HeldLease
    typed_arguments: Any
    first_start: BaseTransaction | None = None
    starts: list[BaseTransaction] = field(default_factory=list)
    is_called: bool = False
    record_outcome: Callable[[], Any] | None = None
    last_write: BaseTransaction | None = None

    @property
    def has_unused_start(self) -> bool:
        """Whether a start may be recorded although the action was never called."""
        return not self.is_called and any(tx.commit_ts or tx._is_unfinished() for tx in self.starts)


class EffectWriter:
    """Records the effects of one agent."""

    def __init__(
        self,
        new_transaction: Callable[[bytes | None], BaseTransaction],
        agent: Agent,
        metadata: Metadata,
    ) -> None:
        """`new_transaction` takes encoded metadata. Its result may reach the caller in an error."""
        self._new_transaction = new_transaction
        self._agent = agent
        self._agent_id = agent[1]
        self._metadata = metadata

    async def resolve(self, session: Session, effect: Effect, result: Any, error: str) -> Effect:
        """Record an outcome, unless another attempt began or ended since `effect` was read."""
        recorded, read_at = await effect_records.find(session, self._agent, effect)
        self._check_owner(effect, recorded)
        is_superseded = recorded is not None and recorded.commit_ts != effect.commit_ts
        if recorded is not None and recorded.state == DONE and recorded.error and not error:
            effect = recorded  # It is known to have happened, and only lacks its result.
        elif recorded is not None and (
            recorded.has_ended or (is_superseded and recorded.state != LOST)
        ):
            raise effect_outcomes.taken_over_error(recorded)
        state = FAILED if error else DONE
        final_record = replace(
            effect, state=state, result=result, error=error, agent_id=self._agent_id
        )
        attempts = [recorded.commit_ts] if recorded is not None and recorded.state != LOST else []
        tx = self.transaction(final_record, read_at, attempts)
        return await self._commit(session, tx, final_record)

    def _check_owner(self, effect: Effect, recorded: Effect | None) -> None:
        """Refuse another agent's effect, whose outcome would suppress this agent's own action."""
        own_keys = {effect.in_agent(*self._agent).idempotency_key}
        if recorded is not None:
            own_keys.add(recorded.idempotency_key)  # A fork inherits its parent's attempt.
        if effect.idempotency_key and effect.idempotency_key not in own_keys:
            raise InvalidRequestError(
                f"{effect} was not begun in agent {self._agent_id!r}; nothing was written. Pass "
                "the agent that it was listed or run in"
            )

    async def commit_unless_ended(
        self, session: Session, tx: BaseTransaction, effect: Effect, result: Any, attempt: Attempt
    ) -> tuple[Effect, Any]:
        """Commit a new state and return it with `result`, or return an outcome that came first."""
        try:
            return await self._commit(session, tx, effect), result
        except EffectUnknownError:
            # A person, or a worker that lost the lease, may just have recorded the outcome.
            recorded, _ = await effect_records.find(session, self._agent, effect)
            if recorded is None or not recorded.has_ended:
                raise
            effect_outcomes.check_arguments(recorded, effect, attempt.typed_arguments)
            return recorded, recorded.result

    async def finish(self, session: Session, final_record: Effect, attempt: Attempt) -> Effect:
        """Record the outcome of our attempt, even if the lease is lost: the action has run."""
        with suppress(ConflictError, LeaseLostError):
            return await self.write_and_release(session, final_record, attempt)
        attempt.lease._ending_ts = 0
        try:
            return await self._write_outcome(session, final_record, final_record.commit_ts, attempt)
        except EffectUnknownError:
            recorded, read_at = await effect_records.find(session, self._agent, final_record)
            if recorded is not None and recorded.state == LOST:
                # Writing would restore erased arguments. An erased effect never reruns.
                return final_record
            if recorded is not None and (
                recorded.has_ended or recorded.commit_ts != final_record.commit_ts
            ):
                raise effect_outcomes.taken_over_error(recorded) from None
            return await self._write_outcome(session, final_record, read_at, attempt)

    async def write_and_release(
        self,
        session: Session,
        effect: Effect,
        attempt: Attempt,
        extra: Mapping[str, str] | None = None,
    ) -> Effect:
        """End our attempt in one commit, if it still has the lease and its record is unchanged."""
        lease = attempt.lease
        tx = self.transaction(effect, effect.commit_ts, extra=extra)
        with _aborted_on_error(tx):
            tx.require(lease)
            tx._buffer_system_change(lease.agent_id, LeaseChange(lease.name, "", 0))
            attempt.last_write, lease._ending_ts = tx, lease.commit_ts
        await sending.commit(session, tx)
        lease._set_ended()
        return replace(effect, commit_ts=tx.commit_ts)

    async def _write_outcome(
        self, session: Session, effect: Effect, read_at: int, attempt: Attempt
    ) -> Effect:
        attempt.last_write = self.transaction(effect, read_at)
        return await self._commit(session, attempt.last_write, effect)

    async def withdraw(self, session: Session, effect: Effect, attempt: Attempt) -> None:
        """Delete this call's start, unless anything has been recorded since."""
        acquired_at = await learn_outcome(session, attempt.first_start)
        if acquired_at and not attempt.lease.commit_ts:
            attempt.lease._set_held(acquired_at, time.monotonic())
        started_at = max([await learn_outcome(session, start) for start in attempt.starts])
        if started_at:
            tx = self._begin(replace(effect, state=WITHDRAWN))
            with _aborted_on_error(tx):
                tx.delete(self._agent_id, effect.record_key, if_unchanged_since=started_at)
            await sending.commit(session, tx)

    async def _commit(self, session: Session, tx: BaseTransaction, effect: Effect) -> Effect:
        """Commit the `transaction` of a new state."""
        try:
            return replace(effect, commit_ts=await sending.commit(session, tx))
        except ConflictError as error:
            raise EffectUnknownError(
                f"the record of {effect} changed concurrently; nothing was written. Call `effect` "
                "again to read its current state",
                effect,
            ) from error

    def transaction(
        self,
        effect: Effect,
        read_at: int,
        causes: Sequence[int] = (),
        extra: Mapping[str, str] | None = None,
    ) -> BaseTransaction:
        """Return a transaction that records a state, unless the key changed after `read_at`."""
        tx = self._begin(effect, causes, extra)
        tx.put(self._agent_id, effect.record_key, effect.to_record(), if_unchanged_since=read_at)
        return tx

    def _begin(
        self, effect: Effect, causes: Sequence[int] = (), extra: Mapping[str, str] | None = None
    ) -> BaseTransaction:
        entries = {**(extra or {}), STATE_METADATA: effect.state}
        metadata = requests.metadata(
            run_id=effect.run_id,
            tool_call_id=effect.key,
            actor=self._metadata.actor,
            reason=self._metadata.reason or str(effect),
            caused_by=list(dict.fromkeys([*self._metadata.caused_by, *causes])),
            extra=markers.kept_entries(entries, self._metadata.extra),
        )
        tx = self._new_transaction(metadata)
        tx._is_coordination = True
        return tx


async def learn_outcome(session: Session, tx: BaseTransaction | None) -> int:
    """Like `sending.learn_outcome`, for a commit that the attempt may not have got to."""
    return 0 if tx is None else await sending.learn_outcome(session, tx)


@contextmanager
def _aborted_on_error(tx: BaseTransaction) -> Iterator[None]:
    try:
        yield
    except BaseException:
        tx._abort_on_error()
        raise
