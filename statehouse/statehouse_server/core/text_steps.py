"""What the parts of a search for texts return, and how they divide their work.

A search runs on the node's event loop, and its regular expressions and string methods hold the GIL,
which Raft's heartbeats need too. Both its texts and the data may be hostile. So whatever reads a
value is a generator that yields after each pass over one *window* of it.
"""

from collections.abc import Generator
from typing import Final, TypeVar

from statehouse_server.core.limits import SEARCH_TEXTS_MAX
from statehouse_server.core.pauses import Pause

Findings = int
"""A set of bits: bit n if text n occurs, `OPAQUE` and `EMBEDDED`."""

OPAQUE: Final = 1 << SEARCH_TEXTS_MAX
"""The data looks encrypted or compressed."""
EMBEDDED: Final = OPAQUE << 1
"""The data is or contains something other than text, such as an image or a signature."""
TEXTS: Final = OPAQUE - 1

WINDOW_BYTES: Final = 16 * 1024

_Result = TypeVar("_Result")
Steps = Generator[Pause, None, _Result]
"""Work that yields whenever other calls may run, and then returns its result."""


def finish(steps: Steps[_Result]) -> _Result:
    """Does all the work without a pause. Use it only for data as short as a name."""
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        result: _Result = stop.value
        return result
