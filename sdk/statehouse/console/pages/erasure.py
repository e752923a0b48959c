"""Previews and confirms the erasure of one key, or of all values of an agent."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from starlette.responses import Response

from statehouse import InvalidRequestError, PermissionDeniedError
from statehouse._toolkit.erasing import examine_erasure
from statehouse.console import forms
from statehouse.console.forms import Draft, Form
from statehouse.console.request_context import RequestContext
from statehouse.console.streaming import page_with_progress
from statehouse.forgetting import _agent, _memory
from statehouse.forgetting._customer.erasing import erase_versions
from statehouse.forgetting._customer.items import Address
from statehouse.forgetting._customer.report import ProgressCallback
from statehouse.forgetting._customer.requests import has_recorded
from statehouse.memories.store_layout import is_memory

WAIT_S: Final = 3.0


def _required_key(context: RequestContext) -> str:
    """Return the parameter `key`. A missing one must never mean the whole agent."""
    if not context.text("key"):
        raise InvalidRequestError("the URL does not specify a key; start from the key's page")
    return context.text("key")


async def preview_key(context: RequestContext, _draft: Draft) -> dict[str, Any]:
    """Return what the form shows before a key is erased."""

    async def read() -> dict[str, Any]:
        agent_id, key = context.text("id"), _required_key(context)
        if is_memory(agent_id, key):
            found = await _memory.preview(
                context.client, Address(agent_id, key=key), lambda _: None
            )
            return {
                "erased": found.status,
                "requests": found.requests,
                "served_at": found.served_at,
            }
        status, served_at, _ = await examine_erasure(context.client, agent_id, key)
        return {"erased": status, "served_at": served_at}

    return await _preview(context, read)


async def preview_agent(context: RequestContext, draft: Draft) -> dict[str, Any]:
    """Return what the form shows before all values of an agent are erased."""

    async def read() -> dict[str, Any]:
        client, agent_id = context.client, context.text("id")
        status, served_at, is_removed = await examine_erasure(client, agent_id, "")
        variables = {"erased": status, "served_at": served_at, "is_in_use": not is_removed}
        if draft.is_outdated and not is_removed:
            users = await _agent.users_of(client.with_options(stale=False), agent_id)
            return variables | {"busy_with": users}
        return variables

    return await _preview(context, read)


async def _preview(
    context: RequestContext, read: Callable[[], Awaitable[dict[str, Any]]]
) -> dict[str, Any]:
    async def read_if_allowed() -> dict[str, Any]:
        try:
            return await read()
        except PermissionDeniedError:  # A user may erase without the permission to read.
            head = await context.client.with_options(stale=False).head()
            return {"served_at": head.commit_ts}

    empty = {"erased": None, "requests": None, "is_in_use": False, "busy_with": None}
    return empty | await forms.preview(context, read_if_allowed)


async def erase_key(context: RequestContext, form: Form, options: dict[str, Any]) -> Response:
    """Erase the versions of a key that the form has counted."""
    client, agent_id, key = context.client, context.text("id"), _required_key(context)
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
    changed = "the agent has changed since the preview, so nothing was erased; check this one"
    with forms.conflict_reported_as(changed):
        status = await _agent.erase(
            context.client,
            context.text("id"),
            examined_at=forms.shown_at(form),
            busy_with=forms.json_in(form, "busy_with", list[str]),
            wait_s=WAIT_S,
            metadata=options,
        )
    await forms.wait_until_visible(context, status.commit_ts)
    return context.page("erased.html", erased=status, requests=None)
