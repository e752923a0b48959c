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


def is_unique(version: Any) -> bool:
    """Return whether a version has a suffix. The numbers of LangGraph.js recur on branches."""
    return isinstance(version, str) and bool(version.partition(".")[2])


def steps_since_update(versions: dict[str, Any], channel: str) -> int:
    """Guess how many steps ago a checkpoint's channel was updated. Returns 0 if it cannot.

    A step gives the channels that it updates the counter after the highest one. So if the highest
    is 750, a channel with the counter 7 was probably updated 743 steps ago.
    """
    counters = {name: str(version).partition(".")[0] for name, version in versions.items()}
    if channel not in counters or not all(counter.isdecimal() for counter in counters.values()):
        return 0
    return max(map(int, counters.values())) - int(counters[channel])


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
