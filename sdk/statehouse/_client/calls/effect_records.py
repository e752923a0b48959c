"""Finds out what is recorded of an effect.

The record is an ordinary key, so a rollback, a merge, an erasure or the removal of the agent can
replace it. None of these undoes the action, so the outcome is taken from the key's history rather
than from its current value; see docs/design/client.md#effects.
"""

from contextlib import aclosing
from dataclasses import replace

from statehouse_proto.v2 import history_pb2 as wire

from statehouse._client.calls import history, reads
from statehouse._client.calls.transactions.outside_reads import Agent
from statehouse._client.session.drivers import flatten
from statehouse._client.session.session import Session
from statehouse._client.wire import commits, requests
from statehouse.models.effects import BEGUN, DONE, FAILED, LOST, STATE_METADATA, WITHDRAWN, Effect
from statehouse.models.history import Lineage
from statehouse.models.state import StateResult


async def find(session: Session, agent: Agent, effect: Effect) -> tuple[Effect | None, int]:
    """Return the effect's record, or None if it never began, and the commit_ts of the read."""
    record = await read(session, agent, effect)
    return await reconstruct(session, agent, effect, record), record.served_at


async def read(session: Session, agent: Agent, effect: Effect) -> StateResult:
    """Read the key of an effect's record. The read is linearizable."""
    address = commits.key_address(*agent, effect.record_key)
    return await reads.get_by_address(session, address, effect.record_key, None)


async def reconstruct(
    session: Session, agent: Agent, effect: Effect, record: StateResult
) -> Effect | None:
    """Return the most definite state that the key has had up to its `read`, if any."""
    if not record.commit_ts:
        return None
    if record.exists and (recorded := Effect.of(record, agent[1])).state == DONE:
        # Trust only this agent's own success. A record merged from a fork may hide its outcome.
        own_effect = effect.in_agent(*agent)
        if recorded.idempotency_key == own_effect.idempotency_key and not recorded.error:
            return recorded
    best_record, end_ts = None, record.served_at
    while end_ts:
        earlier = await _search_history(session, agent, effect, end_ts)
        best_record = _more_definite(earlier, best_record)
        if best_record is not None and best_record.state == DONE:
            break
        end_ts = await _previous_generation_end(session, agent, end_ts)
    return best_record


async def _search_history(
    session: Session, agent: Agent, effect: Effect, end_ts: int
) -> Effect | None:
    namespace, agent_id = agent
    best_record = None
    request = requests.build(
        wire.VersionsRequest,
        namespace=namespace,
        agent_id=agent_id,
        key=effect.record_key,
        newest_first=True,
        **requests.span(None, end_ts, None),
    )
    async with aclosing(flatten(history.versions(session, request))) as versions:
        async for version in versions:
            if version.erased or version.trimmed:
                lost = replace(effect, state=LOST, commit_ts=version.commit_ts)
                return _more_definite(lost, best_record)
            if not version.exists:
                if version.metadata.extra.get(STATE_METADATA) == WITHDRAWN:
                    break  # The start before it had no action, and no earlier attempt.
                continue
            recorded = Effect.of(version, agent_id)
            is_attempt = STATE_METADATA in version.metadata.extra
            if is_attempt and recorded.state == DONE:
                return recorded
            best_record = _more_definite(recorded, best_record)
            if is_attempt:
                break  # That attempt already took all earlier versions into account.
    return best_record


async def _previous_generation_end(session: Session, agent: Agent, at: int) -> int:
    """Return the last commit_ts of a removed agent with this id that `history` omits, or 0.

    If an agent id was reused for a fork, `history` shows the parent's past instead of its own.
    """
    namespace, agent_id = agent
    request = requests.build(
        wire.LineageRequest, namespace=namespace, agent_id=agent_id, at=at, without_forks=True
    )
    lineage = await reads.model(session, request, Lineage)
    return lineage.removed_at - 1 if lineage.ancestry and lineage.removed_at else 0


def _more_definite(earlier: Effect | None, later: Effect | None) -> Effect | None:
    """Return the record with the more definite state, or on a tie the later one."""
    ranks = (BEGUN, LOST, FAILED, DONE)
    records = [record for record in (later, earlier) if record is not None]
    return max(records, key=lambda record: ranks.index(record.state), default=None)
