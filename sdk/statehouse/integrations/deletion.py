"""Deletes data for the integrations, and erases it where `erase_on_delete` is set.

A crash must not leave a value deleted but never erased, and an erasure must not reach what was
written after the delete. There are two ways to get both:

- An erasure also deletes the keys that it erases. An unconditional delete therefore erases *instead
  of* deleting: `delete_agent` and `erase_values`.
- An erasure must be alone in its commit. A delete that has conditions, or must be atomic over
  several keys, records what to erase in its own commit, with `schedule_erasure`. `finish_erasures`
  then erases only what is older than that commit. After a crash, the next call finishes the job.

Nobody can read a value once its erasure is committed. Each member clears its disk in the
background; a delete does not wait for that, because one member that is down would block it.
"""

from __future__ import annotations

from contextlib import suppress
from secrets import token_hex
from typing import TYPE_CHECKING, Any, Final

from statehouse import AgentNotFoundError, ConflictError, NotFoundError, TransactionAbortedError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from statehouse.integrations.clients import Plan

PENDING: Final = "pending-erasure/"
"""The prefix of the keys that say what is deleted but not erased yet."""


def delete_agent(client: Any, agent_id: str, *, erase: bool, **metadata: Any) -> Plan[None]:
    """Removes an agent, if it exists.

    Args:
        client: A `Statehouse` or an `AsyncStatehouse`.
        agent_id: The agent.
        erase: Whether to erase all its values, including those from before an earlier removal.
            Its forks would lose what they inherited, so they are erased and removed too.
        **metadata: Stored with each commit, and never erased.
    """
    with suppress(AgentNotFoundError):
        if erase:
            yield client.erase(
                agent_id, everything=True, remove=True, forks=True, timeout=0, **metadata
            )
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
        keys: ErasureStatus first, in this order.
        prefixes: Erased after the keys, in this order.
        before: Only values written before this commit_ts are erased; 0 means all.
        **metadata: Stored with each commit, and never erased.
    """
    targets = [{"key": key} for key in keys] + [{"prefix": prefix} for prefix in prefixes]
    for target in targets:
        with suppress(AgentNotFoundError, NotFoundError):
            yield client.erase(agent_id, **target, before=before, timeout=0, **metadata)


def schedule_erasure(
    tx: Any, agent_id: str, *, keys: Iterable[str] = (), prefixes: Iterable[str] = ()
) -> None:
    """Records in a transaction that the values these names had before it must be erased.

    It takes one operation. Run `finish_erasures` after the commit.
    """
    job = {"keys": list(keys), "prefixes": list(prefixes)}
    if any(job.values()):
        tx.write(agent_id, PENDING + token_hex(16), job)


def finish_erasures(client: Any, agent_id: str, **metadata: Any) -> Plan[None]:
    """Runs the scheduled erasures of an agent, including those that a crash interrupted."""
    for job in (yield client.scan_prefix(agent_id, PENDING)):
        names = {"keys": job.value["keys"], "prefixes": job.value["prefixes"]}
        yield from erase_values(client, agent_id, **names, before=job.commit_ts, **metadata)
        yield from delete_job(client, agent_id, job, **metadata)


def delete_job(client: Any, agent_id: str, job: Any, **metadata: Any) -> Plan[None]:
    """Deletes the record of a finished erasure, unless it was deleted or its agent removed."""
    tx = client.begin_transaction(**metadata)
    tx.delete(agent_id, job.key, if_version=job.version)
    with suppress(ConflictError):
        yield tx.commit()
