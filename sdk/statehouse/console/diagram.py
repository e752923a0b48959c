"""Arranges a trace as a chain of columns, from its origin to the last copies. No I/O."""

from collections import defaultdict
from dataclasses import dataclass
from typing import Final

from statehouse.provenance import AffectedThread, Copy, Trace

COLUMNS_MAX: Final = 4
"""The last column also has all later hops."""


@dataclass(frozen=True, slots=True)
class Column:
    """The memories that the text first reached after the same number of writes.

    Attributes:
        hops: That number.
        has_later_hops: Whether some of the memories were reached after more.
        copies: The first version with the text of each memory, those in `current` first.
        current: The names of those that still had the text when it was traced.
        readers: The threads that read any version with the text of these memories.
    """

    hops: int
    has_later_hops: bool
    copies: list[Copy]
    current: set[str]
    readers: list[AffectedThread]


def columns_of(trace: Trace) -> list[Column]:
    """Return the columns, in which each memory appears once."""
    versions = defaultdict[tuple[str, str, str], list[Copy]](list)
    for copy in trace.copies:
        versions[copy.namespace, copy.agent_id, copy.key].append(copy)
    by_hops = defaultdict[int, list[list[Copy]]](list)
    for memory in versions.values():
        by_hops[min(memory[0].hops or 1, COLUMNS_MAX)].append(memory)
    columns = []
    for hops, memories in sorted(by_hops.items()):
        every = [copy for memory in memories for copy in memory]
        commits = {copy.commit_ts for copy in every}
        current = {copy.name for copy in every if copy.is_current}
        firsts = sorted((rows[0] for rows in memories), key=lambda copy: copy.name not in current)
        readers = [thread for thread in trace.threads if not commits.isdisjoint(thread.read)]
        columns.append(
            Column(hops, any(copy.hops != hops for copy in firsts), firsts, current, readers)
        )
    return columns
