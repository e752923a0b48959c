"""Session service for Google's Agent Development Kit (ADK), with one agent per session.

See `google_adk_records` for what is stored.
"""

import asyncio
from copy import deepcopy
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any, Final
from uuid import uuid4
from weakref import WeakValueDictionary, finalize

from statehouse import AsyncTransaction, Get, Scan, StateResult
from statehouse._shared.extras import requires_extra
from statehouse.integrations._base.agent_names import list_names
from statehouse.integrations._base.clients import ClientOrUrl, ClientOwner, Clients
from statehouse.integrations._base.deletion import delete_agent
from statehouse.integrations._base.items import items_of
from statehouse.integrations._base.locations import one_location, url_of_service
from statehouse.integrations.google_adk import records, running
from statehouse.integrations.google_adk.records import agent_of

with requires_extra("google-adk"):
    from google.adk.errors import StaleSessionError
    from google.adk.errors.session_not_found_error import SessionNotFoundError
    from google.adk.events.event import Event
    from google.adk.sessions import BaseSessionService, Session, State
    from google.adk.sessions.base_session_service import GetSessionConfig, ListSessionsResponse

_LIST_BATCH_SIZE: Final = 300
"""Each session uses up to three of the 1,024 queries that one read allows."""

_Name = tuple[str, str]
"""A user's id, and that of one of their sessions."""
_Position = tuple[float, str, str]
"""What ADK's own services order a listing by: a session's update time, and then its name."""


class StatehouseSessionService(ClientOwner, BaseSessionService):
    """A session service for `Runner(session_service=...)`.

    Besides ADK's errors, every method can raise the client's.

    Args:
        client: A client or a URL. A client that you pass in is never closed.
        erase_on_delete: Whether `delete_session` also erases the session from history, and erases
            and removes its forks. `user:` and `app:` state is kept.
        db_url: Another name for `client`, as in `DatabaseSessionService`.
        db_path: Another name for `client`, as in `SqliteSessionService`.
        uri: A URL after any scheme, as in `statehouse://./agent-data`. ADK passes it to a class
            that `services.yaml` names.
        agents_dir: Ignored. ADK passes it with `uri`.
        **options: Arguments of `Statehouse`, such as `namespace`. Not allowed with a client.
    """

    def __init__(
        self,
        client: ClientOrUrl = None,
        *,
        erase_on_delete: bool = False,
        db_url: ClientOrUrl = None,
        db_path: ClientOrUrl = None,
        uri: str | None = None,
        agents_dir: str | None = None,
        **options: Any,
    ) -> None:
        client = one_location(
            client=client, db_url=db_url, db_path=db_path, uri=url_of_service(uri)
        )
        self._clients = Clients(client, **options)
        self._erase_on_delete = erase_on_delete
        self._locks: WeakValueDictionary[tuple[object, str], asyncio.Lock] = WeakValueDictionary()
        self._shared_reads: dict[int, list[tuple[str, StateResult]]] = {}
        """By `id(session)`: the app and user state rows it read. Its next event records them."""

    async def prepare_tables(self) -> None:
        """Do nothing, not even connect: there are no tables to create."""

    async def create_session(
        self,
        *,
        app_name: str,
        user_id: str,
        state: dict[str, Any] | None = None,
        session_id: str | None = None,
    ) -> Session:
        """Create a session.

        Args:
            app_name: The application.
            user_id: The user.
            state: The initial state. `app:` and `user:` keys are shared; `temp:` keys are dropped.
            session_id: Defaults to a random UUID.

        Returns:
            The session, including the shared state.

        Raises:
            AlreadyExistsError: The id is in use, or belongs to a partly erased session.
        """
        session_id = (session_id or "").strip() or str(uuid4())
        session = Session(app_name=app_name, user_id=user_id, id=session_id, state=state or {})
        create = partial(records.create, session=session)
        await self._client.transact(create, actor=records.ACTOR, reason="session created")
        names = {"app_name": app_name, "user_id": user_id, "session_id": session_id}
        return await self.get_session(**names) or session

    async def get_session(
        self,
        *,
        app_name: str,
        user_id: str,
        session_id: str,
        config: GetSessionConfig | None = None,
    ) -> Session | None:
        """Read a session with its state and events from one snapshot.

        Args:
            app_name: The application.
            user_id: The user.
            session_id: The session.
            config: Limits the events by count or by timestamp.

        Returns:
            The session, or None if it does not exist.
        """
        session_id, config = session_id.strip(), config or GetSessionConfig()
        agent_id, count = agent_of(app_name, user_id, session_id), config.num_recent_events
        # The count applies after the timestamp filter.
        limit = None if config.after_timestamp is not None else count
        events = Scan(agent_id, "event/", limit=limit, reverse=True)
        session_record, session_rows, user_rows, app_rows, *rows = await self._client.read(
            Get(agent_id, "session"),
            Scan(agent_id, "state/"),
            Scan(agent_of(app_name, user_id), "state/"),
            Scan(agent_of(app_name), "state/"),
            *([] if count == 0 else [events]),
        )
        if not session_record.exists:
            return None
        stored = items_of(rows[0] if rows else [])
        newest_first = list(map(Event.model_validate, stored))
        since = config.after_timestamp or 0.0
        shared_state = await self._state(app_rows, app_name) | await self._state(
            user_rows, app_name, user_id
        )
        state = await self._state(session_rows, app_name, user_id, session_id)
        session = _session((app_name, user_id, session_id), session_record, state | shared_state)
        session.events = [event for event in newest_first if event.timestamp >= since][:count][::-1]
        self._track_reads(
            session, {agent_of(app_name): app_rows, agent_of(app_name, user_id): user_rows}
        )
        return session

    def _track_reads(self, session: Session, shared: dict[str, list[StateResult]]) -> None:
        """Remember the versions of shared state, by agent. ADK does not report which are used."""
        # Not in an attribute, because sessions are compared and serialized.
        self._shared_reads[id(session)] = [
            (agent_id, replace(row, value=None))
            for agent_id, rows in shared.items()
            for row in rows
        ]
        finalize(session, self._shared_reads.pop, id(session), None)

    async def list_sessions(
        self, *, app_name: str, user_id: str | None = None
    ) -> ListSessionsResponse:
        """List sessions, without their events.

        Args:
            app_name: The application.
            user_id: Defaults to all users.

        Returns:
            The sessions, the most recently updated last.
        """
        sessions = await self._read_sessions(app_name, await self._names(app_name, user_id))
        return ListSessionsResponse(sessions=sorted(sessions, key=_position))

    async def list_sessions_advanced(
        self, *, app_name: str, user_id: str | None = None, config: Any = None
    ) -> ListSessionsResponse:
        """List sessions in pages, the most recently updated first. It needs google-adk 2.18.

        Each page reads the update time of every session, and the state of only its own.

        Args:
            app_name: The application.
            user_id: Defaults to all users.
            config: ADK's `ListSessionsConfig`. Without it, there is only one page.

        Raises:
            ValueError: The page token is invalid, or is for another `user_id`.
        """
        # ADK's own tokens, so that a client's next page survives a change of backend.
        from google.adk.sessions import _session_util as paging

        size = paging.resolve_page_size(config)
        after = paging.decode_page_token(config.page_token, user_id=user_id) if size else None
        names = await self._names(app_name, user_id)
        next_page_token = None
        if size:
            positions = await self._positions(app_name, names)
            rest = sorted((each for each in positions if not after or each < after), reverse=True)
            names = [position[1:] for position in rest[:size]]
            if len(rest) > size:
                last = rest[size - 1]
                next_page_token = paging.encode_page_token(*last, user_scoped=user_id is not None)
        page = sorted(await self._read_sessions(app_name, names), key=_position, reverse=True)
        return ListSessionsResponse(sessions=page, next_page_token=next_page_token)

    async def _names(self, app_name: str, user_id: str | None) -> list[_Name]:
        parent = [app_name] if user_id is None else [app_name, user_id]
        listed = await list_names(self._client, records.ROOT, parent, records.AGENT_PATH_DEPTH)
        return [(user, session) for _, user, session in listed.values()]

    async def _positions(self, app_name: str, names: list[_Name]) -> list[_Position]:
        """Read where these sessions are in a listing, without their state."""
        positions: list[_Position] = []
        for batch in _batches(names):
            gets = [Get(agent_of(app_name, *name), "session") for name in batch]
            for name, record in zip(batch, await self._client.read(*gets), strict=True):
                if record.exists:
                    positions.append((_update_time(record), *name))
        return positions

    async def _read_sessions(self, app_name: str, names: list[_Name]) -> list[Session]:
        """Read those of these sessions that exist, without their events."""
        sessions: list[Session] = []
        for batch in _batches(names):
            sessions += await self._read_batch(app_name, batch)
        return sessions

    async def _read_batch(self, app_name: str, names: list[_Name]) -> list[Session]:
        users = sorted({user_id for user_id, _ in names})
        shared_agent_ids = [
            agent_of(app_name),
            *[agent_of(app_name, user_id) for user_id in users],
        ]
        queries: list[Get | Scan] = [Scan(agent_id, "state/") for agent_id in shared_agent_ids]
        for name in names:
            agent_id = agent_of(app_name, *name)
            queries += [Get(agent_id, "session"), Scan(agent_id, "state/")]
        app_rows, *rows = await self._client.read(*queries)
        app_state = await self._state(app_rows, app_name)
        user_states = {
            user_id: await self._state(user_rows, app_name, user_id)
            for user_id, user_rows in zip(users, rows, strict=False)
        }
        rows, sessions = rows[len(users) :], []
        for name, session_record, session_rows in zip(names, rows[::2], rows[1::2], strict=True):
            if session_record.exists:
                state = await self._state(session_rows, app_name, *name)
                state |= deepcopy(app_state | user_states[name[0]])
                sessions.append(_session((app_name, *name), session_record, state))
        return sessions

    async def _state(self, rows: list[StateResult], *names: str) -> dict[str, Any]:
        """Decode the state rows of an app, a user or a session, with the prefix of that scope."""
        scope = (State.APP_PREFIX, State.USER_PREFIX, "")[len(names) - 1]
        state = records.state_of(rows)
        return {scope + name: value for name, value in state.items()}

    async def delete_session(self, *, app_name: str, user_id: str, session_id: str) -> None:
        """Delete a session, if it exists. Shared state is kept.

        Args:
            app_name: The application.
            user_id: The user.
            session_id: The session.
        """
        agent_id = agent_of(app_name, user_id, session_id.strip())
        metadata = {"actor": records.ACTOR, "reason": "session deleted"}
        await delete_agent(self._client, agent_id, erase=self._erase_on_delete, **metadata)
        running.leave(app_name, user_id, session_id.strip())

    async def get_user_state(self, *, app_name: str, user_id: str) -> dict[str, Any]:
        """Read the state that all sessions of a user share.

        Args:
            app_name: The application.
            user_id: The user.

        Returns:
            The values by key, without the `user:` prefix.
        """
        rows = await self._client.scan_prefix(agent_of(app_name, user_id), "state/")
        state = await self._state(rows, app_name, user_id)
        return {name.removeprefix(State.USER_PREFIX): value for name, value in state.items()}

    async def append_event(self, session: Session, event: Event) -> Event:
        """Store an event and its state changes in one commit, then add it to `session`.

        An identical event is stored only once, so a failed call is safe to retry.

        Args:
            session: The session, which is updated in place.
            event: The event. Partial events are not stored.

        Returns:
            The event.

        Raises:
            SessionNotFoundError: The session was deleted.
            StaleSessionError: The stored session changed after `session` was read. Nothing was
                written; get the session again.
        """
        if event.partial:
            return event
        running.enter(session)
        agent_id = agent_of(session.app_name, session.user_id, session.id)
        delta = records.json_safe_state(event.actions.state_delta)
        append = partial(self._append, session=session, new=event, delta=delta)
        # Tasks that share one `Session` object must not make each other stale.
        async with self._locks.setdefault((asyncio.get_running_loop(), agent_id), asyncio.Lock()):
            tx, dedup_record = await self._client.transact(
                append, actor=records.ACTOR, run_id=event.invocation_id
            )
            if dedup_record is None:
                _set_revision(session, tx.commit_ts)
                self._shared_reads.pop(id(session), None)
            elif event in session.events:
                return event
            elif dedup_record.value["revision"] == getattr(session, "_storage_update_marker", None):
                # The call that stored it failed after its commit.
                _set_revision(session, dedup_record.commit_ts)
            event = await super().append_event(session, event)
            session.last_update_time = event.timestamp
            return event

    async def _append(
        self, tx: AsyncTransaction, session: Session, new: Event, delta: dict[str, Any]
    ) -> tuple[AsyncTransaction, Any]:
        """Store the event. Return the transaction and, for a duplicate, its `stored/` record."""
        agent_id = agent_of(session.app_name, session.user_id, session.id)
        event = records.as_json(new)
        session_record, dedup_record = await tx.read(
            Get(agent_id, "session"), Get(agent_id, records.dedup_key(event))
        )
        if not session_record.exists:
            raise SessionNotFoundError(f"Session {session.id} not found.")
        if dedup_record.exists and dedup_record.value["digest"] == records.digest(event):
            tx.abort()
            return tx, dedup_record
        if await self._is_stale(tx, agent_id, session, session_record):
            raise StaleSessionError(
                f"Session {session.id} was modified in storage after it was loaded, so the event"
                " was not appended. Reload the session before appending more events."
            )
        await records.write_event(self._client, tx, agent_id, event, session_record.commit_ts)
        for shared_id, row in self._shared_reads.get(id(session), ()):
            tx.observe(shared_id, row)
        records.write_state(tx, session, delta)
        records.tag(tx, session, chain([new], reversed(session.events)))
        return tx, None

    async def _is_stale(
        self, tx: AsyncTransaction, agent_id: str, session: Session, session_record: Any
    ) -> bool:
        revision = getattr(session, "_storage_update_marker", None)
        if revision is not None:
            return bool(revision != str(session_record.commit_ts))
        # The object was built by hand or deserialized: it is current if it has the last event.
        rows = await tx.scan_prefix(agent_id, "event/", limit=1, reverse=True)
        last = items_of(rows)
        if session.events:
            return not last or last[0]["id"] != session.events[-1].id
        return bool(last) and session_record.value != session.last_update_time


def _session(names: tuple[str, ...], session_record: Any, state: dict[str, Any]) -> Session:
    """Build a session without events from its `session` row."""
    app_name, user_id, session_id = names
    session = Session(
        app_name=app_name,
        user_id=user_id,
        id=session_id,
        state=state,
        last_update_time=_update_time(session_record),
    )
    _set_revision(session, session_record.commit_ts)
    return session


def _update_time(session_record: Any) -> float:
    return float(session_record.value or session_record.committed_at.timestamp())


def _batches(names: list[_Name]) -> list[list[_Name]]:
    starts = range(0, len(names), _LIST_BATCH_SIZE)
    return [names[start : start + _LIST_BATCH_SIZE] for start in starts]


def _set_revision(session: Session, commit_ts: int | None) -> None:
    session._storage_update_marker = str(commit_ts)  # noqa: SLF001  # as ADK's own services do


def _position(session: Session) -> _Position:
    return session.last_update_time, session.user_id, session.id
