"""The page that previews the repair of a trace's memories, and applies or reverts it."""

import hashlib
from dataclasses import replace
from typing import Final, NamedTuple, cast

from starlette.responses import Response

from statehouse import InvalidRequestError, StatehouseError, provenance
from statehouse.console import formatting
from statehouse.console.confirmations import FIELDS_CHANGED, Asked
from statehouse.console.forms import FORM_BYTES_MAX, Form, metadata, read_form
from statehouse.console.investigations import Investigation, Preview, Repair
from statehouse.console.pages import trace as trace_page
from statehouse.console.request_context import RequestContext
from statehouse.provenance import Change, DistinctChange, RepairPlan
from statehouse.provenance._repair.repair import Action

ACTIONS: Final = ("", "check", "csv", "revert")
"""The values of the parameter `do`. Without one, the form previews or applies a repair."""
_PREVIEW_BUTTONS: Final = ("preview", "uncertain", "reject")
_FIELDS_MAX: Final = 100_000
_EDITABLE_BYTES_MAX: Final = FORM_BYTES_MAX // 4
"""Texts beyond this total are only shown. Encoding a form can triple their size."""


class _Choices(NamedTuple):
    """What a form says, by the name of each memory."""

    actions: dict[str, Action]
    edits: dict[str, dict[str, str]]


async def repair(context: RequestContext) -> Response:
    """Preview, apply or revert a repair, trace and search again, or prepare the full CSV."""
    investigation, action = await trace_page.find(context), context.text("do")
    if action not in ACTIONS:
        raise InvalidRequestError("there is no such form; start from the trace's page")
    if context.request.method != "POST":
        return trace_page.redirect(context, investigation)
    form = {} if action in ("check", "csv") else await read_form(context, _FIELDS_MAX)
    await trace_page.until_idle(investigation)
    if action == "check":
        if context.text("all"):
            investigation.search_limit = None
        investigation.start_trace(context.client)
    elif action == "csv":
        if trace := await trace_page.finished_trace(context, investigation):
            investigation.start_full_csv(context.client, trace)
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
    replacement = form.get("replacement", "").strip() or None
    statement = form.get("statement", "").strip() or None
    plan, form_plan = None, _plan_of(form, shown)
    is_current = shown is not None and form_plan is shown.plan
    is_confirming = "plan" in form and form.keys().isdisjoint(_PREVIEW_BUTTONS)
    if shown and is_current and form.get("reject") in shown.plan.guesses:
        await investigation.decide(context.client, form["reject"], {form["reject"]: False})
        error = investigation.verdict_error
    elif shown and is_current and is_confirming:
        try:
            if not _asked(context, replacement, statement).was_previewed_in(form):
                error = f"{FIELDS_CHANGED.capitalize()}."
            elif await _apply(context, investigation, shown, form):
                return trace_page.redirect(context, investigation)
        except StatehouseError as rejection:
            # The same preview is shown again, with the user's choices and edits.
            plan, error = shown.plan, str(rejection)

    trace = await trace_page.finished_trace(context, investigation)
    if trace is None:
        return trace_page.redirect(context, investigation)
    is_same_trace = shown is not None and shown.trace.commit_ts == trace.commit_ts
    if not is_same_trace:
        plan = None  # Something in it may have been erased.
    if plan is None:
        if is_confirming:
            error = error or "That preview is out of date, so nothing was written. Check this one."
        try:
            plan = await investigation.worker.run(
                provenance.plan_repair(
                    context.client, trace, replacement, statement=statement, with_guesses=True
                )
            )
            if "uncertain" in form:
                plan = plan.choose({"uncertain": "replace"})
            investigation.preview = Preview(plan, trace, replacement, statement, earlier=form_plan)
        except StatehouseError as rejection:
            error = str(rejection)
            plan = shown.plan if shown and is_current and is_same_trace else None

    entered = form if plan is form_plan else {}
    if form_plan and plan and plan is not form_plan:
        entered, lost = _carried_over(form, form_plan, plan)
        if lost:
            error += f" This has changed the preview of {', '.join(lost)}. Enter your edit again."
    preview = investigation.preview
    variables = {
        "distinct_changes": plan.distinct_changes if plan else (),
        "editable": _editable(plan) if plan else set(),
        "entered": entered,
        "error": error.strip(),
        "form": form,
        "notice": "" if is_current else _reset_notice(investigation, shown, form),
        "plan": plan,
        "previewed": preview and _asked(context, preview.replacement, preview.statement),
        "skip_field": _skip_field,
        "trace": trace,
        "writable": await trace_page.writable(context, plan.changes if plan else ()),
    }
    return context.page(
        "trace_repair.html",
        status=409 if error else 200,
        **trace_page.common(context, investigation) | variables,
    )


def _asked(context: RequestContext, replacement: str | None, statement: str | None) -> Asked:
    return Asked.of(context, replacement or "", statement or "")


def _plan_of(form: Form, shown: Preview | None) -> RepairPlan | None:
    """Return the plan that a form's choices are about, if it is still known."""
    plans = (shown.plan, shown.earlier) if shown else ()
    return next((plan for plan in plans if plan and plan.id == form.get("plan")), None)


def _reset_notice(investigation: Investigation, shown: Preview | None, form: Form) -> str:
    """Say which choices are lost, given a form that is not about the latest preview."""
    if _plan_of(form, shown):
        return "This has the choices and edits that you last sent. Any later ones were reset."
    replaces_open_preview = shown is not None and shown.plan.id not in investigation.repairs
    if "plan" in form or replaces_open_preview:
        return "This is a new preview. Any choices and edits in an earlier one were reset."
    return ""


async def _apply(
    context: RequestContext, investigation: Investigation, shown: Preview, form: dict[str, str]
) -> bool:
    """Start the repair that a form describes. Returns False if its preview was already used."""
    attribution, choices = metadata(context, form), _choices_in(form, shown.plan)
    begun = investigation.repairs.get(shown.plan.id)
    plan = (
        begun.plan
        if begun
        else await investigation.worker.run(_chosen_plan(context, shown, choices))
    )
    await trace_page.until_idle(investigation)
    # The same form again, as after a double click, resumes the repair.
    begun = investigation.repairs.get(shown.plan.id) or Repair(shown, choices, plan)
    if begun.choices != choices or begun.reverted:
        return False
    investigation.start_repair(context.client, begun, **attribution)
    return True


def _carried_over(form: dict[str, str], old: RepairPlan, new: RepairPlan) -> tuple[Form, list[str]]:
    """Return a form's choices and edits as the fields of a later plan, and whose edits are lost."""
    earlier: dict[str, tuple[Change, str, dict[str, str]]] = {}
    for index, distinct in enumerate(old.distinct_changes):
        action, edits = form.get(f"action-{index}", "skip"), _edits_in(form, index, distinct)
        for change in distinct.changes:
            is_excepted = _skip_field(change) in form
            earlier[change.name] = (change, "skip", {}) if is_excepted else (change, action, edits)

    entered, lost = Form(), []
    for index, distinct in enumerate(new.distinct_changes):
        choices = {}
        for change in distinct.changes:
            before, action, edits = earlier.get(change.name, (change, change.action, {}))
            if _wrong_parts(change) != _wrong_parts(before) and action != "skip":
                lost += [change.name] if edits else []
                action, edits = change.action, {}
            elif not edits and _takes_new_default(before, change, action, form):
                action = change.action
            choices[change.name] = action, edits
        skipped = [change for change in distinct.changes if choices[change.name][0] == "skip"]
        if len(skipped) < len(distinct.changes):
            entered.update(dict.fromkeys(map(_skip_field, skipped), "on"))
        kept = {name: choice for name, choice in choices.items() if choice[0] != "skip"}
        # One row has one action and one set of texts, also if its memories had several rows.
        action, edits = next(iter((kept or choices).values()))
        lost += [name for name, (_, own) in kept.items() if own and own != edits]
        entered[f"action-{index}"] = action
        for position, text in enumerate(distinct.texts):
            if text.id in edits:
                entered[f"edit-{index}-{position}"] = edits[text.id]
    return entered, lost


def _wrong_parts(change: Change) -> list[tuple[str, list[str]]]:
    """Return what an edit was made for: each text and its wrong sentences, but not the new ones."""
    return [(text.id, [sentence.old for sentence in text.sentences]) for text in change.texts]


def _takes_new_default(before: Change, now: Change, action: str, form: Form) -> bool:
    """Whether an action is no longer offered, or was only a default that has now changed."""
    if action not in now.options and action != "replace":
        return True
    if "uncertain" in form and now.group == "uncertain":  # The button that replaces all of them.
        return action == before.action
    return action == before.action and before.options.keys() != now.options.keys()


def _skip_field(change: Change) -> str:
    """Return the name of the checkbox that excepts one memory from a change to several."""
    return "skip_" + hashlib.sha256(change.name.encode(errors="surrogatepass")).hexdigest()[:16]


def _editable(plan: RepairPlan) -> set[int]:
    """Return the positions of the distinct changes whose texts get fields."""
    positions = set()
    bytes_left = _EDITABLE_BYTES_MAX
    for index, distinct in enumerate(plan.distinct_changes):
        size = sum(len(formatting.visible_text(text.new).encode()) for text in distinct.texts)
        if distinct.texts and size <= bytes_left:
            positions.add(index)
            bytes_left -= size
    return positions


def _choices_in(form: dict[str, str], plan: RepairPlan) -> _Choices:
    """Read the form's choices. A memory that it does not mention is left alone."""
    choices = _Choices({}, {})
    for index, distinct in enumerate(plan.distinct_changes):
        action = cast("Action", form.get(f"action-{index}", "skip"))  # The plan checks it.
        edits = _edits_in(form, index, distinct) if action == "replace" else {}
        if action == "replace" and not edits and "replace" not in distinct.first.options:
            # Its fields still have the texts without their wrong sentences.
            action = "drop" if "drop" in distinct.first.options else "skip"
        for change in distinct.changes:
            is_excepted = _skip_field(change) in form
            choices.actions[change.name] = "skip" if is_excepted else action
            if edits and not is_excepted:
                choices.edits[change.name] = edits
    return choices


def _edits_in(form: dict[str, str], index: int, distinct: DistinctChange) -> dict[str, str]:
    """Return the texts of a change that the user has rewritten, by id."""
    edits = {}
    for position, text in enumerate(distinct.texts):
        entered = _as_entered(form.get(f"edit-{index}-{position}", text.new))
        # The page shows invisible characters as escapes, and the browser sends those back.
        if entered not in (_as_entered(formatting.visible_text(text.new)), _as_entered(text.new)):
            edits[text.id] = _with_invisible_characters(entered, text.new)
    return edits


def _as_entered(text: str) -> str:
    return text.replace("\r\n", "\n").strip()


def _with_invisible_characters(entered: str, original: str) -> str:
    """Turn the escapes of the original's invisible characters back into those characters."""
    for character in set(original):
        escape = formatting.visible_text(character)
        if escape not in original:
            entered = entered.replace(escape, character)
    return entered


async def _chosen_plan(context: RequestContext, shown: Preview, choices: _Choices) -> RepairPlan:
    """Return the previewed plan with the user's choices. Only edited memories are planned again."""
    edited: dict[str, Change] = {}
    if choices.edits:
        current = await provenance.plan_repair(context.client, shown.trace)
        previewed = {change.name: change.version for change in shown.plan.changes}
        edits = {}
        for change in current.changes:
            if change.name in choices.edits and change.version == previewed[change.name]:
                edits[change.name] = choices.edits[change.name]
        again = await provenance.plan_repair(
            context.client,
            shown.trace,
            shown.replacement,
            statement=shown.statement,
            edits=edits,
            with_guesses=True,
        )
        edited = {change.name: change for change in again.changes if change.name in edits}

    changes, actions = [], dict(choices.actions)
    for change in shown.plan.changes:
        new = edited.get(change.name)
        if change.name not in choices.edits:
            changes.append(change)
        elif new is not None and new.version == change.version:
            changes.append(new)
            actions[change.name] = new.action  # It is `skip` if the edits restore the old text.
        else:
            # It was written after the preview. The old change requires the old version, so the
            # repair leaves the memory alone, and reports that.
            changes.append(change)
            actions[change.name] = "replace" if "replace" in change.options else "drop"
    return replace(shown.plan, changes=tuple(changes)).choose(actions)
