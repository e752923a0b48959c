"""The *shared store* of release 0.4.0: one agent with all conversations. This needs no framework.

Its `entry/` and `line/` keys are those of `layout.py`, and forks share their lines. The store moves
each conversation to an agent of its own, which replaces the first of these keys with the second:

    record/<id>    a conversation without its messages
    moved/<agent>  where that agent's conversation was: its record's key, and its `Lines`

The old values stay, and are erased with their conversation. Erasing them all after the move would
lose every conversation in the restore of an earlier backup, because a restore repeats erasures.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from statehouse import AsyncStatehouse, AsyncTransaction, StateResult
from statehouse._values.names import fit_name
from statehouse.conversations._decoding.tagging import FRAMEWORK, LAYOUT
from statehouse.errors import PermissionDeniedError
from statehouse.integrations.pydantic_ai.layout import (
    AGENTS,
    PYDANTIC_AI,
    SHARED_STORE_RECORDS,
    entry_key,
    line_key,
    location_of,
)

SHARED_STORE: Final = PYDANTIC_AI
"""The agent that 0.4.0 used by default."""
_MOVED: Final = "moved/"
MOVED_LAYOUT: Final = "moved"
"""The layout attribute of a shared store whose messages are all in other agents too."""

Lines = dict[str, int]
"""The last position that a conversation uses in each of its lines."""


class OldCopy(NamedTuple):
    """What the shared store has of a conversation that was moved."""

    keys: Sequence[str] = ()
    prefixes: Sequence[str] = ()


def record_key(conversation_id: str) -> str:
    """Return the key of a conversation's record."""
    return fit_name(SHARED_STORE_RECORDS + quote(conversation_id, safe=""))


async def is_in_use(client: AsyncStatehouse) -> bool:
    """Return whether the caller can read a shared store whose move has not finished."""
    with suppress(PermissionDeniedError):
        return PYDANTIC_AI in (await client.get_attributes(SHARED_STORE)).get(FRAMEWORK, ())
    return False


async def read_lines(
    client: AsyncStatehouse, last_entry_ids: Iterable[str | None]
) -> tuple[Lines, list[StateResult]]:
    """Return the lines that lead to some entries, and their rows. Erased ones are left out."""
    lines: Lines = {}
    rows: list[Any] = []
    remaining = list(filter(None, last_entry_ids))
    while remaining:
        location: Any = await client.get_state(SHARED_STORE, entry_key(remaining.pop()))
        if not location.exists:
            continue
        line, position = location.value
        known_count = lines.get(line, -1) + 1
        if position < known_count:
            continue
        lines[line] = position
        new_rows: list[Any] = await client.scan_prefix(
            SHARED_STORE,
            line_key(line),
            after=line_key(line, known_count - 1) if known_count else "",
            limit=position + 1 - known_count,
        )
        rows += [row for row in new_rows if row.key <= line_key(line, position)]
        if not known_count and new_rows and new_rows[0].value["parent_id"]:
            remaining.append(new_rows[0].value["parent_id"])
    return lines, rows


def copy_entries(tx: AsyncTransaction, agent_id: str, rows: Iterable[Any]) -> None:
    """Write rows of lines to a conversation's own agent. A repeat writes the same keys."""
    for row in rows:
        line, position = location_of(row.key)
        tx.put(agent_id, row.key, row.value)
        tx.write(agent_id, entry_key(row.value["id"]), [line, position])


async def note_old_copy(
    client: AsyncStatehouse, agent_id: str, key: str, lines: Lines, **metadata: Any
) -> None:
    """Note the record's key and the lines that are to be erased with a conversation's new agent.

    This is a commit of its own, because `forget` takes what a thread's commits wrote for memories.
    """
    note = {"record": key, "lines": lines}
    await client.put(SHARED_STORE, fit_name(_MOVED + agent_id), note, **metadata)


async def finish_move(client: AsyncStatehouse, **metadata: Any) -> bool:
    """Stop listing the shared store as a thread, and return True, if it has no record left."""
    if await _has_records(client):
        return False
    moved: Lines = {}
    notes: list[Any] = await client.scan_prefix(SHARED_STORE, _MOVED)
    for note in notes:
        for line, position in note.value["lines"].items():
            moved[line] = max(position, moved.get(line, 0))
    locations = map(location_of, await client.list_keys(SHARED_STORE, prefix="line/"))
    is_all_moved = all(position <= moved.get(line, -1) for line, position in locations)
    async with client.begin_transaction(**metadata) as tx:
        # Without a layout, `forget` goes on reporting the messages of deleted conversations.
        layout = {LAYOUT: [MOVED_LAYOUT]} if is_all_moved else {}
        tx.update_attributes(SHARED_STORE, set=layout, remove=[FRAMEWORK])
    return True


async def old_copy(client: AsyncStatehouse, agent_id: str) -> OldCopy:
    """Return what to erase in the shared store together with a conversation's agent."""
    if not agent_id.startswith(AGENTS):
        return OldCopy()
    with suppress(PermissionDeniedError):
        note: Any = await client.get_state(SHARED_STORE, fit_name(_MOVED + agent_id))
        # A fork that is yet to be moved may need the same lines.
        if note.exists and not await _has_records(client):
            return OldCopy([note.value["record"]], list(map(line_key, note.value["lines"])))
    return OldCopy()


async def shared_stores(client: AsyncStatehouse) -> list[str]:
    """Return the shared stores with messages that were not moved, also if they were removed."""
    agents = await client.tooling.attribute_history({FRAMEWORK: [PYDANTIC_AI]}, names=[LAYOUT])
    return [agent.agent_id for agent in agents if not agent.values.get(LAYOUT)]


def shared_store_problem(agent_id: str) -> str:
    """Say why `forget` cannot vouch for a shared store, and what to do."""
    return (
        f"agent {agent_id!r} has Pydantic AI conversations in the layout of release 0.4.0, whose"
        " users are not indexed; a StatehouseConversationStore moves those of agent"
        f" {SHARED_STORE!r} at its first use, so repeat the request after that. For deleted"
        " conversations and other agents, see docs/archive.md#data-of-040"
    )


async def _has_records(client: AsyncStatehouse) -> bool:
    return bool(await client.list_keys(SHARED_STORE, prefix=SHARED_STORE_RECORDS, limit=1))
