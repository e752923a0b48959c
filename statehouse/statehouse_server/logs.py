"""Structured logging: one line per event. Stored keys and values are never logged.

The formats are `text` (time level message key=value ...) and `json`. Names and error messages are
untrusted input, so line breaks and terminal control characters are escaped.
"""

import json
import logging
import sys
from datetime import UTC, datetime
from typing import TextIO

LEVELS = ("debug", "info", "warning", "error")
FORMATS = ("text", "json")

ROOT = "statehouse"


class Log:
    """A named logger that takes a message and fields: ``log.info("Bound", address=a)``."""

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(f"{ROOT}.{name}")

    @property
    def is_debug_enabled(self) -> bool:
        """Lets hot paths skip building the fields of a debug line."""
        return self._logger.isEnabledFor(logging.DEBUG)

    def debug(self, message: str, **fields: object) -> None:
        self._write(logging.DEBUG, message, fields, None)

    def info(self, message: str, **fields: object) -> None:
        self._write(logging.INFO, message, fields, None)

    def warning(self, message: str, **fields: object) -> None:
        self._write(logging.WARNING, message, fields, None)

    def error(self, message: str, *, cause: BaseException | None = None, **fields: object) -> None:
        """Log an error. Pass `cause` for bugs, to include its traceback."""
        self._write(logging.ERROR, message, fields, cause)

    def _write(
        self, level: int, message: str, fields: dict[str, object], cause: BaseException | None
    ) -> None:
        if self._logger.isEnabledFor(level):
            self._logger.log(level, message, extra={"fields": fields}, exc_info=cause)


def configure(level: str, log_format: str, stream: TextIO | None = None) -> None:
    """Send log lines to `stream` (default: stderr), replacing any earlier configuration."""
    handler = logging.StreamHandler(stream if stream is not None else sys.stderr)
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter())
    own_logger = logging.getLogger(ROOT)
    own_logger.handlers[:] = [handler]
    own_logger.setLevel(level.upper())
    own_logger.propagate = False
    # Warnings of grpc and asyncio belong in the same stream.
    root_logger = logging.getLogger()
    root_logger.handlers[:] = [handler]
    root_logger.setLevel(logging.WARNING)


def printable(text: str) -> str:
    """Escape line breaks, control characters and bidi marks, so that `text` is one line."""
    if text.isprintable():
        return text
    return "".join([char if char.isprintable() else ascii(char)[1:-1] for char in text])


class TextFormatter(logging.Formatter):
    """``2026-01-31T12:00:00.123Z INFO    message key=value``, and a traceback indented below."""

    def format(self, record: logging.LogRecord) -> str:
        parts = [_time(record), f"{record.levelname:<7}", printable(record.getMessage())]
        parts += [f"{name}={_format_value(value)}" for name, value in _fields(record).items()]
        lines = [" ".join(parts)]
        if record.exc_info:
            # Indented, so that an exception's text cannot forge a log line.
            trace = self.formatException(record.exc_info).split("\n")
            lines += [f"  {printable(line)}" for line in trace]
        return "\n".join(lines)


class JsonFormatter(logging.Formatter):
    """One JSON object per line: time, level, logger, message and the fields."""

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **_fields(record),
        }
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str)


def _fields(record: logging.LogRecord) -> dict[str, object]:
    fields: dict[str, object] = getattr(record, "fields", {})
    return fields


def _time(record: logging.LogRecord) -> str:
    timestamp = datetime.fromtimestamp(record.created, UTC)
    return timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _format_value(value: object) -> str:
    text = str(value)
    return text if text.isprintable() and " " not in text and text else json.dumps(text)
