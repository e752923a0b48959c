"""Keeps the number of table files proportional to the size of the database, on every node."""

import asyncio
from typing import Final

from statehouse_server.logs import Log
from statehouse_server.node.async_bridge import call_in_thread
from statehouse_server.storage.compaction import CompactionError
from statehouse_server.storage.state_store import StateStore

_log = Log("storage")

_INTERVAL_S: Final = 60.0


async def merge_small_files(store: StateStore) -> None:
    """Run until cancelled."""
    while True:
        await asyncio.sleep(_INTERVAL_S)
        await merge_once(store)


async def merge_once(store: StateStore) -> None:
    if store.has_corrupt_file:
        return
    try:
        await call_in_thread(store.merge_small_files, "merge")
    except (CompactionError, OSError) as error:
        _log.warning("Small table files cannot be merged yet", reason=error)
