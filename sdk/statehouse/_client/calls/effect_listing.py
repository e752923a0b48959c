"""Lists the effects whose outcome is unknown."""

from contextlib import suppress
from typing import Any, Final, NamedTuple

from statehouse_proto.v2.access_pb2 import CheckAccessRequest
from statehouse_proto.v2.state_pb2 import ListAgentsRequest, ListLeasesRequest

from statehouse._client.calls import effect_records, reads, replay
from statehouse._client.session.drivers import flatten
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse._shared.replicated import name_boundary
from statehouse.errors import InvalidRequestError, PermissionDeniedError
from statehouse.models.auth import AccessCheck
from statehouse.models.effects import BEGUN, STATE_METADATA, Effect
from statehouse.models.events import ForkChange

_SINGLE_LISTINGS_MAX: Final = 8
"""For more agents, one listing of the namespace's leases replaces a call for each."""


class _LastWrite(NamedTuple):
    """The last write to an effect's record."""

    state: str
    """BEGUN if the write was not an attempt's."""
    attempt_ts: int
    """Its commit_ts if it alone decides the state, and otherwise 0."""


async def list_unknown(
    session: Session, namespace: str, agent_id: str | None, prefix: str, run_id: str | None
) -> list[Effect]:
    """Implement `Effects.list_unknown`. Its reads are linearizable."""
    writes = await _last_writes(session, namespace, agent_id, prefix, run_id)
    if agent_id is not None and not writes:
        await _refuse_prefix(session, namespace, agent_id)
    begun = {names for names, write in writes.items() if write.state == BEGUN}
    held = await _held_leases(session, namespace, {owner for owner, _ in begun})
    effects = []
    for owner, key in sorted(begun - held):
        agent, sought = (namespace, owner), Effect.from_record_key(key)
        record = await effect_records.read(session, agent, sought)
        effect: Effect | None
        if record.exists and record.commit_ts == writes[owner, key].attempt_ts:
            effect = Effect.of(record, owner)
        else:
            effect = await effect_records.reconstruct(session, agent, sought, record)
        if effect is not None and effect.state == BEGUN:
            effects.append(effect)
    return effects


async def _last_writes(
    session: Session, namespace: str, agent_id: str | None, agent_prefix: str, run_id: str | None
) -> dict[tuple[str, str], _LastWrite]:
    """Return the last write of each effect, by agent and key.

    The current records would not do: a rollback or a removal hides an effect, and undoes none.
    """
    prefix = "effects/" if run_id is None else Effect(run_id, "", "", None).record_key
    fields: dict[str, Any] = {"prefix": prefix, "agent_prefix": agent_prefix}
    request = requests.replay(namespace, agent_id or "", preview_bytes=0, **fields)
    writes, forks = {}, set[str]()
    async for event in flatten(replay.events(session, request)):
        for operation in event.operations:
            owner = agent_id or operation.agent_id
            if isinstance(operation.system_change, ForkChange):
                forks.add(owner)
            elif operation.system_change is None and Effect.is_record_key(operation.key):
                state = event.metadata.extra.get(STATE_METADATA)
                writes[owner, operation.key] = _LastWrite(
                    state or BEGUN, event.commit_ts if state else 0
                )
    # A fork may have the id of a removed agent, whose outcome counts too.
    return {
        (owner, key): write._replace(attempt_ts=0) if owner in forks else write
        for (owner, key), write in writes.items()
    }


async def _held_leases(session: Session, namespace: str, owners: set[str]) -> set[tuple[str, str]]:
    """Return the agent and the name of each lease of these agents, and perhaps of others."""

    async def of(agent_id: str) -> set[tuple[str, str]]:
        request = ListLeasesRequest(namespace=namespace, agent_id=agent_id)
        leases = await reads.items(session, request, "leases")
        return {(lease.agent_id, lease.name) for lease in leases}

    if len(owners) > _SINGLE_LISTINGS_MAX:
        # It asks first, because a node logs each denied call as a warning.
        question = CheckAccessRequest(namespace=namespace, verb="read")
        if (await reads.model(session, question, AccessCheck)).allowed:
            return await of("")
    return {lease for owner in owners for lease in await of(owner)}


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
