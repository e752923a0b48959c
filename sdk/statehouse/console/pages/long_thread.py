"""What the page of a long thread adds: its picture, its totals, and the numbers of its steps."""

from contextlib import suppress
from typing import Any, Final

from starlette.concurrency import run_in_threadpool
from starlette.responses import RedirectResponse, Response

from statehouse.console.picture import Picture
from statehouse.console.queries import NamespaceView
from statehouse.console.request_context import RequestContext
from statehouse.console.transcript import Transcript, flatten
from statehouse.conversations import list_paths
from statehouse.conversations._threads.outline import Outline
from statehouse.conversations._threads.outlining import outline_of_page
from statehouse.conversations._threads.overview import UNREADABLE
from statehouse.errors import NotFoundError, TrimmedError

LONG_TURN_STEPS: Final = 24
"""A turn with this many steps gets a picture."""
LONG_CHAT_COMMITS: Final = 200
"""So does a chat of short turns with this many commits, but its page does not wait for that."""
DRAWN_CHAT_COMMITS_MAX: Final = 2000
"""A longer chat is drawn only on request: most visitors came for its last turns."""


async def variables(
    context: RequestContext,
    view: NamespaceView,
    transcript: Transcript,
    paths: list[str],
    commits: int,
) -> dict[str, Any]:
    """Return the template variables for a page of a thread that has this many commits."""
    page, outlines = transcript.conversation, context.console.outlines
    # A subagent's steps keep their numbers on its own page.
    path = "" if "" in paths else page.path
    has_long_turn = _may_have_long_turn(transcript) or (
        commits < LONG_CHAT_COMMITS and _is_part_of_session(transcript)
    )
    is_long = has_long_turn or commits >= LONG_CHAT_COMMITS
    waits, outline = bool(context.text("count")), None
    if has_long_turn or (is_long and (waits or outlines.has_whole(view, page.agent_id, path))):
        try:
            outline = await outlines.read(view, page.agent_id, path, waits=waits)
        except UNREADABLE:  # The page may be from before the thread was deleted.
            is_long = False
    return {
        "draws_later": has_long_turn or commits <= DRAWN_CHAT_COMMITS_MAX,
        "is_long": is_long,
        "outline": outline,
        "picture": await run_in_threadpool(Picture, outline) if outline else None,
        "page_outline": await view.decode(outline_of_page, page),
    }


def _is_part_of_session(transcript: Transcript) -> bool:
    """Return whether a page is one of several of a session that has tokens to add up.

    Only LangGraph commits every step. Elsewhere, one commit may hold a turn of any length.
    """
    page = transcript.conversation
    if page.framework == "langgraph" or not (page.earlier or transcript.later):
        return False
    return any(message.usage for step in page.steps for message in step.messages)


def _may_have_long_turn(transcript: Transcript) -> bool:
    """Return whether a page has a long turn, or only a part of one whose length is unknown.

    A turn lasts from one input to the next, through any approvals and retries.
    """
    page, lengths = transcript.conversation, [0]
    for outer in page.steps:
        if outer.has_input and lengths[-1]:
            lengths.append(0)
        for step in flatten([outer]):
            if step.id in transcript.hidden:
                continue
            # With `durability="exit"`, one step has all the messages of a run.
            calls = sum(message.usage is not None for message in transcript.own_messages(step))
            lengths[-1] += max(1, calls)
            if lengths[-1] >= LONG_TURN_STEPS:
                return True
    is_cut = page.earlier is not None and not any(step.has_input for step in page.steps)
    continues = transcript.later is not None and len(lengths) == 1
    return is_cut or continues


async def open_numbered_step(context: RequestContext, page: str) -> Response:
    """Redirect from a step's number to its lasting address: a new branch reuses numbers."""
    view, number = await context.thread_view(), context.number("n") or 0
    outline = await _whole_outline(context, view)
    steps = outline.steps if outline else []
    if not 1 <= number <= len(steps):
        raise NotFoundError(f"There is no such step. This thread has {len(steps):,}.")
    step, agent_id = steps[number - 1].step, context.text("id")
    at = view.head
    with suppress(TrimmedError):
        await view.events(agent_id, start_ts=step.commit_ts, limit=1, preview_bytes=0)
        # An import may copy a subagent before there is a main conversation.
        paths = await view.decode(list_paths, agent_id, step.commit_ts)
        at = step.commit_ts if outline and outline.page.path in paths else at
    address = context.link(page, id=agent_id, path=context.text("path"), at=at, step=step.id)
    return RedirectResponse(address, 303)


async def cursor_of(
    context: RequestContext, view: NamespaceView, step_id: str
) -> tuple[str, str] | None:
    """Return the path and the cursor of a page that ends with a step.

    A step's commit does not lead to it after retention, or if an import copied a subagent later
    than its caller.
    """
    with suppress(*UNREADABLE):
        outline = await _whole_outline(context, view)
        item = outline.find(step_id) if outline else None
        if item and item.step.resume and item.step.resume.checkpoint_id:
            return item.step.path, item.step.resume.checkpoint_id
    return None


async def _whole_outline(context: RequestContext, view: NamespaceView) -> Outline | None:
    outlines = context.console.outlines
    return await outlines.read(view, context.text("id"), context.text("path"), waits=True)
