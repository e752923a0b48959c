"""The page that previews and erases a customer's threads and memories."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import fields
from typing import Any, Final

from markupsafe import Markup
from starlette.responses import Response, StreamingResponse

from statehouse import InvalidRequestError, PermissionDeniedError, StatehouseError
from statehouse import _memories as memories
from statehouse._forget import procedure
from statehouse._forget.model import LIMITS, Request
from statehouse.console.forms import metadata, read_form
from statehouse.console.request_context import RequestContext
from statehouse.conversations.filters import ThreadFilter
from statehouse.integrations.langgraph import store_layout

PURGE_WAIT_S: Final = 120.0
PROGRESS_INTERVAL_S: Final = 0.25
NAMESPACES_SEARCHED_MAX: Final = 20
_PARAMETERS: Final = {"ns", "memories", "shared", *(field.name for field in fields(ThreadFilter))}
_RESULT: Final = "<!-- result -->"


async def show(context: RequestContext) -> Response:
    """Render the preview, or erase what a preview showed."""
    # A condition that is ignored would select more threads than the user meant.
    if unknown := sorted(context.request.query_params.keys() - _PARAMETERS):
        raise InvalidRequestError(f"{unknown[0]!r} is not part of a filter; use where=NAME=VALUE")
    request = Request(
        ThreadFilter.from_query(context.texts),
        store_layout.parse_namespace(context.text("memories")),
        include_shared=bool(context.text("shared")),
    )
    form: dict[str, str] = {}
    error = ""
    if context.request.method == "POST":
        try:
            form = await read_form(context)
            options = metadata(context, form) | {"confirmed": _confirmed(form)}
        except StatehouseError as rejection:
            error = str(rejection)
        else:
            return StreamingResponse(
                _erase(context, request, options),
                media_type="text/html",
                headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"},
            )
    report = None
    try:
        report = await procedure.preview(context.client, request, context.now, lambda _: None)
    except StatehouseError as failure:
        error = str(failure)
    return context.page(
        "forget.html",
        status=409 if error else 200,
        confirmed=json.dumps(report.threads if report else []),
        error=error,
        form=form,
        limits=LIMITS,
        report=report,
        request=request,
        suggestions=await _suggested_namespaces(context, request),
    )


def _confirmed(form: dict[str, str]) -> set[str]:
    """Return the threads that the preview listed."""
    if "understood" not in form:
        raise InvalidRequestError("confirm that this cannot be undone; nothing was erased")
    with suppress(ValueError, RecursionError):
        threads = json.loads(form.get("threads", ""))
        if isinstance(threads, list):
            return set(map(str, threads))
    raise InvalidRequestError("the form has no preview; nothing was erased")


async def _erase(
    context: RequestContext, request: Request, options: dict[str, Any]
) -> AsyncIterator[str]:
    """Stream the page, so that progress needs no JavaScript. Closing it stops the erasure."""
    start, _, end = context.render("forgetting.html", request=request).partition(_RESULT)
    yield start
    step = shown = ""

    def progress(text: str) -> None:
        nonlocal step
        step = text

    erasure = procedure.forget(
        context.client, request, context.now, progress, wait_s=PURGE_WAIT_S, **options
    )
    task, report, error = asyncio.ensure_future(erasure), None, ""
    try:
        while not (await asyncio.wait([task], timeout=PROGRESS_INTERVAL_S))[0]:
            if step != shown:
                shown = step
                yield Markup('<p class="progress" role="status">{}…</p>').format(step)
        report = task.result()
    except StatehouseError as failure:
        error = str(failure)
    except Exception:
        # The response has started, so the application's error page can no longer replace it.
        logging.getLogger("statehouse").exception("the erasure failed")
        error = "Internal error in the console. Check its terminal output for details."
    finally:
        task.cancel()
    yield context.render(
        "forgotten.html", error=error, limits=LIMITS, report=report, request=request
    )
    yield end


async def _suggested_namespaces(context: RequestContext, request: Request) -> list[str]:
    """Return the namespaces whose first or second label is one of the filter's values."""
    client, found = context.client.with_options(stale=True), []
    with suppress(PermissionDeniedError):
        roots = await memories.browse(client, (), limit=NAMESPACES_SEARCHED_MAX)
        for value in request.filter.metadata.values():
            for parent in [(), *roots.namespaces]:
                labels = (*parent, value)
                agent_id, prefix = store_layout.agent_of(labels), store_layout.key_prefix(labels)
                if await client.list_keys(agent_id, prefix=prefix, limit=1):
                    found.append(store_layout.namespace_name(labels))
    return found
