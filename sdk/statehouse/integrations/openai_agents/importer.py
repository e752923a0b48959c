"""Copies sessions from the tables of the OpenAI Agents SDK's `SQLiteSession` and its relatives."""

import json
from typing import Any, Final

from statehouse import AsyncStatehouse
from statehouse.integrations._base.batching import batches
from statehouse.integrations._base.database import Database
from statehouse.integrations._base.migration import Counts
from statehouse.integrations.openai_agents.session import StatehouseSession

_OTHER_BRANCH_MESSAGES_QUERY: Final = """
SELECT message_id FROM message_structure WHERE branch_id != 'main'
EXCEPT SELECT message_id FROM message_structure WHERE branch_id = 'main'
"""


def session_ids(database: Database, table: str) -> list[str]:
    """Return the ids of all non-empty sessions."""
    return sorted(row[0] for row in database.query(f"SELECT DISTINCT session_id FROM {table}"))


def _branches(database: Database, session_id: str) -> list[str]:
    """List the branches of an `AdvancedSQLiteSession` other than main."""
    if "message_structure" not in database.tables:
        return []
    query = "SELECT DISTINCT branch_id FROM message_structure WHERE session_id = ? ORDER BY 1"
    names = [row[0] for row in database.query(query, session_id)]
    return [f"branch {name}" for name in names if name != "main"]


def _items(database: Database, table: str, session_id: str, counts: Counts) -> list[Any]:
    """Read the items of the main branch. Other branches and corrupt rows are reported."""
    query = f"SELECT id, message_data FROM {table} WHERE session_id = ?"
    if branches := _branches(database, session_id):
        query += f" AND id NOT IN ({_OTHER_BRANCH_MESSAGES_QUERY})"
        counts.skipped.append(f"session {session_id}: not copied: {', '.join(branches)}")
    items = []
    for row_id, text in database.query(f"{query} ORDER BY id", session_id):
        try:
            item = json.loads(text)
        except (TypeError, ValueError):
            item = None
        if isinstance(item, dict):
            items.append(item)
        else:
            counts.skipped.append(
                f"session {session_id}: not copied: row {row_id} is not a JSON object"
            )
    return items


async def copy_session(
    database: Database, table: str, client: AsyncStatehouse, session_id: str, counts: Counts
) -> None:
    """Copy the missing items of a session, then verify the whole session.

    A session that was continued in Statehouse, or has different items there, is left unchanged.
    """
    items = _items(database, table, session_id, counts)
    session = StatehouseSession(session_id, client)
    stored = await session.get_items()
    common_length = min(len(items), len(stored))
    if items[:common_length] != stored[:common_length]:
        counts.skipped.append(f"session {session_id}: Statehouse already has different items")
        return
    for batch in batches(items[common_length:], lambda item: len(json.dumps(item))):
        await session.add_items(batch)
    if common_length < len(items) and await session.get_items() != items:
        counts.skipped.append(f"session {session_id}: another client wrote it during the import")
        return
    counts.present += common_length
    counts.new += len(items) - common_length
