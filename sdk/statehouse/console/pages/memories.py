"""The Memories page, and the form that edits, restores or deletes one."""

from hashlib import sha256
from typing import Final

from starlette.responses import RedirectResponse, Response

from statehouse import ConflictError, InvalidRequestError, StatehouseError
from statehouse import _memories as memories
from statehouse.console import formatting, totals
from statehouse.console.forms import metadata, parsed_value, read_form, wait_until_visible
from statehouse.console.queries import PREVIEW_BYTES
from statehouse.console.request_context import RequestContext
from statehouse.integrations.langgraph._format.store_layout import parse_namespace

ROWS_PER_PAGE: Final = 100
_ACTIONS: Final = ("edit", "restore", "delete")


async def show(context: RequestContext) -> Response:
    """Render one page of the namespaces and memories in a namespace."""
    labels, prefix = parse_namespace(context.text("in")), context.text("prefix")
    view = await context.view()
    listing = await memories.browse(
        view.client,
        labels,
        limit=ROWS_PER_PAGE,
        prefix=prefix,
        after=context.text("after"),
        preview_bytes=PREVIEW_BYTES,
    )
    await context.permissions.load(view.client, [listing.agent_id])

    async def length_up_to(limit: int) -> int:
        whole = await memories.browse(
            view.client, labels, limit=limit, prefix=prefix, preview_bytes=0
        )
        return len(whole.namespaces) + len(whole.items)

    total = totals.Total(len(listing.namespaces) + len(listing.items))
    if listing.next or context.text("after"):
        total = await totals.count(context, length_up_to)
    return context.page("memories.html", labels=labels, listing=listing, prefix=prefix, total=total)


async def repair(context: RequestContext) -> Response:
    """Preview a repair. If the form confirms that preview, commit it and list the readers."""
    action = context.text("do")
    if action not in _ACTIONS:
        raise InvalidRequestError("there is no such form; start from a memory's page")
    form: dict[str, str] = {}
    error = ""
    plan = None
    if context.request.method == "POST":
        try:
            form = await read_form(context)
            plan = await _plan(context, form)
            if action != "edit" or _is_previewed(form):
                return await _commit(context, plan, form)
        except ConflictError:
            error = "The memory has changed since the preview, so nothing was written. Check again."
            plan = await _plan(context, form)
        except StatehouseError as rejection:
            error = str(rejection)
    is_previewed = action != "edit" or (plan is not None and "value" in form)
    plan = plan or await _plan(context, {})
    await context.permissions.load(context.client, [plan.agent_id])
    value = form.get("value") or formatting.text(plan.current.value)
    return context.page(
        "repair.html",
        status=409 if error else 200,
        action=action,
        before=context.number("before"),
        error=error,
        form=form,
        is_editable="value" in form or _is_editable(plan, value),
        plan=plan,
        previewed=_digest(value) if is_previewed else "",
        value=value,
    )


async def _plan(context: RequestContext, form: dict[str, str]) -> memories.Repair:
    client, address = context.client, (context.text("id"), context.text("key"))
    if context.text("do") == "restore":
        version, before = context.number("from") or None, context.number("before") or None
        return await memories.plan_restore(client, address, version, before)
    if context.text("do") == "delete":
        return await memories.plan_delete(client, address)
    # An empty object stands in until the user has entered a value. It is never previewed.
    value = parsed_value(form.get("value", "")) if form else {}
    return await memories.plan_edit(client, address, value)


async def _commit(context: RequestContext, plan: memories.Repair, form: dict[str, str]) -> Response:
    version, served_at = (
        formatting.number_in(form.get(name, "")) for name in ("version", "served_at")
    )
    if not version or not served_at:
        raise InvalidRequestError("the form has no version to compare with; open it again")
    commit_ts = await memories.commit(
        context.client, plan, (version, served_at), **metadata(context, form)
    )
    await wait_until_visible(context, commit_ts)
    address = {"id": plan.agent_id, "key": plan.current.key}
    if not plan.current.exists:
        return RedirectResponse(context.link("key", **address), 303)
    bad_version = context.number("before") or version
    return RedirectResponse(context.link("impact", **address, version=bad_version), 303)


def _is_editable(plan: memories.Repair, text: str) -> bool:
    return not isinstance(plan.current.value, bytes) and len(text) <= formatting.TEXT_LENGTH_MAX


def _is_previewed(form: dict[str, str]) -> bool:
    return "value" in form and form.get("previewed") == _digest(form["value"])


def _digest(text: str) -> str:
    return sha256(text.replace("\r\n", "\n").strip().encode(errors="surrogatepass")).hexdigest()
