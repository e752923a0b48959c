"""The keys of a Claude Agent SDK session."""

from typing import Any, Final
from urllib.parse import quote, unquote

from statehouse._values.names import fit_segment, is_shortened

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
