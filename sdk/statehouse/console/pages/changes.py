"""The forms that write: fork, label, write, delete, revert, rollback and erase.

GET shows the form. POST performs the change and redirects to the result, or shows the form again
with the error and the user's input. `forms.py` explains how a change is tied to its preview.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from starlette.responses import Response

from statehouse import InvalidRequestError, NotFoundError, conversations
from statehouse._shared.replicated import markers
from statehouse._toolkit.approved import set_label_if_version
from statehouse.console import formatting, forms
from statehouse.console.forms import Draft, Form
from statehouse.console.pages import conversation, erasure, rollback
from statehouse.console.queries import open_view
from statehouse.console.request_context import RequestContext
from statehouse.console.transcript import flatten
from statehouse.conversations._attribution.attribution import CORRECTION
from statehouse.conversations._threads import overview
from statehouse.conversations._threads.redaction import for_display
from statehouse.memories.editing import operator_extra, plan_write
from statehouse.models import Attached, Preview
from statehouse.models.diff import same

Variables = dict[str, Any]

_KEY_CHANGED: Final = (
    "the key is not as this form showed it, so nothing was written; check its current value"
)


async def _fork(context: RequestContext, form: Form, options: dict[str, Any]) -> Response:
    name, at = form.get("name", ""), context.number("at")
    if at and "without" in form:
        at -= 1
    point = await context.client.fork(context.text("id"), name, at, **options)
    return await forms.redirect(context, point.forked_at, context.link("agent", id=name))


async def _branch(context: RequestContext, form: Form, options: dict[str, Any]) -> Response:
    """Fork a conversation at the point from which its framework can continue after a step."""
    agent_id, name, view = context.text("id"), form.get("name", ""), await context.view()
    transcript, _ = await conversation.locate(
        context, view, await view.list_conversations(agent_id)
    )
    step, last = transcript.selected, transcript.last_before_fork
    if step is None or step.id != context.text("step") or last is None or last.resume is None:
        raise NotFoundError("that step cannot be resumed; select it again in the conversation")
    fork = await conversations.fork(context.client, agent_id, last, name, **options)
    await forms.wait_until_visible(context, fork.commit_ts)
    page = transcript.conversation
    return context.page(
        "forked.html",
        agent_id=agent_id,
        conversation_path=page.path,
        fork_id=fork.agent_id,
        point=last.resume,
        stop=await view.decode(overview.stop_of_fork, page.framework, fork, last),
    )


async def _parallel_steps(context: RequestContext, _draft: Draft) -> Variables:
    """Return the names of the steps that ran beside the selected one, and that its fork has too."""
    view = await context.view()
    paths = await view.list_conversations(context.text("id"))
    transcript, _ = await conversation.locate(context, view, paths)
    last = transcript.last_before_fork
    if last is None or last.resume is None or transcript.selected is None:
        return {"parallel": []}
    ids = conversation.parallel_steps(transcript.selected_branch, transcript.selected)
    names = [
        step.name
        for step in flatten(transcript.selected_branch)
        if step.id in ids and step.path == last.path and step.status == "completed"
        if step.resume == last.resume or step.commit_ts <= last.resume.commit_ts
    ]
    return {"parallel": names if transcript.conversation.framework == "langgraph" else []}


async def _label(context: RequestContext, form: Form, options: dict[str, Any]) -> Response:
    agent_id, at, name = context.text("id"), context.number("at"), form.get("name", "")
    # A label is moved only by a form that has shown where it is.
    version = forms.shown_version(form) if form.get("moves") == name else 0
    with forms.conflict_reported_as(f"the label {name} names another commit; nothing was written"):
        commit_ts = await set_label_if_version(
            context.client, agent_id, name, at, version=version, metadata=options
        )
    return await forms.redirect(context, commit_ts, context.link("agent", id=agent_id, at=at))


async def _label_in_use(context: RequestContext, draft: Draft) -> Variables:
    """Return the label that the form would move, once it has turned out that there is one."""
    if not draft.is_outdated:
        return {"label": None}
    labels = await context.client.labels.list(context.text("id"), stale=False)
    return {"label": next((row for row in labels if row.name == draft.form.get("name")), None)}


async def _write(context: RequestContext, form: Form, options: dict[str, Any]) -> Response:
    agent_id, key = context.text("id"), context.text("key") or form.get("name", "")
    entered = forms.parsed_value(form["value"]) if "value" in form else None
    await context.client.ownerships.check(agent_id, [key])
    shown = await context.client.get_state(
        agent_id, key, version=context.number("from") or None, verified=True, stale=False
    )
    if "value" not in form and not (context.number("from") and shown.exists):
        raise InvalidRequestError("there is no value to write; open the form again")
    value = entered if "value" in form else shown.value
    # A value that is restored or left unchanged keeps its vectors.
    attachment = shown.attachment if shown.exists and same(shown.value, value) else b""
    if not attachment and (edit := await plan_write(context.client, (agent_id, key), value)):
        attachment = edit.stored.attachment
    # Otherwise a value that was meant to expire would stay forever.
    at = shown.commit_ts if context.number("from") else shown.served_at
    ttls = await context.client.tooling.get_ttls(agent_id, [key], at=at) if shown.exists else {}
    extra = (
        markers.kept_entries({CORRECTION: "true"}) if shown.version else operator_extra(agent_id)
    )
    attached = Attached(value, attachment)
    with forms.conflict_reported_as(_KEY_CHANGED):
        async with context.client.begin_transaction(**options, extra=extra) as tx:
            tx.write(agent_id, key, attached, ttl=ttls.get(key), **_conditions(form))
    return await forms.redirect(context, tx.commit_ts, context.link("key", id=agent_id, key=key))


async def _delete(context: RequestContext, form: Form, options: dict[str, Any]) -> Response:
    agent_id, key = context.text("id"), context.text("key")
    await context.client.ownerships.check(agent_id, [key])
    extra = operator_extra(agent_id)
    with forms.conflict_reported_as(_KEY_CHANGED):
        async with context.client.begin_transaction(**options, extra=extra) as tx:
            tx.delete(agent_id, key, **_conditions(form))
    return await forms.redirect(context, tx.commit_ts, context.link("key", id=agent_id, key=key))


def _conditions(form: Form) -> dict[str, Any]:
    """Return the conditions that the key is still as the form showed it."""
    if version := forms.shown_version(form):
        return {"if_version": version, "if_unchanged_since": forms.shown_at(form)}
    return {"if_absent": True}


async def _value_to_replace(context: RequestContext, draft: Draft) -> Variables:
    """Return a key's current record, and the text that the form starts with."""
    key = context.text("key")
    if draft.is_outdated:
        key = key or draft.form.get("name", "")  # The new key exists, so this now edits it.
    variables: Variables = {"key": key, "current": None, "hint": "", "value": ""}
    if not key:
        return variables
    # After a conflict, a node that lags might not have the other write yet.
    read = partial(
        context.client.get_state,
        context.text("id"),
        key,
        preview_bytes=formatting.TEXT_LENGTH_MAX,
        stale=not draft.is_outdated,
    )
    record = variables["current"] = await read()
    if version := context.number("from"):
        record = await read(version=version)
    value = record.value
    if isinstance(value, bytes | Preview) or for_display(record).value != value:
        size = formatting.size_text(formatting.size_bytes(value))
        effect = (
            "It is written again as it is." if version else "What you write replaces all of it."
        )
        variables["hint"] = f"It holds {size}, which cannot be edited here. {effect}"
    elif record.exists or version:
        variables["value"] = formatting.text(value)
    return variables


async def _revert(context: RequestContext, _: Form, options: dict[str, Any]) -> Response:
    agent_id = context.text("id")
    at = rollback.required_commit_ts(context)
    commit_ts = await context.client.revert(agent_id, at, **options, extra=operator_extra(agent_id))
    return await forms.redirect(context, commit_ts, context.link("agent", id=agent_id))


async def _no_preview(_context: RequestContext, _draft: Draft) -> Variables:
    return {}


@dataclass(frozen=True, slots=True)
class Change:
    """The text and the handlers of one form."""

    title: str
    button: str
    run: Callable[[RequestContext, Form, dict[str, Any]], Awaitable[Response | None]]
    note: str
    name: str = ""
    """The label of the form's name field, or "" if it has none."""
    preview: Callable[[RequestContext, Draft], Awaitable[Variables]] = _no_preview
    """Reads what the form shows."""
    template: str = "change.html"
    is_final: bool = False
    """Whether the change is irreversible."""
    can_exclude: bool = False
    """Whether the form offers to leave out the selected commit."""


CHANGES: Final = {
    "fork": Change(
        "Fork from here",
        "Fork",
        _fork,
        "Creates an independent agent with this agent's state at commit {at}. Run your application"
        " under the new name, then compare the two and merge them if you want.",
        "Name of the new agent",
        can_exclude=True,
    ),
    "branch": Change(
        "Fork from here",
        "Fork",
        _branch,
        "Creates an independent copy of the conversation, at the nearest point from which it can"
        " continue after this step. You then get the code that resumes it.",
        "Name of the new thread",
        preview=_parallel_steps,
    ),
    "label": Change(
        "Label this commit",
        "Set label",
        _label,
        "Names commit {at} of this agent, so that you can find it and compare with it later.",
        "Label",
        preview=_label_in_use,
        template="change_label.html",
    ),
    "write": Change(
        "Write",
        "Write",
        _write,
        "Fails if the key is written concurrently. Earlier versions are kept. A TTL starts again.",
        "Key",
        preview=_value_to_replace,
        template="change_value.html",
    ),
    "delete": Change(
        "Delete",
        "Delete",
        _delete,
        "Deletes the key. Earlier versions are kept, and it can be written again.",
        preview=_value_to_replace,
        template="change_value.html",
    ),
    "revert": Change(
        "Revert this commit",
        "Revert",
        _revert,
        "Restores the previous value of each key that commit {at} wrote, in a new commit. Fails if"
        " any of them has been written since.",
    ),
    "restore": Change(
        "Roll back to this state",
        "Roll back",
        rollback.apply,
        "Restores these keys to their values at commit {at}, in a new commit. What it replaces"
        " remains in the history.",
        preview=rollback.preview,
        template="change_rollback.html",
    ),
    "erase": Change(
        "Erase permanently",
        "Erase permanently",
        erasure.erase_key,
        "Erases every value that this key has had until now, including where forks inherit it, and"
        " purges all members' disks. Names remain. This cannot be undone.",
        preview=erasure.preview_key,
        template="change_erasure.html",
        is_final=True,
    ),
    "erase-all": Change(
        "Erase all values",
        "Erase permanently",
        erasure.erase_agent,
        "Erases every value that this agent has ever had, including where forks inherit it, and"
        " purges all members' disks. Names remain. This cannot be undone.",
        preview=erasure.preview_agent,
        template="change_erasure.html",
        is_final=True,
    ),
}


async def show(context: RequestContext) -> Response:
    """Show or submit the form named by the `do` parameter."""
    change = CHANGES.get(context.text("do"))
    if change is None:
        raise InvalidRequestError("there is no such form; start from an agent's page")
    if context.request.method == "GET" and context.number("at"):
        (await open_view(context.client, context.namespace)).point(context.number("at"))

    async def apply(context: RequestContext, form: Form) -> Response | None:
        return await change.run(context, form, forms.metadata(context, form))

    draft = await forms.submit(context, apply)
    if isinstance(draft, Response):
        return draft
    variables = {
        "action": context.text("do"),
        "agent_id": context.text("id"),
        "at": context.text("at"),
        "change": change,
        "draft": draft,
        "key": context.text("key"),
        "note": change.note.format(at=context.text("at")),
        "source_version": context.number("from"),
    }
    variables |= await change.preview(context, draft)
    return context.page(change.template, status=draft.status, **variables)
