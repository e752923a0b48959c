"""The page of one recorded call, with its whole request and response."""

import json
from typing import Any, Final

from starlette.responses import Response

from statehouse import NotFoundError
from statehouse.console.pages.runs import parse_call
from statehouse.console.queries import NamespaceView
from statehouse.console.request_context import RequestContext
from statehouse.conversations.content import MALFORMED_ERRORS, as_dict
from statehouse.conversations.model import Message
from statehouse.conversations.prompts import Prompt, prompt_of, response_messages
from statehouse.recorder.calls import MODEL
from statehouse.recorder.providers import items_of
from statehouse.recorder.requests import restore
from statehouse.recorder.runs import key_of_run, row_names

RAW_CHARACTERS_MAX: Final = 500_000
"""Limits the JSON on the page, which may contain images. Messages are never shortened."""


class _RunReader:
    """Reads the rows of one run."""

    def __init__(self, view: NamespaceView, agent_id: str, run_id: str) -> None:
        self._view = view
        self._agent_id = agent_id
        self._run_key = key_of_run(run_id)

    async def request(self, number: int) -> dict[str, Any]:
        """Return a request, with the parts that it shares with earlier ones."""
        rows = {number: await self.row(row_names(number)[1])}
        while "base" in rows[number]:
            base = rows[number]["base"]["call"]
            if not 0 < base < number:
                raise ValueError("a request's base must precede it")
            rows[base], number = await self.row(row_names(base)[1]), base
        request: dict[str, Any] = {}
        for row in reversed(rows.values()):
            request = restore(row, {as_dict(row.get("base")).get("call", 0): request})
        return request

    async def row(self, name: str) -> Any:
        """Return a row. Raises LookupError if it is gone."""
        value = await self._view.get(self._agent_id, self._run_key + name, self._view.head, None)
        if value is None:
            raise LookupError(name)
        return value


async def show(context: RequestContext) -> Response:
    """Render a call: the prompt, the tools and the response of a model, or a tool's arguments."""
    agent_id, run_id, number = context.text("id"), context.text("run"), context.number("call") or 0
    view = await context.view()
    call_row, _, response_row = row_names(number)
    key = key_of_run(run_id) + call_row
    call = parse_call(agent_id, key, await view.get(agent_id, key, view.head), view.head)
    if call is None:
        raise NotFoundError(f"run {run_id!r} of agent {agent_id!r} has no call {number}")
    reader = _RunReader(view, agent_id, run_id)
    request = await _or_none(reader.request(number))
    response = await _or_none(reader.row(response_row))
    is_model = call.info["kind"] == MODEL
    next_key = key_of_run(run_id) + row_names(number + 1)[0]
    return context.page(
        "call.html",
        agent_id=agent_id,
        answers=_parse_response(response) if is_model and response else [],
        as_json=_as_json,
        call=call,
        has_next=await view.get(agent_id, next_key, view.head) is not None,
        number=number,
        prompt=_prompt(request) if is_model and request else None,
        request=request,
        response=response,
        run_id=run_id,
    )


async def _or_none(read: Any) -> dict[str, Any] | None:
    """Return None for a request or response that is missing, erased or malformed."""
    try:
        return as_dict(await read) or None
    except MALFORMED_ERRORS:
        return None


def _prompt(request: dict[str, Any]) -> Prompt | None:
    try:
        prompt = prompt_of(request["body"])
    except MALFORMED_ERRORS:
        return None
    return prompt if prompt.messages else None


def _parse_response(response: dict[str, Any]) -> list[Message]:
    try:
        return response_messages(items_of(response))
    except MALFORMED_ERRORS:
        return []


def _as_json(value: Any) -> str:
    """Format a value as indented JSON. A string, such as a raw stream, is left as it is."""
    is_text = isinstance(value, str)
    text: str = value if is_text else json.dumps(value, indent=2, ensure_ascii=False, default=repr)
    if (omitted := len(text) - RAW_CHARACTERS_MAX) > 0:
        return f"{text[:RAW_CHARACTERS_MAX]}\n… and {omitted:,} more characters"
    return text
