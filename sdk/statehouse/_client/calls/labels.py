"""Sets and deletes labels."""

from statehouse import errors
from statehouse._client.calls import history
from statehouse._client.calls.transactions.sending import committed
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse.models.events import LabelChange
from statehouse.models.state import At


async def set_label(
    session: Session,
    tx: BaseTransaction,
    agent_id: str,
    name: str,
    at: At | None,
    if_version: int | None = None,
) -> int:
    """Set a label and return the commit_ts that it points to."""
    requests.checked_own_label(name)
    point = await history.resolve(session, requests.resolve(tx.namespace, agent_id, at))
    if point.commit_ts == 0:
        raise errors.InvalidRequestError(
            f"label {name!r} would point to the empty state before the first commit; commit"
            " something first, or use commit 1 or later"
        )
    tx._buffer_system_change(agent_id, LabelChange(name, point.commit_ts), if_version=if_version)
    await committed(session, tx, f"label {name!r}", "set it again, which is idempotent")
    return point.commit_ts


async def delete_label(session: Session, tx: BaseTransaction, agent_id: str, name: str) -> int:
    """Delete a label and return the deletion's commit_ts, or raise LabelNotFoundError."""
    tx._buffer_system_change(agent_id, LabelChange(requests.checked_own_label(name), 0))
    try:
        return await committed(
            session, tx, f"the deletion of label {name!r}", "check labels.list()"
        )
    except errors.NotFoundError as error:
        raise errors.LabelNotFoundError(str(error)) from None
