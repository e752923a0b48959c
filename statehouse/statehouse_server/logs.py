"""Structured logging: one line per event. Stored keys and values are never logged.

The formats are `text` (time level message key=value ...) and `json`. Names and error messages are
untrusted input, so line breaks and terminal control characters are escaped.
"""

import json
import logging
import os
import stat
import sys
import threading
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime
from typing import TextIO

LEVELS = ("debug", "info", "warning", "error")
FORMATS = ("text", "json")

ROOT = "statehouse"

_QUEUED_BYTES_MAX = 1024 * 1024
_FLUSH_S = 1.0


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
    handler = logging.StreamHandler(stream) if stream is not None else _stderr_handler()
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter())
    own_logger = logging.getLogger(ROOT)
    own_logger.handlers[:] = [handler]
    own_logger.setLevel(level.upper())
    own_logger.propagate = False
    # Warnings of grpc and asyncio belong in the same stream.
    root_logger = logging.getLogger()
    root_logger.handlers[:] = [handler]
    root_logger.setLevel(logging.WARNING)


def flush() -> None:
    """Wait briefly for the queued lines to be written. Call it before `os._exit`."""
    for handler in logging.getLogger(ROOT).handlers:
        handler.flush()


def _stderr_handler() -> logging.Handler:
    """Write to a file at once, so that a crash loses nothing. Anything else has a reader."""
    with suppress(OSError, ValueError):  # It has no descriptor.
        descriptor = sys.stderr.fileno()
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            return NonBlockingHandler(descriptor)
    return logging.StreamHandler(sys.stderr)


class NonBlockingHandler(logging.Handler):
    """Writes from a thread, and drops lines while the reader, such as journald, is stuck.

    The next line that fits is preceded by the number of dropped ones.
    """

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._changed = threading.Condition()
        self._lines: deque[bytes] = deque()
        self._queued_bytes = 0
        self._dropped = 0
        threading.Thread(target=self._write_lines, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = self.format(record)
        except Exception:  # As in StreamHandler: a bad argument must not fail the caller.
            self.handleError(record)
            return
        with self._changed:
            if self._queued_bytes >= _QUEUED_BYTES_MAX:
                self._dropped += 1
                return
            if self._dropped:
                text = f"{self.format(_dropped_record(self._dropped))}\n{text}"
                self._dropped = 0
            line = f"{text}\n".encode(errors="backslashreplace")
            self._lines.append(line)
            self._queued_bytes += len(line)
            self._changed.notify_all()

    def flush(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._queued_bytes, _FLUSH_S)

    def _write_lines(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines)
                data = b"".join(self._lines)
                self._lines.clear()
            remaining = memoryview(data)
            # Not through sys.stderr, whose lock a blocked write would hold at exit.
            with suppress(OSError):  # The reader has gone.
                while remaining:
                    remaining = remaining[os.write(self._descriptor, remaining) :]
            with self._changed:
                self._queued_bytes -= len(data)
                self._changed.notify_all()


def _dropped_record(count: int) -> logging.LogRecord:
    message = "Log lines were dropped, because standard error was not read"
    record = logging.LogRecord(ROOT, logging.WARNING, "", 0, message, None, None)
    record.fields = {"count": count}
    return record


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
