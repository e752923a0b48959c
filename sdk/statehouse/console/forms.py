"""Reads forms that change something, and asks who does it and why."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl

from statehouse import InvalidRequestError, PointOutOfRangeError

if TYPE_CHECKING:
    from statehouse.console.request_context import Visit

FORM_BYTES_MAX: Final = 4 * 1024 * 1024
"""A value of the largest size, with each of its bytes quoted where that is usual."""
FIELDS_MAX: Final = 4096
SEEN_WITHIN_S: Final = 1.0


async def read_form(visit: Visit) -> dict[str, str]:
    """The fields of the form; raises InvalidRequestError if it is too large."""
    if visit.console.read_only:
        raise InvalidRequestError("this console was started with --read-only")
    body = bytearray()
    async for piece in visit.request.stream():
        body += piece
        if len(body) > FORM_BYTES_MAX:
            raise InvalidRequestError("the form is too large; use statehousectl for such values")
    try:
        fields = parse_qsl(body.decode(), keep_blank_values=True, max_num_fields=FIELDS_MAX)
    except ValueError as error:
        raise InvalidRequestError(f"the form cannot be read: {error}") from None
    return dict(fields)


def metadata(visit: Visit, form: dict[str, str]) -> dict[str, Any]:
    """Who changes something and why, as the event keeps it; refuses if most nodes are away."""
    if not visit.console.nodes.has_majority:
        raise InvalidRequestError(
            "most nodes do not answer, so nothing can be written now; what you typed is still here"
        )
    if not form.get("reason", "").strip():
        raise InvalidRequestError("say why: the history keeps the reason")
    actor = form.get("actor", "").strip() or visit.console.actor
    return {"actor": actor, "reason": form["reason"].strip(), "namespace": visit.namespace}


async def seen(visit: Visit, commit_ts: int | None) -> None:
    """Waits until the node that is read from has the commit, so that the next page shows it."""
    if commit_ts is None:
        return
    ends_s = asyncio.get_running_loop().time() + SEEN_WITHIN_S
    while asyncio.get_running_loop().time() < ends_s:
        try:
            await visit.console.client.as_of(commit_ts, namespace=visit.namespace, stale=True)
        except PointOutOfRangeError:
            await asyncio.sleep(0.02)
        else:
            return
