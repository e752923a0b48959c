"""Reverts a commit, or rolls an agent back, by writing its earlier values in a new commit."""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import aclosing, suppress
from os.path import commonprefix
from typing import Any, Final

from statehouse_proto.v2 import history_pb2
from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._client.calls import history, ownership, partial_names, reads, replay
from statehouse._client.calls.transactions import reading, sending
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._client.wire import attributes as wire_attributes
from statehouse._client.wire import requests
from statehouse._shared.replicated import markers
from statehouse._values.embedding import Attached
from statehouse.limits import METADATA_CAUSES_MAX, TRANSACTION_OPERATIONS_MAX
from statehouse.models.attributes import Attributes
from statehouse.models.diff import RollbackPlan
from statehouse.models.events import ReplayEvent
from statehouse.models.history import Lineage
from statehouse.models.ownership import GenericOperation, Ownership
from statehouse.models.state import At

Begin = Callable[[Mapping[str, Any]], BaseTransaction]
"""Begins a transaction with this metadata."""

_COMMIT_LIMITS: Final = ("transaction_", "upload_")
"""How the names of the limits on one commit begin."""


async def revert(
    session: Session,
    begin: Begin,
    agent: tuple[str, str],
    commit_ts: int,
    metadata: Mapping[str, Any],
) -> int:
    """Undo one commit's changes to the keys of an agent, given as its namespace and id."""
    namespace, agent_id = agent
    events = await _events_at(session, namespace, agent_id, commit_ts)
    operations = [operation for event in events for operation in event.operations]
    is_deleted = {op.key: op.deleted for op in operations if op.system_change is None}
    if not is_deleted:
        raise errors.InvalidRequestError(
            f"commit {commit_ts} wrote no key of agent {agent_id!r}; check with `replay`"
        )
    before = agent_id, commit_ts - 1
    deleted_keys = [key for key in is_deleted if is_deleted[key]]
    expired = (await reads.lifetimes(session, namespace, *before, deleted_keys)).expired
    keys = sorted(is_deleted.keys() - expired)
    if not keys:
        raise errors.InvalidRequestError(
            f"commit {commit_ts} only deleted values that have expired, such as that of key"
            f" {min(expired)!r}; nothing was written. To bring one back, write it again"
        )
    deleted_again = await _merged_as_deletions(session, agent, commit_ts - 1, None, expired)
    keys = sorted([*keys, *deleted_again])
    declarations = await ownership.check_copy(session, "revert", agent, before, keys)
    causes = [commit_ts, *(op.before.commit_ts for op in operations if op.before is not None)]
    tx = begin(_with_defaults(metadata, f"revert of commit {commit_ts}", causes))
    try:
        # Erasing a deleted key creates no new version. This range read detects such an erasure.
        await reading.list_keys(session, tx, agent_id, keys[0], None, 1, False, "")
        for key in keys:
            # Comparing versions would miss that the agent was removed, if a fork with its id
            # has inherited the same version number.
            tx.require(agent_id, key, unchanged_since=commit_ts)
        advice = "write the correct values directly"
        await _write_back(session, tx, before, keys, declarations, advice)
        return await sending.commit(session, tx)
    except errors.ConflictError as error:
        raise _revert_conflict(error, commit_ts) from None
    finally:
        tx._abort_on_error()


async def _events_at(
    session: Session, namespace: str, agent_id: str, commit_ts: int
) -> list[ReplayEvent]:
    request = requests.replay(
        namespace, agent_id, commit_ts, commit_ts, with_before=True, preview_bytes=0
    )
    async with aclosing(replay.events(session, request)) as batches:
        return [event async for batch in batches for event in batch]


def _revert_conflict(error: errors.ConflictError, commit_ts: int) -> errors.ConflictError:
    """Replace the advice to retry if the conflict is with the reverted commit, and so is final."""
    changed = [conflict for conflict in error.conflicts if conflict.unchanged_since == commit_ts]
    if not changed:
        return error
    summary = "; ".join(str(conflict) for conflict in changed[:8])
    return errors.ConflictError(
        f"commit {commit_ts} cannot be reverted, because a key has changed or an agent of this name"
        f" was removed since. Nothing was committed; write the correct values directly: {summary}",
        error.conflicts,
    )


async def plan_rollback(
    session: Session,
    agent: tuple[str, str],
    at: At,
    as_of: int | None,
    prefix: str,
    allows_partial_names: bool,
) -> RollbackPlan:
    """Return the keys whose value, attachment or TTL at `as_of`, or now, is not that at `at`."""
    namespace, agent_id = agent
    request = requests.build(
        history_pb2.DiffRequest,
        namespace=namespace,
        agent_id=agent_id,
        a=at,
        b=as_of,
        prefix=prefix,
        with_attachments=True,
    )
    diff, retimed = await history.diff_with_ttls(session, request)
    differing = sorted([*diff.keys, *retimed], key=lambda change: change.key)
    had_value = [change.key for change in differing if change.before is not None]
    expired = (await reads.lifetimes(session, namespace, agent_id, diff.a, had_value)).expired
    missing = {change.key for change in differing if change.after is None and change.key in expired}
    settled = missing - await _merged_as_deletions(session, agent, diff.a, diff.b, missing)
    changes = tuple(change for change in differing if change.key not in settled)
    plan = RollbackPlan(agent_id, diff.a, diff.b, prefix, changes, frozenset(expired))
    if not allows_partial_names:
        partial_names.check(agent_id, prefix, plan.keys)
    return plan


async def _merged_as_deletions(
    session: Session, agent: tuple[str, str], at: int, as_of: int | None, keys: Collection[str]
) -> set[str]:
    """Of keys whose value at `at` has expired, return those that a fork lacks for another cause.

    An undo cannot bring such a value back. It deletes the key again, which records that the value
    ran out. Otherwise a merge would carry the undone deletion to the parent.
    """
    if not keys:
        return set()
    namespace, agent_id = agent
    lineage = history_pb2.LineageRequest(namespace=namespace, agent_id=agent_id, without_forks=True)
    if not (await reads.model(session, lineage, Lineage)).ancestry:
        return set()
    # With another agent named, this is a merge's diff, which omits the values that ran out.
    request = requests.build(
        history_pb2.DiffRequest,
        namespace=namespace,
        agent_id=agent_id,
        other_agent_id=agent_id,
        a=at,
        b=as_of,
        prefix=commonprefix(list(keys)),  # noqa: RUF071  # keys are not paths
        with_attachments=True,
    )
    diff, _ = await history.diff_with_ttls(session, request)
    return {change.key for change in diff.keys if change.after is None}.intersection(keys)


def _check_key_count(plan: RollbackPlan) -> None:
    """Raise TooLargeError if a plan has more keys than one commit can write."""
    if (count := len(plan.changes)) > TRANSACTION_OPERATIONS_MAX:
        raise _too_large(plan, "transaction_operations_max", TRANSACTION_OPERATIONS_MAX, count)


def _too_large(
    plan: RollbackPlan, limit_name: str, maximum: int, actual: int
) -> errors.TooLargeError:
    return errors.TooLargeError(
        f"the rollback would change {len(plan.changes):,} keys, which do not fit in one commit"
        f" ({limit_name} is {maximum:,}). Nothing was changed. Roll back one part at a time, with"
        " prefix= (--prefix)",
        limit_name,
        maximum,
        actual,
    )


async def roll_back(
    session: Session,
    begin: Begin,
    namespace: str,
    plan: RollbackPlan,
    metadata: Mapping[str, Any],
    spares_other_keys: bool,
    dry_run: bool = False,
) -> int | None:
    """Commit a plan, unless a key with its prefix was written since it was made.

    With `spares_other_keys`, only the plan's own keys count, where they can be restored alone.
    With `dry_run`, it raises as it would before sending the commit, and writes nothing.
    """
    if not plan.changes:
        return None
    agent_id, keys = plan.agent_id, plan.keys
    agent, before = (namespace, agent_id), (agent_id, plan.at)
    operation: GenericOperation = "partial rollback" if plan.prefix else "rollback"
    declarations = await ownership.check_copy(session, operation, agent, before, keys)
    _check_key_count(plan)
    attributes = {} if plan.prefix else await _attributes_of_owned_keys(session, namespace, plan)
    causes = [change.before.commit_ts for change in plan.changes if change.before is not None]
    tx = begin(_with_defaults(metadata, f"rollback to commit {plan.at}", causes))
    try:
        if spares_other_keys and not attributes and await _can_stand_alone(session, agent, plan):
            tx.require_not_erased(agent_id, since=(await history.now(session, namespace)).commit_ts)
            for key in keys:
                tx.require(agent_id, key, unchanged_since=plan.as_of)
        else:
            # This also guards against concurrent writes to keys that did not differ or exist.
            tx._require_unwritten(agent_id, plan.prefix, plan.as_of)
        advice = "exclude the key with prefix=, or delete it first"
        await _write_back(session, tx, before, keys, declarations, advice)
        if attributes:
            tx.set_attributes(agent_id, attributes)
        if dry_run:
            sending.check_size(tx)
            return None
        return await sending.commit(session, tx)
    except (errors.TooLargeError, errors.TransactionAbortedError) as error:
        cause = error.cause if isinstance(error, errors.TransactionAbortedError) else error
        if isinstance(cause, errors.TooLargeError) and cause.limit_name.startswith(_COMMIT_LIMITS):
            raise _too_large(plan, cause.limit_name, cause.maximum, cause.actual) from None
        raise
    finally:
        tx._abort_on_error()


async def _can_stand_alone(session: Session, agent: tuple[str, str], plan: RollbackPlan) -> bool:
    """Whether the integrations that own a plan's keys allow restoring some keys and not others."""
    before = plan.agent_id, plan.at
    try:
        await ownership.check_copy(session, "partial rollback", agent, before, plan.keys)
    except errors.ManagedKeyError:
        return False
    return True


async def _attributes_of_owned_keys(
    session: Session, namespace: str, plan: RollbackPlan
) -> Attributes:
    """Return the attributes to restore along with owned keys, unless erased or trimmed."""
    with suppress(errors.TrimmedError):
        owners = await ownership.declared_at(session, namespace, plan.agent_id, plan.at)
        if any(owner.covers(key) for owner in owners for key in plan.keys):
            request = requests.build(
                state.GetAttributesRequest, namespace=namespace, agent_id=plan.agent_id, at=plan.at
            )
            response = await reads.read_one(session, request)
            return wire_attributes.values_by_name(response.attributes)
    return {}


async def _write_back(
    session: Session,
    tx: BaseTransaction,
    before: tuple[str, int],
    keys: Collection[str],
    declarations: Iterable[Ownership],
    advice: str,
) -> None:
    """Buffer the values that an agent had at a commit_ts, with their TTLs and declarations.

    A key whose value has expired is deleted. `advice` ends the error for an erased value.
    """
    agent_id, at = before
    # Verified, so that data that was tampered with on disk never becomes a valid commit.
    request = requests.build(
        state.GetManyRequest,
        namespace=tx.namespace,
        agent_id=agent_id,
        keys=keys,
        at=at,
        verified=True,
    )
    records = await reads.get_many(session, request)
    if erased_keys := [record.key for record in records if record.erased]:
        raise errors.InvalidRequestError(
            f"the value of key {erased_keys[0]!r} at commit {at} was erased and cannot be "
            f"restored; {advice}"
        )
    live_keys = [record.key for record in records if record.exists]
    ttls, expired = await reads.lifetimes(session, tx.namespace, agent_id, at, live_keys)
    for record in records:
        if record.exists and record.key not in expired:
            value = Attached(record.value, record.attachment)
            tx.put(agent_id, record.key, value, ttl=ttls.get(record.key))
        else:
            tx.delete(agent_id, record.key)
            if record.version:
                tx._inputs().note_point(markers.RESTORED_AT, at)
    for declaration in declarations:
        tx.own(agent_id, declaration)


def _with_defaults(
    metadata: Mapping[str, Any], reason: str, causes: Iterable[int]
) -> dict[str, Any]:
    # `explain` finds the older causes through the newest ones that fit in one commit.
    latest_causes = sorted(set(causes) - {0})[-METADATA_CAUSES_MAX:]
    return {"caused_by": latest_causes, **metadata, "reason": metadata.get("reason") or reason}
