"""Serves one image or whole value of a conversation. `console/content.py` makes the addresses."""

import base64
import binascii
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from starlette.responses import PlainTextResponse, Response

from statehouse import NotFoundError, Statehouse, conversations
from statehouse.console.content import digest_of, whole_text
from statehouse.console.files import summary_in
from statehouse.console.markdown import is_embedded_image
from statehouse.console.request_context import RequestContext
from statehouse.console.transcript import flatten
from statehouse.conversations import Conversation, Message, Placeholder, Step
from statehouse.conversations._files import file_text, files_in
from statehouse.conversations._threads.reading import read_page, state_after
from statehouse.errors import TrimmedError

_HEADERS: Final = {
    # Besides the console's own policy. A browser gives a sandboxed document an origin of its own.
    "Content-Security-Policy": "sandbox",
    "Cross-Origin-Resource-Policy": "same-origin",
    # A cached copy would outlive an erasure, and the user's permission.
    "Cache-Control": "no-store",
}


async def show(context: RequestContext) -> Response:
    """Return a value as plain text, or a message's image in one of the formats without scripts."""
    view = await context.thread_view()
    agent_id, path = context.text("id"), context.text("path")
    if checkpoint_id := context.text("summarized"):
        conversation = await view.conversation(agent_id, view.head, path, None, checkpoint_id)
        content = whole_text(_after_summary(conversation))
    else:
        at = view.point(context.number("at"))
        content = await view.decode(_find, agent_id, path, at, context.text("digest"))
    if context.text("image") and is_embedded_image(content):
        media_type, _, data = content.removeprefix("data:").partition(";base64,")
        with suppress(binascii.Error):
            # Browsers accept base64 without padding, and Python ignores too much of it.
            return Response(base64.b64decode(data + "=="), media_type=media_type, headers=_HEADERS)
    return text_response(content)


def text_response(content: str) -> Response:
    """Return stored text such that a browser neither runs it nor keeps it."""
    return PlainTextResponse(content.encode(errors="backslashreplace"), headers=_HEADERS)


def _after_summary(conversation: Conversation) -> tuple[Message, ...]:
    """Return a deep agent's summary, and the messages that it does not replace."""
    summary = summary_in(conversation.state)
    if summary is None:
        raise NotFoundError("The conversation has no summary at that step.")
    if any(isinstance(message.text, Placeholder) for message in conversation.messages):
        raise NotFoundError("Some messages cannot be read, so it is unknown which ones were kept.")
    return Message("user", summary.text), *conversation.messages[summary.replaced_count :]


def _find(client: Statehouse, agent_id: str, path: str, at: int, digest: str) -> str:
    for content in map(whole_text, _candidates(client, agent_id, path, at)):
        if digest_of(content) == digest:
            return content
    raise NotFoundError(
        f"{agent_id} does not have this value. It may have been erased, or trimmed by retention."
    )


def _candidates(client: Statehouse, agent_id: str, path: str, at: int) -> Iterator[Any]:
    """Yield the values that a page may have shown for a commit, the cheapest to read first."""
    with suppress(NotFoundError, TrimmedError):
        events = list(client.replay(agent_id, at, at, preview_bytes=0))
        for commit in conversations.decode_commits(client, agent_id, events).values():
            for step in commit.steps:
                yield from _step_values(step)
                yield from _state_values(state_after(client, agent_id, step, None))
    # One commit alone does not show what later ones made of its step. And after retention, only
    # the latest state can be read, although it still has the old steps.
    for point, limit in ((at, 1), (None, None), (at, None)):
        with suppress(NotFoundError, TrimmedError):
            page = read_page(client, agent_id, point, path=path or None, limit=limit)
            yield from _state_values(page.state)
            for step in flatten(page.all_steps):
                yield from _step_values(step)
                if step.commit_ts == at:
                    yield from _state_values(state_after(client, agent_id, step, point))


def _step_values(step: Step) -> Iterator[Any]:
    yield from _message_values(step.messages)
    yield from _state_values(step.updates)
    yield from (step.error, *step.answers, *step.removed, step.removed, step.messages)
    for interrupt in step.interrupts:
        yield interrupt.value
        yield from (call.arguments for call in interrupt.tool_calls)


def _message_values(messages: Iterable[Message]) -> Iterator[Any]:
    for message in messages:
        yield from (*message.images, message.text, message.reasoning)
        yield from (block.text for block in message.blocks)
        yield from (call.arguments for call in message.tool_calls)


def _state_values(state: Mapping[str, Any]) -> Iterator[Any]:
    yield from map(file_text, files_in(state).values())
    if summary := summary_in(state):
        yield summary.text
    yield from state.values()
    yield dict(state)
