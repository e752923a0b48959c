"""Erases the items of a plan, each only if it is still as the plan examined it.

Between a plan and an erasure, another customer may join a thread, fork it, or write in a memory
namespace. So each commit requires that what it covers is unchanged, and only the forks that the
plan listed are erased. After a conflict, the caller plans again.

The node cannot tell whose a write is, so the customer's own writes are conflicts too. An item that
keeps changing is therefore treated differently, but is still never erased unexamined:

- A thread is claimed, which stops its writers until the next plan has decided about it. That fails
  their runs, so it is done only once a plan that was read after the conflict still selects it.
- A memory loses only the versions that the plan examined, which needs no condition. A thread cannot
  be cut like that, because its later checkpoints build on the earlier ones.
- A thread in an agent with other keys is never claimed, since that would stop the application's own
  writers. From then on only its own keys must be unchanged.

If the operator has confirmed a preview, a memory loses only the versions up to that preview.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from statehouse import AsyncLease, AsyncStatehouse
from statehouse._toolkit.erasing import erase_examined
from statehouse.errors import (
    ConflictError,
    NotFoundError,
    OutcomeUnknownError,
    PermissionDeniedError,
    StatehouseError,
)
from statehouse.forgetting._customer import memories
from statehouse.forgetting._customer.attempts import KIND_FIELD, Erasure
from statehouse.forgetting._customer.items import Address, Item
from statehouse.forgetting._customer.report import ProgressCallback, RecordedRequests
from statehouse.forgetting._failures import failure_of_item
from statehouse.models.attributes import ATTRIBUTES_KEY
from statehouse.models.events import ErasureChange
from statehouse.models.retention import ErasureStatus

_BUSY_CONFLICTS: Final = 3
"""After so many conflicts, an item is not expected to pause."""
_CONFLICTS_MAX: Final = 10
_KEPT_CHANGING: Final = (
    "it was written again each time that it had been examined; stop its writer, or get the"
    " permission to write it, and repeat the request"
)


@dataclass(slots=True)
class Attempt:
    """What one call of `forget` has done.

    Attributes:
        erasures: One for each erased item, and one for each of its forks.
        failures: Why each of the other items could not be erased.
        in_doubt: The failed items whose erasure may have committed.
        requests: The recorded requests of the erased memories' readers.
    """

    erasures: list[Erasure] = field(default_factory=list)
    failures: dict[Address, str] = field(default_factory=dict)
    in_doubt: list[Item] = field(default_factory=list)
    requests: RecordedRequests = field(default_factory=RecordedRequests)

    @property
    def erased_items(self) -> list[Item]:
        return [erasure.item for erasure in self.erasures]


class Eraser:
    """Erases the items of one request. Call `release_claims` at the end."""

    def __init__(
        self,
        client: AsyncStatehouse,
        attempt: Attempt,
        metadata: dict[str, Any],
        progress: ProgressCallback,
        *,
        shown_at: int = 0,
        marks: frozenset[str] = frozenset(),
    ) -> None:
        self._client = client
        self._attempt = attempt
        self._metadata = metadata
        self._progress = progress
        self._shown_at = shown_at
        self._marks = marks
        self._conflicts: Counter[Address] = Counter()
        self._changed_agents: set[str] = set()
        """The agents whose changes caused the latest conflict."""
        self._claims: dict[str, AsyncLease] = {}

    async def release_claims(self, *, keep: Collection[str] = ()) -> None:
        """Let the writers of the claimed threads go on, except of those in `keep`."""
        for agent_id in self._claims.keys() - keep:
            with suppress(StatehouseError):  # The removal of its agent has ended it.
                await self._claims.pop(agent_id).release()

    async def erase(self, items: list[Item], *, examined_at: int) -> list[Item]:
        """Erase items in order, without waiting for the disks, and note each result.

        Args:
            items: What the latest plan selects, and is not erased yet.
            examined_at: The last commit before that plan was read.

        Returns:
            The first item that has changed since `examined_at`, and all after it.

        Raises:
            StatehouseError: The cluster no longer answers.
        """
        await self.release_claims(keep={agent for item in items for agent in item.agent_ids})
        erased: set[Address] = set()
        for index, item in enumerate(items):
            self._progress(f"{index + 1:,} of {len(items):,}")
            try:
                await self._erase_with_forks(item, examined_at, erased)
            except ConflictError:
                if self._conflicts[item.address] < _CONFLICTS_MAX:
                    return items[index:]
                self._attempt.failures[item.address] = _KEPT_CHANGING
            except StatehouseError as error:
                self._attempt.failures[item.address] = await failure_of_item(self._client, error)
                if isinstance(error, OutcomeUnknownError):
                    self._attempt.in_doubt.append(item)
        return []

    async def erase_leftover_notes(self, items: Iterable[Item]) -> None:
        """Repeat the erasures that had to leave notes. They spare what was written since."""
        for item in items:
            if item.has_leftover_notes:
                arguments = item.address.erase_scope() | self._metadata
                await self._client.erase(**arguments, before=item.erased_before, timeout=0)

    async def _erase_with_forks(self, item: Item, examined_at: int, erased: set[Address]) -> None:
        """Erase an item, except at the addresses in `erased`: a fork may be an item of its own."""
        # Forks go first: after a crash the item is still there, and leads to the rest of them.
        for agent_id in (*item.forks, item.address.agent_id):
            part = Item(item.kind, item.address.in_agent(agent_id))
            if part.address in erased:
                continue
            is_busy = self._conflicts[item.address] >= _BUSY_CONFLICTS
            if is_busy and _is_removed(item) and agent_id in self._changed_agents:
                await self._try_claim(agent_id)
            try:
                status = await self._commit(part, examined_at, is_busy=is_busy)
            except ConflictError as error:
                self._conflicts[item.address] += 1
                self._changed_agents = {conflict.agent_id for conflict in error.conflicts}
                raise
            except PermissionDeniedError:
                if part.address == item.address:
                    raise
                continue  # The report proposes the fork, if it has values of its own.
            erased.add(part.address)
            before = status.before or status.commit_ts
            self._attempt.erasures.append(Erasure(part, before, self._marks))

    def _metadata_of(self, item: Item) -> dict[str, Any]:
        extra = {KIND_FIELD: item.kind} | dict.fromkeys(sorted(self._marks), "true")
        return self._metadata | {"extra": extra}

    async def _commit(self, item: Item, examined_at: int, *, is_busy: bool) -> ErasureStatus:
        address = item.address
        metadata = self._metadata_of(item)
        # Recorded requests are erased whoever made them, so a change decides nothing.
        if item.kind == "requests":
            return await self._client.erase(**address.erase_scope(), timeout=0, **metadata)
        if address.is_thread_only:
            return await self._commit_only_thread(item, examined_at, is_busy=is_busy)
        if self._shown_at and (address.is_in_store or address.key):
            examined_at, is_busy = min(self._shown_at, examined_at), True
        if address.is_in_store and address.prefix:
            examined_at = await self._unwritten_through(address, examined_at)
        if is_busy and not _is_removed(item):
            return await erase_versions(self._client, address, examined_at, metadata)
        return await erase_examined(
            self._client,
            address.agent_id,
            ErasureChange(address.key, address.prefix, 0),
            examined_at=examined_at,
            remove=_is_removed(item),
            metadata=metadata,
        )

    async def _commit_only_thread(
        self, item: Item, examined_at: int, *, is_busy: bool
    ) -> ErasureStatus:
        """Erase a LangGraph thread's keys and then its attributes, and leave the rest of its agent.

        After a crash between the two, the attributes still lead a repeat to the thread. So only the
        second commit is marked as the item's erasure. It spares what a new thread has set since.
        """
        agent_id, prefix = item.address.agent_id, item.address.prefix
        before = examined_at + 1
        with suppress(NotFoundError):  # The thread has attributes, but never had a key.
            if is_busy:
                status = await erase_examined(
                    self._client,
                    agent_id,
                    ErasureChange("", prefix, 0),
                    examined_at=examined_at,
                    remove=False,
                    metadata=self._metadata,
                )
            else:
                # Unlike a condition on the prefix, this also notices a new fork.
                status = await self._client.erase(
                    agent_id,
                    prefix=prefix,
                    if_unchanged_since=examined_at,
                    timeout=0,
                    **self._metadata,
                )
            before = status.commit_ts
        metadata = self._metadata_of(item)
        return await self._client.erase(
            agent_id, key=ATTRIBUTES_KEY, before=before, timeout=0, **metadata
        )

    async def _unwritten_through(self, namespace: Address, examined_at: int) -> int:
        """Return the latest commit up to which a memory namespace is known to be as examined.

        `memories/u1` and `memories/u2` are two prefixes in one agent, and the node takes an erasure
        of either for a change of both. So each customer of a batch would conflict with the one
        before. This avoids that by checking for itself that no value was written since the plan.
        """
        head = await self._client.head()
        versions = await memories.readable_versions(self._client, namespace)
        was_written = any(version.commit_ts > examined_at for version in versions)
        return examined_at if was_written else head.commit_ts

    async def _try_claim(self, agent_id: str) -> None:
        """Stop an agent's writers, unless it is claimed already or the caller may not write it."""
        if agent_id in self._claims:
            return
        claim = self._client.claim(agent_id, timeout=0, holder="forget")
        with suppress(StatehouseError):
            await claim.acquire()
            self._claims[agent_id] = claim


async def erase_versions(
    client: AsyncStatehouse,
    address: Address,
    examined_at: int,
    metadata: dict[str, Any],
    *,
    wait_s: float = 0,
) -> ErasureStatus:
    """Erase a key or a memory. If it was written after `examined_at`, leave those versions."""
    with suppress(ConflictError):
        return await erase_examined(
            client,
            address.agent_id,
            ErasureChange(address.key, address.prefix, 0),
            examined_at=examined_at,
            remove=False,
            metadata=metadata,
            wait_s=wait_s,
        )
    before = examined_at + 1
    return await client.erase(**address.erase_scope(), before=before, timeout=wait_s, **metadata)


def _is_removed(item: Item) -> bool:
    """Return whether an item's erasure also removes its agent, as it does a thread's."""
    return bool(item.erase_arguments()["remove"])
