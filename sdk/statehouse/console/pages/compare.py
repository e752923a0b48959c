"""The compare page: a key-by-key diff of two points or two agents."""

import asyncio
from typing import Final

from starlette.responses import Response

from statehouse.console.queries import PREVIEW_BYTES, NamespaceView
from statehouse.console.request_context import RequestContext, number_in

KEYS_SHOWN: Final = 200


async def show(context: RequestContext) -> Response:
    """Compare the agent at `a` with itself or `other` at `b`. A point defaults to now."""
    agent_id, other = context.text("id"), context.text("other")
    view = await context.view()
    points = [_point(context.text(name)) or view.head for name in ("a", "b")]
    diff = await context.console.client.diff(
        agent_id,
        *points,
        other=other or None,
        namespace=context.namespace,
        stale=True,
        preview_bytes=PREVIEW_BYTES,
    )
    is_fork = bool(other) and await _share_ancestor(view, agent_id, other)
    return context.page(
        "compare.html",
        a=context.text("a"),
        agent_id=agent_id,
        b=context.text("b"),
        diff=diff,
        is_fork=is_fork,
        keys=diff.keys[:KEYS_SHOWN],
        labels=await view.labels(agent_id),
        other="" if other == agent_id else other,
    )


async def _share_ancestor(view: NamespaceView, *agents: str) -> bool:
    """Return whether two agents share an ancestor, which a merge requires."""
    lineages = await asyncio.gather(*map(view.lineage, agents))
    first, second = ({name for name, _ in lineage.levels()} for lineage in lineages)
    return not first.isdisjoint(second)


def _point(text: str) -> int | str:
    number = number_in(text)
    return text if number is None else number
