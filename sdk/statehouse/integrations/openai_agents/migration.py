"""Finds the OpenAI Agents SDK's tables in the source of an import. Needs it only to copy them."""

import asyncio
from typing import Final

from statehouse import AsyncStatehouse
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
    migration.warn_of_personal_ids("session ids", map(str, session_ids(database, table)))
    # Two concurrent imports would both add the same items.
    async with (
        AsyncStatehouse(migration.url) as client,
        client.lease("statehouse-import", "openai-agents"),
    ):
        with migration.progress(session_ids(database, table)) as sessions:
            for session_id in sessions:
                with counts.skip_invalid(f"session {session_id}"):
                    await copy_session(database, table, client, session_id, counts)
    return counts
