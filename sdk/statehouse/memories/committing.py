"""Commits the writes of a repair or a revert, and finds them again by their `run_id`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from statehouse._shared.replicated import markers
from statehouse._toolkit.batching import batches
from statehouse._toolkit.progress import StageProgress
from statehouse._values import codec
from statehouse.conversations._attribution.attribution import CORRECTION, Key
from statehouse.errors import ConflictError, InvalidRequestError, PermissionDeniedError
from statehouse.memories import editing
from statehouse.memories import store_layout as layout
from statehouse.models.diff import ABSENT
from statehouse.models.history import KeyVersion
from statehouse.models.state import Model, StateResult

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

ID_PREFIX: Final = "repair-"
REVERT_SUFFIX: Final = "-revert"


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


class PlannedWrite(NamedTuple):
    """A change of one memory, in any namespace."""

    namespace: str
    repair: editing.Repair

    @property
    def address(self) -> Key:
        return Key(self.namespace, self.repair.agent_id, self.repair.current.key)


class WrittenVersion(NamedTuple):
    """A version that a repair or a revert wrote."""

    version: int
    commit_ts: int


@dataclass(frozen=True, slots=True)
class RepairRun:
    """Commits the writes of a repair, or of its revert, under one `run_id`."""

    client: AsyncStatehouse
    id: str
    reason: str
    actor: str
    progress: StageProgress | None = None

    async def commit(self, writes: Sequence[PlannedWrite], names: Iterable[str]) -> RepairResult:
        """Commit the writes that no earlier attempt has made.

        Args:
            writes: The writes.
            names: The memories that should change. Those that do not are reported as conflicts.
        """
        namespaces = {self.client.namespace}
        for write in writes:
            namespaces.add(write.namespace)

        done: dict[Key, WrittenVersion] = {}
        for namespace in sorted(namespaces):
            client = self.client.with_options(namespace=namespace)
            done.update(await writes_of_run(client, self.id))
            pending = []
            for write in writes:
                if write.namespace == namespace and write.address not in done:
                    pending.append(write)
            for batch in batches(pending, _size_bytes):
                done.update(await self._commit_batch(client, batch))
                if self.progress is not None:
                    self.progress("repairing memories", len(done), len(writes))

        changed = {name_of(address) for address in done}
        commits = {written.commit_ts for written in done.values()}
        return RepairResult(
            id=self.id,
            changed=tuple(sorted(changed)),
            conflicts=tuple(sorted(set(names) - changed)),
            commits=tuple(sorted(commits)),
        )

    async def _commit_batch(
        self, client: AsyncStatehouse, batch: list[PlannedWrite]
    ) -> dict[Key, WrittenVersion]:
        """Commit a batch without the memories that have changed, and return what was written.

        On a busy bot, some memory changes all the time, so all or nothing might never succeed.
        """
        rechecks = 0
        while batch:
            tx = client.begin_transaction(
                actor=self.actor,
                reason=self.reason,
                run_id=self.id,
                # The note is the audit record of many customers, so it outlasts the erasure of one.
                extra=markers.keep("actor", "reason", CORRECTION, extra={CORRECTION: "true"}),
            )
            for write in batch:
                editing.buffer(tx, write.repair)
            try:
                commit_ts = await tx.commit()
            except ConflictError as error:
                unchanged = _without_conflicts(batch, error)
                erased_agents = {
                    conflict.agent_id for conflict in error.conflicts if conflict.is_erasure
                }
                if erased_agents and rechecks < editing.RECHECKS_MAX:
                    unchanged = await _without_erased(client, unchanged, erased_agents)
                    rechecks += 1
                elif len(unchanged) == len(batch):
                    raise  # The conflict is about something else, and would only happen again.
                batch = unchanged
                continue

            written = {}
            for write in batch:
                version = write.repair.current.version + 1
                written[write.address] = WrittenVersion(version=version, commit_ts=commit_ts)
            return written
        return {}


def _without_conflicts(batch: list[PlannedWrite], error: ConflictError) -> list[PlannedWrite]:
    conflicting = {(conflict.agent_id, conflict.key) for conflict in error.conflicts}
    unchanged = []
    for write in batch:
        if (write.address.agent_id, write.address.key) not in conflicting:
            unchanged.append(write)
    return unchanged


async def _without_erased(
    client: AsyncStatehouse, batch: list[PlannedWrite], erased_agents: set[str]
) -> list[PlannedWrite]:
    """Leave out the restores whose values were erased in these agents, and renew the others."""
    kept = []
    for write in batch:
        if not (write.repair.restores and write.repair.agent_id in erased_agents):
            kept.append(write)
        elif (repair := await editing.recheck(client, write.repair)) is not None:
            kept.append(write._replace(repair=repair))
    return kept


def _size_bytes(write: PlannedWrite) -> int:
    """Return an estimate of how much a write adds to its commit."""
    value_bytes = 0
    if write.repair.value is not ABSENT:
        value_bytes = codec.encode(write.repair.stored).size_bytes
    # The names are sent twice, with the write and its condition. Count them thrice to be safe.
    name_bytes = len((write.address.agent_id + write.address.key).encode())
    return value_bytes + 3 * name_bytes


async def writes_of_run(client: AsyncStatehouse, run_id: str) -> dict[Key, WrittenVersion]:
    """Return the version of each memory that a repair or a revert has written so far."""
    try:
        return await _replay_writes(client, run_id, agent_id="")
    except PermissionDeniedError:
        # The caller may have access only to the store, and must then ask for each of its agents.
        written = {}
        for agent_id in await client.list_agents(prefix=layout.AGENTS):
            written.update(await _replay_writes(client, run_id, agent_id=agent_id))
        return written


async def _replay_writes(
    client: AsyncStatehouse, run_id: str, *, agent_id: str
) -> dict[Key, WrittenVersion]:
    """Return a run's corrections in one agent, or in the whole namespace if `agent_id` is empty."""
    written = {}
    async for event in client.replay(agent_id, run_id=run_id, preview_bytes=0, stale=False):
        if CORRECTION not in event.metadata.extra:
            continue
        for operation in event.operations:
            if layout.is_memory(operation.agent_id, operation.key):
                address = Key(client.namespace, operation.agent_id, operation.key)
                written[address] = WrittenVersion(operation.version, event.commit_ts)
    return written


async def last_write_of(
    client: AsyncStatehouse, address: Key, current: StateResult
) -> KeyVersion | None:
    """Return the version that gave a memory the value of `current`, without that value."""
    async with aclosing(writes_to(client, address, current)) as versions:
        return await anext(versions, None)


async def writes_to(
    client: AsyncStatehouse, address: Key, current: StateResult
) -> AsyncGenerator[KeyVersion]:
    """Yield the versions that wrote a memory up to `current`, newest first and without values."""
    scoped = client.with_options(namespace=address.namespace)
    history = scoped.history(
        address.agent_id,
        address.key,
        after_version=current.version + 1,
        reverse=True,
        preview_bytes=0,
        stale=False,
    )
    async with aclosing(history) as versions:
        async for version in versions:
            # The store embeds a replaced value later. That adds a version, but is no change.
            if not version.attached:
                yield version


def name_of(address: Key) -> str:
    """Return a memory's name."""
    return layout.memory_name(address.agent_id, address.key)


def check_reason(reason: str) -> None:
    """Raise InvalidRequestError for a blank reason."""
    if not isinstance(reason, str) or not reason.strip():
        raise InvalidRequestError(
            "give a reason; it is recorded with the commit. Nothing was written"
        )
