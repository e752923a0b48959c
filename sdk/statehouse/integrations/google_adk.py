"""Keeps the sessions of Google's Agent Development Kit, each in an agent of its own.

The agent of a session is called `google-adk/<app>/<user>/<session>`. What all sessions of a user
share lies in `google-adk/<app>/<user>`, and what all users share in `google-adk/<app>`. The keys:

    session            the time of the last event; null before the first
    state/<key>        a value of the state, in the agent of its scope
    event/<order>      an event
    part/<name>/<n>    parts of a large event, which names them: [name, count]
    stored/<hash>      marks an event that is stored, so that a repeated one is not. The name is a
                       hash of its id and time; the value has a hash of the event, and the revision
                       that it was appended to.

The revision of a session is the commit_ts of its key `session`, which every event rewrites. A
`Session` object carries the revision that it was read at, where ADK's database service keeps its.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, unquote
from uuid import uuid4
from weakref import WeakValueDictionary

from google.adk.errors import StaleSessionError
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError
from google.adk.events.event import Event
from google.adk.sessions import BaseSessionService, Session, State
from google.adk.sessions.base_session_service import GetSessionConfig, ListSessionsResponse

from statehouse import ConflictError, Get, Scan
from statehouse.integrations.batching import (
    append_all,
    decoded,
    encoded,
    load_large,
    new_salt,
    store_large,
)
from statehouse.integrations.clients import arun, verifying
from statehouse.integrations.deletion import delete_agent

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse, AsyncTransaction, StateResult

_ACTOR: Final = "google-adk"
_PARTS: Final = "part/"
_LISTED_AT_ONCE: Final = 300
"""Each takes up to three of the 1,024 queries of a call."""


class StatehouseSessionService(BaseSessionService):
    """A session service for ``Runner(session_service=...)``; the client stays yours.

    Besides the errors that ADK knows, every method raises the client's.

    Args:
        client: The client to use.
        erase_on_delete: Whether `delete_session` also erases the session from history, and erases
            and removes its forks. The state of `user:` and `app:` stays.
    """

    def __init__(self, client: AsyncStatehouse, *, erase_on_delete: bool = False) -> None:
        self._client = verifying(client)
        self._erase_on_delete = erase_on_delete
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def create_session(
        self,
        *,
        app_name: str,
        user_id: str,
        state: dict[str, Any] | None = None,
        session_id: str | None = None,
    ) -> Session:
        """Creates a session. Raises AlreadyExistsError."""
        session_id = (session_id or "").strip() or str(uuid4())
        session = Session(app_name=app_name, user_id=user_id, id=session_id, state=state or {})
        tx = self._client.begin_transaction(actor=_ACTOR, reason="session created")
        agent_id = _agent_id(app_name, user_id, session_id)
        # A new session must not adopt what a partial erasure left of an earlier one.
        head, *remains = await tx.read(
            Get(agent_id, "session"),
            Scan(agent_id, "event/", limit=1),
            Scan(agent_id, "state/", limit=1),
        )
        if any(remains) and not head.exists:
            raise AlreadyExistsError(
                f"Session with id {session_id} was partly erased. Delete it to reuse its id."
            )
        tx.write(agent_id, "session", None, if_absent=True)
        _write_state(tx, session, session.model_dump(mode="json")["state"])
        try:
            await tx.commit()
        except ConflictError:
            raise AlreadyExistsError(f"Session with id {session_id} already exists.") from None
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
        """The session with its state and events, all of one moment; None if there is none."""
        session_id, config = session_id.strip(), config or GetSessionConfig()
        agent_id, count = _agent_id(app_name, user_id, session_id), config.num_recent_events
        # Which events are recent is known only after those that are too old are left out.
        limit = None if config.after_timestamp is not None else count
        events = Scan(agent_id, "event/", limit=limit, reverse=True)
        head, own, users, apps, *rows = await self._client.read(
            Get(agent_id, "session"),
            Scan(agent_id, "state/"),
            Scan(_agent_id(app_name, user_id), "state/"),
            Scan(_agent_id(app_name), "state/"),
            *([] if count == 0 else [events]),
        )
        if not head.exists:
            return None
        stored = await load_large(self._client, agent_id, _PARTS, rows[0] if rows else [])
        newest_first = list(map(Event.model_validate, stored))
        since = config.after_timestamp or 0.0
        session = _session((app_name, user_id, session_id), head, own, users, apps)
        session.events = [one for one in newest_first if one.timestamp >= since][:count][::-1]
        return session

    async def list_sessions(
        self, *, app_name: str, user_id: str | None = None
    ) -> ListSessionsResponse:
        """The sessions of a user, or of all, without events; the last updated comes last."""
        prefix = _agent_id(app_name, *([] if user_id is None else [user_id])) + "/"
        agents = await self._client.list_agents(prefix=prefix, live=True)
        names = [tuple(unquote(part) for part in agent_id.split("/")[2:]) for agent_id in agents]
        # Without a second name it is the agent of what a user's sessions share.
        names = [one for one in names if len(one) == 2]
        there: list[Session] = []
        for start in range(0, len(names), _LISTED_AT_ONCE):
            there += await self._listed(app_name, names[start : start + _LISTED_AT_ONCE])
        there.sort(key=lambda session: (session.last_update_time, session.user_id, session.id))
        return ListSessionsResponse(sessions=there)

    async def _listed(self, app_name: str, names: list[tuple[str, ...]]) -> list[Session]:
        """The sessions of these users and ids, without events."""
        users = sorted({user_id for user_id, _ in names})
        shared = [_agent_id(app_name), *[_agent_id(app_name, user_id) for user_id in users]]
        queries: list[Get | Scan] = [Scan(agent_id, "state/") for agent_id in shared]
        for name in names:
            agent_id = _agent_id(app_name, *name)
            queries += [Get(agent_id, "session"), Scan(agent_id, "state/")]
        apps, *rows = await self._client.read(*queries)
        of_user, rows = dict(zip(users, rows, strict=False)), rows[len(users) :]
        return [
            _session((app_name, *name), head, own, of_user[name[0]], apps)
            for name, head, own in zip(names, rows[::2], rows[1::2], strict=True)
            if head.exists
        ]

    async def delete_session(self, *, app_name: str, user_id: str, session_id: str) -> None:
        """Deletes a session, if there is one; the state that others share stays."""
        agent_id = _agent_id(app_name, user_id, session_id.strip())
        metadata = {"actor": _ACTOR, "reason": "session deleted"}
        await arun(delete_agent(self._client, agent_id, erase=self._erase_on_delete, **metadata))

    async def get_user_state(self, *, app_name: str, user_id: str) -> dict[str, Any]:
        """What all sessions of a user share, without the prefix `user:`."""
        return _state(await self._client.scan_prefix(_agent_id(app_name, user_id), "state/"))

    async def append_event(self, session: Session, event: Event) -> Event:
        """Stores an event and what it changes in one commit, then adds it to `session`.

        An equal event is stored once, so a failed call may be repeated.

        Raises:
            SessionNotFoundError: The session was deleted.
            StaleSessionError: The stored session changed after `session` was read. Nothing was
                written; get the session again.
        """
        if event.partial:
            return event
        agent_id = _agent_id(session.app_name, session.user_id, session.id)
        append = partial(self._append, session=session, event=_as_json(event), salt=new_salt())
        # Tasks that share one `Session` object must not make each other stale.
        async with self._locks.setdefault(agent_id, asyncio.Lock()):
            tx, mark = await self._client.transact(append, actor=_ACTOR, run_id=event.invocation_id)
            if mark is None:
                session._storage_update_marker = str(tx.commit_ts)
            elif event in session.events:
                return event
            elif mark.value["revision"] == getattr(session, "_storage_update_marker", None):
                # The call that stored it failed after its commit.
                session._storage_update_marker = str(mark.commit_ts)
            event = await super().append_event(session, event)
            session.last_update_time = event.timestamp
            return event

    async def _append(
        self, tx: AsyncTransaction, session: Session, event: dict[str, Any], salt: bytes
    ) -> tuple[AsyncTransaction, Any]:
        """Stores the event; returns the transaction, and the mark if it was stored already."""
        agent_id = _agent_id(session.app_name, session.user_id, session.id)
        mark_key, digest = f"stored/{_digest([event['id'], event['timestamp']])}", _digest(event)
        head, mark = await tx.read(Get(agent_id, "session"), Get(agent_id, mark_key))
        if not head.exists:
            raise SessionNotFoundError(f"Session {session.id} not found.")
        if mark.exists and mark.value["digest"] == digest:
            tx.abort()
            return tx, mark
        if await self._is_stale(tx, agent_id, session, head):
            raise StaleSessionError(
                f"Session {session.id} was modified in storage after it was loaded, so the event"
                " was not appended. Reload the session before appending more events."
            )
        stored = await store_large(self._client, tx, agent_id, _PARTS, [event], _ACTOR, salt)
        await append_all(self._client, tx, agent_id, "event/", stored)
        tx.write(agent_id, mark_key, {"digest": digest, "revision": str(head.commit_ts)})
        tx.write(agent_id, "session", event["timestamp"])
        _write_state(tx, session, event.get("actions", {}).get("state_delta", {}))
        return tx, None

    async def _is_stale(
        self, tx: AsyncTransaction, agent_id: str, session: Session, head: Any
    ) -> bool:
        revision = getattr(session, "_storage_update_marker", None)
        if revision is not None:
            return bool(revision != str(head.commit_ts))
        # The object was built by hand or deserialized: it is current if it has the last event.
        rows = await tx.scan_prefix(agent_id, "event/", limit=1, reverse=True)
        last = await load_large(self._client, agent_id, _PARTS, rows)
        if session.events:
            return not last or last[0]["id"] != session.events[-1].id
        return bool(last) and head.value != session.last_update_time


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def _as_json(event: Event) -> dict[str, Any]:
    """The event as it is stored: without the state that lasts for one invocation."""
    facts: dict[str, Any] = event.model_dump(mode="json", exclude_none=True)
    delta = facts.get("actions", {}).get("state_delta", {})
    for key in [key for key in delta if key.startswith(State.TEMP_PREFIX)]:
        del delta[key]
    return facts


def _write_state(tx: AsyncTransaction, session: Session, state: dict[str, Any]) -> None:
    """Writes each value into the agent of its scope."""
    app, user = _agent_id(session.app_name), _agent_id(session.app_name, session.user_id)
    own = _agent_id(session.app_name, session.user_id, session.id)
    for key, value in state.items():
        if key.startswith(State.APP_PREFIX):
            agent_id, name = app, key.removeprefix(State.APP_PREFIX)
        elif key.startswith(State.USER_PREFIX):
            agent_id, name = user, key.removeprefix(State.USER_PREFIX)
        else:
            agent_id, name = own, key
        if not key.startswith(State.TEMP_PREFIX):
            tx.write(agent_id, f"state/{quote(name, safe='')}", encoded(value)[0])


def _session(names: tuple[str, ...], head: Any, own: Any, users: Any, apps: Any) -> Session:
    """A session without events, from its head and the rows of the state in each scope."""
    app_name, user_id, session_id = names
    session = Session(
        app_name=app_name,
        user_id=user_id,
        id=session_id,
        state=_state(own) | _state(apps, State.APP_PREFIX) | _state(users, State.USER_PREFIX),
        last_update_time=head.value or head.committed_at.timestamp(),
    )
    session._storage_update_marker = str(head.commit_ts)
    return session


def _state(rows: list[StateResult], scope: str = "") -> dict[str, Any]:
    return {scope + unquote(row.key.removeprefix("state/")): decoded(row.value) for row in rows}


def _agent_id(*names: str) -> str:
    return "/".join(["google-adk", *[quote(name, safe="") for name in names]])
