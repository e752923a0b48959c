"""Channel versions: a zero-padded counter, a period and a random suffix.

LangGraph compares them as strings. A counter with more digits sorts before every one with fewer, so
a thread whose versions become wider stops running its nodes, without an error.
"""

from typing import Any, Final

DIGITS: Final = 32
"""The width of a new thread's counters, as in LangGraph's own savers."""


def next_version(current: str | None, suffix: int) -> str:
    """Return a later version of the same width. The suffix tells those of branches apart."""
    counter = "0" * DIGITS if current is None else current.partition(".")[0]
    return f"{int(counter) + 1:0{len(counter)}}.{suffix:08x}"


def widened(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a checkpoint with the versions that LangGraph's own savers continue."""
    seen = {node: _widened(versions) for node, versions in fields.get("versions_seen", {}).items()}
    return fields | {
        "channel_versions": _widened(fields["channel_versions"]),
        "versions_seen": seen,
    }


def _widened(versions: dict[str, Any]) -> dict[str, Any]:
    return {name: _widened_version(version) for name, version in versions.items()}


def _widened_version(version: Any) -> Any:
    if not isinstance(version, str):
        return version
    counter, period, suffix = version.partition(".")
    return counter.zfill(DIGITS) + period + suffix if counter.isdecimal() else version
