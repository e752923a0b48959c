"""Finds the OpenAI Agents SDK's tables in the source of an import. Needs it only to copy them."""

import asyncio
from functools import partial
from typing import Final

from statehouse import AsyncStatehouse
from statehouse.integrations._base.importing.commits import run_step
from statehouse.integrations._base.importing.sources import incomplete_until_done
from statehouse.integrations._base.migration import Counts, Migration

_BOOKKEEPING_TABLES: Final = {
    "agent_sessions",
    "branch_reservations",
    "message_structure",
    "session_clear_generations",
}
_UNSUPPORTED_TABLES: Final = {
    "turn_usage": "usage records of sessions, which Statehouse does not store"
}
_SESSION_COLUMNS: Final = {"id", "session_id", "message_data"}


def run(migration: Migration) -> None:
    """Copy the sessions, from a table of any name: applications may choose it."""
    migration.unread -= _BOOKKEEPING_TABLES
    migration.skip_unsupported(_UNSUPPORTED_TABLES)
    for table in migration.unread_with(_SESSION_COLUMNS):
        if table.isidentifier():
            migration.take({table})
            migration.report("items", asyncio.run(_copy_sessions(migration, table)))
        else:
            migration.skip_misplaced(table)


async def _copy_sessions(migration: Migration, table: str) -> Counts:
    from statehouse.integrations.openai_agents.importer import copy_session, session_ids

    counts, database = Counts(), migration.database
    ids = session_ids(database, table)
    migration.warn_of_personal_ids("session ids", map(str, ids))
    # Concurrent imports would only make each other's commits fail.
    async with (
        AsyncStatehouse(migration.url) as client,
        client.lease("statehouse-import", "openai-agents"),
        incomplete_until_done(client, f"openai-agents {table}"),
    ):
        with migration.progress(ids) as sessions:
            for session_id in sessions:
                step = partial(copy_session, database, table, client, session_id, counts)
                await run_step(client, counts, f"session {session_id}", step)
    return counts
