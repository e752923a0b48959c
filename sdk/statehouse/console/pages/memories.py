"""The Memories page, and the form that edits, restores or deletes one."""

from contextlib import suppress
from typing import Final

from starlette.responses import Response

from statehouse import ConflictError, InvalidRequestError, NotFoundError, StateResult
from statehouse.console import formatting, forms, totals
from statehouse.console.confirmations import Asked
from statehouse.console.forms import Form
from statehouse.console.queries import PREVIEW_BYTES
from statehouse.console.request_context import RequestContext
from statehouse.errors import TrimmedError
from statehouse.memories import browsing, editing
from statehouse.memories.store_layout import parse_namespace

ROWS_PER_PAGE: Final = 100
ACTIONS: Final = ("edit", "restore", "delete")
_OUTDATED: Final = "the memory has changed since you opened this form, so nothing was written"


async def show(context: RequestContext) -> Response:
    """Render one page of the namespaces and memories in a namespace."""
    labels, prefix = parse_namespace(context.text("in")), context.text("prefix")
    view = await context.view()
    listing = await browsing.browse(
        view.client,
        labels,
        limit=ROWS_PER_PAGE,
        prefix=prefix,
        after=context.text("after"),
        preview_bytes=PREVIEW_BYTES,
    )
    await context.permissions.load(view.client, [listing.agent_id])

    whole = listing

    async def length_up_to(limit: int) -> int:
        nonlocal whole
        whole = await browsing.browse(
            view.client, labels, limit=limit, prefix=prefix, preview_bytes=0
        )
        return len(whole.namespaces) + len(whole.items)

    total = totals.Total(len(listing.namespaces) + len(listing.items))
    if listing.next or context.text("after"):
        total = await totals.count(context, length_up_to)
    return context.page(
        "memories.html",
        folder_count=len(whole.namespaces),
        labels=labels,
        listing=listing,
        memory_count=len(whole.items),
        prefix=prefix,
        total=total,
    )


async def repair(context: RequestContext) -> Response:
    """Preview a repair. If the form confirms that preview, commit it and list the readers."""
    action = context.text("do")
    if action not in ACTIONS:
        raise InvalidRequestError("there is no such form; start from a memory's page")
    draft = await forms.submit(context, _apply)
    if isinstance(draft, Response):
        return draft
    form = draft.form
    try:
        plan, is_previewed = await _plan_to_show(context, form)
    except NotFoundError as error:
        if "value" not in form:
            raise
        return context.page("repair_lost.html", status=409, error=str(error), value=form["value"])
    await context.permissions.load(context.client, [plan.agent_id])
    value = form.get("value") or formatting.text(plan.current.value)
    return context.page(
        "repair.html",
        status=draft.status,
        action=action,
        draft=draft,
        is_editable="value" in form or _is_editable(plan, value),
        is_previewed=is_previewed,
        opened=await _opened(context, form) if draft.is_outdated else None,
        plan=plan,
        previewed=_asked(context, value),
        started_from=_started_from(context, form) or plan.current.version,
        value=value,
    )


async def _apply(context: RequestContext, form: Form) -> Response | None:
    plan = await _plan(context, form)
    version, served_at = forms.shown_version(form), forms.shown_at(form)
    if plan.current.version != version or plan.current.commit_ts > served_at:
        raise ConflictError(_OUTDATED)
    if not _asked(context, form.get("value", "")).is_confirmed_by(form):
        return None
    with forms.conflict_reported_as(_OUTDATED):
        commit_ts = await editing.commit(
            context.client, plan, (version, served_at), **forms.metadata(context, form)
        )
    address = {"id": plan.agent_id, "key": plan.current.key}
    if not plan.current.exists:
        return await forms.redirect(context, commit_ts, context.link("key", **address))
    readers = context.link("impact", **address, version=_started_from(context, form) or version)
    return await forms.redirect(context, commit_ts, readers)


async def _plan(context: RequestContext, form: Form) -> editing.Repair:
    client, address = context.client, (context.text("id"), context.text("key"))
    if context.text("do") == "restore":
        version, before = context.number("from") or None, context.number("before") or None
        return await editing.plan_restore(client, address, version, before)
    if context.text("do") == "delete":
        return await editing.plan_delete(client, address)
    return await editing.plan_edit(client, address, forms.parsed_value(form.get("value", "")))


async def _plan_to_show(context: RequestContext, form: Form) -> tuple[editing.Repair, bool]:
    """Return the plan, and whether it has the new value. Otherwise an empty object stands in."""
    try:
        return await _plan(context, form), True
    except InvalidRequestError:
        if context.text("do") != "edit":
            raise
    return await _plan(context, {"value": "{}"}), False


def _started_from(context: RequestContext, form: Form) -> int | None:
    """Return the version that the person found wrong, whose readers may have been misled."""
    return context.number("before") or formatting.number_in(form.get("started_from", ""))


async def _opened(context: RequestContext, form: Form) -> StateResult | None:
    """Return the version that a form showed, unless that is gone."""
    with suppress(NotFoundError, TrimmedError):
        address = context.text("id"), context.text("key")
        record = await context.client.get_state(*address, version=forms.shown_version(form))
        return record if record.exists else None
    return None


def _is_editable(plan: editing.Repair, text: str) -> bool:
    return not isinstance(plan.current.value, bytes) and len(text) <= formatting.TEXT_LENGTH_MAX


def _asked(context: RequestContext, value: str) -> Asked:
    return Asked.of(context, value if context.text("do") == "edit" else "")
