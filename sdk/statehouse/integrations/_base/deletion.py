"""Deletes data for the integrations, and erases it where `erase_on_delete` is set.

Only what is deleted as a whole is erased. An erasure must never depend on values that were written
again to survive it, because a restore repeats it in a backup that lacks them.

A crash must not leave a value deleted but never erased, and an erasure must not affect what was
written after the delete. There are two ways to get both:

- An erasure also deletes the keys that it erases. An unconditional delete therefore erases *instead
  of* deleting: `delete_agent` and `erase_values`.
- An erasure must be alone in its commit. A delete that has conditions, or must be atomic over
  several keys, records what to erase in its own commit, with `schedule_erasure`. `finish_erasures`
  then erases only what is older than that commit. After a crash, the next call finishes the job.

A value is unreadable as soon as its erasure commits. Each member removes it from disk within about
ten minutes, in one purge for all such deletes. A delete does not wait for that, because one member
that is down would block it.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from secrets import token_hex
from typing import Any, Final

from statehouse import (
    AsyncStatehouse,
    AsyncTransaction,
    ConflictError,
    NotFoundError,
)
from statehouse._shared.replicated.markers import DEFER_PURGE
from statehouse.errors import AgentNotFoundError
from statehouse.models import Ownership

PENDING: Final = "pending-erasure/"
"""The prefix of erasure jobs: records of what is deleted but not yet erased."""

ERASURE_JOBS: Final = Ownership(
    "pending erasure jobs",
    keys=[f"{PENDING}*", "deleted/*/" + "?" * 32],
    allows=[],
    advice="use a point before or after that delete; if it was interrupted, repeat it",
)
"""A job erases what is older than its own commit, so a copy of it would erase newer values."""


def in_background(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `client.erase` for a delete: this metadata, and a deferred purge."""
    extra = {**(metadata.get("extra") or {}), DEFER_PURGE: "true"}
    return {**metadata, "extra": extra, "timeout": 0}


async def delete_agent(
    client: AsyncStatehouse, agent_id: str, *, erase: bool, **metadata: Any
) -> None:
    """Remove an agent, if it exists.

    Args:
        client: The client to use.
        agent_id: The agent.
        erase: Whether to erase all its values, including those from before an earlier removal.
            Its forks would lose what they inherited, so they are erased and removed too.
        **metadata: Stored with each commit, and never erased.
    """
    with suppress(AgentNotFoundError):
        if erase:
            await client.erase(
                agent_id, everything=True, remove=True, forks=True, **in_background(metadata)
            )
        else:
            await client.remove_agent(agent_id, **metadata)


async def erase_values(
    client: AsyncStatehouse,
    agent_id: str,
    *,
    keys: Iterable[str] = (),
    prefixes: Iterable[str] = (),
    before: int = 0,
    **metadata: Any,
) -> None:
    """Delete keys and erase their history, with one commit per key and per prefix.

    Names that never existed are skipped, so an interrupted call can be repeated.

    Args:
        client: The client to use.
        agent_id: The agent that owns the keys.
        keys: Erased first, in this order.
        prefixes: Erased after the keys, in this order.
        before: Only values written before this commit_ts are erased; 0 means all.
        **metadata: Stored with each commit, and never erased.
    """
    targets: list[dict[str, Any]] = [{"key": key} for key in keys]
    targets += [{"prefix": prefix, "partial_names": True} for prefix in prefixes]
    for target in targets:
        with suppress(AgentNotFoundError, NotFoundError):
            await client.erase(agent_id, **target, before=before, **in_background(metadata))


def schedule_erasure(
    tx: AsyncTransaction, agent_id: str, *, keys: Iterable[str] = (), prefixes: Iterable[str] = ()
) -> None:
    """Record in a transaction that the earlier values of these keys must be erased.

    This uses two operations. Call `finish_erasures` after the commit.
    """
    job = {"keys": list(keys), "prefixes": list(prefixes)}
    if any(job.values()):
        tx.write(agent_id, PENDING + token_hex(16), job)
        tx.own(agent_id, ERASURE_JOBS)


async def finish_erasures(client: AsyncStatehouse, agent_id: str, **metadata: Any) -> None:
    """Run an agent's scheduled erasures, including those that a crash interrupted."""
    jobs: list[Any] = await client.scan_prefix(agent_id, PENDING)
    for job in jobs:
        names = {"keys": job.value["keys"], "prefixes": job.value["prefixes"]}
        await erase_values(client, agent_id, **names, before=job.commit_ts, **metadata)
        await delete_job(client, agent_id, job, **metadata)


async def delete_job(client: AsyncStatehouse, agent_id: str, job: Any, **metadata: Any) -> None:
    """Delete a finished erasure job, unless it was already deleted or its agent removed."""
    tx = client.begin_transaction(**metadata)
    tx.delete(agent_id, job.key, if_unchanged_since=job.served_at)
    with suppress(ConflictError):
        await tx.commit()
