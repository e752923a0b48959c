"""The cluster page: its problems, and the status of each node."""

from starlette.responses import Response

from statehouse._client.algorithms.problems import free_space_text, state_of
from statehouse.console.request_context import RequestContext


async def show(context: RequestContext) -> Response:
    """Render the problems, and a card for each node."""
    commits = [status.commit_ts for status in context.console.nodes.up]
    return context.page(
        "cluster.html",
        head=max(commits, default=0),
        free_space_text=free_space_text,
        state_of=state_of,
    )
