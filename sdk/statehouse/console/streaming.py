"""Streams a page while an erasure runs, so that its progress needs no JavaScript."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, TypeVar

from markupsafe import Markup
from starlette.responses import Response, StreamingResponse

from statehouse import StatehouseError

Result = TypeVar("Result")

PROGRESS_INTERVAL_S: Final = 0.25
_RESULT: Final = "<!-- result -->"


def page_with_progress(
    page: str,
    erase: Callable[[Callable[[str], None]], Awaitable[Result]],
    render_outcome: Callable[[Result | None, str], Awaitable[str]],
) -> Response:
    """Return a response that runs an erasure. Closing the page stops it.

    Args:
        page: The HTML, with the comment `result` where the progress and the outcome belong.
        erase: Does the work, given a function that receives its current step.
        render_outcome: Returns HTML, given the result, or None and an error's message.
    """
    return StreamingResponse(
        _parts(page, erase, render_outcome),
        media_type="text/html",
        headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"},
    )


async def _parts(
    page: str,
    erase: Callable[[Callable[[str], None]], Awaitable[Result]],
    render_outcome: Callable[[Result | None, str], Awaitable[str]],
) -> AsyncIterator[str]:
    start, _, end = page.partition(_RESULT)
    yield start
    step = shown = ""

    def progress(text: str) -> None:
        nonlocal step
        step = text

    task, result, error = asyncio.ensure_future(erase(progress)), None, ""
    try:
        while not (await asyncio.wait([task], timeout=PROGRESS_INTERVAL_S))[0]:
            if step != shown:
                shown = step
                yield Markup('<p class="progress" role="status">{}…</p>').format(step)
        result = task.result()
    except StatehouseError as failure:
        error = str(failure)
    except Exception:
        # The response has started, so the application's error page can no longer replace it.
        logging.getLogger("statehouse").exception("the erasure failed")
        error = "Internal error in the console. Check its terminal output for details."
    finally:
        task.cancel()
    yield await render_outcome(result, error)
    yield end
