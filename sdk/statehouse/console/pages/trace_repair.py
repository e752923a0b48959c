"""The page that previews the repair of a trace's memories, and applies or reverts it."""

from dataclasses import replace
from typing import Final, NamedTuple, cast

from starlette.responses import Response

from statehouse import StatehouseError, provenance
from statehouse.console import formatting
from statehouse.console.forms import metadata, read_form
from statehouse.console.investigations import Investigation, Preview, Repair
from statehouse.console.pages import trace as trace_page
from statehouse.console.request_context import RequestContext
from statehouse.provenance import Change, RepairPlan
from statehouse.provenance.repair import Action

_FIELDS_MAX: Final = 100_000
_EDITABLE_CHARS_MAX: Final = 2000
"""A longer sentence is only shown, because the size of a form is limited."""


class _Choices(NamedTuple):
    """What a form says, by the name of each memory."""

    actions: dict[str, Action]
    edits: dict[str, dict[str, str]]


async def repair(context: RequestContext) -> Response:
    """Preview, apply or revert a repair, or trace and search again."""
    investigation, action = trace_page.find(context), context.text("do")
    if context.request.method != "POST":
        return trace_page.redirect(context, investigation)
    form = {} if action == "check" else await read_form(context, _FIELDS_MAX)
    await trace_page.until_idle(investigation)
    if action == "check":
        investigation.start_trace(context.client)
    elif action == "revert":
        if begun := investigation.repairs.get(form.get("repair", "")):
            investigation.start_revert(context.client, begun, **metadata(context, form))
    else:
        return await _preview_or_apply(context, investigation, form)
    return trace_page.redirect(context, investigation)


async def _preview_or_apply(
    context: RequestContext, investigation: Investigation, form: dict[str, str]
) -> Response:
    shown, error = investigation.preview, ""
    plan = None
    if shown and form.get("plan") == shown.plan.id:
        try:
            if await _apply(context, investigation, shown, form):
                return trace_page.redirect(context, investigation)
        except StatehouseError as rejection:
            # The same preview is shown again, with the user's choices and edits.
            plan, error = shown.plan, str(rejection)

    trace = await trace_page.finished_trace(context, investigation)
    if trace is None:
        return trace_page.redirect(context, investigation)
    if shown is None or shown.trace.commit_ts != trace.commit_ts:
        plan = None  # Something in it may have been erased.
    if plan is None:
        if "plan" in form:
            error = error or "That preview is out of date, so nothing was written. Check this one."
        replacement = form.get("replacement", "").strip() or None
        statement = form.get("statement", "").strip() or None
        try:
            plan = await provenance.plan_repair(
                context.client, trace, replacement, statement=statement
            )
            if "uncertain" in form:
                plan = plan.choose({"uncertain": "replace"})
            investigation.preview = Preview(plan, trace, replacement, statement)
        except StatehouseError as rejection:
            error = str(rejection)

    variables = {
        "editable": _editable,
        "entered": form if plan and form.get("plan") == plan.id else {},
        "error": error,
        "form": form,
        "plan": plan,
        "trace": trace,
        "writable": await trace_page.writable(context, plan.changes if plan else ()),
    }
    return context.page(
        "trace_repair.html",
        status=409 if error else 200,
        **trace_page.common(context, investigation) | variables,
    )


async def _apply(
    context: RequestContext, investigation: Investigation, shown: Preview, form: dict[str, str]
) -> bool:
    """Start the repair that a form describes. Returns False if its preview was already used."""
    attribution, choices = metadata(context, form), _choices_in(form, shown.plan)
    begun = investigation.repairs.get(shown.plan.id)
    plan = begun.plan if begun else await _chosen_plan(context, shown, choices)
    await trace_page.until_idle(investigation)
    # The same form again, as after a double click, resumes the repair.
    begun = investigation.repairs.get(shown.plan.id) or Repair(shown, choices, plan)
    if begun.choices != choices or begun.reverted:
        return False
    investigation.start_repair(context.client, begun, **attribution)
    return True


def _editable(change: Change) -> dict[str, int]:
    """Return, by id, where each sentence that gets a field first is among those that change."""
    positions: dict[str, int] = {}
    for position, sentence in enumerate(change.sentences):
        if max(len(sentence.old), len(sentence.new)) <= _EDITABLE_CHARS_MAX:
            positions.setdefault(sentence.id, position)
    return positions


def _choices_in(form: dict[str, str], plan: RepairPlan) -> _Choices:
    """Read the form's choices. A memory that it does not mention is left alone."""
    choices = _Choices({}, {})
    for index, change in enumerate(plan.changes):
        action = cast("Action", form.get(f"action-{index}", "skip"))  # The plan checks it.
        if action == "replace":
            edits = _edits_in(form, index, change)
            if edits:
                choices.edits[change.name] = edits
            elif "replace" not in change.options:
                action = "drop"  # All of its fields were left empty.
        choices.actions[change.name] = action
    return choices


def _edits_in(form: dict[str, str], index: int, change: Change) -> dict[str, str]:
    """Return the new text of all of a memory's sentences if one was edited, or else nothing.

    The unedited ones are included because the right sentence is put in only once. Left to the
    plan, it would move from an edited sentence to one that the preview showed as dropped.
    """
    texts, is_edited = {}, False
    for position in _editable(change).values():
        sentence = change.sentences[position]
        entered = form.get(f"edit-{index}-{position}", sentence.new).replace("\r\n", "\n").strip()
        # The page shows invisible characters as escapes, and the browser sends those back.
        as_shown = formatting.visible_text(sentence.new).replace("\r\n", "\n").strip()
        if entered in (as_shown, sentence.new):
            texts[sentence.id] = sentence.new
        else:
            texts[sentence.id], is_edited = entered, True
    return texts if is_edited else {}


async def _chosen_plan(context: RequestContext, shown: Preview, choices: _Choices) -> RepairPlan:
    """Return the previewed plan with the user's choices. Only edited memories are planned again."""
    edited: dict[str, Change] = {}
    if choices.edits:
        again = await provenance.plan_repair(
            context.client,
            shown.trace,
            shown.replacement,
            statement=shown.statement,
            edits=choices.edits,
        )
        edited = {change.name: change for change in again.changes if change.name in choices.edits}

    changes, actions = [], dict(choices.actions)
    for change in shown.plan.changes:
        new = edited.get(change.name)
        if new is None:
            changes.append(change)
        elif new.version == change.version:
            changes.append(new)
            actions[change.name] = new.action  # It is `skip` if the edits restore the old text.
        else:
            # It was written after the preview. The old change requires the old version, so the
            # repair leaves the memory alone, and reports that.
            changes.append(change)
            actions[change.name] = "replace" if "replace" in change.options else "drop"
    return replace(shown.plan, changes=tuple(changes)).choose(actions)
