"""Compares two moments of an agent, or two agents, key by key."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from statehouse.console.queries import PREVIEW_BYTES
from statehouse.console.request_context import number_in

if TYPE_CHECKING:
    from starlette.responses import Response

    from statehouse.console.queries import Source
    from statehouse.console.request_context import Visit

KEYS_SHOWN: Final = 200


async def show(visit: Visit) -> Response:
    """`a` of the agent beside `b` of it or of `other`; either is a commit, a label or now."""
    agent_id, other = visit.text("id"), visit.text("other")
    source = await visit.source()
    points = [_point(visit.text(name)) or source.head for name in ("a", "b")]
    diff = await visit.console.client.diff(
        agent_id,
        *points,
        other=other or None,
        namespace=visit.namespace,
        stale=True,
        preview_bytes=PREVIEW_BYTES,
    )
    is_fork = bool(other) and await _have_common_past(source, agent_id, other)
    return visit.page(
        "compare.html",
        a=visit.text("a"),
        agent_id=agent_id,
        b=visit.text("b"),
        diff=diff,
        is_fork=is_fork,
        keys=diff.keys[:KEYS_SHOWN],
        labels=await source.labels(agent_id),
        other="" if other == agent_id else other,
    )


async def _have_common_past(source: Source, *agents: str) -> bool:
    """Whether one is a fork of the other, or both are of a third: only then can they merge."""
    found = await asyncio.gather(*map(source.lineage, agents))
    one, other = ({name for name, _ in lineage.levels()} for lineage in found)
    return not one.isdisjoint(other)


def _point(text: str) -> int | str:
    number = number_in(text)
    return text if number is None else number
