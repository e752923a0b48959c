"""Copies ADK's sessions and shared state, and compares each copy with its source.

An import only replaces what an import wrote, which it knows from the reason of the key's last
commit.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from statehouse import AsyncStatehouse, AsyncTransaction, ConflictError, StateResult
from statehouse._shared.extras import requires_extra
from statehouse.conversations.model import IMPORT_REASON
from statehouse.integrations._base.batching import batches, encoded
from statehouse.integrations._base.items import items_of
from statehouse.integrations._base.migration import Counts
from statehouse.integrations.google_adk import records
from statehouse.integrations.google_adk.layout import ADK_STATE, adk_state_entry

with requires_extra("google-adk"):
    from google.adk.errors.already_exists_error import AlreadyExistsError
    from google.adk.events.event import Event
    from google.adk.sessions import Session, State


async def copy_state(
    client: AsyncStatehouse, names: tuple[str, ...], state: dict[str, Any], counts: Counts
) -> None:
    """Copy the state of an app, a user or a session, except what was changed in Statehouse.

    Raises:
        ValueError: A value exceeds a limit, or another client wrote it meanwhile.
    """
    agent_id = records.agent_of(*names)
    rows = await client.scan_prefix(agent_id, ADK_STATE)
    stored, by_key = records.state_of(rows), {r.key: r for r in rows}
    changes = _differences(state, stored)
    counts.present += len(state) - len(changes)
    for name in changes.keys() & stored.keys():
        if not await _was_imported(client, agent_id, by_key[adk_state_entry(name, None)[0]]):
            del changes[name]
            counts.skipped.append(
                f"state of {'/'.join(names)}: not copied: Statehouse has a different {name!r}"
            )
    entries = [adk_state_entry(name, value) for name, value in changes.items()]
    for batch in batches(entries, lambda entry: len(encoded(entry)[1]), operations=2):
        await _commit(client, partial(_replace_state, agent_id, dict(batch), by_key))
    if changes and _differences(changes, await _stored_state(client, agent_id)):
        raise ValueError("its copy differs from the source")
    counts.new += len(changes)


async def copy_session(client: AsyncStatehouse, source: Session, counts: Counts) -> None:
    """Copy the missing events of a session, unless it was continued in Statehouse.

    Raises:
        ValueError: It cannot be stored, or another client wrote it meanwhile.
    """
    _check(source)
    names = source.app_name, source.user_id, source.id
    agent_id, events = records.agent_of(*names), list(map(records.as_json, source.events))
    head = await client.get_state(agent_id, "session")
    stored = await _stored_events(client, agent_id) if head.exists else []
    is_ours = not head.exists or await _was_imported(client, agent_id, head)
    if not all(map(_is_same_event, events, stored)):
        counts.skipped.append(f"session {'/'.join(names)}: Statehouse already has different events")
    elif is_ours and len(stored) <= len(events):
        has_changed = await _extend(client, source, head, events[len(stored) :])
        await _verify(client, agent_id, source, events)
        counts.new += has_changed
        counts.present += not has_changed
    elif len(stored) >= len(events) and source.state.keys() <= (
        (await _stored_state(client, agent_id)).keys()
    ):
        counts.present += 1
    else:
        counts.skipped.append(
            f"session {'/'.join(names)}: it was continued in Statehouse, so the rest was not copied"
        )


def _check(source: Session) -> None:
    if source.id != source.id.strip():
        raise ValueError("its id begins or ends with a space, which the session service removes")
    if any(name.startswith((State.APP_PREFIX, State.USER_PREFIX)) for name in source.state):
        raise ValueError("its own state has keys of the app or the user")


async def _extend(
    client: AsyncStatehouse, source: Session, head: StateResult, events: list[dict[str, Any]]
) -> bool:
    """Append events, each with its changes of the session's own state. Return whether it wrote."""
    names = source.app_name, source.user_id, source.id
    revision = head.commit_ts if head.exists else await _commit(client, partial(_create, source))
    for index, event in enumerate(events, len(source.events) - len(events)):
        append = partial(_append, client, source, event, index, revision)
        revision = await _commit(client, append, run_id=event["invocation_id"])
    # Events are ordered by their clocks, so replaying them may not give the source's state.
    corrections = Counts()
    await copy_state(client, names, source.state, corrections)
    last_update_time = events[-1]["timestamp"] if events else head.value
    if last_update_time != source.last_update_time or corrections.new:
        revision = await _commit(client, partial(_set_update_time, source, revision))
    return revision != head.commit_ts


async def _create(source: Session, tx: AsyncTransaction) -> None:
    """Write the session with the state that no event changes. Other initial values are unknown."""
    changed = {name for event in source.events for name in event.actions.state_delta}
    state = {name: value for name, value in source.state.items() if name not in changed}
    start = {"last_update_time": source.events[0].timestamp} if source.events else {}
    await records.create(tx, source.model_copy(update={"state": state} | start))


async def _append(
    client: AsyncStatehouse,
    source: Session,
    event: dict[str, Any],
    index: int,
    revision: int,
    tx: AsyncTransaction,
) -> None:
    agent_id = await _require_revision(tx, source, revision)
    await records.write_event(client, tx, agent_id, event, revision)
    delta = event.get("actions", {}).get("state_delta", {})
    own_changes = {name: value for name, value in delta.items() if name in source.state}
    records.write_state(tx, source, own_changes)
    records.tag(tx, source, map(source.events.__getitem__, range(index, -1, -1)))


async def _set_update_time(source: Session, revision: int, tx: AsyncTransaction) -> None:
    agent_id = await _require_revision(tx, source, revision)
    tx.write(agent_id, "session", source.last_update_time)


async def _require_revision(tx: AsyncTransaction, source: Session, revision: int) -> str:
    """Return the session's agent, after making the commit depend on its revision."""
    agent_id = records.agent_of(source.app_name, source.user_id, source.id)
    if (await tx.get_state(agent_id, "session")).commit_ts != revision:
        raise ValueError("another client wrote it during the import")
    return agent_id


async def _replace_state(
    agent_id: str, values: dict[str, Any], old: dict[str, StateResult], tx: AsyncTransaction
) -> None:
    for key, row in (await tx.get_many(agent_id, list(values))).items():
        if row.exists and (key not in old or row.commit_ts != old[key].commit_ts):
            raise ValueError("another client wrote it during the import")
        tx.put(agent_id, key, encoded(values[key])[0])


async def _commit(
    client: AsyncStatehouse, change: Callable[[AsyncTransaction], Awaitable[None]], **metadata: Any
) -> int:
    """Run a transaction, and return its commit_ts."""

    async def write(tx: AsyncTransaction) -> Any:
        await change(tx)
        return tx

    try:
        tx = await client.transact(write, actor=records.ACTOR, reason=IMPORT_REASON, **metadata)
    except (AlreadyExistsError, ConflictError) as error:
        raise ValueError(str(error)) from None
    return int(tx.commit_ts)


async def _was_imported(client: AsyncStatehouse, agent_id: str, row: StateResult) -> bool:
    versions = client.history(agent_id, row.key, reverse=True, limit=1, preview_bytes=0)
    latest = [(version.commit_ts, version.metadata.reason) async for version in versions]
    return latest == [(row.commit_ts, IMPORT_REASON)]


async def _verify(
    client: AsyncStatehouse, agent_id: str, source: Session, events: list[dict[str, Any]]
) -> None:
    stored, state = await _stored_events(client, agent_id), await _stored_state(client, agent_id)
    has_same_events = len(stored) == len(events) and all(map(_is_same_event, events, stored))
    if not has_same_events or records.digest(state) != records.digest(source.state):
        raise ValueError("its copy differs from the source")


async def _stored_events(client: AsyncStatehouse, agent_id: str) -> list[Any]:
    return items_of(await client.scan_prefix(agent_id, "event/"))


async def _stored_state(client: AsyncStatehouse, agent_id: str) -> dict[str, Any]:
    return records.state_of(await client.scan_prefix(agent_id, ADK_STATE))


def _is_same_event(first: dict[str, Any], second: dict[str, Any]) -> bool:
    """Equal events may differ as JSON: in the order of a set, or in a later release's defaults."""
    is_same_json = records.digest(first) == records.digest(second)
    return is_same_json or Event.model_validate(first) == Event.model_validate(second)


def _differences(wanted: dict[str, Any], stored: dict[str, Any]) -> dict[str, Any]:
    """Return the wanted values that are not stored. They are compared as JSON: true is not 1."""
    return {
        name: value
        for name, value in wanted.items()
        if name not in stored or records.digest(value) != records.digest(stored[name])
    }
