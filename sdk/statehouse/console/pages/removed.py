"""The list of removed agents, whose history is still stored."""

from typing import Final

from starlette.responses import Response

from statehouse.console.request_context import RequestContext

ROWS_PER_PAGE: Final = 100


async def show(context: RequestContext) -> Response:
    """Render one page of the removed agents that the user may read, ordered by name."""
    prefix = context.text("prefix")
    names = await context.client.list_agents(
        prefix=prefix,
        after=context.text("after"),
        limit=ROWS_PER_PAGE + 1,
        removed=True,
        stale=True,
    )
    await context.permissions.load(context.client, names)
    return context.page(
        "removed.html", names=names[:ROWS_PER_PAGE], more=len(names) > ROWS_PER_PAGE, prefix=prefix
    )
