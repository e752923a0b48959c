"""The pages that trace a text, repair its copies, and download the list of customers.

`statehouse.provenance` does all the work. The text is only ever in the body of a POST, so that it
reaches no browser history and no proxy's log.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Final

from starlette.responses import RedirectResponse, Response

from statehouse import InvalidRequestError, PermissionDeniedError, StatehouseError, provenance
from statehouse.console import diagram, formatting
from statehouse.console.forms import metadata, read_fields, read_form
from statehouse.console.investigations import Investigation
from statehouse.console.request_context import RequestContext
from statehouse.conversations.redaction import for_display
from statehouse.conversations.wording import Wording
from statehouse.provenance import Change, Copy, RepairPlan, Trace

WAIT_S: Final = 1.0
"""How long a page waits for the result before it shows the progress instead."""
ROWS_SHOWN: Final = 200
_CHOICES_MAX: Final = 100_000
_FRESH: Final = timedelta(seconds=5)
"""A new trace is shown once without a check for erasures, or a busy cluster would never show it."""
_CORRECTION: Final = """\
from statehouse.integrations.langgraph import correct_threads

thread_ids = {thread_ids!r}
results = correct_threads(graph, thread_ids, {replacements})"""


async def show(context: RequestContext) -> Response:
    """Start a trace, or render one: its progress, or else its result and its repairs."""
    if context.request.method == "POST":
        return await _start(context)
    investigation = await _current(context, WAIT_S)
    if investigation.is_running:
        return context.page("tracing.html", **_common(context, investigation))
    trace, investigation.is_seen = investigation.trace, True
    memories = (*trace.copies, *trace.unlinked) if trace else ()
    return context.page(
        "trace.html",
        ROWS_SHOWN=ROWS_SHOWN,
        SCOPE=provenance.SCOPE,
        columns=diagram.columns_of(trace) if trace else [],
        correction=_correction(investigation),
        may_repair=bool(await _writable(context, memories)),
        remaining=investigation.remaining,
        repaired=_repaired(investigation),
        repairs=list(investigation.repairs.values()),
        restart=_start_address(context, investigation.start),
        trace=trace,
        traced_at=investigation.traced_at,
        **_common(context, investigation),
    )


async def download(context: RequestContext) -> Response:
    """Return the customers as CSV, or the whole trace as JSON."""
    investigation = await _current(context, None)
    if investigation.trace is None:
        return _redirect(context, investigation)
    trace = for_display(investigation.trace)
    if context.text("as") == "json":
        name, media_type, text = "trace.json", "application/json", formatting.text(trace.to_dict())
    else:
        # The rows have no place for the gaps.
        name = "customers-incomplete.csv" if trace.gaps else "customers.csv"
        media_type, text = "text/csv", trace.to_csv()
    headers = {"Content-Disposition": f'attachment; filename="{name}"', "Cache-Control": "no-store"}
    return Response(text.encode(errors="backslashreplace"), 200, headers, media_type)


async def repair(context: RequestContext) -> Response:
    """Preview, apply or revert a repair, or trace and search again."""
    investigation, action = _find(context), context.text("do")
    if context.request.method != "POST":
        return _redirect(context, investigation)
    form = {} if action == "check" else await read_form(context, _CHOICES_MAX)
    while investigation.is_running:
        await investigation.wait(None)
    if action == "check":
        investigation.start_trace(context.client)
    elif action == "revert":
        if begun := investigation.repairs.get(form.get("repair", "")):
            investigation.start_revert(context.client, begun, **metadata(context, form))
    elif investigation.trace:
        return await _preview_or_apply(context, investigation, investigation.trace, form)
    return _redirect(context, investigation)


async def _preview_or_apply(
    context: RequestContext, investigation: Investigation, trace: Trace, form: dict[str, str]
) -> Response:
    plan, error = investigation.previewed, ""
    try:
        if plan and form.get("plan") == plan.id:
            plan, begun = _chosen(plan, form), investigation.repairs.get(plan.id)
            # The same form again, as after a double click, resumes the repair.
            if not begun or (_actions(begun.plan) == _actions(plan) and not begun.reverted):
                investigation.start_repair(context.client, plan, **metadata(context, form))
                return _redirect(context, investigation)
        if "plan" in form:
            error = "That preview is out of date, so nothing was written. Check this one."
        plan = None
        replacement = form.get("replacement", "").strip() or None
        plan = await provenance.plan_repair(context.client, trace, replacement)
        plan = plan.choose({"uncertain": "replace"}) if "uncertain" in form else plan
        investigation.previewed, investigation.replacement = plan, replacement
    except StatehouseError as rejection:
        error = str(rejection)
    writable = await _writable(context, plan.changes if plan else ())
    variables = {"error": error, "form": form, "plan": plan, "writable": writable}
    return context.page(
        "trace_repair.html",
        status=409 if error else 200,
        **_common(context, investigation) | variables,
    )


async def _writable(context: RequestContext, memories: Sequence[Copy | Change]) -> set[str]:
    """Return the names of those that the user may change."""
    permissions = context.permissions
    for namespace in {row.namespace for row in memories}:
        agent_ids = {row.agent_id for row in memories if row.namespace == namespace}
        await permissions.load(context.client.with_options(namespace=namespace), agent_ids)
    return {
        row.name
        for row in memories
        if permissions.allows("write", row.agent_id, namespace=row.namespace)
    }


def _actions(plan: RepairPlan) -> list[str]:
    return [change.action for change in plan.changes]


def _chosen(plan: RepairPlan, form: dict[str, str]) -> RepairPlan:
    """Apply the form's choices. A memory that it does not mention is left alone."""
    actions: dict[str, Any] = {
        change.name: form.get(f"action-{index}", "skip")
        for index, change in enumerate(plan.changes)
    }
    return plan.choose(actions)


async def _start(context: RequestContext) -> Response:
    wording = Wording((await read_fields(context)).get("text", ""))
    agent_id, key = context.text("id"), context.text("key")
    if not agent_id:
        raise InvalidRequestError("a trace starts from an answer or a memory; open one first")
    start: dict[str, Any] = {"thread": agent_id, "at": context.number("at")}
    if key:
        start = {"memory": (agent_id, key), "version": context.number("version")}
    investigation = Investigation(context.namespace, wording.texts[0], start, context.console.now)
    context.console.investigations.add(investigation)
    investigation.start_trace(context.client)
    return _redirect(context, investigation)


def _start_address(context: RequestContext, start: dict[str, Any]) -> str:
    if "thread" in start:
        return context.link("trace", id=start["thread"], at=start["at"])
    agent_id, key = start["memory"]
    return context.link("trace", id=agent_id, key=key, version=start["version"])


def _find(context: RequestContext) -> Investigation:
    return context.console.investigations.get(context.text("t"), context.namespace)


async def _current(context: RequestContext, wait_s: float | None) -> Investigation:
    """Return the investigation, traced anew if its result may hold something that was erased."""
    investigation = _find(context)
    trace, traced_at = investigation.trace, investigation.traced_at
    is_fresh = traced_at and not investigation.is_seen and context.now - traced_at < _FRESH
    is_outdated = trace and not is_fresh and await _may_be_erased(context, trace)
    if is_outdated and not investigation.is_running:
        investigation.start_trace(context.client)
    await investigation.wait(wait_s)
    return investigation


async def _may_be_erased(context: RequestContext, trace: Trace) -> bool:
    try:
        export = await context.client.cluster.export_erasures(after=trace.commit_ts)
    except PermissionDeniedError:
        return (await context.client.head()).commit_ts > trace.commit_ts
    return bool(export.erasures)


def _repaired(investigation: Investigation) -> dict[str, Change]:
    """Return, by name, the change of each memory that a repair wrote and that lacks the text."""
    trace, changes = investigation.trace, dict[str, Change]()
    copies = (*trace.copies, *trace.unlinked) if trace else ()
    for begun in investigation.repairs.values():
        names = set(begun.result.changed if begun.result else ())
        names -= set(begun.reverted.changed if begun.reverted else ())
        names -= {copy.name for copy in copies if copy.is_current}
        changes |= {change.name: change for change in begun.plan.changes if change.name in names}
    return changes


def _correction(investigation: Investigation) -> str:
    """Return the code that corrects the remaining threads. Data appears in it only as literals.

    A thread whose words may be a customer's own is left out.
    """
    remaining = investigation.remaining.threads if investigation.remaining else ()
    threads = [thread for thread in remaining if thread.is_traced]
    if not threads:
        return ""
    applied = [row.replacement for row in investigation.repairs.values() if not row.reverted]
    right = next((repr(text) for text in reversed(applied) if text), "right_text")
    return _CORRECTION.format(
        thread_ids=[thread.thread_id for thread in threads],
        replacements=f"{{{investigation.text!r}: {right}}}",
    )


def _common(context: RequestContext, investigation: Investigation) -> dict[str, Any]:
    return {
        "error": investigation.error,
        "here": context.link("trace", t=investigation.id),
        "progress": investigation.progress,
        "trace_id": investigation.id,
        "wording": Wording(investigation.text),
    }


def _redirect(context: RequestContext, investigation: Investigation) -> Response:
    return RedirectResponse(context.link("trace", t=investigation.id), 303)
