"""One run of `statehouse-export`: copies a namespace, and reports what it did not copy."""

from contextlib import aclosing
from typing import Any, Final

from langgraph.checkpoint.serde.base import SerializerProtocol

from statehouse import AsyncStatehouse
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT
from statehouse.conversations._settings.imports import INCOMPLETE_COPY_NOTICE, is_copy_incomplete
from statehouse.errors import LostValueError
from statehouse.integrations._base.migration import Counts, Migration
from statehouse.integrations._base.recorded_requests import concerns_only_requests
from statehouse.integrations.langgraph._format.default_serde import with_safe_default
from statehouse.integrations.langgraph._format.layout import THREAD_KEYS
from statehouse.integrations.langgraph._transfer.exporter.comparison import Differences, compare
from statehouse.integrations.langgraph._transfer.exporter.items import copy_items
from statehouse.integrations.langgraph._transfer.exporter.savers import TargetSaver, open_saver
from statehouse.integrations.langgraph._transfer.exporter.source import SourceThread
from statehouse.integrations.langgraph._transfer.exporter.store import TargetStore
from statehouse.integrations.langgraph._transfer.exporter.threads import copy_thread
from statehouse.memories.store_layout import AGENTS, is_memory
from statehouse.models.events import ErasureChange, ForkChange, RemovalChange

_NEXT_STEP: Final = (
    "stop the application, and run this command again with --replace. That copies only what has"
    " changed, and deletes what was cleared or forgotten since"
)
_STEP_AFTER_SKIPPING: Final = (
    "deal with the other problems that are listed, and run this command again with --replace."
    " The application can keep running meanwhile"
)


async def export(
    client: AsyncStatehouse, migration: Migration, serde: SerializerProtocol | None, replace: bool
) -> None:
    """Copy the threads and the store items of the client's namespace.

    Without `replace`, nothing is written if the database has other data for any of them.
    """
    serde = with_safe_default(serde)
    started_at = (await client.head()).commit_ts
    # This fails for a user who may read only some agents, from whom a list would hide the others.
    async for _ in client.replay(last=1, preview_bytes=0):
        pass
    if await is_copy_incomplete(client):
        migration.skipped.append(INCOMPLETE_COPY_NOTICE)
    differences = await compare(client, migration, serde, replace)
    if (conflicts := differences.conflicts()) and not replace:
        migration.skipped += [
            "nothing was exported, because the database already has other data:",
            *(f"  {line}" for line in conflicts),
            "If only an earlier export has written to this database, pass --replace to bring it up"
            " to date. Otherwise export to an empty database: --replace overwrites and deletes"
            " these, which loses whatever only the database has of them.",
        ]
        return
    agents = await client.list_agents(live=True)
    has_javascript = await _export_threads(client, migration, agents, serde, differences)
    stores = [agent_id for agent_id in agents if agent_id.startswith(AGENTS)]
    if stores and has_javascript and "store" not in migration.database.tables:
        migration.skipped.append(
            "store items: not copied: the stores of Python and LangGraph.js have different"
            " tables; call setup() of your PostgresStore, and export again"
        )
    elif stores or differences.deleted_items:
        await _export_items(client, migration, stores, differences)
    if differences.unknown_threads or differences.unknown_items:
        migration.note(
            f"the database also has {differences.unknown_threads} threads and"
            f" {differences.unknown_items} store items that Statehouse has no record of. They were"
            " left there, even if they belong to a customer whom you erased"
        )
    if await _was_written_after(client, started_at):
        next_step = _STEP_AFTER_SKIPPING if migration.has_skipped else _NEXT_STEP
        migration.skipped.append(
            "threads or items were written or erased during the export, so the copy is not up to"
            f" date. Next, {next_step}"
        )
    elif migration.results and not migration.has_skipped and not replace:
        migration.note(f"If Statehouse is still in use, {_NEXT_STEP}")


async def _was_written_after(client: AsyncStatehouse, commit_ts: int) -> bool:
    if (await client.head()).commit_ts == commit_ts:
        return False
    async with aclosing(client.replay(start_ts=commit_ts + 1, preview_bytes=0)) as events:
        async for event in events:
            if any(map(_is_langgraph_write, event.operations)):
                return True
    return False


def _is_langgraph_write(operation: Any) -> bool:
    if concerns_only_requests(operation):
        return False  # They are not exported.
    # These change the keys of an agent without naming any, as `forget` and `copy_thread` do.
    if isinstance(operation.system_change, ErasureChange | ForkChange | RemovalChange):
        return True
    is_item_write = is_memory(operation.agent_id, operation.key) and operation.action != "expire"
    return is_item_write or bool(operation.key.startswith(THREAD_KEYS))


async def _export_threads(
    client: AsyncStatehouse,
    migration: Migration,
    agents: list[str],
    serde: SerializerProtocol | None,
    differences: Differences,
) -> bool:
    """Copy the agents that are threads, and return whether LangGraph.js wrote any."""
    counts = Counts()
    target: TargetSaver | None = None
    for thread_id in differences.deleted_threads:
        target = target or open_saver(migration.database, serde)
        with target.database.transaction():
            target.delete(thread_id)
        counts.deleted += 1
    unchanged = differences.unchanged_agents.values()
    counts.present = len(unchanged)
    lost = sum(receipt.lost for receipt in unchanged)
    converted = sum(receipt.has_transcripts for receipt in unchanged)
    has_javascript = any(receipt.is_javascript for receipt in unchanged)
    others = 0
    remaining = [agent_id for agent_id in agents if agent_id not in differences.unchanged_agents]
    with migration.progress(remaining, label="Copying threads") as progress:
        for agent_id in progress:
            is_changed = False
            try:
                thread = await SourceThread.read(client, agent_id, serde)
                if thread is None:
                    if not agent_id.startswith(AGENTS) and agent_id != SETTINGS_AGENT:
                        others += 1
                    continue
                has_javascript |= thread.is_javascript
                target = target or open_saver(migration.database, serde)
                is_changed = thread.thread_id in differences.changed_threads
                is_new = await copy_thread(thread, target, is_changed)
            except (ValueError, LostValueError) as error:
                message = f"thread {agent_id}: not copied: {error}"
                if agent_id in differences.uncompared_agents or is_changed:
                    message += ". The database keeps its own copy, which may be outdated"
                counts.skipped.append(message)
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
    return has_javascript


async def _export_items(
    client: AsyncStatehouse, migration: Migration, agents: list[str], differences: Differences
) -> None:
    counts, target = Counts(), TargetStore(migration.database)
    # A changed item goes first too, so that its old value is gone even if the new one does not fit.
    for namespace, key in differences.deleted_items + differences.changed_items:
        target.delete(namespace, key)
    counts.deleted = len(differences.deleted_items)
    await copy_items(client, migration, target, agents, counts)
    migration.report("store items", counts)
