"""Records what agents ask of models and tools, and replays it without them: docs/recorder.md."""

from statehouse.recorder.calls import Call, Question
from statehouse.recorder.functions import RecordedError, now, random_numbers, tool
from statehouse.recorder.http import wrap
from statehouse.recorder.runs import Run
from statehouse.recorder.sessions import fork, record, replay
from statehouse.recorder.tape import DivergenceError
from statehouse.recorder.writer import recover

__all__ = [
    "Call",
    "DivergenceError",
    "Question",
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
