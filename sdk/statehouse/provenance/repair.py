"""Repairs all copies of a text: plan, apply, and revert."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, get_args
from uuid import uuid4

from statehouse import _memories as memories
from statehouse._values import codec
from statehouse.conversations.attribution import CORRECTION, Key
from statehouse.conversations.clients import Client, each, for_both_clients, resolved
from statehouse.conversations.wording import Wording, replace_text
from statehouse.errors import (
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    TrimmedError,
)
from statehouse.integrations._base.batching import batches
from statehouse.integrations.langgraph import store_layout as layout
from statehouse.models.diff import ABSENT, FieldChange, json_diff, same
from statehouse.models.state import Model, StateResult, value_to_dict
from statehouse.provenance.model import MemoryVersion, Trace
from statehouse.provenance.writers import Progress

Action = Literal["replace", "restore", "delete", "skip"]
Group = Literal["copy", "uncertain", "unlinked", "origin"]

_ID_PREFIX: Final = "repair-"
_REVERT_SUFFIX: Final = "-revert"


@dataclass(frozen=True, slots=True)
class Change:
    """What a repair will do to one memory.

    Attributes:
        name: The memory's name.
        namespace: Its agent's namespace.
        agent_id: Its agent.
        key: Its key.
        group: `copy` if recorded reads lead to the write that gave it the text, `unlinked` if none
            do, or `origin` if the origin wrote it without the text. `uncertain` instead of `copy`
            if it `is_uncertain`, or has changed since the trace.
        version: The version that the change replaces.
        before: That version's value.
        action: The choice. `replace` is the default for a `copy`, and `skip` for the others.
        options: The value after each action that is possible, with `ABSENT` for `delete`. A key
            that is not an item of the store can only be skipped.
        restored_version: What `restore` writes again: the last version without the text, or for
            `origin` the last one before the origin. 0 if there is none.
    """

    name: str
    namespace: str
    agent_id: str
    key: str
    group: Group
    version: int
    before: Any
    action: Action
    options: Mapping[Action, Any]
    restored_version: int
    _repairs: Mapping[Action, memories.Repair] = field(repr=False, compare=False)

    @property
    def after(self) -> Any:
        """The new value, or `ABSENT` for a deletion."""
        return self.options[self.action]

    @property
    def diff(self) -> tuple[FieldChange, ...]:
        """The fields that change."""
        if self.after is ABSENT:
            return (FieldChange("", "removed", self.before, ABSENT, ()),)
        return json_diff(self.before, self.after)

    def to_dict(self) -> dict[str, Any]:
        """Return the change as a JSON-compatible dict. `after` is None for a deletion."""
        names = "name", "namespace", "group", "version", "action", "restored_version"
        return {name: getattr(self, name) for name in names} | {
            "before": value_to_dict(self.before),
            "after": None if self.after is ABSENT else value_to_dict(self.after),
            "options": list(self.options),
        }


@dataclass(frozen=True, slots=True)
class RepairPlan(Model):
    """The preview of a repair.

    Attributes:
        id: Becomes the `run_id` of the repair's commits.
        texts: The spellings of the wrong text.
        changes: One per memory: the copies first.
    """

    id: str
    texts: tuple[str, ...]
    changes: tuple[Change, ...]

    def choose(self, actions: Mapping[str, Action]) -> RepairPlan:
        """Return the plan with other actions.

        Args:
            actions: The action for some memories, by name. The name `uncertain` stands for
                the other memories of that group for which the action is possible.

        Raises:
            InvalidRequestError: A memory is not in the plan, or its action is not an option.
        """
        actions = dict(actions)
        if shared := actions.pop("uncertain", None):
            if shared not in get_args(Action):
                raise InvalidRequestError(f"{shared!r} is not an action; nothing was written")
            for row in self.changes:
                if row.group == "uncertain" and shared in row.options:
                    actions.setdefault(row.name, shared)
        if unknown := sorted(actions.keys() - {change.name for change in self.changes}):
            raise InvalidRequestError(
                f"{unknown[0]} is not part of this repair; nothing was written"
            )
        changes = [replace(row, action=actions.get(row.name, row.action)) for row in self.changes]
        for change in changes:
            if change.action not in change.options:
                raise InvalidRequestError(
                    f"cannot {change.action} {change.name}; choose {' or '.join(change.options)}."
                    " Nothing was written"
                )
        return replace(self, changes=tuple(changes))


@dataclass(frozen=True, slots=True)
class RepairResult(Model):
    """What a repair, or its revert, did.

    Attributes:
        id: The `run_id` of its commits. Pass it to `revert_repair`.
        changed: The memories that it changed, including in earlier attempts.
        conflicts: The memories that it left alone, because someone else had changed them.
        commits: The commit_ts of its commits.
    """

    id: str
    changed: tuple[str, ...]
    conflicts: tuple[str, ...]
    commits: tuple[int, ...]


@for_both_clients
async def plan_repair(
    client: Client,
    trace: Trace,
    replacement: str | Mapping[str, str] | None,
    *,
    actions: Mapping[str, Action] | None = None,
) -> RepairPlan:
    """Preview the repair of the memories that a trace found. Nothing is written.

    Args:
        client: The client.
        trace: The trace.
        replacement: The right text, or the right text for some of the spellings. Only whole words
            inside strings are replaced. With None, every memory is skipped unless `actions` has it.
        actions: Passed to `RepairPlan.choose`.

    Returns:
        A change for each memory that has the text now, or that the origin wrote without it.

    Raises:
        InvalidRequestError: The replacement contains the wrong text, or an action is not possible.
    """
    wording = Wording(trace.texts)
    rights = (
        dict.fromkeys(trace.texts, replacement) if isinstance(replacement, str) else replacement
    )
    if rights:
        replace_text("", rights)
    linked = {(_address(copy), copy.commit_ts) for copy in trace.copies}
    latest = {_address(copy): copy for copy in trace.copies}
    changes: dict[Key, Change] = {}
    for address in dict.fromkeys(map(_address, (*trace.copies, *trace.unlinked))):
        current = await _current(client, address)
        if current.exists and wording.is_in(current.value):
            history = await _history(client, address, current, wording)
            # What counts is the write that brought the text in. A memory that had it for reasons
            # of its own is also rewritten by turns that read a copy.
            group: Group = "unlinked"
            if (address, history.since) in linked:
                copy = latest[address]
                is_certain = not copy.is_uncertain and same(copy.value, current.value)
                group = "copy" if is_certain else "uncertain"
            changes[address] = await _change(client, address, current, group, history.clean, rights)
    for version in (row for origin in trace.origins for row in origin.other_writes):
        address = _address(version)
        current = await _current(client, address)
        if address not in changes and current.exists:
            earlier = await _version_before(client, version)
            changes[address] = await _change(client, address, current, "origin", earlier, None)
    ordered = sorted(changes.values(), key=lambda row: (get_args(Group).index(row.group), row.name))
    return RepairPlan(_new_id(), trace.texts, tuple(ordered)).choose(actions or {})


@for_both_clients
async def apply_repair(
    client: Client,
    plan: RepairPlan,
    *,
    reason: str,
    actor: str = "",
    previewed: Mapping[str, int] | None = None,
    progress: Progress | None = None,
) -> RepairResult:
    """Commit a plan. History keeps the replaced versions.

    A memory that has changed since the plan was made is left alone. More than 1,000 memories or
    2 MiB take several commits. After any error, call this again with the same plan to resume.
    A replaced value loses its vectors, and the store embeds it when it next searches.

    Args:
        client: The client.
        plan: The plan.
        reason: Stored permanently with each commit, so keep personal data out of it.
        actor: Who makes the change.
        previewed: The version of each memory that a person approved, if that was in an earlier
            plan. The other memories count as conflicts.
        progress: Called after each commit, as for `trace`.

    Returns:
        What was changed. Call `find_remaining` to check the result.

    Raises:
        InvalidRequestError: The reason is blank, or the plan was reverted. Nothing was written.
    """
    _check_reason(reason)
    for namespace in {change.namespace for change in plan.changes}:
        if await _written_by(client.with_options(namespace=namespace), plan.id + _REVERT_SUFFIX):
            raise InvalidRequestError("this repair was reverted; plan again. Nothing was written")
    chosen = [change for change in plan.changes if change.action != "skip"]
    approved = [
        row for row in chosen if previewed is None or previewed.get(row.name) == row.version
    ]
    repairs = [(row.namespace, row._repairs[row.action]) for row in approved]  # noqa: SLF001
    run = _Run(client, plan.id, reason, actor, progress)
    return await run.commit(repairs, [row.name for row in chosen])


@for_both_clients
async def revert_repair(
    client: Client, repair_id: str, *, reason: str, actor: str = ""
) -> RepairResult:
    """Give the memories that a repair changed their earlier values, with their vectors.

    A memory that has changed since is left alone. After any error, call this again to resume.

    Args:
        client: A client for the namespace of the memories.
        repair_id: The `id` of the repair.
        reason: Stored permanently with each commit.
        actor: Who makes the change.

    Returns:
        What was changed. A memory whose earlier value was erased or trimmed is a conflict.

    Raises:
        InvalidRequestError: The reason is blank. Nothing was written.
        NotFoundError: There is no such repair.
    """
    _check_reason(reason)
    written = await _written_by(client, repair_id) if repair_id.startswith(_ID_PREFIX) else {}
    if not written:
        raise NotFoundError(f"no memory was changed by a repair {repair_id!r}; nothing was written")
    repairs = []
    for address, (version, commit_ts) in written.items():
        current = await _current(client, address)
        if await _is_unchanged(client, address, current, commit_ts):
            with suppress(NotFoundError, TrimmedError):
                repair = await resolved(memories.plan_restore(client, address[1:], version - 1))
                repairs.append((address.namespace, replace(repair, current=current)))
    run = _Run(client, repair_id + _REVERT_SUFFIX, reason, actor, None)
    return await run.commit(repairs, [_name(address) for address in written])


@dataclass(frozen=True, slots=True)
class _Run:
    """Commits repairs under one `run_id`. What the log has under that id is what was done."""

    client: Client
    id: str
    reason: str
    actor: str
    progress: Progress | None

    async def commit(
        self, repairs: Sequence[tuple[str, memories.Repair]], names: Iterable[str]
    ) -> RepairResult:
        done: dict[Key, tuple[int, int]] = {}
        for namespace in sorted({self.client.namespace, *(name for name, _ in repairs)}):
            client = self.client.with_options(namespace=namespace)
            done |= await _written_by(client, self.id)
            pending = [
                repair
                for name, repair in repairs
                if name == namespace and Key(name, repair.agent_id, repair.current.key) not in done
            ]
            for batch in batches(pending, _size_bytes):
                done |= await self._commit_unchanged(client, batch)
                if self.progress:
                    self.progress("repairing memories", len(done), len(repairs))
        changed = set(map(_name, done))
        commits = sorted({commit_ts for _, commit_ts in done.values()})
        conflicts = sorted(set(names) - changed)
        return RepairResult(self.id, tuple(sorted(changed)), tuple(conflicts), tuple(commits))

    async def _commit_unchanged(
        self, client: Client, batch: list[memories.Repair]
    ) -> dict[Key, tuple[int, int]]:
        """Commit a batch, without the memories whose version check fails."""
        while batch:
            tx = client.begin_transaction(
                actor=self.actor, reason=self.reason, run_id=self.id, extra={CORRECTION: "true"}
            )
            for repair in batch:
                memories.buffer(tx, repair)
            try:
                commit_ts = await resolved(tx.commit())
            except ConflictError as error:
                stale = {(conflict.agent_id, conflict.key) for conflict in error.conflicts}
                kept = [row for row in batch if (row.agent_id, row.current.key) not in stale]
                if len(kept) == len(batch):
                    raise
                batch = kept
            else:
                return {
                    Key(client.namespace, row.agent_id, row.current.key): (
                        row.current.version + 1,
                        commit_ts,
                    )
                    for row in batch
                }
        return {}


async def _written_by(client: Client, run_id: str) -> dict[Key, tuple[int, int]]:
    """Return the version and commit_ts of each memory that a repair wrote."""
    try:
        return await _written_in(client, "", run_id)
    except PermissionDeniedError:  # The caller may have access only to the store.
        written: dict[Key, tuple[int, int]] = {}
        for agent_id in await resolved(client.list_agents(prefix=layout.AGENTS)):
            written |= await _written_in(client, agent_id, run_id)
        return written


async def _written_in(client: Client, agent_id: str, run_id: str) -> dict[Key, tuple[int, int]]:
    events = client.replay(agent_id, run_id=run_id, preview_bytes=0, stale=False)
    return {
        Key(client.namespace, row.agent_id, row.key): (row.version, event.commit_ts)
        async for event in each(events)
        for row in event.operations
        if CORRECTION in event.metadata.extra and layout.is_memory(row.agent_id, row.key)
    }


async def _is_unchanged(client: Client, address: Key, current: StateResult, commit_ts: int) -> bool:
    """Whether a commit wrote the current value. The store attaches vectors to a replaced one."""
    rows = client.history(*address[1:], after_version=current.version + 1, reverse=True)
    async with aclosing(each(rows)) as older:
        async for row in older:
            if not row.attached:
                return row.commit_ts == commit_ts and not row.erased
    return False


@dataclass(slots=True)
class _History:
    since: int = 0
    """The commit from which all versions have the text, as far as they can be read."""
    clean: int = 0
    """The last version that has a value without the text."""


async def _history(
    client: Client, address: Key, current: StateResult, wording: Wording
) -> _History:
    history, is_latest = _History(), True
    rows = client.with_options(namespace=address.namespace).history(
        *address[1:], after_version=current.version + 1, reverse=True
    )
    async with aclosing(each(rows)) as older:
        async for row in older:
            if row.erased or row.trimmed:
                break
            if row.exists and not wording.is_in(row.value):
                history.clean = row.version
                break
            is_latest = is_latest and row.exists
            history.since = row.commit_ts if is_latest else history.since
    return history


async def _version_before(client: Client, written: MemoryVersion) -> int:
    with suppress(TrimmedError):
        read = client.get_state(
            written.agent_id, written.key, written.namespace, at=written.commit_ts - 1
        )
        row = await resolved(read)
        return row.version if row.exists else 0
    return 0


async def _change(
    client: Client,
    address: Key,
    current: StateResult,
    group: Group,
    restored_version: int,
    rights: Mapping[str, str] | None,
) -> Change:
    client, repairs = (
        client.with_options(namespace=address.namespace),
        dict[Action, memories.Repair](),
    )
    if layout.is_memory(*address[1:]):
        value = replace_text(current.value, rights) if rights else current.value
        if not same(value, current.value):
            repairs["replace"] = await memories.edit_of(client, address[1:], current, value)
        if restored_version:
            with suppress(NotFoundError, TrimmedError):
                repair = await resolved(
                    memories.plan_restore(client, address[1:], restored_version)
                )
                repairs["restore"] = replace(repair, current=current)
        repairs["delete"] = memories.Repair(address.agent_id, current, ABSENT, current)
    return Change(
        _name(address),
        *address,
        group,
        current.version,
        current.value,
        "replace" if group == "copy" and "replace" in repairs else "skip",
        {**{action: repair.value for action, repair in repairs.items()}, "skip": current.value},
        restored_version if "restore" in repairs else 0,
        repairs,
    )


async def _current(client: Client, address: Key) -> StateResult:
    read = client.get_state(*address[1:], address.namespace, verified=True, stale=False)
    record: StateResult = await resolved(read)
    return record


def _address(version: MemoryVersion) -> Key:
    return Key(version.namespace, version.agent_id, version.key)


def _name(address: Key) -> str:
    return layout.memory_name(*address[1:])


def _size_bytes(repair: memories.Repair) -> int:
    """The names are sent twice: with the write and with its condition."""
    size = 0 if repair.value is ABSENT else codec.encode(repair.stored).size_bytes
    return size + 3 * len((repair.agent_id + repair.current.key).encode())


def _new_id() -> str:
    return _ID_PREFIX + uuid4().hex[:16]


def _check_reason(reason: str) -> None:
    if not isinstance(reason, str) or not reason.strip():
        raise InvalidRequestError(
            "give a reason; it is recorded with the commit. Nothing was written"
        )
