"""Lists removed agents, whose history is still stored."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from starlette.responses import Response

    from statehouse.console.request_context import Visit

ROWS: Final = 100


async def show(visit: Visit) -> Response:
    """One page of the removed agents that the user may read, by name."""
    prefix = visit.text("prefix")
    names = await visit.console.client.list_agents(
        namespace=visit.namespace,
        prefix=prefix,
        after=visit.text("after"),
        limit=ROWS + 1,
        removed=True,
        stale=True,
    )
    return visit.page("removed.html", names=names[:ROWS], more=len(names) > ROWS, prefix=prefix)
