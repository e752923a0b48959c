"""The keys of an ADK session."""

from typing import Any, Final
from urllib.parse import quote, unquote

from statehouse._values.names import fit_name, is_shortened

ADK_STATE: Final = "state/"


def adk_state_entry(name: str, value: Any) -> tuple[str, Any]:
    """Return the key and the stored value of a state entry. A shortened key stores its name too."""
    key = fit_name(ADK_STATE + quote(name, safe=""))
    return key, {name: value} if is_shortened(key) else value


def adk_state_of(key: str, stored: Any) -> dict[str, Any]:
    """Reverse `adk_state_entry`."""
    if is_shortened(key) and isinstance(stored, dict):
        return stored
    return {unquote(key.removeprefix(ADK_STATE)): stored}
