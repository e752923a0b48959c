"""Keeps threads out of the agents of other integrations: ids often come from user requests."""

from typing import Final

from statehouse._values.names import fit_name, hashed_name
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT

_RESERVED_PREFIXES: Final = ("chat/", "claude/", "google-adk/", "openai-agents/", "store/")


def thread_agent(thread_id: object) -> str:
    """Return the agent of a thread, which is normally its id. An agent id maps to itself."""
    name = str(thread_id)
    if name.startswith(_RESERVED_PREFIXES) or name == SETTINGS_AGENT:
        return hashed_name(f"langgraph/{name}")
    return fit_name(name)
