"""Finds the threads that read the versions which the revert of a period has undone."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.progress import StageProgress, ignore_progress
from statehouse.conversations._attribution.attribution import Key
from statehouse.conversations._decoding.decoders import fits_any_layout
from statehouse.errors import (
    NotFoundError,
)
from statehouse.memories import store_layout as layout
from statehouse.memories.committing import writes_of_run
from statehouse.memories.period_log import PERIOD_ID, PeriodLog
from statehouse.models.events import ReplayEvent

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_IMPACT_VERSIONS_MAX: Final = 1024
_READERS_PER_PAGE: Final = 1000


@dataclass(slots=True)
class ReadingThread:
    """A thread that read versions which a revert has undone.

    Attributes:
        namespace: Its namespace.
        agent_id: Its agent.
        commit_ts: The first commit that recorded such a read.
        memories: The names of the memories.
    """

    namespace: str
    agent_id: str
    commit_ts: int
    memories: set[str] = field(default_factory=set)


class PeriodImpact(NamedTuple):
    """The threads that read reverted versions, and whether retention may have hidden some."""

    threads: list[ReadingThread]
    is_trimmed: bool


@for_both_clients
async def find_period_impact(
    client: AsyncStatehouse, revert_id: str, progress: StageProgress = ignore_progress
) -> PeriodImpact:
    """Find the threads that recorded a read of a version that a period's revert has undone.

    Raises:
        NotFoundError: No such revert has changed a memory.
    """
    period = PERIOD_ID.fullmatch(revert_id)
    reverted = await writes_of_run(client, revert_id) if period else {}
    if not (period and reverted):
        raise NotFoundError(f"no memory was changed by the revert of a period {revert_id!r}")
    log = PeriodLog(int(period["since"]), int(period["until"]), progress)
    await log.read(client, ())
    versions = []
    for written in log.memories:
        if undoing := reverted.get(Key(client.namespace, written.agent_id, written.key)):
            # A backfill after the period gives the last value another version.
            numbers = sorted({*written.versions, undoing.version - 1})
            versions += [(written.agent_id, written.key, number) for number in numbers]

    threads: dict[tuple[str, str], ReadingThread] = {}
    is_trimmed = log.is_trimmed
    for start in range(0, len(versions), _IMPACT_VERSIONS_MAX):
        first, *others = versions[start : start + _IMPACT_VERSIONS_MAX]
        after: int | None = max(log.since, 1)
        while after is not None:
            page = await client.impact(*first, also=others, after=after, limit=_READERS_PER_PAGE)
            for event in page.readers:
                _add_reader(threads, event)
            after, is_trimmed = page.next, is_trimmed or page.trimmed
            progress("finding readers", len(threads), 0)
    return PeriodImpact(sorted(threads.values(), key=lambda item: item.commit_ts), is_trimmed)


def _add_reader(threads: dict[tuple[str, str], ReadingThread], event: ReplayEvent) -> None:
    names = {layout.memory_name(read.agent_id, read.key) for read in event.reads or ()}
    for operation in event.operations:
        if fits_any_layout(operation.agent_id, operation.key):
            agent = operation.namespace, operation.agent_id
            thread = threads.setdefault(agent, ReadingThread(*agent, event.commit_ts))
            thread.commit_ts = min(thread.commit_ts, event.commit_ts)
            thread.memories |= names
