"""Copies ADK's sessions and shared state, and compares each copy with its source.

An import only replaces what an import wrote from a source that was no newer, and leaves out what
was erased or deleted in Statehouse. A position in the source is the Unix time of a row's change.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from statehouse import AsyncStatehouse, AsyncTransaction, Get, Scan, StateResult
from statehouse._shared.extras import requires_extra
from statehouse._toolkit.batching import batches, encoded
from statehouse.errors import TrimmedError
from statehouse.integrations._base.database import Database
from statehouse.integrations._base.importing.copies import Copy
from statehouse.integrations._base.items import items_of
from statehouse.integrations._base.migration import Counts
from statehouse.integrations.google_adk import importer_tables, records
from statehouse.integrations.google_adk.importer_tables import SharedState, SourceSession
from statehouse.integrations.google_adk.layout import ADK_STATE, adk_state_entry

with requires_extra("google-adk"):
    from google.adk.errors.already_exists_error import AlreadyExistsError
    from google.adk.events.event import Event
    from google.adk.sessions import Session, State

_SESSION_KEYS: Final = ("session", "event/", "stored/", ADK_STATE)


@dataclass(frozen=True, slots=True)
class SessionImporter:
    """One import. Each of its steps is repeated after a ConflictError.

    Attributes:
        client: The client to use.
        database: The source.
        force: Whether an older value may replace a newer one that was only imported.
    """

    client: AsyncStatehouse
    database: Database
    force: bool

    async def copy_state(self, source: SharedState, counts: Counts) -> None:
        """Copy the state of an app or a user, except what was changed in Statehouse.

        Raises:
            ValueError: The row is corrupt, or a value exceeds a limit.
        """
        agent_id, state = records.agent_of(*source.names), importer_tables.json_object(source.text)
        head, rows = await self.client.read(Get(agent_id, "session"), Scan(agent_id, ADK_STATE))
        changes = _differences(state, records.state_of(rows))
        if changes:
            copy = await Copy.read(
                self.client, agent_id, records.ACTOR, (ADK_STATE,), head, is_shared=True
            )
            position, outcome = importer_tables.seconds(source.update_time), Counts()
            allowed = await self._allowed_changes(copy, changes, rows, position, outcome)
            await self._write_state(copy, allowed, position)
            counts.new += len(allowed)
            counts.erased += outcome.erased
            counts.left_deleted += outcome.left_deleted
            name = f"state of {'/'.join(source.names)}"
            counts.skipped += [f"{name}: not copied: {reason}" for reason in outcome.skipped]
        counts.present += len(state) - len(changes)

    async def copy_session(self, names: tuple[str, ...], counts: Counts) -> None:
        """Copy the missing events of a session, unless it was continued or removed in Statehouse.

        Raises:
            ValueError: It is corrupt, or cannot be stored.
        """
        source = importer_tables.read_session(self.database, names)
        if source is None:
            return
        session, name = source.session, f"session {'/'.join(names)}"
        _check(session)
        agent_id, events = records.agent_of(*names), list(map(records.as_json, session.events))
        stored = await _StoredSession.read(self.client, agent_id)
        if stored.equals(session, events):
            counts.present += 1
            return
        copy = await Copy.read(self.client, agent_id, records.ACTOR, _SESSION_KEYS, stored.head)
        is_ours = not stored.head.exists or stored.head.commit_ts in copy.imports
        if copy.was_erased(source.created_at):
            counts.erased += 1
            if stored.head.exists and events and records.dedup_key(events[-1]) not in copy.keys:
                counts.skipped.append(
                    f"{name}: it was erased in Statehouse, so its new events were not copied"
                )
        elif not stored.head.exists and _was_deleted(copy, source, stored.head):
            counts.left_deleted += 1
        elif not all(map(_is_same_event, events, stored.events)):
            counts.skipped.append(f"{name}: Statehouse already has different events")
        elif is_ours and len(stored.events) <= len(events):
            await self._extend(copy, source, stored.head, events[len(stored.events) :])
            written = await _StoredSession.read(self.client, agent_id, at=copy.unchanged_since)
            if not written.equals(session, events):
                raise ValueError("its copy differs from the source")
            counts.new += 1
        elif len(stored.events) >= len(events) and session.state.keys() <= stored.state.keys():
            counts.present += 1
        else:
            counts.skipped.append(
                f"{name}: it was continued in Statehouse, so the rest was not copied"
            )

    async def _allowed_changes(
        self,
        copy: Copy,
        changes: dict[str, Any],
        rows: list[StateResult],
        position: float,
        outcome: Counts,
    ) -> dict[str, Any]:
        """Return the changes that undo nothing in Statehouse, and count the others."""
        allowed, rows_by_key = {}, {row.key: row for row in rows}
        for name, value in changes.items():
            key, _ = adk_state_entry(name, value)
            row = rows_by_key.get(key)
            written_at = copy.imported_at.get(key, 0) if row is None else row.commit_ts
            if row is None and copy.was_key_erased(key):
                outcome.erased += 1
            elif row is None and await self._was_value_deleted(copy, key, {name: value}):
                outcome.left_deleted += 1
            elif row is not None and row.commit_ts not in copy.imports:
                outcome.skipped.append(f"Statehouse has a different {name!r}")
            elif copy.is_newer(written_at, position) and not self.force:
                outcome.skipped.append(
                    f"Statehouse has a newer {name!r} than this database, which may be a backup or"
                    " a lagging replica. --force overwrites it"
                )
            else:
                allowed[name] = value
        return allowed

    async def _was_value_deleted(self, copy: Copy, key: str, entry: dict[str, Any]) -> bool:
        """Return whether a missing key was imported with the value that the source still has."""
        if key not in copy.imported_at:
            return False
        with suppress(TrimmedError):
            row = await self.client.get_state(copy.agent_id, key, at=copy.imported_at[key])
            return not (row.exists and _differences(entry, records.state_of([row])))
        return True

    async def _write_state(self, copy: Copy, state: dict[str, Any], position: float) -> None:
        entries = [adk_state_entry(name, value) for name, value in state.items()]
        for batch in batches(entries, lambda entry: len(encoded(entry)[1]), operations=2):
            async with copy.commit(position) as tx:
                for key, value in batch:
                    tx.put(copy.agent_id, key, encoded(value)[0])
        if state and _differences(state, records.state_of(await copy.scan(ADK_STATE))):
            raise ValueError("its copy differs from the source")

    async def _extend(
        self, copy: Copy, source: SourceSession, head: StateResult, events: list[dict[str, Any]]
    ) -> None:
        """Append events, each with its changes of the session's own state."""
        session, position, revision = source.session, _position(source), head.commit_ts
        if not head.exists:
            async with copy.commit(position) as tx:
                await _create(session, tx)
            revision = copy.unchanged_since
        for index, event in enumerate(events, len(session.events) - len(events)):
            async with copy.commit(position, run_id=event["invocation_id"]) as tx:
                await records.write_event(self.client, tx, copy.agent_id, event, revision)
                _write_effects(tx, session, event, index)
            revision = copy.unchanged_since
        corrections = await self._correct_state(copy, source)
        last_update_time = events[-1]["timestamp"] if events else head.value
        if last_update_time != session.last_update_time or corrections:
            async with copy.commit(position) as tx:
                tx.write(copy.agent_id, "session", session.last_update_time)

    async def _correct_state(self, copy: Copy, source: SourceSession) -> dict[str, Any]:
        """Events are ordered by their clocks, so replaying them may not give the source's state."""
        rows, position = await copy.scan(ADK_STATE), _position(source)
        changes = _differences(source.session.state, records.state_of(rows))
        outcome = Counts()
        allowed = await self._allowed_changes(copy, changes, rows, position, outcome)
        if outcome.skipped:
            raise ValueError(outcome.skipped[0])
        await self._write_state(copy, allowed, position)
        return allowed


@dataclass(frozen=True, slots=True)
class _StoredSession:
    head: StateResult
    events: list[Any]
    state: dict[str, Any]

    @classmethod
    async def read(
        cls, client: AsyncStatehouse, agent_id: str, at: int | None = None
    ) -> "_StoredSession":
        head, events, state = await client.read(
            Get(agent_id, "session"), Scan(agent_id, "event/"), Scan(agent_id, ADK_STATE), at=at
        )
        return cls(head, items_of(events), records.state_of(state))

    def equals(self, session: Session, events: list[dict[str, Any]]) -> bool:
        return (
            self.head.value == session.last_update_time
            and len(self.events) == len(events)
            and all(map(_is_same_event, events, self.events))
            and records.digest(self.state) == records.digest(session.state)
        )


def _position(source: SourceSession) -> float:
    """A session's update time is that of an event, whose clock may be slow."""
    return max(source.created_at, source.session.last_update_time)


def _was_deleted(copy: Copy, source: SourceSession, head: StateResult) -> bool:
    # A rollback deletes the keys, and leaves the agent.
    is_key_deleted = head.commit_ts > copy.removed_at and not copy.erasures
    position = _position(source)
    return is_key_deleted or copy.was_removed(source.created_at, position, changed_at=position)


def _check(source: Session) -> None:
    if source.id != source.id.strip():
        raise ValueError("its id begins or ends with a space, which the session service removes")
    if any(name.startswith((State.APP_PREFIX, State.USER_PREFIX)) for name in source.state):
        raise ValueError("its own state has keys of the app or the user")


async def _create(source: Session, tx: AsyncTransaction) -> None:
    """Write the session with the state that no event changes. Other initial values are unknown."""
    changed = {name for event in source.events for name in event.actions.state_delta}
    state = {name: value for name, value in source.state.items() if name not in changed}
    start = {"last_update_time": source.events[0].timestamp} if source.events else {}
    try:
        await records.create(tx, source.model_copy(update={"state": state} | start))
    except AlreadyExistsError as error:
        raise ValueError(str(error)) from None


def _write_effects(
    tx: AsyncTransaction, source: Session, event: dict[str, Any], index: int
) -> None:
    """Write what the event at an index does to the session's own state and tags."""
    delta = event.get("actions", {}).get("state_delta", {})
    own_changes = {name: value for name, value in delta.items() if name in source.state}
    records.write_state(tx, source, own_changes)
    records.tag(tx, source, map(source.events.__getitem__, range(index, -1, -1)))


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
