"""What a step gave to its models: the summary in the step's panel, and each whole request."""

import json
from collections.abc import Sequence
from dataclasses import dataclass

from starlette.responses import Response

from statehouse import NotFoundError, Statehouse
from statehouse.console.pages.content import text_response
from statehouse.console.request_context import RequestContext
from statehouse.conversations import Conversation, Message, Step
from statehouse.conversations._counting import count_calls
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph._decoder import removals, request_summary
from statehouse.integrations.langgraph._decoder.recorded_usage import replies_in
from statehouse.integrations.langgraph._decoder.request_summary import CALLS_SHOWN, CallSummary
from statehouse.integrations.langgraph._decoder.requests import (
    has_records,
    read_step_record,
)


@dataclass(frozen=True, slots=True)
class RequestsPanel:
    """The part of a step's panel that comes from its record.

    Attributes:
        calls: Its latest calls.
        earlier_count: How many calls came before those.
        traceback: Where it failed, or "".
        notice: What to say in place of calls, or "".
        responses: A message with the usage of each of its calls, recorded or not.
    """

    calls: tuple[CallSummary, ...] = ()
    earlier_count: int = 0
    traceback: str = ""
    notice: str = ""
    responses: Sequence[Message] = ()


def read_panel(
    client: Statehouse, page: Conversation, step: Step, steps: Sequence[Step]
) -> RequestsPanel:
    """Read and describe the record of a step, which is one of `steps` or in their subgraphs."""
    agent_id, is_answer = page.agent_id, request_summary.has_answer(step)
    if page.framework != "langgraph":
        notice = request_summary.MAY_DIFFER if is_answer else ""
        return RequestsPanel(notice=notice, responses=_responses(step, ()))
    record = read_step_record(client, agent_id, step, limit=CALLS_SHOWN, with_previous=True)
    answers = [message for message in step.messages if message.role == "assistant"]
    notice = request_summary.update_notice(step, answers[-1]) if answers else ""
    # The calls of a subgraph are shown with its own steps.
    if record.problem or (is_answer and not record.calls and not step.subgraphs):
        notice = request_summary.missing_notice(
            record, thread_has_records=has_records(client, agent_id, page.commit_ts)
        )
    history = removals.History()
    if request_summary.needs_removals(record):
        history = removals.history_before(client, page)
    removed = removals.removed_before(step, steps, history)
    calls = tuple(request_summary.summary_of(call, removed) for call in record.calls)
    whole = read_step_record(client, agent_id, step) if record.earlier_count else record
    responses = _responses(step, replies_in(whole, step))
    return RequestsPanel(calls, record.earlier_count, record.traceback, notice, responses)


def _responses(step: Step, recorded: Sequence[Message]) -> Sequence[Message]:
    (calls,) = count_calls([(step.messages, recorded)])
    return calls.responses


async def show(context: RequestContext) -> Response:
    """Return one request of a step and its reply, as text or JSON. Calls are numbered from 1."""
    view = await context.view()
    step = Step(context.text("step"), view.point(context.number("at")))
    number, as_json = context.number("call") or 1, bool(context.text("json"))
    return text_response(
        await view.decode(_request_text, context.text("id"), step, number, as_json)
    )


def _request_text(client: Statehouse, agent_id: str, step: Step, number: int, as_json: bool) -> str:
    record = read_step_record(client, agent_id, step)
    if not 1 <= number <= len(record.calls):
        raise NotFoundError(request_summary.missing_notice(record, thread_has_records=True))
    call = record.calls[number - 1]
    try:
        if as_json:
            return json.dumps(call.to_dict(), indent=2, ensure_ascii=False)
        return "\n".join(call.lines())
    except LostValueError as error:
        raise NotFoundError(str(error)) from None
