"""What a list shows of a thread: its title, its labels, and why it stopped.

Each function reads only one end of the thread, so its cost does not depend on the thread's length.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from statehouse.conversations.clients import Client, for_both_clients, resolved
from statehouse.conversations.decoders import decoder_of
from statehouse.conversations.model import Conversation, Interrupt, Thread
from statehouse.conversations.source import Source
from statehouse.conversations.tagging import UNINDEXED, Labels
from statehouse.conversations.threads import find_threads, position_of, stored_labels
from statehouse.errors import (
    NotFoundError,
    PermissionDeniedError,
    PointOutOfRangeError,
    TrimmedError,
)

UNREADABLE: Final = (NotFoundError, PermissionDeniedError, TrimmedError)
"""The errors that concern one thread, and must not hide the others."""
_LAST_STEPS: Final = 8


@dataclass(frozen=True, slots=True)
class Stop:
    """Why a thread does not continue by itself.

    Attributes:
        questions: What it waits for.
        errors: The errors of its last run.
        code: Python code that resumes it. Stored data appears in it only as literals.
    """

    questions: tuple[Interrupt, ...] = ()
    errors: tuple[str, ...] = ()
    code: str = ""


@for_both_clients
async def title_of(client: Client, thread: Thread, at: int) -> str:
    """Return the text of a thread's first user message, or "" if it has none that can be read."""
    return await resolved(first_message(client, thread.framework, thread.agent_id, "", at))


@for_both_clients
async def first_message(client: Client, framework: str, agent_id: str, path: str, at: int) -> str:
    """Like `title_of`, for a conversation that was not found in a list of threads."""
    if decoder := decoder_of(framework):
        with suppress(*UNREADABLE):
            messages = await decoder.opening(Source(client, agent_id, at), path)
            return next((item.text for item in messages if item.role == "user" and item.text), "")
    return ""


@for_both_clients
async def labels_of(client: Client, agent_id: str, at: int) -> Labels:
    """Return the metadata and tags that a thread is listed with."""
    source = Source(client, agent_id, at)
    with suppress(*UNREADABLE, PointOutOfRangeError):  # An empty store has no point.
        attributes = await resolved(client.get_attributes(agent_id, at=at))
        if UNINDEXED in attributes:
            return (await stored_labels(source, attributes)).redacted()
        return Labels.of_attributes(attributes).redacted()
    return Labels()


@for_both_clients
async def find_stopped(client: Client, /, *, limit: int, **filters: Any) -> list[Thread]:
    """Like `find_threads`, but find only the threads that are waiting or have failed."""
    statuses = [filters["status"]] if filters.get("status") else ["waiting", "failed"]
    queries: list[dict[str, Any]] = [filters | {"status": status} for status in statuses]
    # A thread whose status changes between the two queries is found twice.
    threads = {
        thread.agent_id: thread
        for query in queries
        for thread in await resolved(find_threads(client, limit=limit, **query))
    }
    return sorted(threads.values(), key=position_of, reverse=True)[:limit]


@for_both_clients
async def stop_of(client: Client, thread: Thread, at: int) -> Stop:
    """Return the questions or errors of a thread that is waiting or has failed."""
    if decoder := decoder_of(thread.framework):
        source = Source(client, thread.agent_id, at)
        with suppress(*UNREADABLE):
            # Subgraphs are not read: their errors and interrupts are also their callers'.
            end = await decoder.read(source, [""], "", _LAST_STEPS, None)
            questions = end.interrupts or (_open_calls(end) if thread.status == "waiting" else ())
            errors = _errors(end) if thread.status == "failed" else ()
            return Stop(questions, errors, await decoder.resume_code(source, thread, questions))
    return Stop()


def _open_calls(end: Conversation) -> tuple[Interrupt, ...]:
    answered = {message.tool_call_id for message in end.messages}
    calls = (call for message in end.messages for call in message.tool_calls)
    return tuple(Interrupt(call.id, call.to_dict()) for call in calls if call.id not in answered)


def _errors(end: Conversation) -> tuple[str, ...]:
    """Return the error of each task's last attempt, among the tasks that started last."""
    failed = [step for step in end.steps if step.status == "failed"]
    last_attempts = {
        step.id.partition("@")[0]: step
        for step in end.steps
        if failed and step.started_at == failed[-1].started_at
    }
    return tuple(dict.fromkeys(step.error for step in last_attempts.values() if step.error))
