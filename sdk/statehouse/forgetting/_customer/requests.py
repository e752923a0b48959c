"""Erases the recorded model requests of the threads that read an erased memory.

A prompt copies what its step has read. If Ada's address was in a shared memory, it is also in the
recorded requests of Bob's thread, although Bob's conversation never had it. A thread's records
build on each other, so all of them go, also in its forks and in the threads of its subagents. The
conversations stay.

The memory is erased first, so that no thread can read it afterwards. Who read it stays in the
history, and so a repeat finds the same threads.
See docs/design/data-lifecycle.md#recorded-requests.
"""

from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from typing import Any, Final, NamedTuple

from statehouse import AsyncStatehouse
from statehouse.conversations._decoding.tagging import RECORDED, RECORDED_REQUESTS, recorded_for
from statehouse.errors import NotFoundError, StatehouseError
from statehouse.forgetting._customer.items import Address
from statehouse.forgetting._customer.report import ProgressCallback, RecordedRequests
from statehouse.forgetting._failures import failure_of_item
from statehouse.integrations._base.recorded_requests import REQUESTS_PREFIX
from statehouse.limits import ATTRIBUTES_MAX
from statehouse.models.events import Read

_ALSO_MAX: Final = 1024
"""How many further versions the node accepts in one scan for readers."""
_DENIED: Final = "you may not erase this thread's recorded requests"


class Versions(NamedTuple):
    """The versions of one memory, from `first` to `last`."""

    agent_id: str
    key: str
    first: int
    last: int

    @property
    def size(self) -> int:
        return self.last - self.first + 1


async def has_recorded(client: AsyncStatehouse) -> bool:
    """Return whether any thread that the caller may read has recorded a request, in one call.

    Deleted threads count. Only the namespace is judged by this, and no single thread, because an
    application may have replaced a thread's attributes.
    """
    return bool(await client.tooling.attribute_history({RECORDED_REQUESTS: RECORDED}, limit=1))


async def find(
    client: AsyncStatehouse,
    progress: ProgressCallback,
    *,
    erased: Iterable[Address] = (),
    to_erase: Iterable[Address] = (),
) -> RecordedRequests:
    """Return the threads that have recorded requests, and read some memories. It writes nothing.

    Call it only if `has_recorded`.

    Args:
        client: The client.
        progress: Receives the current step.
        erased: Memories or their namespaces. What was written there after the erasure is left out.
        to_erase: More of them, of which every version counts.
    """
    versions = await versions_of(client, progress, erased=erased, to_erase=to_erase)
    (readers,) = await readers_of_each(client, [versions], progress)
    return await recorded_by(client, readers, progress)


async def versions_of(
    client: AsyncStatehouse,
    progress: ProgressCallback,
    *,
    erased: Iterable[Address],
    to_erase: Iterable[Address],
) -> list[Versions]:
    """Return the versions whose readers count. The arguments are those of `find`."""
    versions = []
    for addresses, only_erased in ((erased, True), (to_erase, False)):
        for address in set(addresses):
            progress(f"Examining {address.name}")
            versions += await _versions_at(client, address, only_erased=only_erased)
    return versions


async def readers_of_each(
    client: AsyncStatehouse, groups: Sequence[list[Versions]], progress: ProgressCallback
) -> list[set[str]]:
    """Return, for each group of versions, the agents that read any of them. They share the scans.

    A scan names the key, agent and version of each read, which usually shows whose memory it was.
    A read through a fork names the fork instead of the agent that has the memory. If several groups
    have that key, each of them is then scanned again alone.
    """
    groups_by_key: defaultdict[str, dict[int, list[Versions]]] = defaultdict(dict)
    for index, group in enumerate(groups):
        for memory in group:
            groups_by_key[memory.key].setdefault(index, []).append(memory)
    versions = sorted({memory for group in groups for memory in group})

    readers: list[set[str]] = [set() for _ in groups]
    in_doubt: set[int] = set()
    is_fork: dict[str, bool] = {}
    async for read, agent_ids in _reads(client, versions, progress):
        candidates = groups_by_key[read.key]
        owners = list(candidates)
        if len(candidates) > 1:
            if read.agent_id not in is_fork:
                lineage = await client.lineage(read.agent_id, forks=False)
                is_fork[read.agent_id] = bool(lineage.ancestry)
            owners = [index for index in candidates if _includes(candidates[index], read)]
            if is_fork[read.agent_id] or not owners:
                in_doubt.update(candidates)
                continue
        for index in owners:
            readers[index] |= agent_ids
    for index in in_doubt:
        (readers[index],) = await readers_of_each(client, [groups[index]], progress)
    return readers


def _includes(versions: list[Versions], read: Read) -> bool:
    """Return whether a read of their key returned one of some versions."""
    return any(each.agent_id == read.agent_id and read.version <= each.last for each in versions)


async def recorded_by(
    client: AsyncStatehouse, readers: set[str], progress: ProgressCallback
) -> RecordedRequests:
    """Return which of some readers, their subagents and their forks have recorded requests."""
    readers = readers | await _subagents_of(client, readers)
    with_records: set[str] = set()
    is_incomplete = False
    for number, reader in enumerate(sorted(readers), start=1):
        progress(f"Looking for recorded requests: {number:,} of {len(readers):,}")
        with suppress(NotFoundError):  # It never recorded.
            dry_run = await client.erase(reader, prefix=REQUESTS_PREFIX, forks=True, dry_run=True)
            is_incomplete |= dry_run.incomplete
            with_records.update(each.agent for each in (dry_run, *dry_run.forks) if each.key_count)
            # A dry run lists a fork here if its id was used before, or if the caller is denied.
            with_records.update(copy.agent for copy in dry_run.remaining if copy.relation == "fork")

    threads = sorted(with_records)
    denied = await _denied(client, threads)
    return RecordedRequests(
        threads=tuple(thread for thread in threads if thread not in denied),
        failures=dict.fromkeys(sorted(denied), _DENIED),
        is_incomplete=is_incomplete,
        namespace_has_recorded=True,
    )


async def erase(
    client: AsyncStatehouse,
    found: RecordedRequests,
    metadata: dict[str, Any],
    progress: ProgressCallback,
) -> RecordedRequests:
    """Erase what `find` has found, and read it back. It does not wait for the disks.

    Raises:
        StatehouseError: The cluster no longer answers.
    """
    failures = dict(found.failures)
    erased_at = {}
    for number, thread in enumerate(found.threads, start=1):
        progress(f"Erasing recorded requests: {number:,} of {len(found.threads):,}")
        try:
            status = await client.erase(thread, prefix=REQUESTS_PREFIX, timeout=0, **metadata)
        except StatehouseError as error:
            failures[thread] = await failure_of_item(client, error)
        else:
            erased_at[thread] = status.commit_ts

    for number, (thread, commit_ts) in enumerate(erased_at.items(), start=1):
        progress(f"Reading back recorded requests: {number:,} of {len(erased_at):,}")
        # The thread may be in use, and have recorded new requests since.
        left = await client.erase(thread, prefix=REQUESTS_PREFIX, before=commit_ts, dry_run=True)
        if left.key_count:
            failures[thread] = "they are readable despite their erasure"
    erased = tuple(thread for thread in erased_at if thread not in failures)
    return replace(found, threads=erased, failures=failures)


async def _versions_at(
    client: AsyncStatehouse, address: Address, *, only_erased: bool
) -> list[Versions]:
    """Return the versions of each memory at an address. An erasure covers all up to some point."""
    writes = await client.tooling.find_memories(
        agent_id=address.agent_id, key=address.key, prefix=address.prefix
    )
    result = []
    for key in sorted({write.key for write in writes}):
        history = [row async for row in client.history(address.agent_id, key, preview_bytes=0)]
        covered = [row.version for row in history if row.erased or not only_erased]
        # A trimmed entry stands for all versions up to the next entry. Their readers may be known.
        covered += [following.version - 1 for row, following in pairwise(history) if row.trimmed]
        if covered:
            result.append(Versions(address.agent_id, key, history[0].version or 1, max(covered)))
    return result


async def _reads(
    client: AsyncStatehouse, versions: list[Versions], progress: ProgressCallback
) -> AsyncIterator[tuple[Read, set[str]]]:
    """Yield each read of some versions, and the agents in this namespace that its commit wrote."""

    def show(scanned: int, total: int) -> None:
        progress(f"Finding who read the memories: {scanned:,} of {total:,} commits")

    for memory, also in _scans(versions):
        after: int | None = 0
        while after is not None:
            page = await client.impact(
                memory.agent_id,
                memory.key,
                memory.first,
                last_version=memory.last,
                also=also,
                limit=1000,
                after=after,
                progress=show,
            )
            after = page.next
            for commit in page.readers:
                agent_ids = set()
                for operation in commit.operations:
                    if operation.namespace == client.namespace:
                        agent_ids.add(operation.agent_id)
                for read in commit.reads or ():
                    yield read, agent_ids


async def _subagents_of(client: AsyncStatehouse, callers: Iterable[str]) -> set[str]:
    """Return the threads that recorded requests while one of some threads ran them as a subagent.

    A supervisor may put what it has read into a subagent's prompt, which then reads nothing itself.
    """
    values = [recorded_for(caller) for caller in sorted(callers)]
    subagents: set[str] = set()
    for start in range(0, len(values), ATTRIBUTES_MAX):
        where = {RECORDED_REQUESTS: values[start : start + ATTRIBUTES_MAX]}
        subagents.update(each.agent_id for each in await client.tooling.attribute_history(where))
    return subagents


def _scans(versions: list[Versions]) -> Iterator[tuple[Versions, list[tuple[str, str, int]]]]:
    """Combine memories into few scans, since each reads all commits from its oldest version on.

    A scan takes one range of versions, and a limited number of single ones.
    """
    pending = sorted(versions, key=lambda memory: memory.size)
    while pending:
        longest = pending.pop()
        also: list[tuple[str, str, int]] = []
        while pending and len(also) + pending[0].size <= _ALSO_MAX:
            agent_id, key, first, last = pending.pop(0)
            also += [(agent_id, key, version) for version in range(first, last + 1)]
        yield longest, also


async def _denied(client: AsyncStatehouse, threads: Collection[str]) -> set[str]:
    """Return the threads that the caller may not erase."""
    if not threads or (await client.auth.check_access("erase")).allowed:
        return set()
    denied = set()
    for thread in threads:
        if not (await client.auth.check_access("erase", thread)).allowed:
            denied.add(thread)
    return denied
