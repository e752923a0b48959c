"""Finds what the target of an export has instead of Statehouse's data, before anything is written.

An erasure removes values, but not the names of agents and keys. So Statehouse can tell that it once
had a thread or an item, but neither what that contained nor whose it was. About one that it never
had, it knows nothing.
"""

import json
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from langgraph.checkpoint.serde.base import SerializerProtocol

from statehouse import AsyncStatehouse
from statehouse.errors import AgentNotFoundError, LostValueError
from statehouse.integrations._base.migration import Migration
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.integrations.langgraph._format.thread_ids import thread_agent
from statehouse.integrations.langgraph._store.items import StoredItem
from statehouse.integrations.langgraph._transfer.exporter.receipts import Receipt
from statehouse.integrations.langgraph._transfer.exporter.savers import open_saver
from statehouse.integrations.langgraph._transfer.exporter.source import SourceThread
from statehouse.integrations.langgraph._transfer.exporter.threads import has_other_data
from statehouse.integrations.langgraph._transfer.importer.store import is_same
from statehouse.integrations.langgraph._transfer.importer.store_table import StoreTable
from statehouse.integrations.langgraph._transfer.importer.tables import SaverTables
from statehouse.memories.store_layout import Namespace, item_address, namespace_name

_NAMES_SHOWN_MAX: Final = 10
_PAGE_SIZE: Final = 500

ItemName = tuple[Namespace, str]


@dataclass(slots=True)
class Differences:
    """How the database compares with Statehouse.

    Attributes:
        unchanged_agents: The threads that have changed on neither side since their last export.
        changed_threads: Threads with a checkpoint or a pending write that Statehouse lacks.
            With `--replace`, also all that have changed since their last export.
        deleted_threads: Threads that were deleted or erased in Statehouse.
        uncompared_agents: The agents of threads that cannot be converted, and so not compared.
        changed_items: Items that have another value in Statehouse.
        deleted_items: Items that were deleted or erased in Statehouse, or have expired.
        unknown_threads: How many threads Statehouse has no record of.
        unknown_items: How many items Statehouse has no record of.
    """

    unchanged_agents: dict[str, Receipt] = field(default_factory=dict)
    changed_threads: set[str] = field(default_factory=set)
    deleted_threads: list[str] = field(default_factory=list)
    uncompared_agents: set[str] = field(default_factory=set)
    changed_items: list[ItemName] = field(default_factory=list)
    deleted_items: list[ItemName] = field(default_factory=list)
    unknown_threads: int = 0
    unknown_items: int = 0

    def conflicts(self) -> list[str]:
        """Return a line for each kind of data that an export would overwrite or delete."""
        kinds = {
            "threads have steps there that Statehouse lacks or has erased": self.changed_threads,
            "threads were deleted or erased in Statehouse": self.deleted_threads,
            "store items have another value there": map(_item_name, self.changed_items),
            "store items were deleted or erased in Statehouse": map(_item_name, self.deleted_items),
        }
        lines = []
        for description, unsorted in kinds.items():
            if names := sorted(unsorted):
                more = ", ..." if len(names) > _NAMES_SHOWN_MAX else ""
                shown = ", ".join(names[:_NAMES_SHOWN_MAX])
                lines.append(f"{len(names)} {description}: {shown}{more}")
        return lines


async def compare(
    client: AsyncStatehouse, migration: Migration, serde: SerializerProtocol | None, replace: bool
) -> Differences:
    """Compare each thread and item of the database with Statehouse."""
    comparison = _Comparison(client, migration, serde)
    tables = migration.database.tables
    if tables.get("checkpoints", set()) >= {"thread_id", "checkpoint_ns", "checkpoint_id"}:
        await comparison.compare_threads(replace)
    if tables.get("store", set()) >= {"key", "value"}:
        await comparison.compare_items()
    return comparison.differences


class _Comparison:
    def __init__(
        self, client: AsyncStatehouse, migration: Migration, serde: SerializerProtocol | None
    ) -> None:
        self._client = client
        self._migration = migration
        self._serde = serde
        self._removals: dict[str, bool] = {}
        self.differences = Differences()

    async def compare_threads(self, replace: bool) -> None:
        thread_ids = SaverTables(self._migration.database).threads()
        if not thread_ids:
            return
        target = open_saver(self._migration.database, self._serde)
        with self._migration.progress(thread_ids, label="Comparing threads") as progress:
            for thread_id in progress:
                agent_id = thread_agent(thread_id)
                if receipt := await target.receipts.find(self._client, agent_id, thread_id):
                    self.differences.unchanged_agents[agent_id] = receipt
                    continue
                try:
                    thread = await SourceThread.read(self._client, agent_id, self._serde)
                    if thread is None:
                        await self._add_missing_thread(thread_id)
                    elif replace and target.receipts.has(thread_id):
                        # The bot may be stopped, and copying anew is faster than comparing first.
                        await thread.check_latest()
                        self.differences.changed_threads.add(thread_id)
                    elif await has_other_data(thread, target):
                        self.differences.changed_threads.add(thread_id)
                except LostValueError:
                    # Its latest state was erased here, and is still readable there.
                    self.differences.deleted_threads.append(thread_id)
                except ValueError:
                    self.differences.uncompared_agents.add(agent_id)

    async def compare_items(self) -> None:
        database = self._migration.database
        table, total = StoreTable(database), database.count("store")
        rows = table.rows(_PAGE_SIZE)
        with self._migration.progress(rows, total, "Comparing store items") as progress:
            for prefix, key, value, *_ in progress:
                name = table.namespace(prefix), key
                agent_id, stored_key = item_address(*name)
                item = StoredItem(agent_id, await self._client.get_state(agent_id, stored_key))
                if item.row.exists:
                    if not _has_value(item, value):
                        self.differences.changed_items.append(name)
                elif item.row.version or await self._was_removed(agent_id):
                    self.differences.deleted_items.append(name)
                else:
                    self.differences.unknown_items += 1

    async def _add_missing_thread(self, thread_id: str) -> None:
        agent_id = thread_agent(thread_id)
        pointer = await self._client.get_state(agent_id, GraphKeys(agent_id, "").newest)
        if pointer.version or await self._was_removed(agent_id):
            self.differences.deleted_threads.append(thread_id)
        else:
            self.differences.unknown_threads += 1

    async def _was_removed(self, agent_id: str) -> bool:
        """Retention frees even the tombstones of a removed agent, but keeps its removal."""
        if agent_id not in self._removals:
            self._removals[agent_id] = False
            with suppress(AgentNotFoundError):
                lineage = await self._client.lineage(agent_id, forks=False)
                self._removals[agent_id] = bool(lineage.removed_at)
        return self._removals[agent_id]


def _has_value(item: StoredItem, column: object) -> bool:
    try:
        return is_same(
            item.value, json.loads(column) if isinstance(column, bytes | str) else column
        )
    except ValueError:
        return False  # The row is corrupt.


def _item_name(name: ItemName) -> str:
    namespace, key = name
    return namespace_name((*namespace, key))
