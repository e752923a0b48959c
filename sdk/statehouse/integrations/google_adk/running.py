"""Knows which session the current context is running, since ADK's `add_memory` names none.

A runner appends the user's message before it starts the agent, so tools and callbacks inherit it.
"""

from contextvars import ContextVar
from typing import Any

_session: ContextVar[Any] = ContextVar("statehouse_adk_session", default=None)


def enter(session: Any) -> None:
    """Note that this context has appended an event to a session."""
    _session.set(session)


def leave(app_name: str, user_id: str, session_id: str) -> None:
    """Note that this context has deleted a session itself, so that it may go on without it."""
    if session_of(app_name, user_id, session_id) is not None:
        _session.set(None)


def session_of(app_name: str, user_id: str, session_id: str | None = None) -> Any:
    """Return the running session if it has these names, or else None."""
    session = _session.get()
    if session is None or (session.app_name, session.user_id) != (app_name, user_id):
        return None
    return session if session_id in (None, session.id) else None
