"""Puts the pages behind their addresses, and tells in plain words what went wrong."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

from starlette.applications import Starlette
from starlette.responses import HTMLResponse, JSONResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from statehouse import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    StatehouseError,
)
from statehouse.console.auth import HEADERS, Guard
from statehouse.console.live import Live, moved_since
from statehouse.console.pages import (
    agent,
    agents,
    board,
    changes,
    cluster,
    compare,
    find,
    key,
    merge,
    removed,
    runs,
    similar_decisions,
)
from statehouse.console.request_context import TEMPLATES, Visit

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from starlette.requests import Request
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from statehouse.console.request_context import Console

PAGES = {
    "/": agents.show,
    "/agent": agent.show,
    "/alike": similar_decisions.show,
    "/removed": removed.show,
    "/board": board.show,
    "/cluster": cluster.show,
    "/compare": compare.show,
    "/find": find.show,
    "/key": key.show,
    "/moment": agent.show_moment,
    "/run": runs.show,
    "/runs": runs.show_all,
    "/value": key.download,
}
STATUS = {InvalidRequestError: 400, PermissionDeniedError: 403, NotFoundError: 404}
"""Of answers that will be the same the next time."""
FORMS = {"/change": changes.show, "/merge": merge.show}


async def events(visit: Visit) -> Response:
    """The stream that tells pages what moved."""
    lives, client = visit.console.lives, visit.console.client
    live = lives.setdefault(visit.namespace, Live(client, visit.namespace))
    headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
    nodes = visit.console.nodes
    messages = live.messages(lambda: (nodes.health, nodes.is_well))
    return StreamingResponse(messages, media_type="text/event-stream", headers=headers)


async def moved(visit: Visit) -> Response:
    """What moved since a page was read, for the moment before its stream begins."""
    since = visit.number("since") or 0
    return JSONResponse(await moved_since(visit.console.client, visit.namespace, since))


def application(console: Console, token: str, port: int, public_url: str = "") -> ASGIApp:
    """The whole console as one ASGI application."""

    def endpoint(
        show: Callable[[Visit], Awaitable[Response]],
    ) -> Callable[[Request], Awaitable[Response]]:
        async def answer(request: Request) -> Response:
            return await show(Visit(console, request))

        return answer

    async def trouble(request: Request, error: Exception) -> Response:
        status = next((one for kind, one in STATUS.items() if isinstance(error, kind)), 503)
        visit = Visit(console, request)
        return visit.page("trouble.html", status=status, error=str(error), retry=status == 503)

    async def fault(request: Request, _: Exception) -> Response:
        told = "This is a fault of the console. What it printed where it runs tells more."
        return Visit(console, request).page("trouble.html", status=500, error=told, retry=False)

    @contextlib.asynccontextmanager
    async def life(_: Starlette) -> AsyncIterator[None]:
        watching = asyncio.create_task(console.nodes.watch())
        yield
        watching.cancel()

    routes = [Route(path, endpoint(show)) for path, show in PAGES.items()]
    routes += [Route(path, endpoint(show), methods=["GET", "POST"]) for path, show in FORMS.items()]
    pages = Starlette(
        lifespan=life,
        exception_handlers={StatehouseError: trouble, Exception: fault},
        routes=[
            *routes,
            Route("/events", endpoint(events)),
            Route("/moved", endpoint(moved)),
            Route("/verify", endpoint(cluster.verify), methods=["POST"]),
            Mount("/static", StaticFiles(packages=[("statehouse.console", "static")])),
        ],
    )
    return _with_headers(Guard(pages, token, port, public_url, _locked))


def _locked(query: list[tuple[str, str]]) -> Response:
    """Asks for the token, and leads to the page that was asked for."""
    return HTMLResponse(TEMPLATES.get_template("locked.html").render(query=query), 401)


def _with_headers(app: ASGIApp) -> ASGIApp:
    """Gives every answer the headers that tell browsers what this site may do."""
    extra = [(name.lower().encode(), text.encode()) for name, text in HEADERS.items()]

    async def answer(scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message["headers"], *extra]
            await send(message)

        await app(scope, receive, send_with_headers)

    return answer
