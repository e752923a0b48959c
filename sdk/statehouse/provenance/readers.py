"""Describes the commits that read a version: their users, and what they wrote afterwards."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.progress import ignore_progress
from statehouse.conversations.customers import CustomerId, user_ids
from statehouse.conversations.model import AgentCommit
from statehouse.models.events import Read, ReplayEvent
from statehouse.provenance._history.gaps import Gaps
from statehouse.provenance._history.thread_cache import ThreadCache
from statehouse.provenance._history.turns import Agent, ThreadTurn
from statehouse.provenance._history.versions import event_at, read_values, versions_written_by
from statehouse.provenance.model import MemoryVersion

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


@dataclass(frozen=True, slots=True)
class Reader:
    """A commit that read a version.

    Attributes:
        commit: The commit, from `conversations.impact`.
        users: The ids of the users of its turn.
        writes: The memories and other keys that it wrote, or its turn did after the version
            was written, including background work. They may not depend on the version.
        is_erased: Whether all that it wrote to its thread or agent has been erased.
        customer_ids: Its `users`, each with their tenant.
    """

    commit: AgentCommit
    users: tuple[str, ...]
    writes: tuple[MemoryVersion, ...]
    is_erased: bool = False
    customer_ids: tuple[CustomerId, ...] = ()

    def to_dict(self) -> dict[str, Any]:
        """Return the commit's fields, and the others, as a JSON-compatible dict."""
        writes = [version.to_dict() for version in self.writes]
        own = {"users": list(self.users), "writes": writes, "is_erased": self.is_erased}
        customer_ids = [customer.to_dict() for customer in self.customer_ids]
        return self.commit.to_dict() | own | {"customer_ids": customer_ids}


@for_both_clients
async def describe_readers(client: AsyncStatehouse, readers: Sequence[AgentCommit]) -> list[Reader]:
    """Look up the users of each reader of an `Impact`, and what it then wrote.

    Args:
        client: The client.
        readers: The `readers` of `conversations.impact`.

    Returns:
        One item per reader, in the same order.
    """
    head = await client.head()
    threads = ThreadCache(client, end_ts=head.commit_ts, gaps=Gaps(), progress=ignore_progress)
    writes_by_commit: dict[int, list[Read]] = {}
    turn_by_commit: dict[int, ThreadTurn | None] = {}
    erased_commits = set()
    for reader in readers:
        events = await _events_of(client, reader)
        if _is_erased(reader, events):
            erased_commits.add(reader.commit_ts)
        written = [version for event in events for version in versions_written_by(event)]
        turn = await _turn_of(threads, reader, written)
        writes_by_commit[reader.commit_ts] = written
        turn_by_commit[reader.commit_ts] = turn

    described = []
    for reader in readers:
        turn = turn_by_commit[reader.commit_ts]
        # What a step read stays in the conversation, so it may be in any write of its turn.
        if turn is not None and reader.steps:
            written = await threads.writes_of(turn, client.namespace)
        else:
            written = writes_by_commit[reader.commit_ts]
        # A write from before the version existed cannot depend on it.
        if reader.read is not None:
            written = [write for write in written if write.commit_ts > reader.read.commit_ts]
        writes = await read_values(client, written)
        customers = await threads.customers_of(turn) if turn else ()
        is_erased = reader.commit_ts in erased_commits
        described.append(Reader(reader, user_ids(customers), tuple(writes), is_erased, customers))
    return described


async def _events_of(client: AsyncStatehouse, reader: AgentCommit) -> list[ReplayEvent]:
    """Return a commit's events. One covers a namespace, if the caller may read it all."""
    events = []
    covered: set[tuple[str, str]] = set()
    for namespace, agent_id in ((reader.namespace, reader.agent_id), *reader.other_agents):
        if (namespace, agent_id) in covered:
            continue
        scoped = client.with_options(namespace=namespace)
        event = await event_at(scoped, reader.commit_ts, agent_id)
        if event is not None:
            covered.update((namespace, operation.agent_id) for operation in event.operations)
            events.append(event)
    return events


def _is_erased(reader: AgentCommit, events: Sequence[ReplayEvent]) -> bool:
    operations = [operation for event in events[:1] for operation in event.operations]
    own = [item for item in operations if item.agent_id == reader.agent_id and item.key]
    values = [item for item in own if not item.deleted]
    return bool(values) and all(item.erased for item in values)


async def _turn_of(
    threads: ThreadCache, reader: AgentCommit, written: list[Read]
) -> ThreadTurn | None:
    """Return the turn on whose behalf a commit was made, if any."""
    if reader.steps:
        return await threads.turn_at(Agent(reader.namespace, reader.agent_id), reader.commit_ts)
    if not written:
        return None
    # Background work has no steps, and names its thread in the metadata.
    write = await threads.write_of(written[0], reader.metadata)
    return write.outermost_turn
