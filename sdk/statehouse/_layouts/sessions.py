"""Key names that the session integrations share with their decoders."""

from typing import Any, Final
from urllib.parse import quote, unquote

from statehouse._layouts.names import fit_name, fit_segment, is_shortened

ADK_STATE: Final = "state/"
PYDANTIC_RECORDS: Final = "record/"

_SUBPATH_BYTES_MAX: Final = 982
"""The longest subpath that leaves room for the uuid in the key of an entry's marker."""


def claude_subpath(subpath: str) -> str:
    """Return the key segment of a subagent's transcript. A shortened one maps to itself."""
    if is_shortened(subpath) and "/" not in subpath:
        return subpath
    return fit_segment(quote(subpath, safe=""), _SUBPATH_BYTES_MAX)


def claude_subpath_of(row: Any) -> str:
    """Return the subpath that a `subpath/` row lists. Its value is null unless it is shortened."""
    return row.value if isinstance(row.value, str) else unquote(row.key.partition("/")[2])


def adk_state_entry(name: str, value: Any) -> tuple[str, Any]:
    """Return the key and the stored value of a state entry. A shortened key stores its name too."""
    key = fit_name(ADK_STATE + quote(name, safe=""))
    return key, {name: value} if is_shortened(key) else value


def adk_state_of(key: str, stored: Any) -> dict[str, Any]:
    """Reverse `adk_state_entry`."""
    if is_shortened(key) and isinstance(stored, dict):
        return stored
    return {unquote(key.removeprefix(ADK_STATE)): stored}


def pydantic_record_key(conversation_id: str) -> str:
    """Return the key of a conversation's record."""
    return fit_name(PYDANTIC_RECORDS + quote(conversation_id, safe=""))
