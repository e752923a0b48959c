"""What a list shows of a thread: its title, its labels, and why it stopped.

Each function reads only one end of the thread, so its cost does not depend on the thread's length.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple
from urllib.parse import unquote

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations._decoding.decoders import StoredAnswer, decoder_of
from statehouse.conversations._decoding.shared_reads import read_together
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import OVERFLOW, UNINDEXED, Labels, time_of
from statehouse.conversations._threads.forking import ConversationFork
from statehouse.conversations._threads.threads import (
    find_threads,
    labels_at,
    position_of,
    status_in,
    stored_labels,
)
from statehouse.conversations.model import UPDATE, Conversation, Interrupt, Step, Thread
from statehouse.errors import (
    NotFoundError,
    PermissionDeniedError,
    PointOutOfRangeError,
    TrimmedError,
)

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

UNREADABLE: Final = (NotFoundError, PermissionDeniedError, TrimmedError)
"""The errors that concern only one thread. A list shows that thread without its details."""

_LAST_STEPS: Final = 8
"""How many of a stopped thread's latest steps are read to find its questions and errors."""

_CARDS_PER_BATCH: Final = 10
"""How many threads share their requests. The state of each is in memory meanwhile."""


@dataclass(frozen=True, slots=True)
class StopDetails:
    """Why a thread is waiting or has failed, and how to resume it.

    Attributes:
        questions: The interrupts that wait for an answer.
        errors: The errors of its last run.
        code: The code that resumes it. Stored data appears in it only as literals.
        answers: The earlier answers that this code uses again, without asking.
        fork_of: The agent that it was forked from, which may have done the same work. Or "".
        asked_before_update: The interrupts that an `update_state` dropped. The code asks again.
    """

    questions: tuple[Interrupt, ...] = ()
    errors: tuple[str, ...] = ()
    code: str = ""
    answers: tuple[StoredAnswer, ...] = ()
    fork_of: str = ""
    asked_before_update: tuple[Interrupt, ...] = ()


class InboxCard(NamedTuple):
    """A stopped thread, with its title and its details. Both are empty if it cannot be read."""

    thread: Thread
    title: str
    stop: StopDetails


@for_both_clients
async def title_of(client: AsyncStatehouse, thread: Thread, at: int) -> str:
    """Return the text of a thread's first user message, or "" if it has none that can be read."""
    title = first_message(
        client, framework=thread.framework, agent_id=thread.agent_id, path="", at=at
    )
    return await title


@for_both_clients
async def first_message(
    client: AsyncStatehouse, framework: str, agent_id: str, path: str, at: int
) -> str:
    """Return the title of a conversation that is given by its agent and path; see `title_of`."""
    return await _first_message(Source(client, agent_id, at), framework, path)


async def _first_message(source: Source, framework: str, path: str) -> str:
    decoder = decoder_of(framework)
    if decoder is None:
        return ""
    try:
        messages = await decoder.opening(source, path)
    except UNREADABLE:
        return ""
    for message in messages:
        if message.role == "user" and message.text and not message.is_internal:
            return message.text
    return ""


@for_both_clients
async def labels_of(
    client: AsyncStatehouse, agent_id: str, at: int, *, is_whole: bool = False
) -> Labels:
    """Return the metadata and tags that a thread is listed with, or none if it cannot be read.

    With `is_whole`, those that overflow its attributes are included, which reads the whole thread.
    """
    is_partial = False
    try:
        attributes = await client.get_attributes(agent_id, at=at)
        if UNINDEXED in attributes:
            source = Source(client=client, agent_id=agent_id, commit_ts=at)
            labels = await stored_labels(source, attributes)
        elif is_whole:
            _, labels = await labels_at(client, agent_id, at, wanted=Labels())
        else:
            labels, is_partial = Labels.of_attributes(attributes), OVERFLOW in attributes
    except UNREADABLE:
        return Labels()
    except PointOutOfRangeError:  # Nothing has been committed yet.
        return Labels()
    return replace(labels.redacted(), is_partial=is_partial)


@for_both_clients
async def mark_unfinished(client: AsyncStatehouse, threads: list[Thread], at: int) -> list[Thread]:
    """Return a page of threads, with the status `unfinished` where the last run has more to do.

    Such a run may still be going, or may have been killed: a process that dies leaves no record.
    """
    sources: dict[str, list[Source]] = {}
    for thread in threads:
        if thread.status is None:
            sources.setdefault(thread.framework, []).append(Source(client, thread.agent_id, at))
    unfinished: set[str] = set()
    for framework, group in sources.items():
        if decoder := decoder_of(framework):
            with suppress(*UNREADABLE):
                unfinished |= await decoder.unfinished(group)
    return [
        replace(thread, status="unfinished") if thread.agent_id in unfinished else thread
        for thread in threads
    ]


@for_both_clients
async def status_of(client: AsyncStatehouse, framework: str, agent_id: str, at: int) -> str | None:
    """Return the status that a list shows for a thread."""
    decoder, source = decoder_of(framework), Source(client, agent_id, at)
    if decoder is None:
        return None
    try:
        attributes = await client.get_attributes(agent_id, at=at)
        status = status_in(attributes)
        if status is not None or OVERFLOW in attributes:
            status = await decoder.status(source, status)
        return status or ("unfinished" if await decoder.unfinished([source]) else None)
    except UNREADABLE:
        return None


@for_both_clients
async def find_stopped(client: AsyncStatehouse, /, *, limit: int, **filters: Any) -> list[Thread]:
    """Find the threads that are waiting or have failed. The filters are those of `find_threads`."""
    statuses = ["waiting", "failed"]
    if filters.get("status"):
        statuses = [filters["status"]]
    # By agent, because a thread whose status changes between the two queries is found twice.
    threads: dict[str, Thread] = {}
    for status in statuses:
        query: dict[str, Any] = filters | {"status": status}
        for thread in await find_threads(client, limit=limit, **query):
            threads[thread.agent_id] = thread
    return sorted(threads.values(), key=position_of, reverse=True)[:limit]


@for_both_clients
async def inbox_cards(
    client: AsyncStatehouse, threads: Sequence[Thread], at: int
) -> list[InboxCard]:
    """Return why some threads are waiting or have failed. Several share each request."""
    cards = []
    for start in range(0, len(threads), _CARDS_PER_BATCH):
        batch = threads[start : start + _CARDS_PER_BATCH]
        cards += await read_together(client, batch, _inbox_card, at)
    return cards


async def _inbox_card(source: Source, thread: Thread) -> InboxCard:
    title = await _first_message(source, thread.framework, path="")
    return InboxCard(thread, title, await _stop_of(source, thread))


async def _stop_of(source: Source, thread: Thread) -> StopDetails:
    decoder = decoder_of(thread.framework)
    if decoder is None:
        return StopDetails()
    try:
        # Subgraphs are not read, because their errors and interrupts are also their callers'.
        last_page = await decoder.read(source, [""], "", _LAST_STEPS, None)
        questions = last_page.interrupts
        asked_before_update: tuple[Interrupt, ...] = ()
        if not questions and thread.status == "waiting":
            if any(step.name == UPDATE for step in last_page.steps):
                asked_before_update = _last_interrupts(last_page)
            else:
                questions = _unanswered_tool_calls(last_page)
        # The thread may have gone on between its listing and `at`, to a stop that is no failure.
        is_outdated = thread.status == "failed" and not _ends_with_failure(last_page)
        current = replace(thread, status=None) if is_outdated else thread
        return StopDetails(
            questions=questions,
            errors=_last_errors(last_page) if thread.status == "failed" else (),
            code=await decoder.resume_code(source, current, questions),
            answers=tuple(await decoder.stored_answers(source)),
            fork_of=await _parent_of(source),
            asked_before_update=asked_before_update,
        )
    except UNREADABLE:
        return StopDetails()


@for_both_clients
async def stop_of_fork(
    client: AsyncStatehouse, framework: str, fork: ConversationFork, step: Step
) -> StopDetails:
    """Return what the code of a new fork acts on, given the step after which it was made."""
    decoder, source = decoder_of(framework), Source(client, fork.agent_id, fork.commit_ts)
    details = StopDetails(step.interrupts, (step.error,) if step.error else (), fork.code)
    if decoder is None:
        return details
    return replace(details, answers=tuple(await decoder.stored_answers(source)))


@for_both_clients
async def stop_of_unused_fork(
    client: AsyncStatehouse,
    page: Conversation,
    status: Literal["waiting", "failed", "unfinished"] | None,
) -> StopDetails:
    """Return the code that continues a fork, given its last page and the status that lists show."""
    decoder, source = decoder_of(page.framework), Source(client, page.agent_id, page.commit_ts)
    if decoder is not None and status is not None:
        thread_id = await decoder.thread_id(source)
        labels = Labels.of_attributes(await client.get_attributes(page.agent_id, at=page.commit_ts))
        thread = Thread(
            agent_id=page.agent_id,
            thread_id=thread_id,
            framework=page.framework,
            status=status,
            metadata=dict(labels.metadata),
            tags=labels.tags,
            last_activity=time_of(0),  # The code does not depend on it.
        )
        return await _stop_of(source, thread)
    point = page.steps[-1].resume if page.steps else None
    if point is None:
        return StopDetails()
    name = page.agent_id.removeprefix(point.agent_prefix)
    name = unquote(name) if point.escapes_name else name
    if point.agent_id(name) != page.agent_id:  # Its framework cannot open an agent of that name.
        return StopDetails()
    return StopDetails(code=point.code(name), fork_of=await _parent_of(source))


@for_both_clients
async def original_of(client: AsyncStatehouse, thread: Thread, at: int) -> str:
    """Return the agent that a thread was forked from, or ""."""
    with suppress(*UNREADABLE):
        return await _parent_of(Source(client, thread.agent_id, at))
    return ""


async def _parent_of(source: Source) -> str:
    lineage = await source.client.lineage(source.agent_id, at=source.commit_ts, forks=False)
    return lineage.ancestry[0].parent_id if lineage.ancestry else ""


def _ends_with_failure(conversation: Conversation) -> bool:
    """Return whether the last step has failed, or one that ran in parallel with it."""
    steps = conversation.steps
    return any(
        step.status == "failed" and step.started_at == steps[-1].started_at for step in steps
    )


def _last_interrupts(conversation: Conversation) -> tuple[Interrupt, ...]:
    """Return what the last interrupted step asked, with the steps that ran in parallel with it."""
    steps = [step for step in conversation.steps if step.interrupts]
    last = [step for step in steps if step.started_at == steps[-1].started_at]
    return tuple(question for step in last for question in step.interrupts)


def _unanswered_tool_calls(conversation: Conversation) -> tuple[Interrupt, ...]:
    """Return the tool calls that have no result, each as a question.

    Some frameworks store no interrupts, so a call without a result is all that shows what a waiting
    thread waits for. For example, a session of the OpenAI Agents SDK that ends with a call of
    `refund` waits for the approval of that call.
    """
    answered_ids = {message.tool_call_id for message in conversation.messages}
    questions = []
    for message in conversation.messages:
        for call in message.tool_calls:
            if call.id in answered_ids:
                continue
            questions.append(Interrupt(id=call.id, value=call.to_dict()))
    return tuple(questions)


def _last_errors(conversation: Conversation) -> tuple[str, ...]:
    """Return the distinct errors that stopped a conversation's last run."""
    failed_steps = [step for step in conversation.steps if step.status == "failed"]
    if not failed_steps:
        return ()
    # Tasks that run in parallel have the same start time, so the errors are those of the tasks that
    # started with the last failed one. Only a task's last attempt counts, because a retry may have
    # succeeded. For example, if `search` and `lookup` both failed and a retry of `search` then
    # completed, only the error of `lookup` remains.
    started_at = failed_steps[-1].started_at
    last_attempts: dict[str, Step] = {}
    for step in conversation.steps:
        if step.started_at == started_at:
            last_attempts[step.task_id] = step
    errors = [step.error for step in last_attempts.values() if step.error]
    return tuple(dict.fromkeys(errors))
