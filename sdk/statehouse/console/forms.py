"""Shared handling of the forms that write."""

import asyncio
from typing import Any, Final
from urllib.parse import parse_qsl

from statehouse import InvalidRequestError
from statehouse._values import codec
from statehouse.console.request_context import RequestContext
from statehouse.errors import PointOutOfRangeError

FORM_BYTES_MAX: Final = 4 * 1024 * 1024
"""Enough for a typical value of the maximum size after percent-encoding."""
FIELDS_MAX: Final = 4096
VISIBILITY_TIMEOUT_S: Final = 1.0


async def read_form(context: RequestContext, fields_max: int = FIELDS_MAX) -> dict[str, str]:
    """Like `read_fields`, for a form that writes, which a read-only console rejects."""
    if context.console.read_only:
        raise InvalidRequestError("this console was started with --read-only")
    return await read_fields(context, fields_max)


async def read_fields(context: RequestContext, fields_max: int = FIELDS_MAX) -> dict[str, str]:
    """Parse the form. Raises InvalidRequestError if it is invalid."""
    body = bytearray()
    async for chunk in context.request.stream():
        body += chunk
        if len(body) > FORM_BYTES_MAX:
            raise InvalidRequestError("the form is too large; use statehousectl for such values")
    try:
        fields = parse_qsl(body.decode(), keep_blank_values=True, max_num_fields=fields_max)
    except ValueError as error:
        raise InvalidRequestError(f"the form cannot be read: {error}") from None
    return dict(fields)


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
