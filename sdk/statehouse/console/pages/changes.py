"""Changes what an agent holds, or names and forks its moments: each as a form of its own.

GET shows the form, POST does it and leads to the result. What was refused stands above the form,
with all that was typed.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import RedirectResponse, Response

from statehouse import ConflictError, InvalidRequestError, Preview, StatehouseError, values
from statehouse.console import formatting
from statehouse.console.forms import metadata, read_form, seen
from statehouse.console.request_context import number_in
from statehouse.managed import check_unmanaged

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from statehouse import ErasureStatus
    from statehouse.console.request_context import Visit

ERASE_WAIT_S: Final = 3.0
Form = dict[str, str]
Done = tuple[int | None, str | Response]
"""The commit, and where to go or what to show."""


async def _fork(visit: Visit, form: Form, about: dict[str, Any]) -> Done:
    name, at = form.get("name", ""), visit.number("at")
    if at and "without" in form:
        at -= 1
    point = await visit.console.client.fork(visit.text("id"), name, at, **about)
    return point.forked_at, visit.link("agent", id=name)


async def _label(visit: Visit, form: Form, about: dict[str, Any]) -> Done:
    agent_id, at, name = visit.text("id"), visit.number("at"), form.get("name", "")
    commit_ts = await visit.console.client.label(agent_id, name, at, **about)
    return commit_ts, visit.link("agent", id=agent_id, at=at)


async def _write(visit: Visit, form: Form, about: dict[str, Any]) -> Done:
    agent_id, key = visit.text("id"), visit.text("key") or form.get("name", "")
    check_unmanaged("edit", agent_id, [key])
    try:
        value = values.typed(form.get("value", ""))
    except (ValueError, RecursionError) as error:
        raise InvalidRequestError(
            f'the value is no JSON (a text stands in "quotes"): {error}'
        ) from None
    async with visit.console.client.begin_transaction(**about) as tx:
        tx.write(agent_id, key, value, if_version=_version(form))
    return tx.commit_ts, visit.link("key", id=agent_id, key=key)


async def _delete(visit: Visit, form: Form, about: dict[str, Any]) -> Done:
    agent_id, key = visit.text("id"), visit.text("key")
    check_unmanaged("edit", agent_id, [key])
    async with visit.console.client.begin_transaction(**about) as tx:
        tx.delete(agent_id, key, if_version=_version(form))
    return tx.commit_ts, visit.link("key", id=agent_id, key=key)


def _version(form: Form) -> int:
    version = number_in(form.get("version", ""))
    if version is None:
        raise InvalidRequestError("the form does not say which version you saw; open it anew")
    return version


def _at(visit: Visit) -> int:
    """The commit that the address names. Without one, a restore would empty the agent."""
    at = visit.number("at")
    if not at:
        raise InvalidRequestError("the address does not say which commit; begin from its page")
    return at


async def _revert(visit: Visit, _: Form, about: dict[str, Any]) -> Done:
    agent_id = visit.text("id")
    commit_ts = await visit.console.client.revert(agent_id, _at(visit), **about)
    return commit_ts, visit.link("agent", id=agent_id)


async def _restore(visit: Visit, _: Form, about: dict[str, Any]) -> Done:
    agent_id = visit.text("id")
    commit_ts = await visit.console.client.rollback(agent_id, _at(visit), **about)
    return commit_ts, visit.link("agent", id=agent_id)


async def _erasure(visit: Visit, **options: Any) -> ErasureStatus:
    """Erases the key, or everything; a missing key must not mean everything."""
    what = {"everything": True} if visit.text("do") == "erase-all" else {"key": visit.text("key")}
    return await visit.console.client.erase(visit.text("id"), **what | options)


async def _erase(visit: Visit, _: Form, about: dict[str, Any]) -> Done:
    erased = await _erasure(visit, timeout=ERASE_WAIT_S, **about)
    record = json.dumps(erased.to_dict())
    return erased.commit_ts, visit.page("erased.html", erased=erased, record=record)


@dataclass(frozen=True, slots=True)
class Change:
    """What one form does, in words and in deed."""

    title: str
    button: str
    run: Callable[[Visit, Form, dict[str, Any]], Awaitable[Done]]
    note: str
    name: str = ""
    """What the form asks a name for; "": for nothing."""
    is_final: bool = False
    """Nobody can take it back."""


CHANGES: Final = {
    "fork": Change(
        "Fork from here",
        "Fork",
        _fork,
        "A new agent that begins as this one was at commit {at}, and stays apart from it: let your"
        " program go on there under the new name, then compare the two, and merge if you like.",
        "Name of the new agent",
    ),
    "label": Change(
        "Label this moment",
        "Set label",
        _label,
        "A name for commit {at} of this agent, to be found and compared by.",
        "Label",
    ),
    "write": Change(
        "Write",
        "Write",
        _write,
        "Only if nobody writes the key meanwhile. Earlier versions stay.",
        "Key",
    ),
    "delete": Change(
        "Delete",
        "Delete",
        _delete,
        "The key holds no value from then on. Earlier versions stay, and it can be written anew.",
    ),
    "revert": Change(
        "Revert this commit",
        "Revert",
        _revert,
        "Gives each key that commit {at} wrote the value it had before, in a new commit. Only if"
        " none of them was written since.",
    ),
    "restore": Change(
        "Restore this state",
        "Restore",
        _restore,
        "Makes all keys what they were at commit {at}, in a new commit. What was written since"
        " stays in the history.",
    ),
    "erase": Change(
        "Erase for ever",
        "Erase for ever",
        _erase,
        "Nobody will read any value that this key ever had, neither here nor in forks, and all"
        " members clear their disks. Names and reasons stay. This cannot be taken back.",
        is_final=True,
    ),
    "erase-all": Change(
        "Erase all values",
        "Erase for ever",
        _erase,
        "Nobody will read any value that this agent ever had, neither here nor in forks, and all"
        " members clear their disks. Names and reasons stay. This cannot be taken back.",
        is_final=True,
    ),
}


async def show(visit: Visit) -> Response:
    """The form `do`, or what came of it."""
    change = CHANGES.get(visit.text("do"))
    if change is None:
        raise InvalidRequestError("there is no such form; begin from the page of an agent")
    form: Form = {}
    error = ""
    if visit.request.method == "POST":
        try:
            form = await read_form(visit)
            commit_ts, result = await change.run(visit, form, metadata(visit, form))
        except StatehouseError as refused:
            error = str(refused)
            if isinstance(refused, ConflictError):
                # That tells of the new version; after all else, only the one seen may be replaced.
                form.pop("version", None)
        else:
            await seen(visit, commit_ts)
            return RedirectResponse(result, 303) if isinstance(result, str) else result
    erased = None
    if change.run is _erase:
        # Submitting the form reports the same error.
        with suppress(StatehouseError):
            erased = await _erasure(visit, dry_run=True, namespace=visit.namespace)
    value, version, hint = await _present(visit)
    return visit.page(
        "change.html",
        status=409 if error else 200,
        agent_id=visit.text("id"),
        at=visit.text("at"),
        change=change,
        erased=erased,
        error=error,
        form=form,
        hint=hint,
        key=visit.text("key"),
        note=change.note.format(at=visit.text("at")),
        value=form.get("value", value),
        version=form.get("version", version),
    )


async def _present(visit: Visit) -> tuple[str, int, str]:
    """The value to begin with, as text; the key's present version; why the text is empty."""
    key = visit.text("key")
    if visit.text("do") not in ("write", "delete") or not key:
        return "", 0, ""
    about: dict[str, Any] = {"namespace": visit.namespace, "stale": True}
    now = await visit.console.client.get_state(
        visit.text("id"), key, preview_bytes=formatting.TEXT_LENGTH_MAX, **about
    )
    value = now.value
    if version := visit.number("from"):
        older = await visit.console.client.get_state(
            visit.text("id"), key, version=version, **about
        )
        value = older.value
    if isinstance(value, bytes | Preview):
        size = formatting.size_text(formatting.size_bytes(value))
        hint = f"It holds {size}, which cannot be edited here. What you write replaces all of it."
        return "", now.version, hint
    return formatting.text(value) if now.exists or version else "", now.version, ""
