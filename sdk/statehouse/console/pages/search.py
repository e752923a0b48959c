"""The search page: an agent's records that match some words, now or at an earlier point."""

from typing import Any, Final

from starlette.responses import Response

from statehouse.console.formatting import number_in
from statehouse.console.pages import text_search
from statehouse.console.request_context import RequestContext
from statehouse.conversations._threads.existence import require_agent

HITS_SHOWN: Final = 50


async def show(context: RequestContext) -> Response:
    """Search the agent `id` for `q`. `at` is a commit or a label, and defaults to now.

    A conversation is searched as text, unless `raw` is set.
    """
    agent_id, query, at = context.text("id"), context.text("q"), context.text("at")
    view = await context.view()
    if not context.text("raw") and await view.list_conversations(agent_id):
        return await text_search.show_conversation(context, view)
    client, hits, has_records = context.client, [], True
    scope: dict[str, Any] = {
        "prefix": context.text("prefix"),
        "at": (at or None) if number_in(at) is None else number_in(at),
    }
    limit = context.number("limit") or HITS_SHOWN
    if query.strip():
        hits = await client.search(agent_id, query, limit=limit + 1, **scope)
        has_records = bool(hits or await client.list_keys(agent_id, limit=1, **scope))
    if not has_records:
        await require_agent(client, agent_id)
    return context.page(
        "search.html",
        agent_id=agent_id,
        at=at,
        has_records=has_records,
        hits=hits,
        labels=await view.labels(agent_id),
        limit=limit,
        prefix=context.text("prefix"),
        query=query,
    )
