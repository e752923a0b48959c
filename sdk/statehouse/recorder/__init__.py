"""Record an agent's model and tool calls, and replay them offline. See docs/recorder.md."""

from statehouse.recorder.calls import Call, CallRequest
from statehouse.recorder.functions import RecordedError, now, random_numbers, tool
from statehouse.recorder.http import wrap
from statehouse.recorder.runs import Run
from statehouse.recorder.sessions import fork, record, replay
from statehouse.recorder.tape import DivergenceError
from statehouse.recorder.writer import recover

__all__ = [
    "Call",
    "CallRequest",
    "DivergenceError",
    "RecordedError",
    "Run",
    "fork",
    "now",
    "random_numbers",
    "record",
    "recover",
    "replay",
    "tool",
    "wrap",
]
