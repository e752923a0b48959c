"""One run of `statehouse-export`: copies a namespace, and reports what it did not copy."""

from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any, Final

from langgraph.checkpoint.serde.base import CipherProtocol

from statehouse import AsyncStatehouse
from statehouse.errors import LostValueError
from statehouse.integrations._base.migration import Counts, Migration
from statehouse.integrations.langgraph.exporter.savers import TargetSaver, open_saver
from statehouse.integrations.langgraph.exporter.source import SourceThread
from statehouse.integrations.langgraph.exporter.store import TargetStore
from statehouse.integrations.langgraph.exporter.threads import copy_thread
from statehouse.integrations.langgraph.layout import THREAD_KEYS
from statehouse.integrations.langgraph.store_items import StoredItem
from statehouse.integrations.langgraph.store_layout import AGENTS, is_item, is_memory, memory_name

_PAGE_SIZE: Final = 500


async def export(
    client: AsyncStatehouse, migration: Migration, cipher: CipherProtocol | None
) -> None:
    """Copy the threads and the store items of the client's namespace."""
    started_at = (await client.head()).commit_ts
    # This fails for a user who may read only some agents, from whom a list would hide the others.
    async for _ in client.replay(last=1, preview_bytes=0):
        pass
    agents = await client.list_agents(live=True)
    has_javascript = await _copy_threads(client, migration, agents, cipher)
    if stores := [agent_id for agent_id in agents if agent_id.startswith(AGENTS)]:
        if has_javascript and "store" not in migration.database.tables:
            migration.skipped.append(
                "store items: not copied: the stores of Python and LangGraph.js have different"
                " tables; call setup() of your PostgresStore, and export again"
            )
        else:
            await _copy_items(client, migration, stores)
    if await _was_written_after(client, started_at):
        migration.skipped.append(
            "threads or items were written during the export, so the copy is not up to date;"
            " stop the application, and export again"
        )


async def _was_written_after(client: AsyncStatehouse, commit_ts: int) -> bool:
    if (await client.head()).commit_ts == commit_ts:
        return False
    is_written = False
    async for event in client.replay(start_ts=commit_ts + 1, preview_bytes=0):
        is_written |= any(map(_is_langgraph_write, event.operations))
    return is_written


def _is_langgraph_write(operation: Any) -> bool:
    is_item_write = is_memory(operation.agent_id, operation.key) and operation.action != "expire"
    return is_item_write or bool(operation.key.startswith(THREAD_KEYS))


async def _copy_threads(
    client: AsyncStatehouse, migration: Migration, agents: list[str], cipher: CipherProtocol | None
) -> bool:
    """Copy the agents that are threads, and return whether LangGraph.js wrote any."""
    counts, thread_ids = Counts(), set[str]()
    target: TargetSaver | None = None
    lost, others, converted, has_javascript = 0, 0, 0, False
    with migration.progress(agents) as progress:
        for agent_id in progress:
            try:
                thread = await SourceThread.read(client, agent_id, cipher)
                if thread is None:
                    others += not agent_id.startswith(AGENTS)
                    continue
                thread_ids.add(thread.thread_id)
                has_javascript |= thread.is_javascript
                target = target or open_saver(migration.database, cipher)
                is_new = await copy_thread(thread, target)
            except (ValueError, LostValueError) as error:
                counts.skipped.append(f"thread {agent_id}: not copied: {error}")
                continue
            counts.new += is_new
            counts.present += not is_new
            lost += thread.lost
            converted += thread.has_transcripts
    if counts != Counts():
        migration.report("threads", counts)
    if lost:
        migration.note(f"{lost} earlier checkpoints were not copied: they were erased or trimmed")
    if converted:
        migration.note(
            f"{converted} threads have a TranscriptChannel, which was copied as a list; replace it"
            " with add_messages in your graph, because LangGraph's SQL savers cannot start one"
        )
    if others:
        migration.note(f"{others} other agents were not copied: they are not LangGraph's")
    if target and (extra := set(target.tables.threads()) - thread_ids - set(agents)):
        migration.note(
            f"the database also has {len(extra)} threads that Statehouse does not have, such as"
            " those that you deleted or erased; they were left there"
        )
    return has_javascript


async def _copy_items(client: AsyncStatehouse, migration: Migration, agents: list[str]) -> None:
    counts, target = Counts(), TargetStore(migration.database)
    embedded = 0
    keys = [key for agent in agents for key in await client.list_keys(agent) if is_item(key)]
    with migration.progress(keys) as progress:
        steps = iter(progress)
        async for item, ttl in _items(client, agents):
            next(steps, None)
            try:
                is_new = target.copy(item, ttl)
            except ValueError as error:
                name = memory_name(item.agent_id, item.row.key)
                counts.skipped.append(f"store item {name}: not copied: {error}")
                continue
            counts.new += is_new
            counts.present += not is_new
            embedded += item.row.embedding is not None
        next(steps, None)
    if embedded:
        counts.skipped.append(
            f"the embeddings of {embedded} store items were not copied, so a semantic search misses"
            " them; put them again through a store that has your index="
        )
    migration.report("store items", counts)
    if (extra := migration.database.reloaded().count("store") - len(keys)) > 0:
        migration.note(
            f"the database also has at least {extra} store items that Statehouse does not have,"
            " such as those that you deleted or erased; they were left there"
        )


async def _items(
    client: AsyncStatehouse, agents: list[str]
) -> AsyncIterator[tuple[StoredItem, timedelta | None]]:
    for agent_id in agents:
        after = ""
        while rows := await client.scan_prefix(agent_id, "", after=after, limit=_PAGE_SIZE):
            ttls = await client.get_ttls(agent_id, [row.key for row in rows], at=rows[0].served_at)
            for row in rows:
                if is_item(row.key):
                    yield StoredItem(agent_id, row), ttls.get(row.key)
            after = rows[-1].key
