"""The search page: an agent's records with some words or a prefix, now or at an earlier point."""

from typing import Any, Final

from starlette.responses import Response

from statehouse.console import forms
from statehouse.console.pages import text_search
from statehouse.console.queries import PREVIEW_BYTES
from statehouse.console.request_context import RequestContext
from statehouse.conversations._threads.existence import require_agent

HITS_SHOWN: Final = 50
_SCORE_MIN: Final = 0.005
"""A lower score would be shown as 0.00. Its words are in nearly every record."""


async def show(context: RequestContext) -> Response:
    """Search the agent `id` for `q`, or else list its keys. `at` is as in `get --at`.

    A conversation is searched as text, unless `raw` is set.
    """
    agent_id, view = context.text("id"), await context.view()
    if not context.text("raw") and await view.list_conversations(agent_id):
        return await text_search.show_conversation(context, view)
    limit = context.number("limit") or HITS_SHOWN
    variables: dict[str, Any] = {
        "agent_id": agent_id,
        "at": context.text("at"),
        "bounds": {name: context.text(name) for name in ("after", "last", "reverse")},
        "labels": await view.labels(agent_id),
        "limit": limit,
        "prefix": context.text("prefix"),
        "query": context.text("q"),
    }
    try:
        return context.page("search.html", **variables, **await _results(context, limit + 1))
    except forms.MISTYPED as error:
        return forms.refused_query(context, "search.html", error, **variables)


async def _results(context: RequestContext, limit: int) -> dict[str, Any]:
    """Return the records to list, each with its score if words were given."""
    client, agent_id, query = context.client, context.text("id"), context.text("q")
    scope: dict[str, Any] = {"prefix": context.text("prefix"), "at": context.point("at")}
    rows: list[tuple[Any, float | None]]
    if query.strip():
        hits = await client.search(agent_id, query, limit=limit, **scope)
        rows = [(hit.record, hit.score) for hit in hits if hit.score >= _SCORE_MIN]
        has_records = bool(hits or await client.list_keys(agent_id, limit=1, **scope))
    else:
        is_reverse, last = bool(context.text("reverse")), context.text("last")
        scope |= {"after": context.text("after"), "reverse": is_reverse}
        records = await client.scan_prefix(
            agent_id, limit=limit, preview_bytes=PREVIEW_BYTES, stale=True, **scope
        )
        if last:
            records = [
                row for row in records if (row.key >= last if is_reverse else row.key <= last)
            ]
        hits, rows, has_records = [], [(record, None) for record in records], bool(records)
    if not has_records:
        await require_agent(client, agent_id, stale=not query.strip())
    return {"rows": rows, "has_records": has_records, "has_common_words": bool(hits)}
