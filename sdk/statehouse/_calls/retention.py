"""Lists and previews retention rules, and removes agents."""

from statehouse_proto.v2 import history_pb2 as wire

from statehouse import errors
from statehouse._calls import reads
from statehouse._calls.transaction import BaseTransaction, committed
from statehouse._session.session import Session
from statehouse._wire import decode
from statehouse.models.events import RemovalChange
from statehouse.models.retention import RetentionPreview, RetentionRule


async def remove_agent(session: Session, tx: BaseTransaction, agent_id: str) -> int:
    """Remove an agent with all its keys, and return the commit_ts."""
    tx._buffer_system_change(agent_id, RemovalChange())
    tx._mark_step("remove", agent_id)
    try:
        return await committed(session, tx, f"the removal of agent {agent_id!r}", "list the agents")
    except errors.AlreadyCommittedError as repeat:
        return repeat.commit_ts


async def rules(session: Session, request: wire.ListRulesRequest) -> list[RetentionRule]:
    """Fetch the retention rules of a namespace."""
    return list(decode.from_wire((await reads.read_one(session, request)).rules))


async def preview_rule(session: Session, request: wire.PreviewRuleRequest) -> RetentionPreview:
    """Fetch what a retention rule would remove."""
    return decode.to_model(RetentionPreview, (await session.collect(request))[-1])
