"""Deletes data for the integrations, and erases it where `erase_on_delete` is set.

An erasure also deletes the keys that it erases, so an integration erases *instead of* deleting, not
afterwards. No crash can then leave a value that is deleted but not erased, and nothing written
after the delete is affected.

Nobody can read a value once its erasure is committed. Each member clears its disk in the
background; a delete does not wait for that, because one member that is down would block it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from statehouse import AgentNotFoundError, ConflictError, NotFoundError, TransactionAbortedError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from statehouse_integrations.clients import Plan


def delete_agent(client: Any, agent_id: str, *, erase: bool, **metadata: Any) -> Plan[None]:
    """Removes an agent, if it exists.

    Args:
        client: A `Statehouse` or an `AsyncStatehouse`.
        agent_id: The agent.
        erase: Whether to erase all its values, including those from before an earlier removal.
        **metadata: Stored with each commit, and never erased.
    """
    with suppress(AgentNotFoundError):
        if erase:
            yield client.erase(agent_id, everything=True, wait_s=0, **metadata)
            yield from remove_if_empty(client, agent_id, **metadata)
        else:
            yield client.remove_agent(agent_id, **metadata)


def remove_if_empty(client: Any, agent_id: str, **metadata: Any) -> Plan[None]:
    """Removes an agent, unless it has a key or a concurrent commit writes one."""
    tx = client.begin_transaction(**metadata)
    if (yield tx.list_keys(agent_id, limit=1)):
        return
    tx.remove_agent(agent_id)
    try:
        yield tx.commit()
    except ConflictError:
        return
    except TransactionAbortedError as error:
        if not isinstance(error.cause, AgentNotFoundError):
            raise


def erase_values(
    client: Any,
    agent_id: str,
    *,
    keys: Iterable[str] = (),
    prefixes: Iterable[str] = (),
    before: int = 0,
    **metadata: Any,
) -> Plan[None]:
    """Deletes keys and erases their history, in one commit for each key and each prefix.

    Names that never existed are skipped, so an interrupted call can be repeated.

    Args:
        client: A `Statehouse` or an `AsyncStatehouse`.
        agent_id: The agent that has the keys.
        keys: Erased first, in this order.
        prefixes: Erased after the keys, in this order.
        before: Only values written before this commit_ts are erased; 0 means all.
        **metadata: Stored with each commit, and never erased.
    """
    targets = [{"key": key} for key in keys] + [{"prefix": prefix} for prefix in prefixes]
    for target in targets:
        with suppress(AgentNotFoundError, NotFoundError):
            yield client.erase(agent_id, **target, before=before, wait_s=0, **metadata)
