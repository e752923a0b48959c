"""Reads the JSON tables of ADK's `SqliteSessionService` and `DatabaseSessionService`.

An open read blocks the writers of ADK's SQLite file, so each function ends its own.
"""

import json
import sqlite3
from datetime import datetime
from typing import Any, NamedTuple

from statehouse._shared.extras import requires_extra
from statehouse.integrations._base.database import Database, utc

with requires_extra("google-adk"):
    from google.adk.events.event import Event
    from google.adk.sessions import Session


class SharedState(NamedTuple):
    """The state of an app or a user, as JSON text, and when the source last changed it."""

    names: tuple[str, ...]
    text: str | None
    update_time: float | str | datetime


class SourceSession(NamedTuple):
    """A session without app and user state, and the Unix time at which the source created it."""

    session: Session
    created_at: float


def shared_states(database: Database) -> list[SharedState]:
    """Return the state of each app and user."""
    columns = "CAST(state AS TEXT), update_time"
    with database.snapshot():
        rows = [
            *database.query(f"SELECT app_name, {columns} FROM app_states ORDER BY 1"),
            *database.query(f"SELECT app_name, user_id, {columns} FROM user_states ORDER BY 1, 2"),
        ]
    return [SharedState(tuple(names), text, time) for *names, text, time in rows]


def session_names(database: Database) -> list[tuple[str, ...]]:
    """Return the app, user and id of each session, the most recently updated last."""
    query = "SELECT app_name, user_id, id FROM sessions ORDER BY update_time"
    with database.snapshot():
        return list(database.query(query))


def read_session(database: Database, names: tuple[str, ...]) -> SourceSession | None:
    """Read a session as its service would. Return None if it was deleted after the listing.

    Raises:
        ValueError: A row is corrupt, or the installed ADK cannot read an event.
    """
    session_query = (
        "SELECT CAST(state AS TEXT), create_time, update_time FROM sessions"
        " WHERE app_name = ? AND user_id = ? AND id = ?"
    )
    events_query = (
        "SELECT id, invocation_id, timestamp, CAST(event_data AS TEXT) FROM events"
        " WHERE app_name = ? AND user_id = ? AND session_id = ?"
        f" ORDER BY timestamp, {_tiebreaker(database)}"
    )
    with database.snapshot():
        found = list(database.query(session_query, *names))
        rows = list(database.query(events_query, *names))
    if not found:
        return None
    ((state, create_time, update_time),) = found
    app_name, user_id, session_id = names
    session = Session(
        app_name=app_name,
        user_id=user_id,
        id=session_id,
        state=json_object(state),
        events=[_event(*row) for row in rows],
        last_update_time=seconds(update_time),
    )
    return SourceSession(session, seconds(create_time))


def json_object(text: str | None) -> dict[str, Any]:
    """Parse a JSON column, where NULL is empty. Raises ValueError if it is not an object."""
    value = {} if text is None else json.loads(text)
    if not isinstance(value, dict):
        raise ValueError("a row is not a JSON object")
    return value


def _tiebreaker(database: Database) -> str:
    """Return the column by which the service orders events with the same timestamp."""
    is_sqlite = isinstance(database.connection, sqlite3.Connection)
    return "rowid" if is_sqlite and "adk_internal_metadata" not in database.tables else "id"


def _event(event_id: str, invocation_id: str, timestamp: Any, text: str | None) -> Event:
    try:
        fields = {"timestamp": seconds(timestamp)} | json_object(text)
        return Event.model_validate(fields | {"id": event_id, "invocation_id": invocation_id})
    except ValueError:
        # Pydantic's message would print the conversation.
        raise ValueError(
            f"event {event_id} is corrupt, or needs a later version of google-adk"
        ) from None


def seconds(time: float | str | datetime) -> float:
    """Return a timestamp column as a Unix time."""
    return time if isinstance(time, int | float) else utc(time).timestamp()
