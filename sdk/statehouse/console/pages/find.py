"""The search box: redirect to the page that matches a query."""

import re
from contextlib import suppress
from typing import Final

from starlette.responses import RedirectResponse, Response

from statehouse import InvalidRequestError, NotFoundError, PermissionDeniedError
from statehouse.config import user_metadata
from statehouse.console.formatting import number_in
from statehouse.console.pages.threads import has_threads
from statehouse.console.queries import NamespaceView
from statehouse.console.request_context import RequestContext
from statehouse.conversations import find_threads
from statehouse.conversations._decoding.tagging import Labels

_QUERY_LENGTH_MAX: Final = 2000
_COMMIT: Final = re.compile(r"commit +([0-9]{1,18})", re.IGNORECASE)


async def show(context: RequestContext) -> Response:
    """Redirect to a user's threads, an agent, a run or a commit, or else to a text search."""
    typed = context.text("q")
    if typed != typed.strip() and await (await context.view()).has_agent(typed):
        return RedirectResponse(context.link("agent", id=typed), 303)
    return RedirectResponse(await _address(context, typed.strip()), 303)


async def _address(context: RequestContext, query: str) -> str:
    if not query:
        return context.link("")
    if len(query) > _QUERY_LENGTH_MAX:
        raise InvalidRequestError(f"a search can have at most {_QUERY_LENGTH_MAX:,} characters")
    view = await context.view()
    if commit := _COMMIT.fullmatch(query):
        return await _commit_address(context, view, int(commit[1]))
    if condition := await _condition(view, query):
        return context.link("threads", where=condition)
    if await view.has_agent(query):
        return context.link("agent", id=query)
    # A number is more often an order than a run. The search page links to what else it may be.
    if number_in(query) is not None:
        return context.link("threads", q=query)
    with suppress(InvalidRequestError, PermissionDeniedError):  # Not every text is a valid name.
        if await _is_run(view, query):
            return context.link("run", run=query)
    if await has_threads(view):
        return context.link("threads", q=query)
    return context.link("agents", prefix=query)


async def _is_run(view: NamespaceView, run_id: str) -> bool:
    try:
        return bool(await view.first(run_id=run_id))
    except PermissionDeniedError:
        return bool(await view.run(run_id))


async def _commit_address(context: RequestContext, view: NamespaceView, at: int) -> str:
    """Commits are numbered across namespaces, and one may name another's as its cause."""
    if 0 < at <= view.head:
        readable = await view.client.list_namespaces()
        for namespace in dict.fromkeys([view.namespace, *readable]):
            if event := await view.of(namespace).first(start_ts=at, end_ts=at):
                return context.link("agent", ns=namespace, id=event.operations[0].agent_id, at=at)
    raise NotFoundError(f"there is no commit {at} that you may read")


async def _condition(view: NamespaceView, query: str) -> str:
    """Return the filter of the threads that have the query as their user, or as NAME=VALUE."""
    name, _, value = map(str.strip, query.partition("="))
    for metadata in (*({user: query} for user in user_metadata()), {name: value}):
        # A filter on a pair that is not indexed would scan all threads.
        if Labels.of([metadata]).indexed_pairs():
            with suppress(PermissionDeniedError):
                if await find_threads(view.client, metadata=metadata, limit=1):
                    return "=".join(*metadata.items())
    return ""
