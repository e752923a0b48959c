"""The cluster page: node status and verification."""

from collections.abc import AsyncIterator

from starlette.responses import Response, StreamingResponse

from statehouse import StatehouseError
from statehouse.console.request_context import RequestContext


async def show(context: RequestContext) -> Response:
    """Render a card for each node."""
    commits = [status.commit_ts for status in context.console.nodes.up]
    return context.page("cluster.html", head=max(commits, default=0))


async def verify(context: RequestContext) -> Response:
    """Verify the node at `address`, streaming its progress as text."""
    address = context.text("address")

    async def progress() -> AsyncIterator[str]:
        yield f"Verifying the history of {address} against the stored hashes.\n"
        try:
            async for step in context.client.integrity.verify(address=address):
                if step.finished and step.ok:
                    yield f"All {step.events:,} commits verified.\n"
                elif step.finished:
                    yield f"Commit {step.bad_commit_ts} is corrupt: {step.fault}\n"
                elif step.records:
                    yield f"{step.events:,} commits and {step.records:,} values checked\n"
                else:
                    yield f"{step.events:,} commits checked\n"
        except StatehouseError as error:
            yield f"{error}\n"

    return StreamingResponse(progress(), media_type="text/plain; charset=utf-8")
