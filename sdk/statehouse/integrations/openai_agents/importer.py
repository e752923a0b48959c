"""Copies sessions from the tables of the OpenAI Agents SDK's `SQLiteSession` and its relatives.

An import only appends. A position in the source is the id of a row, so the rows up to the last
imported one that a session now lacks were removed in Statehouse.
"""

import json
from contextlib import suppress
from typing import Any, Final, NamedTuple

from statehouse import AsyncStatehouse, Get, Scan
from statehouse._toolkit.batching import batches
from statehouse._values.names import RESERVED
from statehouse.integrations._base.database import Database, utc
from statehouse.integrations._base.importing.copies import Copy
from statehouse.integrations._base.migration import Counts
from statehouse.integrations.chat.layout import ITEMS
from statehouse.integrations.chat.messages import from_stored, to_stored
from statehouse.integrations.openai_agents._log import SessionLog

_LAST_ROW: Final = f"{RESERVED}import"
"""Retention keeps the commit of a current value, and so its position, if its items are popped."""

_OTHER_BRANCH_MESSAGES_QUERY: Final = """
SELECT message_id FROM message_structure WHERE branch_id != 'main'
EXCEPT SELECT message_id FROM message_structure WHERE branch_id = 'main'
"""


class _Row(NamedTuple):
    id: int
    item: dict[str, Any]


def session_ids(database: Database, table: str) -> list[str]:
    """Return the ids of all non-empty sessions."""
    with database.snapshot():
        return sorted(row[0] for row in database.query(f"SELECT DISTINCT session_id FROM {table}"))


def _branches(database: Database, session_id: str) -> list[str]:
    """List the branches of an `AdvancedSQLiteSession` other than main."""
    if "message_structure" not in database.tables:
        return []
    query = "SELECT DISTINCT branch_id FROM message_structure WHERE session_id = ? ORDER BY 1"
    names = [row[0] for row in database.query(query, session_id)]
    return [f"branch {name}" for name in names if name != "main"]


def _rows(database: Database, table: str, session_id: str, problems: list[str]) -> list[_Row]:
    """Read the items of the main branch. Other branches and corrupt rows are reported."""
    query = f"SELECT id, message_data FROM {table} WHERE session_id = ?"
    with database.snapshot():
        if branches := _branches(database, session_id):
            query += f" AND id NOT IN ({_OTHER_BRANCH_MESSAGES_QUERY})"
            problems.append(f"not copied: {', '.join(branches)}")
        texts = list(database.query(f"{query} ORDER BY id", session_id))
    rows = []
    for row_id, text in texts:
        try:
            item = json.loads(text)
        except (TypeError, ValueError):
            item = None
        if isinstance(item, dict):
            rows.append(_Row(row_id, item))
        else:
            problems.append(f"not copied: row {row_id} is not a JSON object")
    return rows


def _changed_at(database: Database, table: str, session_id: str) -> float:
    """Return the Unix time of a session's newest row, or 0 if the table does not record it."""
    if "created_at" not in database.tables[table]:
        return 0
    query = f"SELECT max(created_at) FROM {table} WHERE session_id = ?"
    with database.snapshot():
        ((time,),) = database.query(query, session_id)
    with suppress(AttributeError, ValueError):  # It is NULL, or no timestamp.
        return utc(time).timestamp()
    return 0


async def copy_session(
    database: Database, table: str, client: AsyncStatehouse, session_id: str, counts: Counts
) -> None:
    """Copy the new items of a session, and verify them. Repeat this after a ConflictError.

    A session that was continued in Statehouse, or has different items there, is left unchanged.
    """
    problems: list[str] = []
    rows, log = _rows(database, table, session_id, problems), SessionLog(str(session_id))
    read, stored_rows = await client.read(Get(log.agent_id, ITEMS), Scan(log.agent_id, ITEMS))
    stored = list(map(from_stored, stored_rows))
    if [row.item for row in rows] == stored[: len(rows)]:
        counts.present += len(rows)
    else:
        copy = await Copy.read(client, log.agent_id, log.framework, (ITEMS,), read)
        changed_at = _changed_at(database, table, session_id) if copy.removed_at else 0
        copied = _count_copied(copy, rows, stored, changed_at)
        if _stays_erased(copy, stored):
            counts.erased += len(rows)
        elif not await _update(client, log, copy, rows, stored, copied, counts):
            problems.append("Statehouse already has different items")
    counts.skipped += [f"session {session_id}: {problem}" for problem in problems]


def _stays_erased(copy: Copy, stored: list[Any]) -> bool:
    """Return whether more than single items were erased, so that later rows stay out too.

    A compaction clears a session and adds its summary. So even one that has only new rows may
    repeat what was erased.
    """
    return any(not erasure.key or not stored for erasure in copy.erasures)


async def _update(
    client: AsyncStatehouse,
    log: SessionLog,
    copy: Copy,
    rows: list[_Row],
    stored: list[Any],
    copied: int,
    counts: Counts,
) -> bool:
    """Append the rows after the first `copied`. Return False if the two sessions have diverged."""
    present = _count_in_order(stored, rows[:copied])
    if present < len(stored) and (rows[copied:] or not _has_lost_items(copy, stored)):
        return False
    for batch in batches(rows[copied:], lambda row: len(json.dumps(row.item))):
        async with copy.commit(batch[-1].id) as tx:
            await log.add(client, tx, [to_stored(row.item) for row in batch])
            tx.put(log.agent_id, _LAST_ROW, batch[-1].id)
    new = [row.item for row in rows[copied:]]
    if new and list(map(from_stored, await copy.scan(ITEMS))) != [*stored, *new]:
        raise ValueError("its copy differs from the source")
    counts.new += len(new)
    counts.present += present
    erased = min(copied - present, len({erasure.key for erasure in copy.erasures}))
    counts.erased += erased
    counts.left_deleted += copied - present - erased
    return True


def _count_copied(copy: Copy, rows: list[_Row], stored: list[Any], changed_at: float) -> int:
    """Count the first rows that the session has had, even if it has lost them since."""
    if not stored and copy.removed_at and not copy.keys:
        if not copy.was_removed(rows[0].id, rows[-1].id, changed_at):
            return 0
        if copy.position is None:
            return len(rows)
    if copy.position is None:
        return min(len(rows), max(len(copy.keys), len(stored)))
    imported = sum(row.id <= copy.position for row in rows)
    # The application may have added the same items to both sessions.
    is_prefix = [row.item for row in rows[: len(stored)]] == stored
    return max(imported, len(stored)) if is_prefix else imported


def _has_lost_items(copy: Copy, stored: list[Any]) -> bool:
    return bool(copy.removed_at) or len(copy.keys) > len(stored)


def _count_in_order(stored: list[Any], rows: list[_Row]) -> int:
    """Count the first stored items that the rows have in the same order, perhaps with gaps."""
    count = 0
    for row in rows:
        if count < len(stored) and row.item == stored[count]:
            count += 1
    return count
