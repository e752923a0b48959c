"""Checks a transaction's preconditions, ownership and causes, and builds the rejections."""

from collections.abc import Sequence

from statehouse_server.core import system_records
from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.codec import Latest, record_value
from statehouse_server.core.errors import Reason
from statehouse_server.core.keys import agent_key, terminated
from statehouse_server.core.model import (
    Conflict,
    Expectation,
    Kind,
    Operation,
    Precondition,
    Rejected,
    Transaction,
)

INBOX = "inbox/"
_UNOWNED_PREFIXES = (INBOX, system_records.LEASE, system_records.ERASED)
"""Key prefixes that any client may write, even if the agent is claimed."""

_VERSION, _ABSENT = Expectation.VERSION.value, Expectation.ABSENT.value
_HELD = Expectation.HELD.value
_TOMBSTONE = Kind.TOMBSTONE.value


def invalid(message: str) -> Rejected:
    return Rejected(Reason.INVALID_ARGUMENT.value, message)


def future(subject: str, last: int) -> Rejected:
    """Rejects a commit_ts after `last`, the last commit before this transaction."""
    return Rejected(
        Reason.FUTURE_POINT.value,
        f"{subject}, but the last commit before it is {last}; use that or an earlier one",
    )


def op_id_reused(sequence: int) -> Rejected:
    return Rejected(
        Reason.OP_ID_REUSED.value,
        f"sequence {sequence} was already used for another transaction; nothing was written: use "
        "a new sequence for each transaction, and the same content for retries",
    )


def check_causes(causes: tuple[int, ...], last: int) -> Rejected | None:
    """Rejects causes after `last`, the last commit before this transaction."""
    latest = max(causes)
    return future(f"metadata.caused_by names commit_ts {latest}", last) if latest > last else None


def check_preconditions(
    preconditions: Sequence[Precondition], read_at: int, commits: Commits
) -> Rejected | None:
    """Rejects a transaction unless all preconditions hold. See `Submission` for `read_at`."""
    conflicts = []
    for precondition in preconditions:
        agent = agent_key(precondition.namespace, precondition.agent_id)
        latest = commits.latest_of(agent, agent + terminated(precondition.key))
        removed_at = commits.generation_start(agent)
        # Only a fork can repeat a version of an earlier generation: it keeps its parent's numbers.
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
    """Checks a precondition against the latest version of its key; None if it holds.

    `removed_at` is the last removal of the key's agent, which changed every key. `is_outdated`
    means that the expected version was read in an earlier generation.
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
    subject = f"key {first.key!r} of agent {first.agent_id!r}"
    if system_records.is_system_record(first.agent_id, first.key):
        subject = system_records.display_name(first.agent_id, first.key)
        if first.agent_id[:1] != system_records.PREFIX:
            subject += f" of agent {first.agent_id!r}"
    more = f" and {len(conflicts) - 1} more" if len(conflicts) > 1 else ""
    return Rejected(
        Reason.CONFLICT.value,
        f"{subject}{more} changed since it was read; nothing was written: read again and retry",
        conflicts,
    )


def erasing(agent_id: str) -> Rejected:
    """Temporarily rejects access to an agent whose values are being erased."""
    return Rejected(
        Reason.OVERLOADED.value,
        f"values of agent {agent_id!r} are being erased; nothing was written: try again shortly",
    )


# -- Leases


def lease_lost(lease: Operation | Precondition, commits: Commits) -> Rejected:
    """Rejects a client that no longer holds its lease or claim; names the current holder."""
    subject = (
        f"the {system_records.display_name(lease.agent_id, lease.key)} of agent {lease.agent_id!r}"
    )
    holder = holder_of(lease.namespace, lease.agent_id, lease.key, commits)
    now = f"{holder} holds it now" if holder else "it is free now"
    reason = Reason.STALE_OWNER if lease.key == system_records.LEASE else Reason.LEASE_LOST
    return Rejected(
        reason.value,
        f"{subject} has expired or was released, and {now}; nothing was written: acquire it again, "
        "and read what changed",
    )


def check_owner(transaction: Transaction, commits: Commits) -> Rejected | None:
    """Rejects writes to an agent that another client has claimed.

    The preconditions have passed, so one on the claim proves that the writer holds it.
    """
    claims = {
        (precondition.namespace, precondition.agent_id)
        for precondition in transaction.preconditions
        if precondition.expectation == _HELD and precondition.key == system_records.LEASE
    }
    for operation in transaction.operations:
        namespace, agent_id, key = operation.namespace, operation.agent_id, operation.key
        if (
            key.startswith(_UNOWNED_PREFIXES)
            or agent_id[:1] == system_records.PREFIX
            or (namespace, agent_id) in claims
        ):
            continue
        holder = holder_of(namespace, agent_id, system_records.LEASE, commits)
        if holder:
            return Rejected(
                Reason.STALE_OWNER.value,
                f"agent {agent_id!r} is claimed by {holder}, and others may only write keys that "
                f"begin with {INBOX!r}; nothing was written: claim it once the owner's claim has "
                "expired or been released",
            )
    return None


def holder_of(namespace: str, agent_id: str, key: str, commits: Commits) -> str:
    """Describes who holds a lease and since when; empty if it is free."""
    agent = agent_key(namespace, agent_id)
    name = agent + terminated(key)
    latest = commits.latest_of(agent, name)
    if latest is None or latest[2] == _TOMBSTONE:
        return ""
    value = record_value(commits.records.row(name, latest[1], latest[0]))
    lease = system_records.decode_system_record(agent_id, key, latest[2], value)
    holder = lease.holder if isinstance(lease, system_records.Lease) else ""
    return f"{holder!r} (since commit_ts {latest[1]})"
