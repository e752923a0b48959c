"""The page of one recorded call, with its whole request and response."""

import json
from contextlib import suppress
from typing import Any, Final

from starlette.responses import Response

from statehouse import NotFoundError, TrimmedError
from statehouse.console.pages.runs import Call, calls_of_event, parse_call
from statehouse.console.queries import NamespaceView
from statehouse.console.request_context import RequestContext
from statehouse.conversations.content import MALFORMED_ERRORS, as_dict
from statehouse.conversations.model import Message, Step
from statehouse.conversations.prompts import Prompt, prompt_of, response_messages
from statehouse.recorder.calls import DONE, MODEL
from statehouse.recorder.providers import items_of
from statehouse.recorder.requests import restore
from statehouse.recorder.runs import key_of_run, row_names

RAW_CHARACTERS_MAX: Final = 500_000
"""Limits the JSON on the page, which may contain images. Messages are never shortened."""
STEP_COMMITS_MAX: Final = 64
"""The number of the recorder's commits that are searched for the calls of a step."""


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


async def prompts_of(
    view: NamespaceView, agent_id: str, step: Step | None
) -> list[tuple[str, Call, Prompt]]:
    """Return the run id, call and prompt of each recorded model call that wrote a step's message.

    Parallel steps overlap in time, so a call is identified by its response.
    """
    messages = step.messages if step else ()
    wanted = [_content(item) for item in messages if item.role == "assistant"]
    if step is None or not wanted:
        return []
    events = []
    with suppress(TrimmedError):
        options = {"prefix": "runs/", "end_ts": step.commit_ts, "last": STEP_COMMITS_MAX}
        events = await view.events(agent_id, **options)
    calls = {
        call.key: (event.metadata.run_id, call)
        for event in events
        for call in calls_of_event(agent_id, event)
        if call.info["kind"] == MODEL and call.info["state"] == DONE and call.number.isdecimal()
        if step.started_at is None or call.finished_at >= step.started_at
    }
    prompts = []
    for run_id, call in reversed(calls.values()):
        reader, number = _RunReader(view, agent_id, run_id), int(call.number)
        answers = _parse_response(await _or_none(reader.row(row_names(number)[2])) or {})
        parts = [item for item in answers if item.role == "assistant"]
        # A framework may store the items of one response as one message, or as several.
        contents = [_content(*parts), *map(_content, parts)]
        if any(content in wanted for content in contents):
            wanted.remove(next(content for content in contents if content in wanted))
            if prompt := _prompt(await _or_none(reader.request(number)) or {}):
                prompts.append((run_id, call, prompt))
        if not wanted:
            break
    return prompts[::-1]


def _content(*messages: Message) -> tuple[str, list[tuple[str, Any]]]:
    calls = [(call.name, call.arguments) for item in messages for call in item.tool_calls]
    return "".join("".join(item.text.split()) for item in messages), calls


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
