"""Lists the effects whose outcome is unknown."""

from contextlib import suppress
from typing import Any

from statehouse_proto.v2.state_pb2 import ListAgentsRequest, ListLeasesRequest

from statehouse._client.calls import effect_records, reads, replay
from statehouse._client.session.drivers import flatten
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse._shared import name_boundary
from statehouse.errors import InvalidRequestError, PermissionDeniedError
from statehouse.models.effects import BEGUN, STATE_METADATA, Effect


async def list_unknown(
    session: Session, namespace: str, agent_id: str | None, prefix: str, run_id: str | None
) -> list[Effect]:
    """Implement `Effects.list_unknown`. Its reads are linearizable."""
    states = await _last_states(session, namespace, agent_id, prefix, run_id)
    if agent_id is not None and not states:
        await _refuse_prefix(session, namespace, agent_id)
    begun = {record for record, state in states.items() if state == BEGUN}
    held = []
    for owner in {owner for owner, _ in begun}:
        request = requests.build(ListLeasesRequest, namespace=namespace, agent_id=owner)
        held += await reads.items(session, request, "leases")
    effects = []
    for owner, key in sorted(begun - {(lease.agent_id, lease.name) for lease in held}):
        sought = Effect.from_record_key(key)
        effect, _ = await effect_records.find(session, (namespace, owner), sought)
        if effect is not None and effect.state == BEGUN:
            effects.append(effect)
    return effects


async def _last_states(
    session: Session, namespace: str, agent_id: str | None, agent_prefix: str, run_id: str | None
) -> dict[tuple[str, str], str]:
    """Return the state by agent and key. It is BEGUN if the last write was not an attempt's.

    The current records would not do: a rollback or a removal hides an effect, and undoes none.
    """
    prefix = "effects/" if run_id is None else Effect(run_id, "", "", None).record_key
    fields: dict[str, Any] = {"prefix": prefix, "agent_prefix": agent_prefix}
    request = requests.replay(namespace, agent_id or "", preview_bytes=0, **fields)
    states = {}
    async for event in flatten(replay.events(session, request)):
        for operation in event.operations:
            owner = agent_id or operation.agent_id
            if operation.system_change is None and Effect.is_record_key(operation.key):
                states[owner, operation.key] = event.metadata.extra.get(STATE_METADATA, BEGUN)
    return states


async def _refuse_prefix(session: Session, namespace: str, agent_id: str) -> None:
    """Refuse an id such as `claim/`, for which an empty list would look like good news."""

    async def first_agents(prefix: str, *, removed: bool = False) -> list[str]:
        page = requests.page(prefix, 1, "", False)
        request = ListAgentsRequest(namespace=namespace, prefix=prefix, page=page, removed=removed)
        return await reads.items(session, request, "agents")

    # `task-1` is no prefix of `task-10`, but an agent that may not exist yet.
    endings = name_boundary.SEPARATORS if name_boundary.may_cut(agent_id) else ("",)
    with suppress(PermissionDeniedError):  # The caller may read only this one agent.
        if await first_agents(agent_id) in ([], [agent_id]):
            return
        for prefix in (agent_id + ending for ending in endings):
            found = await first_agents(prefix)
            if found and await first_agents(agent_id, removed=True) != [agent_id]:
                raise InvalidRequestError(
                    f"there is no agent {agent_id!r}, but there is {found[0]!r}; for all agents"
                    f" that begin so, pass prefix={prefix!r} (in statehousectl, --prefix)"
                )
