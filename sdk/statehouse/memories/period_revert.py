"""Undoes what a period wrote to the memories.

A period is the commits after `since` and up to `until`, like the two points of a diff. The log says
which memories it wrote, so the work does not depend on how many others there are.

Only the application's *latest* writes to a memory are undone: those after the period's last edit by
an operator, or its last expiry. For example, if the period has a write, a repair and another write,
the memory gets the repaired value back. The revert of another period is no such edit, so a period
that turns out to be too short can be reverted again with an earlier start.

Nothing tells a customer's wish from a bug, so a value that the period deleted comes back only on
request, even if its key was written again. If that is declined, such a key is deleted again.

The revert is committed as a repair, so `revert_repair` undoes it. Its id is derived from the period
and the folder. A second attempt therefore continues the first one, under the same id.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from hashlib import sha256
from itertools import count
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.progress import StageProgress, ignore_progress
from statehouse.conversations._attribution.attribution import Key
from statehouse.errors import (
    InvalidRequestError,
    PointOutOfRangeError,
    TrimmedError,
)
from statehouse.limits import GET_MANY_KEYS_MAX
from statehouse.memories import editing
from statehouse.memories import store_layout as layout
from statehouse.memories.committing import (
    ID_PREFIX,
    REVERT_SUFFIX,
    PlannedWrite,
    RepairResult,
    RepairRun,
    check_reason,
    writes_of_run,
    writes_to,
)
from statehouse.memories.period_log import (
    PERIOD_ID,
    Obstacle,
    PeriodLog,
    WrittenMemory,
    reverted_period,
)
from statehouse.memories.store_layout import Namespace
from statehouse.models.diff import ABSENT, same
from statehouse.models.history import KeyVersion
from statehouse.models.state import At, StateResult, value_to_dict

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


@dataclass(frozen=True, slots=True)
class PeriodPlan:
    """The preview of a period's revert.

    Attributes:
        id: Becomes the `run_id` of its commits.
        since: The last commit before the period.
        until: The period's last commit.
        changes: The writes, by the name of their memory.
        undeleted: Those of `changes` that bring back a value which the period deleted.
        kept: The memories that the period wrote but that stay, by name.
        already_reverted: The memories that an earlier revert has given their old value.
        is_trimmed: Whether retention has removed commits of the period, whose writes are unknown.
    """

    id: str
    since: int
    until: int
    changes: Mapping[str, editing.Repair]
    undeleted: frozenset[str]
    kept: Mapping[str, Obstacle]
    already_reverted: tuple[str, ...]
    is_trimmed: bool

    def to_dict(self) -> dict[str, Any]:
        """Return the plan as a JSON-compatible dict. An absent value is None."""
        changes = [
            {
                "name": name,
                "version": repair.current.version,
                "before": None if repair.before is ABSENT else value_to_dict(repair.before),
                "after": None if repair.value is ABSENT else value_to_dict(repair.value),
            }
            for name, repair in self.changes.items()
        ]
        return {
            "id": self.id,
            "since": self.since,
            "until": self.until,
            "changes": changes,
            "kept": dict(self.kept),
            "already_reverted": list(self.already_reverted),
            "is_trimmed": self.is_trimmed,
        }


@for_both_clients
async def plan_period_revert(
    client: AsyncStatehouse,
    since: At,
    until: At,
    folder: Namespace = (),
    progress: StageProgress = ignore_progress,
    *,
    undelete: bool | None = None,
) -> PeriodPlan:
    """Preview the revert of a period, in a folder of the memories or in all. Nothing is written.

    `undelete` says whether to bring back what the period deleted. With False, what the period wrote
    after a deletion is deleted. With None, such a memory is left as it is, for a later decision.

    Raises:
        InvalidRequestError: The period ends before it begins, or a label has no folder.
    """
    if not layout.has_own_prefix(folder):
        raise InvalidRequestError("the folder's name is too long to select it; pass its parent")
    start = await _commit_at(client, since, folder)
    end = await _commit_at(client, until, folder)
    if end < start:
        raise InvalidRequestError(
            f"the period ends at commit {end}, before it begins at {start}; nothing was written"
        )
    # Before any value is read, so that the commits notice every erasure since.
    read_at = (await client.head()).commit_ts
    log = PeriodLog(start, end, progress)
    await log.read(client, folder)

    changes: dict[str, editing.Repair] = {}
    kept: dict[str, Obstacle] = {}
    undeleted = set()
    already_reverted = []
    planned = 0
    for group in _groups(log.memories):
        for written, outcome in await _plan_group(client, group, read_at):
            name = layout.memory_name(written.agent_id, written.key)
            if isinstance(outcome, editing.Repair):
                if outcome.value is ABSENT or not written.has_deletion:
                    changes[name] = outcome
                elif undelete:
                    changes[name] = outcome
                    undeleted.add(name)
                elif undelete is False and outcome.current.exists:
                    changes[name] = _deletion(written, outcome.current)
                else:
                    kept[name] = "deleted"
            elif outcome == "reverted":
                already_reverted.append(name)
            elif outcome != "unchanged":
                kept[name] = outcome
        planned += len(group)
        progress("reading memories", planned, len(log.memories))
    return PeriodPlan(
        id=await _id_of(client, start, end, folder),
        since=start,
        until=end,
        changes=dict(sorted(changes.items())),
        undeleted=frozenset(undeleted),
        kept=dict(sorted(kept.items())),
        already_reverted=tuple(sorted(already_reverted)),
        is_trimmed=log.is_trimmed,
    )


@for_both_clients
async def apply_period_revert(
    client: AsyncStatehouse,
    plan: PeriodPlan,
    *,
    reason: str,
    actor: str = "",
    progress: StageProgress | None = None,
) -> RepairResult:
    """Commit a plan's changes, except in the memories that have changed since it was made."""
    check_reason(reason)
    writes = [PlannedWrite(client.namespace, repair) for repair in plan.changes.values()]
    run = RepairRun(client, id=plan.id, reason=reason, actor=actor, progress=progress)
    return await run.commit(writes, plan.changes)


def is_period_revert(run_id: str) -> bool:
    """Return whether this is the id of a period's revert."""
    return PERIOD_ID.fullmatch(run_id) is not None


async def _commit_at(client: AsyncStatehouse, point: At, folder: Namespace) -> int:
    """Return the last commit at a point. A time may be before the first commit, or in future."""
    if isinstance(point, str) and not folder:
        raise InvalidRequestError(
            f"{point!r} is not a commit number, a time or an age such as '0s ago'. A label"
            " belongs to one agent, so it needs a folder of that agent; nothing was written"
        )
    owner_of_label = layout.agent_of(folder) if isinstance(point, str) else None
    try:
        pinned = await client.as_of(point, owner_of_label)
    except PointOutOfRangeError:
        if not isinstance(point, datetime):
            raise
        head = await client.head()
        is_after_head = head.committed_at is not None and point >= head.committed_at
        return head.commit_ts if is_after_head else 0
    return pinned.commit_ts or 0


async def _id_of(client: AsyncStatehouse, since: int, until: int, folder: Namespace) -> str:
    """Return the id that all attempts at this revert share. Once it is undone, it gets another."""
    for attempt in count():
        digest = sha256(ascii((folder, attempt)).encode()).hexdigest()[:8]
        revert_id = f"{ID_PREFIX}{since}-{until}-{digest}"
        if not await writes_of_run(client, revert_id + REVERT_SUFFIX):
            break
    return revert_id


# -- What to write instead

_Outcome = editing.Repair | Obstacle | Literal["reverted", "unchanged"]


class _Base(NamedTuple):
    """A memory before the writes to undo. `record` is None if retention has removed it."""

    record: StateResult | None
    ttl: timedelta | None = None
    is_expired: bool = False


def _groups(written: Sequence[WrittenMemory]) -> Iterator[list[WrittenMemory]]:
    """Yield the memories that one request can read: those of one agent, with one base."""
    groups: dict[tuple[str, int], list[WrittenMemory]] = {}
    for memory in written:
        groups.setdefault((memory.agent_id, memory.base_ts), []).append(memory)
    for group in groups.values():
        for start in range(0, len(group), GET_MANY_KEYS_MAX):
            yield group[start : start + GET_MANY_KEYS_MAX]


async def _plan_group(
    client: AsyncStatehouse, group: Sequence[WrittenMemory], read_at: int
) -> list[tuple[WrittenMemory, _Outcome]]:
    outcomes: list[tuple[WrittenMemory, _Outcome]] = [
        (written, written.base_cause or "unchanged") for written in group if not written.versions
    ]
    keys = [written.key for written in group if written.versions]
    if not keys:
        return outcomes
    agent_id = group[0].agent_id
    # A removal has no event in the agent's replay, and what it removed must not come back.
    removed_at = (await client.lineage(agent_id, at=read_at, forks=False)).removed_at
    bases = await _read_bases(client, agent_id, keys, max(group[0].base_ts, removed_at))
    records = await client.get_many(agent_id, keys, at=read_at, verified=True, stale=False)
    ttls = await client.tooling.get_ttls(agent_id, keys, at=read_at)
    for written in group:
        if written.versions:
            current, ttl = records[written.key], ttls.get(written.key)
            outcome = _plan_memory(written, bases[written.key], current, ttl)
            outcomes.append((written, await _unless_changed(client, written, current, outcome)))
    return outcomes


async def _read_bases(
    client: AsyncStatehouse, agent_id: str, keys: list[str], at: int
) -> dict[str, _Base]:
    try:
        # Verified, so that data that was tampered with on disk never becomes a valid commit.
        records = await client.get_many(agent_id, keys, at=at, verified=True, stale=False)
        ttls = await client.tooling.get_ttls(agent_id, keys, at=at)
        expired = await client.tooling.find_expired(agent_id, list(ttls), at=at)
    except TrimmedError:
        if len(keys) == 1:
            return {keys[0]: _Base(record=None)}
        # One trimmed key fails the whole request.
        middle = len(keys) // 2
        first_half = await _read_bases(client, agent_id, keys[:middle], at)
        return first_half | await _read_bases(client, agent_id, keys[middle:], at)
    return {
        key: _Base(None if record.trimmed else record, ttls.get(key), key in expired)
        for key, record in records.items()
    }


def _deletion(written: WrittenMemory, current: StateResult) -> editing.Repair:
    return editing.Repair(written.agent_id, current, value=ABSENT, source=current)


def _plan_memory(
    written: WrittenMemory, base: _Base, current: StateResult, current_ttl: timedelta | None
) -> _Outcome:
    """Return what makes a memory as it was, whoever has written it since."""
    deletion = _deletion(written, current)
    old = base.record
    is_first_version = written.versions[0] == 1
    if is_first_version or (old is not None and not old.exists and not old.erased):
        return deletion if current.exists else "unchanged"
    if old is None:
        return "trimmed"
    if old.erased:
        # An erasure also deletes the key, in a version that no event lists. A value after a
        # deletion is the period's own.
        has_unlisted_version = written.versions[-1] - old.version > len(written.versions)
        is_created = current.exists and (written.has_deletion or has_unlisted_version)
        return deletion if is_created else "erased"
    if base.is_expired:
        return deletion if current.exists else "expired"
    has_value = current.exists and same(old.value, current.value)
    has_vectors = old.embedding is None or old.embedding == current.embedding
    if has_value and has_vectors and base.ttl == current_ttl:
        return "unchanged"
    source = replace(old, served_at=current.served_at)
    return editing.Repair(written.agent_id, current, old.value, source, base.ttl)


async def _unless_changed(
    client: AsyncStatehouse, written: WrittenMemory, current: StateResult, outcome: _Outcome
) -> _Outcome:
    """Return a memory's outcome, or why it stays if it has been written since the period."""
    if current.commit_ts == written.last_ts or outcome == "erased":
        return outcome
    last = await _last_write_in_effect(client, written, current)
    if last is None:
        is_agent_removed = not current.version
        return "written" if is_agent_removed else "reverted"
    if last.commit_ts > written.last_ts:
        return "operator" if editing.is_by_operator(last.metadata) else "written"
    if last.trimmed and isinstance(outcome, editing.Repair):
        return "trimmed"
    is_undone = last.commit_ts <= written.base_ts
    return "reverted" if is_undone else outcome


async def _last_write_in_effect(
    client: AsyncStatehouse, written: WrittenMemory, current: StateResult
) -> KeyVersion | None:
    """Return a memory's last write that is no revert of a period, and that none has undone."""
    undone_reverts: set[str] = set()
    reverted: list[range] = []
    address = Key(client.namespace, written.agent_id, written.key)
    async with aclosing(writes_to(client, address, current)) as versions:
        async for version in versions:
            run_id = version.metadata.run_id
            period = reverted_period(version.metadata)
            if period is None:
                is_covered = any(version.commit_ts in commits for commits in reverted)
                if not is_covered or editing.is_by_operator(version.metadata):
                    return version
            elif run_id.endswith(REVERT_SUFFIX):
                undone_reverts.add(run_id.removesuffix(REVERT_SUFFIX))
            elif run_id not in undone_reverts:
                reverted.append(period)
    return None
