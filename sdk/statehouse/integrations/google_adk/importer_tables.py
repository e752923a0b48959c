"""Reads the JSON tables of ADK's `SqliteSessionService` and `DatabaseSessionService`."""

import json
import sqlite3
from datetime import datetime
from typing import Any

from statehouse._shared.extras import requires_extra
from statehouse.integrations._base.database import Database, utc

with requires_extra("google-adk"):
    from google.adk.events.event import Event
    from google.adk.sessions import Session


def shared_states(database: Database) -> list[tuple[tuple[str, ...], Any]]:
    """Return the names of each app and user, with the JSON text of its state."""
    rows = [
        *database.query("SELECT app_name, CAST(state AS TEXT) FROM app_states ORDER BY 1"),
        *database.query(
            "SELECT app_name, user_id, CAST(state AS TEXT) FROM user_states ORDER BY 1, 2"
        ),
    ]
    return [(tuple(names), state) for *names, state in rows]


def session_names(database: Database) -> list[tuple[str, ...]]:
    """Return the app, user and id of each session, the most recently updated last."""
    return list(database.query("SELECT app_name, user_id, id FROM sessions ORDER BY update_time"))


def read_session(database: Database, names: tuple[str, ...]) -> Session:
    """Read a session as its service would, but without app and user state.

    Raises:
        ValueError: A row is corrupt, or the installed ADK cannot read an event.
    """
    ((state, update_time),) = database.query(
        "SELECT CAST(state AS TEXT), update_time FROM sessions"
        " WHERE app_name = ? AND user_id = ? AND id = ?",
        *names,
    )
    rows = database.query(
        "SELECT id, invocation_id, timestamp, CAST(event_data AS TEXT) FROM events"
        " WHERE app_name = ? AND user_id = ? AND session_id = ?"
        f" ORDER BY timestamp, {_tiebreaker(database)}",
        *names,
    )
    app_name, user_id, session_id = names
    return Session(
        app_name=app_name,
        user_id=user_id,
        id=session_id,
        state=json_object(state),
        events=[_event(*row) for row in rows],
        last_update_time=_seconds(update_time),
    )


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
        fields = {"timestamp": _seconds(timestamp)} | json_object(text)
        return Event.model_validate(fields | {"id": event_id, "invocation_id": invocation_id})
    except ValueError:
        # Pydantic's message would print the conversation.
        raise ValueError(
            f"event {event_id} is corrupt, or needs a later version of google-adk"
        ) from None


def _seconds(time: float | str | datetime) -> float:
    return time if isinstance(time, int | float) else utc(time).timestamp()
