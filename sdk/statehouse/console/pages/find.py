"""The search box: redirect to the page that matches a query."""

from contextlib import suppress

from starlette.responses import RedirectResponse, Response

from statehouse import PermissionDeniedError
from statehouse.console.formatting import number_in
from statehouse.console.request_context import RequestContext


async def show(context: RequestContext) -> Response:
    """Redirect to a commit, a run or an agent, or else to the agents with that prefix."""
    return RedirectResponse(await _address(context, context.text("q").strip()), 303)


async def _address(context: RequestContext, query: str) -> str:
    if not query:
        return context.link("")
    view = await context.view()

    at = number_in(query) or 0
    if 0 < at <= view.head and (event := await view.first(start_ts=at, end_ts=at)):
        return context.link("agent", id=event.operations[0].agent_id, at=at)
    if await view.first(run_id=query):
        return context.link("run", run=query)
    with suppress(PermissionDeniedError):
        if await view.events(query, limit=1, preview_bytes=0):
            return context.link("agent", id=query)
    return context.link("", prefix=query)
