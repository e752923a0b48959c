"""The forms that write: fork, label, write, delete, revert, rollback and erase.

GET shows the form. POST performs the change and redirects to the result, or shows the form again
with the error and the user's input.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from starlette.responses import RedirectResponse, Response

from statehouse import (
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    StatehouseError,
    StateResult,
)
from statehouse._memories import plan_write
from statehouse.console import formatting
from statehouse.console.formatting import number_in
from statehouse.console.forms import metadata, parsed_value, read_form, wait_until_visible
from statehouse.console.pages import conversation
from statehouse.console.request_context import RequestContext
from statehouse.console.streaming import page_with_progress
from statehouse.conversations._attribution.attribution import CORRECTION
from statehouse.conversations._threads.redaction import for_display
from statehouse.forgetting import _memory
from statehouse.forgetting._customer.model import Address, ProgressCallback
from statehouse.forgetting._customer.requests import has_recorded
from statehouse.integrations.langgraph._format.store_layout import is_memory
from statehouse.models import Attached, ErasureStatus, Preview
from statehouse.models.diff import same

ERASE_WAIT_S: Final = 3.0
Form = dict[str, str]
Outcome = tuple[int | None, str | Response]
"""The commit_ts, and the URL to redirect to or the page to show."""


async def _fork(context: RequestContext, form: Form, options: dict[str, Any]) -> Outcome:
    name, at = form.get("name", ""), context.number("at")
    if at and "without" in form:
        at -= 1
    point = await context.client.fork(context.text("id"), name, at, **options)
    return point.forked_at, context.link("agent", id=name)


async def _branch(context: RequestContext, form: Form, options: dict[str, Any]) -> Outcome:
    """Fork a conversation at the point from which its framework can continue after a step."""
    agent_id, name, view = context.text("id"), form.get("name", ""), await context.view()
    transcript, _ = await conversation.locate(
        context, view, await view.list_conversations(agent_id)
    )
    step, point = transcript.selected, transcript.resume
    if step is None or step.id != context.text("step") or point is None:
        raise NotFoundError("that step cannot be resumed; select it again in the conversation")
    if not name:
        raise InvalidRequestError("the fork needs a name")
    fork_id = point.agent_id(name)
    fork = await context.client.fork(agent_id, fork_id, point.commit_ts, **options)
    return fork.forked_at, context.page(
        "forked.html",
        agent_id=agent_id,
        code=point.code(name),
        conversation_path=transcript.conversation.path,
        fork_id=fork_id,
        point=point,
    )


async def _label(context: RequestContext, form: Form, options: dict[str, Any]) -> Outcome:
    agent_id, at, name = context.text("id"), context.number("at"), form.get("name", "")
    commit_ts = await context.client.labels.set(agent_id, name, at, **options)
    return commit_ts, context.link("agent", id=agent_id, at=at)


async def _write(context: RequestContext, form: Form, options: dict[str, Any]) -> Outcome:
    agent_id, key = context.text("id"), context.text("key") or form.get("name", "")
    entered = parsed_value(form["value"]) if "value" in form else None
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
    extra = {CORRECTION: "true"} if shown.version else None
    async with context.client.begin_transaction(**options, extra=extra) as tx:
        tx.write(agent_id, key, Attached(value, attachment), ttl=ttls.get(key), **_conditions(form))
    return tx.commit_ts, context.link("key", id=agent_id, key=key)


async def _delete(context: RequestContext, form: Form, options: dict[str, Any]) -> Outcome:
    agent_id, key = context.text("id"), context.text("key")
    await context.client.ownerships.check(agent_id, [key])
    async with context.client.begin_transaction(**options) as tx:
        tx.delete(agent_id, key, **_conditions(form))
    return tx.commit_ts, context.link("key", id=agent_id, key=key)


def _conditions(form: Form) -> dict[str, Any]:
    """Return the conditions that the key is still as the form showed it."""
    version, served_at = (number_in(form.get(name, "")) for name in ("version", "served_at"))
    if version == 0:
        return {"if_absent": True}
    if version is None or served_at is None:
        raise InvalidRequestError("the form has no version to compare with; open it again")
    return {"if_version": version, "if_unchanged_since": served_at}


def _required_commit_ts(context: RequestContext) -> int:
    """Return the required `at` parameter. Without it, a rollback would empty the agent."""
    at = context.number("at")
    if not at:
        raise InvalidRequestError("the URL does not specify a commit; start from the commit's page")
    return at


async def _revert(context: RequestContext, _: Form, options: dict[str, Any]) -> Outcome:
    agent_id = context.text("id")
    commit_ts = await context.client.revert(agent_id, _required_commit_ts(context), **options)
    return commit_ts, context.link("agent", id=agent_id)


async def _rollback(context: RequestContext, _: Form, options: dict[str, Any]) -> Outcome:
    agent_id = context.text("id")
    commit_ts = await context.client.rollback(agent_id, _required_commit_ts(context), **options)
    return commit_ts, context.link("agent", id=agent_id)


async def _erasure(context: RequestContext, **options: Any) -> ErasureStatus:
    """Erase the key or the whole agent. A missing key must never mean the whole agent."""
    scope = (
        {"everything": True} if context.text("do") == "erase-all" else {"key": context.text("key")}
    )
    return await context.client.erase(context.text("id"), **scope | options)


async def _erase(context: RequestContext, _: Form, options: dict[str, Any]) -> Outcome:
    memory, requests = _memory_to_erase(context), None
    if memory is None:
        erasure = await _erasure(context, timeout=ERASE_WAIT_S, **options)
    elif await has_recorded(context.client):
        return None, await _erase_with_progress(context, memory, options)
    else:
        result = await _memory.erase(
            context.client, memory, lambda _: None, wait_s=ERASE_WAIT_S, **options
        )
        erasure, requests = result.status, result.requests
    return erasure.commit_ts, context.page("erased.html", erased=erasure, requests=requests)


def _memory_to_erase(context: RequestContext) -> Address | None:
    """Return what the form erases, if that is an item of the LangGraph store."""
    agent_id, key = context.text("id"), context.text("key")
    if context.text("do") == "erase" and key and is_memory(agent_id, key):
        return Address(agent_id, key=key)
    return None


async def _erase_with_progress(
    context: RequestContext, memory: Address, options: dict[str, Any]
) -> Response:
    """Erase a memory and the recorded requests of its readers, of which there may be thousands."""

    async def erase(progress: ProgressCallback) -> _memory.MemoryErasure:
        return await _memory.erase(context.client, memory, progress, wait_s=ERASE_WAIT_S, **options)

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


@dataclass(frozen=True, slots=True)
class Change:
    """The text and the handler of one form."""

    title: str
    button: str
    run: Callable[[RequestContext, Form, dict[str, Any]], Awaitable[Outcome]]
    note: str
    name: str = ""
    """The label of the form's name field, or "" if it has none."""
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
        " continue after this step. You then get the line of code that resumes it.",
        "Name of the new thread",
    ),
    "label": Change(
        "Label this commit",
        "Set label",
        _label,
        "Names commit {at} of this agent, so that you can find it and compare with it later.",
        "Label",
    ),
    "write": Change(
        "Write",
        "Write",
        _write,
        "Fails if the key is written concurrently. Earlier versions are kept. A TTL starts again.",
        "Key",
    ),
    "delete": Change(
        "Delete",
        "Delete",
        _delete,
        "Deletes the key. Earlier versions are kept, and it can be written again.",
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
        _rollback,
        "Restores all keys to their values at commit {at}, in a new commit. Later writes remain in"
        " the history.",
    ),
    "erase": Change(
        "Erase permanently",
        "Erase permanently",
        _erase,
        "Erases every value that this key has ever had, including where forks inherit it, and"
        " purges all members' disks. Names and reasons remain. This cannot be undone.",
        is_final=True,
    ),
    "erase-all": Change(
        "Erase all values",
        "Erase permanently",
        _erase,
        "Erases every value that this agent has ever had, including where forks inherit it, and"
        " purges all members' disks. Names and reasons remain. This cannot be undone.",
        is_final=True,
    ),
}


async def show(context: RequestContext) -> Response:
    """Show or submit the form named by the `do` parameter."""
    change = CHANGES.get(context.text("do"))
    if change is None:
        raise InvalidRequestError("there is no such form; start from an agent's page")
    form: Form = {}
    error = ""
    if context.request.method == "POST":
        try:
            form = await read_form(context)
            commit_ts, result = await change.run(context, form, metadata(context, form))
        except StatehouseError as rejection:
            error = str(rejection)
            if isinstance(rejection, ConflictError):
                # The user has now seen the conflict. After other errors, keep the old version.
                form.pop("version", None)
                form.pop("served_at", None)
        else:
            await wait_until_visible(context, commit_ts)
            return RedirectResponse(result, 303) if isinstance(result, str) else result
    erasure_preview = requests = None
    # Without a quorum, the dry run would block until it times out.
    if change.run is _erase and context.console.nodes.has_quorum:
        # Submitting the form reports the same error.
        with suppress(StatehouseError):
            if memory := _memory_to_erase(context):
                preview = await _memory.preview(context.client, memory, lambda _: None)
                erasure_preview, requests = preview.status, preview.requests
            else:
                erasure_preview = await _erasure(context, dry_run=True)
    value, current, hint = await _current_value(context)
    return context.page(
        "change.html",
        status=409 if error else 200,
        agent_id=context.text("id"),
        at=context.text("at"),
        change=change,
        erased=erasure_preview,
        error=error,
        form=form,
        hint=hint,
        is_editable=not (hint and context.number("from")),
        key=context.text("key"),
        note=change.note.format(at=context.text("at")),
        requests=requests,
        served_at=form.get("served_at", current.served_at if current is not None else 0),
        value=form.get("value", value),
        version=form.get("version", current.version if current is not None else 0),
    )


async def _current_value(context: RequestContext) -> tuple[str, StateResult | None, str]:
    """Return the form's initial text, the key's current record, and a hint if not editable."""
    key = context.text("key")
    if context.text("do") not in ("write", "delete") or not key:
        return "", None, ""
    current = await context.client.get_state(
        context.text("id"), key, preview_bytes=formatting.TEXT_LENGTH_MAX, stale=True
    )
    record = current
    if version := context.number("from"):
        record = await context.client.get_state(
            context.text("id"),
            key,
            version=version,
            preview_bytes=formatting.TEXT_LENGTH_MAX,
            stale=True,
        )
    value = record.value
    if isinstance(value, bytes | Preview) or for_display(record).value != value:
        size = formatting.size_text(formatting.size_bytes(value))
        effect = (
            "It is written again as it is." if version else "What you write replaces all of it."
        )
        return "", current, f"It holds {size}, which cannot be edited here. {effect}"
    return formatting.text(value) if current.exists or version else "", current, ""
