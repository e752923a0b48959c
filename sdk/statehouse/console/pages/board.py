"""Shows some keys side by side, each with its numbers as lines. The address is the board."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from statehouse import StatehouseError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from starlette.responses import Response

    from statehouse import KeyVersion
    from statehouse.console.queries import Source
    from statehouse.console.request_context import Visit

VERSIONS: Final = 60
CARDS_MAX: Final = 24
LINES_MAX: Final = 4
PREVIEW_BYTES: Final = 1000
NUMBER_MAX: Final = 1e300
"""JSON has larger ones, which cannot be drawn."""


@dataclass(frozen=True, slots=True)
class Card:
    """A key of an agent."""

    agent_id: str
    key: str
    last: KeyVersion | None
    lines: list[tuple[str, float, str]]
    """Of each number that moves: its field, its last value, and its line."""
    problem: str = ""
    """Why it cannot be shown."""


async def show(visit: Visit) -> Response:
    """A card for each pair of `agent` and `key`."""
    source = await visit.source()
    pairs = list(zip(visit.texts("agent"), visit.texts("key"), strict=False))[:CARDS_MAX]
    cards = await asyncio.gather(*(_card(source, *pair) for pair in pairs))
    return visit.page("board.html", cards=cards, pairs=pairs)


async def _card(source: Source, agent_id: str, key: str) -> Card:
    try:
        versions = await source.versions(agent_id, key, source.head, None, VERSIONS, PREVIEW_BYTES)
    except StatehouseError as error:
        return Card(agent_id, key, None, [], str(error))  # the others can be shown all the same
    return Card(agent_id, key, versions[0] if versions else None, lines(versions))


def lines(versions: Sequence[KeyVersion]) -> list[tuple[str, float, str]]:
    """Each number in the values, drawn through the versions, given newest first."""
    series: dict[str, list[float]] = {}
    for version in reversed(versions):
        value = version.value if isinstance(version.value, dict) else {"": version.value}
        for name, number in value.items():
            if not isinstance(number, int | float) or isinstance(number, bool):
                continue
            if abs(number) < NUMBER_MAX:
                series.setdefault(name, []).append(number)
    moving = [(name, line) for name, line in series.items() if len(set(line)) > 1]
    return [(name, line[-1], _points(line)) for name, line in moving[:LINES_MAX]]


def _points(line: Sequence[float]) -> str:
    """Points of an SVG line that is 100 wide and 24 high."""
    low, high = min(line), max(line)
    step = 100 / (len(line) - 1)
    heights = (22 - 20 * ((value - low) / (high - low)) for value in line)
    return " ".join(f"{place * step:.1f},{height:.1f}" for place, height in enumerate(heights))
