"""Says why a transaction is refused: conditions, owners and causes that do not hold."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core import system_records
from statehouse_server.core.codec import record_value
from statehouse_server.core.errors import Reason
from statehouse_server.core.keys import agent_key, terminated
from statehouse_server.core.model import Conflict, Expectation, Kind, Rejected

if TYPE_CHECKING:
    from collections.abc import Sequence

    from statehouse_server.core.apply.commits import Commits
    from statehouse_server.core.codec import Latest
    from statehouse_server.core.model import Operation, Precondition, Transaction


INBOX = "inbox/"
_FREE = (INBOX, system_records.LEASE, system_records.ERASED)
"""How keys begin that everybody may write, also where an agent has an owner."""

_VERSION, _ABSENT = Expectation.VERSION.value, Expectation.ABSENT.value
_HELD = Expectation.HELD.value
_TOMBSTONE = Kind.TOMBSTONE.value


def invalid(what: str) -> Rejected:
    return Rejected(Reason.INVALID_ARGUMENT.value, what)


def future(what: str, last: int) -> Rejected:
    """Refuses a commit_ts after `last`, the last one before this transaction."""
    return Rejected(
        Reason.FUTURE_POINT.value,
        f"{what}, but the last one committed before it is {last}; name that or an earlier one",
    )


def op_id_reused(sequence: int) -> Rejected:
    return Rejected(
        Reason.OP_ID_REUSED.value,
        f"sequence {sequence} was used before, for another transaction; nothing was written: "
        "count sequences up, and give retries the same content",
    )


def causes_refusal(causes: tuple[int, ...], last: int) -> Rejected | None:
    """Refuses causes after `last`, the last commit_ts before this transaction."""
    latest = max(causes)
    return future(f"metadata.caused_by names commit_ts {latest}", last) if latest > last else None


def conditions_refusal(
    preconditions: Sequence[Precondition], read_at: int, commits: Commits
) -> Rejected | None:
    """Refuses a transaction whose preconditions do not all hold; read_at: as in `Submission`."""
    conflicts = []
    for precondition in preconditions:
        agent = agent_key(precondition.namespace, precondition.agent_id)
        latest = commits.latest_of(agent, agent + terminated(precondition.key))
        removed_at = commits.generation_start(agent)
        # Only a fork can have a version that its name had before: it keeps its parent's numbers.
        is_outdated = bool(read_at and removed_at) and commits.agents.forked_at(agent) > read_at
        conflict = conflict_of(precondition, latest, removed_at, is_outdated=is_outdated)
        if conflict is not None:
            if precondition.expectation == _HELD:
                return lease_lost(precondition, commits)
            conflicts.append(conflict)
    return _conflict(tuple(conflicts)) if conflicts else None


def conflict_of(
    precondition: Precondition,
    latest: Latest | None,
    removed_at: int = 0,
    *,
    is_outdated: bool = False,
) -> Conflict | None:
    """Checks a precondition against the last version of its key; None if it holds.

    removed_at: the last removal of the key's agent, which changed every key. is_outdated: the
    expected version was read in an earlier generation of the agent.
    """
    version, commit_ts, exists = 0, 0, False
    if latest is not None:
        version, commit_ts, exists = latest[0], latest[1], latest[2] != _TOMBSTONE
    if precondition.expectation == _VERSION:
        holds = version == precondition.number and not is_outdated
    elif precondition.expectation == _ABSENT:
        holds = not exists
    elif precondition.expectation == _HELD:
        holds = exists and commit_ts == precondition.number
    else:
        commit_ts = max(commit_ts, removed_at)
        holds = commit_ts <= precondition.number
    return None if holds else Conflict(precondition, version, commit_ts, exists)


def _conflict(conflicts: tuple[Conflict, ...]) -> Rejected:
    first = conflicts[0].precondition
    what = f"key {first.key!r} of agent {first.agent_id!r}"
    if system_records.is_system_record(first.agent_id, first.key):
        what = system_records.display_name(first.agent_id, first.key)
        if first.agent_id[:1] != system_records.PREFIX:
            what += f" of agent {first.agent_id!r}"
    more = f" and {len(conflicts) - 1} more" if len(conflicts) > 1 else ""
    return Rejected(
        Reason.CONFLICT.value,
        f"{what}{more} changed since it was read; nothing was written: read again and retry",
        conflicts,
    )


def erasing(agent_id: str) -> Rejected:
    """Refuses, for now, to read or write an agent whose values are being erased."""
    return Rejected(
        Reason.OVERLOADED.value,
        f"values of agent {agent_id!r} are being erased; nothing was written: try again in a "
        "moment",
    )


# -- Leases


def lease_lost(lease: Operation | Precondition, commits: Commits) -> Rejected:
    """Refuses somebody whose lease or claim has ended; says who holds it now."""
    what = (
        f"the {system_records.display_name(lease.agent_id, lease.key)} of agent {lease.agent_id!r}"
    )
    holder = holder_of(lease.namespace, lease.agent_id, lease.key, commits)
    now = f"{holder} holds it now" if holder else "nobody holds it now"
    reason = Reason.STALE_OWNER if lease.key == system_records.LEASE else Reason.LEASE_LOST
    return Rejected(
        reason.value,
        f"{what} has ended, and {now}; nothing was written: take it again, and read what changed",
    )


def owner_refusal(transaction: Transaction, commits: Commits) -> Rejected | None:
    """Refuses writes to an agent that somebody else has claimed.

    The preconditions hold: one that names the claim proves that the writer is its holder.
    """
    claims = {
        (one.namespace, one.agent_id)
        for one in transaction.preconditions
        if one.expectation == _HELD and one.key == system_records.LEASE
    }
    for operation in transaction.operations:
        namespace, agent_id, key = operation.namespace, operation.agent_id, operation.key
        if (
            key.startswith(_FREE)
            or agent_id[:1] == system_records.PREFIX
            or (namespace, agent_id) in claims
        ):
            continue
        holder = holder_of(namespace, agent_id, system_records.LEASE, commits)
        if holder:
            return Rejected(
                Reason.STALE_OWNER.value,
                f"agent {agent_id!r} is claimed by {holder}, and others may only write keys that "
                f"begin with {INBOX!r}; nothing was written: leave the agent to its owner, or "
                "claim it when that one has ended",
            )
    return None


def holder_of(namespace: str, agent_id: str, key: str, commits: Commits) -> str:
    """Names who holds a lease, and since when; empty: nobody does."""
    agent = agent_key(namespace, agent_id)
    name = agent + terminated(key)
    latest = commits.latest_of(agent, name)
    if latest is None or latest[2] == _TOMBSTONE:
        return ""
    value = record_value(commits.records.row(name, latest[1], latest[0]))
    lease = system_records.decode_system_record(agent_id, key, latest[2], value)
    holder = lease.holder if isinstance(lease, system_records.Lease) else ""
    return f"{holder!r} (since commit_ts {latest[1]})"
