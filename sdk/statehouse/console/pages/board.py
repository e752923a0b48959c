"""The board: a dashboard of pinned keys with sparklines. Its URL holds the whole configuration."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from starlette.responses import Response

from statehouse import KeyVersion, StatehouseError
from statehouse.console.queries import NamespaceView
from statehouse.console.request_context import RequestContext

VERSIONS_MAX: Final = 60
CARDS_MAX: Final = 24
SPARKLINES_MAX: Final = 4
PREVIEW_BYTES: Final = 1000
PLOTTED_VALUE_MAX: Final = 1e300
"""JSON allows larger numbers, which cannot be plotted."""


@dataclass(frozen=True, slots=True)
class Card:
    """One pinned key."""

    agent_id: str
    key: str
    last: KeyVersion | None
    lines: list[tuple[str, float, str]]
    """The field name, latest value and SVG points of each number that changes."""
    problem: str = ""
    """The error that prevented reading the key, if any."""


async def show(context: RequestContext) -> Response:
    """Render a card for each pair of `agent` and `key` parameters."""
    view = await context.view()
    pairs = list(zip(context.texts("agent"), context.texts("key"), strict=False))[:CARDS_MAX]
    cards = await asyncio.gather(*(_card(view, *pair) for pair in pairs))
    return context.page("board.html", cards=cards, pairs=pairs)


async def _card(view: NamespaceView, agent_id: str, key: str) -> Card:
    try:
        versions = await view.versions(agent_id, key, view.head, None, VERSIONS_MAX, PREVIEW_BYTES)
    except StatehouseError as error:
        return Card(agent_id, key, None, [], str(error))  # The other cards are still shown.
    return Card(agent_id, key, versions[0] if versions else None, lines(versions))


def lines(versions: Sequence[KeyVersion]) -> list[tuple[str, float, str]]:
    """Plot each changing number across the versions, which are given newest first."""
    series: dict[str, list[float]] = {}
    for version in reversed(versions):
        value = version.value if isinstance(version.value, dict) else {"": version.value}
        for name, number in value.items():
            if not isinstance(number, int | float) or isinstance(number, bool):
                continue
            if abs(number) < PLOTTED_VALUE_MAX:
                series.setdefault(name, []).append(number)
    changing = [(name, line) for name, line in series.items() if len(set(line)) > 1]
    return [(name, line[-1], _points(line)) for name, line in changing[:SPARKLINES_MAX]]


def _points(line: Sequence[float]) -> str:
    """Return the points of an SVG polyline that is 100 wide and 24 high."""
    low, high = min(line), max(line)
    step = 100 / (len(line) - 1)
    heights = (22 - 20 * ((value - low) / (high - low)) for value in line)
    return " ".join(f"{index * step:.1f},{height:.1f}" for index, height in enumerate(heights))
