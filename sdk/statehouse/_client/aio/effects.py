"""Lists and resolves the effects whose outcome is unknown."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from statehouse._client.aio.group import AsyncGroup
from statehouse._client.aio.transaction import AsyncTransaction
from statehouse._client.calls import effect_listing
from statehouse._client.calls.effect_writes import RESOLVED_METADATA, EffectWriter, attribution
from statehouse._client.wire import requests
from statehouse._shared.replicated import markers
from statehouse.errors import InvalidRequestError
from statehouse.models.effects import Effect


class AsyncEffects(AsyncGroup):
    """The effects whose outcome is unknown, available as `AsyncStatehouse.effects`."""

    async def list_unknown(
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
        arguments = self._scope.namespace, agent_id, prefix, run_id
        return await self._session.run(effect_listing.list_unknown, *arguments)

    async def resolve(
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
        self._scope.write_claims()
        new_transaction = partial(AsyncTransaction, self._session, self._scope, None)
        writer = EffectWriter(new_transaction, (self._scope.namespace, agent_id), metadata)
        return await self._session.run(writer.resolve, effect, result, error)
