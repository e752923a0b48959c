"""Leads from what somebody typed to the page that is meant."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from starlette.responses import RedirectResponse

from statehouse import PermissionDeniedError
from statehouse.console.request_context import number_in

if TYPE_CHECKING:
    from starlette.responses import Response

    from statehouse.console.request_context import Visit


async def show(visit: Visit) -> Response:
    """A commit by its number, a run, an agent, or all agents with a prefix."""
    return RedirectResponse(await _address(visit, visit.text("q").strip()), 303)


async def _address(visit: Visit, sought: str) -> str:
    if not sought:
        return visit.link("")
    source = await visit.source()

    at = number_in(sought) or 0
    if 0 < at <= source.head and (found := await source.first(start_ts=at, end_ts=at)):
        return visit.link("agent", id=found.operations[0].agent_id, at=at)
    if await source.first(run_id=sought):
        return visit.link("run", run=sought)
    with suppress(PermissionDeniedError):
        if await source.events(sought, limit=1, preview_bytes=0):
            return visit.link("agent", id=sought)
    return visit.link("", prefix=sought)
