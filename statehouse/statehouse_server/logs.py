"""Writes the node's log: one line per event, facts as fields, never values or keys.

`text` is for people (time level message key=value ...), `json` for machines. Names and errors come
from strangers, so every character that could end a line or steer a terminal is escaped.
"""

from __future__ import annotations

import json
import logging
import sys
from datetime import UTC, datetime
from typing import TextIO

LEVELS = ("debug", "info", "warning", "error")
FORMATS = ("text", "json")

ROOT = "statehouse"


class Log:
    """A named logger that takes a sentence and facts: ``log.info("Bound", address=a)``."""

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(f"{ROOT}.{name}")

    def debug(self, message: str, **facts: object) -> None:
        self._write(logging.DEBUG, message, facts, None)

    def info(self, message: str, **facts: object) -> None:
        self._write(logging.INFO, message, facts, None)

    def warning(self, message: str, **facts: object) -> None:
        self._write(logging.WARNING, message, facts, None)

    def error(self, message: str, *, cause: BaseException | None = None, **facts: object) -> None:
        """`cause` adds its traceback; pass it for bugs."""
        self._write(logging.ERROR, message, facts, cause)

    def _write(
        self, level: int, message: str, facts: dict[str, object], cause: BaseException | None
    ) -> None:
        if self._logger.isEnabledFor(level):
            self._logger.log(level, message, extra={"facts": facts}, exc_info=cause)


def configure(level: str, form: str, stream: TextIO | None = None) -> None:
    """Sends log lines to `stream`, by default standard error; replaces earlier settings."""
    handler = logging.StreamHandler(stream if stream is not None else sys.stderr)
    handler.setFormatter(JsonFormatter() if form == "json" else TextFormatter())
    root = logging.getLogger(ROOT)
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    root.propagate = False
    # Warnings of grpc and asyncio belong in the same stream.
    other = logging.getLogger()
    other.handlers[:] = [handler]
    other.setLevel(logging.WARNING)


def printable(text: str) -> str:
    """`text` on one line: line breaks, control characters and bidi marks become escapes."""
    if text.isprintable():
        return text
    return "".join([c if c.isprintable() else ascii(c)[1:-1] for c in text])


class TextFormatter(logging.Formatter):
    """``2026-01-31T12:00:00.123Z INFO    message key=value``, and a traceback indented below."""

    def format(self, record: logging.LogRecord) -> str:
        parts = [_time(record), f"{record.levelname:<7}", printable(record.getMessage())]
        parts += [f"{name}={_field(value)}" for name, value in _facts(record).items()]
        lines = [" ".join(parts)]
        if record.exc_info:
            # Indented: the text of an exception must not pass for a line of the log.
            trace = self.formatException(record.exc_info).split("\n")
            lines += [f"  {printable(line)}" for line in trace]
        return "\n".join(lines)


class JsonFormatter(logging.Formatter):
    """One JSON object a line: time, level, logger, message, and the facts."""

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **_facts(record),
        }
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str)


def _facts(record: logging.LogRecord) -> dict[str, object]:
    facts: dict[str, object] = getattr(record, "facts", {})
    return facts


def _time(record: logging.LogRecord) -> str:
    moment = datetime.fromtimestamp(record.created, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _field(value: object) -> str:
    text = str(value)
    return text if text.isprintable() and " " not in text and text else json.dumps(text)
