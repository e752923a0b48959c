"""Finds what threads wrote to other agents.

It reads only key names and the metadata of commits, so it also works after the threads are erased.
"""

from collections.abc import Collection, Iterator
from contextlib import aclosing
from dataclasses import dataclass, field

from statehouse._forget.model import Progress
from statehouse._values.names import fit_name
from statehouse.conversations.clients import Client, each, resolved
from statehouse.errors import PermissionDeniedError
from statehouse.integrations.langgraph import store_layout
from statehouse.integrations.langgraph.layout import THREAD_KEYS
from statehouse.models.events import ReplayEvent

_Address = tuple[str, str]


@dataclass(slots=True)
class Writes:
    """The keys outside some threads that still have a version which one of them wrote.

    Attributes:
        writers: One such thread for each agent and key.
        incomplete: Whether the caller may not read everything that had to be searched.
    """

    writers: dict[_Address, str] = field(default_factory=dict)
    incomplete: bool = False


async def find_writes(client: Client, threads: Collection[str], progress: Progress) -> Writes:
    """Search the LangGraph store, and the other agents in the threads' own commits."""
    writes = Writes()
    stores: list[str] = []
    for removed in (False, True) if threads else ():
        stores += await resolved(client.list_agents(prefix=store_layout.AGENTS, removed=removed))
    by_name = {thread[: store_layout.WRITER_NAME_CHARS_MAX]: thread for thread in threads}
    for number, agent_id in enumerate([*stores, *threads], 1):
        progress(f"Looking for what they wrote: {number:,} of {len(stores) + len(threads):,}")
        try:
            if number <= len(stores):
                writes.writers |= await _store_writes(client, agent_id, by_name, progress)
            else:
                writes.writers |= dict.fromkeys(await _joint_writes(client, agent_id), agent_id)
        except PermissionDeniedError:
            writes.incomplete = True
    writes.writers = {key: by for key, by in writes.writers.items() if key[0] not in threads}
    return writes


async def _store_writes(
    client: Client, agent_id: str, threads: dict[str, str], progress: Progress
) -> dict[_Address, str]:
    """Each write of the store names its thread, even if the thread has no record of it."""
    writers: dict[_Address, str] = {}
    count = 0
    async for event in each(client.replay(agent_id, preview_bytes=0)):
        if thread := threads.get(fit_name(event.metadata.extra.get("thread_id", ""))):
            writers |= dict.fromkeys(_readable(event), thread)
        if (count := count + 1) % 1000 == 0:
            progress(f"Looking for what they wrote: {count:,} commits of {agent_id}")
    return writers


async def _joint_writes(client: Client, thread: str) -> list[_Address]:
    """Other frameworks write shared state, such as ADK's user state, in the thread's commit."""
    commits = []
    async with aclosing(each(client.replay(thread, preview_bytes=0))) as events:
        async for event in events:
            if any(item.key.startswith(THREAD_KEYS) for item in event.operations):
                return []
            commits.append(event.commit_ts)
    written: list[_Address] = []
    for at in commits:
        async for event in each(client.replay(start_ts=at, end_ts=at, preview_bytes=0)):
            written += _readable(event)
    return written


def _readable(event: ReplayEvent) -> Iterator[_Address]:
    for item in event.operations:
        if not (item.system_change or item.deleted or item.erased or item.trimmed):
            yield item.agent_id, item.key
