"""Previews and confirms the erasure of one key, or of all values of an agent."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from starlette.responses import Response

from statehouse import ConflictError, InvalidRequestError, PermissionDeniedError
from statehouse.console import forms
from statehouse.console.forms import Draft, Form
from statehouse.console.request_context import RequestContext
from statehouse.console.streaming import page_with_progress
from statehouse.forgetting import _agent, _memory
from statehouse.forgetting._customer.erasing import erase_versions
from statehouse.forgetting._customer.model import Address, ProgressCallback
from statehouse.forgetting._customer.requests import has_recorded
from statehouse.integrations.langgraph._format.store_layout import is_memory

WAIT_S: Final = 3.0


async def preview_key(context: RequestContext, _draft: Draft) -> dict[str, Any]:
    """Return what the form shows before a key is erased."""
    client, agent_id, key = context.client, context.text("id"), context.text("key")

    async def read() -> dict[str, Any]:
        if key and is_memory(agent_id, key):
            preview = await _memory.preview(client, Address(agent_id, key=key), lambda _: None)
            return {"erased": preview.status, "requests": preview.requests}
        return {"erased": await client.erase(agent_id, key=key, dry_run=True)}

    return await _preview(context, read)


async def preview_agent(context: RequestContext, draft: Draft) -> dict[str, Any]:
    """Return what the form shows before all values of an agent are erased."""
    client, agent_id = context.client, context.text("id")

    async def read() -> dict[str, Any]:
        erased = await client.erase(agent_id, everything=True, dry_run=True)
        is_in_use = agent_id in await client.list_agents(prefix=agent_id, limit=1, stale=False)
        users = None
        if is_in_use and draft.is_outdated:
            users = await _agent.users_of(client.with_options(stale=False), agent_id)
        return {"erased": erased, "is_in_use": is_in_use, "busy_with": users}

    return await _preview(context, read)


async def _preview(
    context: RequestContext, read: Callable[[], Awaitable[dict[str, Any]]]
) -> dict[str, Any]:
    """Add the last commit before a preview is read, so that the preview shows all up to there."""

    async def read_after_head() -> dict[str, Any]:
        head = await context.client.with_options(stale=False).head()
        # A user may have the permission to erase without the permission to read.
        with suppress(PermissionDeniedError):
            return {"served_at": head.commit_ts} | await read()
        return {"served_at": head.commit_ts}

    empty = {"erased": None, "requests": None, "is_in_use": False, "busy_with": None}
    return empty | await forms.preview(context, read_after_head)


async def erase_key(context: RequestContext, form: Form, options: dict[str, Any]) -> Response:
    """Erase the versions of a key that the form has counted."""
    client, agent_id, key = context.client, context.text("id"), context.text("key")
    if not key:  # It must never mean the whole agent.
        raise InvalidRequestError("the URL does not specify a key; start from the key's page")
    address, shown_at, requests = Address(agent_id, key=key), forms.shown_at(form), None
    if is_memory(agent_id, key):

        async def erase(progress: ProgressCallback) -> _memory.MemoryErasure:
            return await _memory.erase(
                client, address, progress, wait_s=WAIT_S, shown_at=shown_at, **options
            )

        if await has_recorded(client):
            return await _with_progress(context, address, erase)
        result = await erase(lambda _: None)
        status, requests = result.status, result.requests
    else:
        status = await erase_versions(client, address, shown_at, options, wait_s=WAIT_S)
    await forms.wait_until_visible(context, status.commit_ts)
    return context.page("erased.html", erased=status, requests=requests)


async def _with_progress(
    context: RequestContext,
    memory: Address,
    erase: Callable[[ProgressCallback], Awaitable[_memory.MemoryErasure]],
) -> Response:
    """Erase a memory and the recorded requests of its readers, of which there may be thousands."""

    async def render_outcome(result: _memory.MemoryErasure | None, error: str) -> str:
        return await context.render(
            "erased_memory.html",
            erased=result and result.status,
            error=error,
            requests=result and result.requests,
            warnings=result.warnings if result else [],
        )

    page = await context.render("erasing.html", name=memory.name)
    return page_with_progress(page, erase, render_outcome)


async def erase_agent(context: RequestContext, form: Form, options: dict[str, Any]) -> Response:
    """Erase all values of an agent, if it is as the form showed it."""
    try:
        status = await _agent.erase(
            context.client,
            context.text("id"),
            examined_at=forms.shown_at(form),
            busy_with=forms.json_in(form, "busy_with", list[str]),
            wait_s=WAIT_S,
            metadata=options,
        )
    except ConflictError as error:
        message = "the agent has changed since the preview, so nothing was erased; check this one"
        raise ConflictError(message, error.conflicts) from None
    await forms.wait_until_visible(context, status.commit_ts)
    return context.page("erased.html", erased=status, requests=None)
