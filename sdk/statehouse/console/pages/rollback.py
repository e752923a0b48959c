"""Previews and confirms a rollback."""

from dataclasses import replace
from typing import Any

from starlette.responses import Response

from statehouse import ConflictError, InvalidRequestError, TooLargeError
from statehouse._toolkit.approved import check_rollback
from statehouse.console import forms
from statehouse.console.confirmations import Asked
from statehouse.console.forms import Draft, Form
from statehouse.console.request_context import RequestContext
from statehouse.conversations._threads.existence import require_agent
from statehouse.errors import ManagedKeyError
from statehouse.memories.editing import operator_extra


def required_commit_ts(context: RequestContext) -> int:
    """Return the required `at` parameter. Without it, a rollback would empty the agent."""
    at = context.number("at")
    if not at:
        raise InvalidRequestError("the URL does not specify a commit; start from the commit's page")
    return at


async def preview(context: RequestContext, draft: Draft) -> dict[str, Any]:
    """Return the keys that a rollback would write, and those that it could leave out."""

    async def read() -> dict[str, Any]:
        tooling = context.client.tooling
        plan = await tooling.plan_rollback(context.text("id"), required_commit_ts(context))
        if not plan.changes:
            await require_agent(context.client, context.text("id"))
        refusal = None
        try:
            await check_rollback(context.client, plan)
        except InvalidRequestError as error:
            refusal = error
        return {
            "refusal": str(refusal or ""),
            "is_too_large": isinstance(refusal, TooLargeError),
            "change_count": len(plan.changes),
            "changes": plan.changes[: forms.ROWS_SHOWN],
            "expired": plan.expired,
            "busy_keys": await _busy_keys(context, draft, plan.keys) if draft.form else [],
            "previewed": Asked.of(context),
            "served_at": plan.as_of,
        }

    return await forms.preview(context, read)


async def _busy_keys(context: RequestContext, draft: Draft, planned: list[str]) -> list[str]:
    """Return the keys whose writes have rejected this form, which could do so at every click."""
    conflicting = {conflict.key for conflict in draft.conflicts}
    keys = sorted(conflicting.union(_left_out(draft.form)).intersection(planned))
    try:
        await context.client.ownerships.check(context.text("id"), keys)
    except ManagedKeyError:  # A thread is rolled back as a whole, or not at all.
        return []
    return keys


def _left_out(form: Form) -> list[str]:
    return forms.json_in(form, "leave", list[str]) or []


async def apply(context: RequestContext, form: Form, options: dict[str, Any]) -> Response | None:
    """Write the keys that the form listed, unless one of them has been written since."""
    client, agent_id = context.client, context.text("id")
    at = required_commit_ts(context)
    shown_at = forms.shown_at(form)
    if not Asked.of(context).is_confirmed_by(form):
        return None
    plan = await client.tooling.plan_rollback(agent_id, at, as_of=shown_at)
    if left_out := set(_left_out(form)):
        await client.ownerships.check(agent_id, sorted(left_out))
        plan = replace(plan, changes=tuple(row for row in plan.changes if row.key not in left_out))
    extra = operator_extra(agent_id)
    try:
        commit_ts = await client.tooling.apply_rollback(plan, **options, extra=extra)
    except ConflictError as error:
        message = "this has changed since the preview, so nothing was written; check this one"
        raise ConflictError(message, error.conflicts) from None
    return await forms.redirect(context, commit_ts, context.link("agent", id=agent_id))
