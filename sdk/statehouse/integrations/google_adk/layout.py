"""The keys of an ADK session."""

from typing import Any, Final
from urllib.parse import quote, unquote

from statehouse._values.names import agent_path, fit_name, is_shortened, name_or_segment

ADK_STATE: Final = "state/"
ADK_AGENTS: Final = "google-adk"
"""Begins the ids of the agents of the session service and of the memory service."""
_PATH_DEPTHS: Final = {"google-adk": 3, "google-adk-memory": 2}
"""How many names can follow each of those services in an agent's id."""


def adk_app_of(agent_id: str) -> str | None:
    """Return the path of the app, such as `google-adk/shop`, of a user's or a session's agent."""
    match agent_id.split("/"):
        case [service, app, _, *_] if service in _PATH_DEPTHS:
            return f"{service}/{app}"
    return None


def adk_user_agent(app_path: str, user_id: str) -> str:
    """Return the agent with a user's state or memories, given a result of `adk_app_of`."""
    service, _, app = app_path.partition("/")
    path = f"{app_path}/{quote(user_id, safe='')}"
    if fit_name(path) == path:
        return path
    return agent_path(service, [unquote(app), user_id], _PATH_DEPTHS[service])


def adk_user_of(agent_id: str) -> str | None:
    """Return the user whose state or memories are in an agent. None for a session or an app."""
    match agent_id.split("/"):
        case ["google-adk" | "google-adk-memory", _, user]:
            return name_or_segment(user)
    return None


def adk_state_entry(name: str, value: Any) -> tuple[str, Any]:
    """Return the key and the stored value of a state entry. A shortened key stores its name too."""
    key = fit_name(ADK_STATE + quote(name, safe=""))
    return key, {name: value} if is_shortened(key) else value


def adk_state_of(key: str, stored: Any) -> dict[str, Any]:
    """Reverse `adk_state_entry`."""
    if is_shortened(key) and isinstance(stored, dict):
        return stored
    return {unquote(key.removeprefix(ADK_STATE)): stored}
