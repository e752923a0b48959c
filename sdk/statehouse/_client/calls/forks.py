"""Creates forks."""

from statehouse._client.calls import history
from statehouse._client.calls.transactions.idempotency import check_unused
from statehouse._client.calls.transactions.sending import committed
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse.models.events import ForkChange
from statehouse.models.history import ForkPoint
from statehouse.models.state import At


async def fork(
    session: Session, tx: BaseTransaction, agent_id: str, new_agent_id: str, at: At | None
) -> ForkPoint:
    """Create a new agent from another agent's state.

    Without `at`, raises ConflictError if that agent is erased or removed during the call.
    """
    requests.checked_name(new_agent_id, "new_agent_id")
    tx._mark_step("fork", agent_id, new_agent_id, str(at))
    await check_unused(session, tx._idempotency_key)
    point = await history.resolve(session, requests.resolve(tx.namespace, agent_id, at))
    if at is None:
        # "Now" takes two calls, and an erasure between them would leave the fork without values.
        tx.require_not_erased(agent_id, since=point.commit_ts)
    tx._buffer_system_change(new_agent_id, ForkChange(agent_id, point.commit_ts))
    description = f"the fork {new_agent_id!r} of {agent_id!r}"
    forked_at = await committed(session, tx, description, f"check lineage({new_agent_id!r})")
    return ForkPoint(new_agent_id, agent_id, point.commit_ts, forked_at)
