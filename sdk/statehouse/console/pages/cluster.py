"""Shows the nodes, and has one of them check its record."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.responses import StreamingResponse

from statehouse import StatehouseError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.responses import Response

    from statehouse.console.request_context import Visit


async def show(visit: Visit) -> Response:
    """A card for each node."""
    commits = [status.commit_ts for status in visit.console.nodes.up]
    return visit.page("cluster.html", head=max(commits, default=0))


async def verify(visit: Visit) -> Response:
    """Tells line by line how far the node at `address` has come."""
    address = visit.text("address")

    async def progress() -> AsyncIterator[str]:
        yield f"{address} checks its history against the stored hashes.\n"
        try:
            async for step in visit.console.client.verify(address=address):
                if step.finished and step.ok:
                    yield f"All {step.events:,} commits agree.\n"
                elif step.finished:
                    yield f"Commit {step.bad_commit_ts} does not agree: {step.fault}\n"
                else:
                    yield f"{step.events:,} commits checked\n"
        except StatehouseError as error:
            yield f"{error}\n"

    return StreamingResponse(progress(), media_type="text/plain; charset=utf-8")
