"""Shared handling of the forms that write.

A confirmation applies what its page showed, or the page shows the new plan. Each form carries the
commit at which its page was read (`shown_at`), and its commit uses that point in one of two ways:

- It is *pinned* to it, where later writes can simply be left alone. A merge takes its source as it
  was, and the erasure of a key covers the versions up to there. So a busy bot cannot block them.
- It is *conditional* on it. The node rejects the commit if what it changes was written since, and
  `submit` hands the page a `Draft` that is outdated, to be shown beside the new plan.

That covers what others write after a preview. `confirmations.py` covers what the person changes.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar
from urllib.parse import parse_qsl

import msgspec
from starlette.responses import RedirectResponse, Response

from statehouse import (
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    StatehouseError,
)
from statehouse._values import codec
from statehouse.console.confirmations import OtherSubjectError
from statehouse.console.formatting import number_in
from statehouse.console.request_context import RequestContext
from statehouse.errors import Conflict, PointOutOfRangeError

FORM_BYTES_MAX: Final = 4 * 1024 * 1024
"""Enough for a typical value of the maximum size after percent-encoding."""
FIELDS_MAX: Final = 4096
VISIBILITY_TIMEOUT_S: Final = 1.0
ROWS_SHOWN: Final = 200
"""How many keys of a plan are listed."""

MISTYPED: Final = (InvalidRequestError, NotFoundError, PermissionDeniedError)
"""What a wrong id, label or commit raises."""

Form = dict[str, str]
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Draft:
    """What a person has entered, and why it was not applied. Empty when a form is first opened.

    Attributes:
        form: The submitted fields.
        error: Why nothing was written, or "" if only a preview was asked for.
        is_outdated: Whether that is because something has changed since the page was read.
        conflicts: The conditions that have failed then, if the node has rejected a commit.
        was_reset: Whether its choices were dropped, because they were about something else.
    """

    form: Form = field(default_factory=dict)
    error: str = ""
    is_outdated: bool = False
    conflicts: tuple[Conflict, ...] = ()
    was_reset: bool = False

    @property
    def status(self) -> int:
        """The HTTP status of the page that shows it."""
        return 409 if self.error else 200


async def submit(
    context: RequestContext, apply: Callable[[RequestContext, Form], Awaitable[Response | None]]
) -> Response | Draft:
    """Apply a posted form, and return the page that follows, or else what to show in the form.

    Args:
        context: The request. Unless it is a POST, the result is an empty draft.
        apply: Commits, and returns the page that follows, or None if the form only asks for a
            preview. It raises ConflictError if the plan is no longer the one that was shown.
    """
    if context.request.method != "POST":
        return Draft()
    form: Form = {}
    try:
        form = await read_form(context)
        return await apply(context, form) or Draft(form)
    except OtherSubjectError as rejection:
        attribution = {name: text for name, text in form.items() if name in ("reason", "actor")}
        return Draft(attribution, "" if "preview" in form else str(rejection), was_reset=True)
    except ConflictError as rejection:
        return Draft(form, str(rejection), is_outdated=True, conflicts=rejection.conflicts)
    except StatehouseError as rejection:
        return Draft(form, str(rejection))


@contextmanager
def conflict_reported_as(message: str) -> Iterator[None]:
    """Reword a ConflictError, whose own text is meant for a programmer."""
    try:
        yield
    except ConflictError as error:
        raise ConflictError(message, error.conflicts) from None


async def preview(
    context: RequestContext, read: Callable[[], Awaitable[dict[str, Any]]]
) -> dict[str, Any]:
    """Return the variables of a plan, with its `served_at`. If it cannot be read, say why.

    The form is still shown then, so that it keeps its input, but it confirms nothing.
    """
    if not context.console.nodes.has_quorum:  # Reading would block until it times out.
        return {"served_at": 0, "failure": "the cluster has no quorum, so there is no preview"}
    try:
        return {"failure": ""} | await read()
    except StatehouseError as failure:
        return {"served_at": 0, "failure": str(failure)}


def refused_query(
    context: RequestContext, template: str, error: StatehouseError, **variables: Any
) -> Response:
    """Render a page with only its form, as it was typed, and the error beside it."""
    status = {NotFoundError: 404, PermissionDeniedError: 403}
    code = next((code for kind, code in status.items() if isinstance(error, kind)), 400)
    return context.page(template, status=code, error=str(error), **variables)


def shown_at(form: Form) -> int:
    """Return the commit at which a form's page was read. Raises InvalidRequestError without one."""
    commit_ts = number_in(form.get("served_at", ""))
    if not commit_ts:
        raise InvalidRequestError("the form had no preview, so nothing was written; check this one")
    return commit_ts


def shown_version(form: Form) -> int:
    """Return the version of the key that a form showed, or 0 if it had never been written."""
    version = number_in(form.get("version", ""))
    if version is None:
        raise InvalidRequestError("the form has no version to compare with; open it again")
    return version


def json_in(form: Form, name: str, kind: type[T]) -> T | None:
    """Parse a hidden field that has JSON of some type. Returns None if the form has none."""
    if name not in form:
        return None
    try:
        return msgspec.convert(json.loads(form[name]), kind)
    except (ValueError, RecursionError, msgspec.ValidationError):
        raise InvalidRequestError("the form cannot be read; open it again") from None


async def read_form(context: RequestContext, fields_max: int = FIELDS_MAX) -> dict[str, str]:
    """Like `read_fields`, for a form that writes, which a read-only console rejects."""
    if context.console.read_only:
        raise InvalidRequestError("this console was started with --read-only")
    return await read_fields(context, fields_max)


async def read_fields(context: RequestContext, fields_max: int = FIELDS_MAX) -> dict[str, str]:
    """Parse the form. Raises InvalidRequestError if it is invalid."""
    if hasattr(context.request.state, "form"):  # A body can be read only once.
        return dict(context.request.state.form)
    body = bytearray()
    async for chunk in context.request.stream():
        body += chunk
        if len(body) > FORM_BYTES_MAX:
            raise InvalidRequestError("the form is too large; use statehousectl for such values")
    try:
        fields = parse_qsl(body.decode(), keep_blank_values=True, max_num_fields=fields_max)
    except ValueError as error:
        raise InvalidRequestError(f"the form cannot be read: {error}") from None
    form = context.request.state.form = dict(fields)  # An error page offers to send it again.
    return form


def parsed_value(text: str) -> Any:
    """Parse a JSON value from a form. Raises InvalidRequestError."""
    try:
        return codec.parse_json(text)
    except (ValueError, RecursionError) as error:
        raise InvalidRequestError(
            f'the value is not valid JSON (strings need "quotes"): {error}'
        ) from None


def metadata(context: RequestContext, form: dict[str, str]) -> dict[str, Any]:
    """Return the actor and reason for a write. Fails early without a quorum."""
    if not context.console.nodes.has_quorum:
        raise InvalidRequestError(
            "the cluster has no quorum, so nothing can be written now; your input is preserved"
        )
    if not form.get("reason", "").strip():
        raise InvalidRequestError("a reason is required; it is recorded with the commit")
    actor = context.console.user or form.get("actor", "").strip() or context.console.actor
    return {"actor": actor, "reason": form["reason"].strip()}


async def redirect(context: RequestContext, commit_ts: int | None, address: str) -> Response:
    """Return a redirect to a page that shows the result of a commit."""
    if commit_ts is None:  # The form is shown again, with this.
        raise InvalidRequestError("there was nothing to change, so nothing was written")
    await wait_until_visible(context, commit_ts)
    return RedirectResponse(address, 303)


async def wait_until_visible(context: RequestContext, commit_ts: int | None) -> None:
    """Wait briefly until stale reads include the commit, so that the next page shows it."""
    if commit_ts is None:
        return
    deadline_s = asyncio.get_running_loop().time() + VISIBILITY_TIMEOUT_S
    while asyncio.get_running_loop().time() < deadline_s:
        try:
            await context.client.with_options(stale=True).as_of(commit_ts)
        except PointOutOfRangeError:
            await asyncio.sleep(0.02)
        else:
            return
