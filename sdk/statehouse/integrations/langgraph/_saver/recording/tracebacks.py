"""Formats the traceback of a failed step for storage: types and frames, and no messages.

Libraries put credentials in their messages. For example, the cause of OpenAI's "Connection error"
can quote the `Authorization` header, and an HTTP error quotes its URL. LangGraph stores the `repr`
of the step's own error anyway, and readers show that beside the traceback. Even that error's `str`
and notes are left out here, because they can say more than its `repr`.
"""

import textwrap
import traceback
from typing import Final

from statehouse._values.http_errors import without_failed_urls

_CHARS_MAX: Final = 16_000
_ERRORS_MAX: Final = 100
"""A group can have thousands of members, or be nested deeply."""

_CAUSE: Final = "\nThe above exception was the direct cause of the following exception:\n\n"
_CONTEXT: Final = "\nDuring handling of the above exception, another exception occurred:\n\n"


def format_without_messages(error: BaseException) -> str:
    """Return an error's traceback in Python's layout. This reads the source files."""
    # A line of code can spell out the URL.
    text = without_failed_urls(_with_causes(error, seen=set()), error)
    return text if len(text) <= _CHARS_MAX else "...\n" + text[-_CHARS_MAX:]


def _with_causes(error: BaseException, seen: set[int]) -> str:
    """Format an error after those that led to it. `seen` has the ids of the errors so far."""
    seen.add(id(error))
    text = _frames_and_type(error) + _members(error, seen)
    if error.__cause__ is not None:
        earlier, link = error.__cause__, _CAUSE
    elif error.__context__ is not None and not error.__suppress_context__:
        earlier, link = error.__context__, _CONTEXT
    else:
        return text
    if id(earlier) in seen or len(seen) >= _ERRORS_MAX:
        return text
    return _with_causes(earlier, seen) + link + text


def _frames_and_type(error: BaseException) -> str:
    frames = "".join(traceback.format_tb(error.__traceback__))
    heading = "Traceback (most recent call last):\n" if frames else ""
    kind = type(error)
    module = "" if kind.__module__ in ("builtins", "__main__") else f"{kind.__module__}."
    return f"{heading}{frames}{module}{kind.__qualname__}\n"


def _members(error: BaseException, seen: set[int]) -> str:
    if not isinstance(error, BaseExceptionGroup):
        return ""
    text = ""
    for number, member in enumerate(error.exceptions, 1):
        if len(seen) >= _ERRORS_MAX:
            break
        text += f"  Member {number} of {len(error.exceptions)}:\n"
        is_repeated = id(member) in seen
        shown = _frames_and_type(member) if is_repeated else _with_causes(member, seen)
        text += textwrap.indent(shown, "    ")
    return text
