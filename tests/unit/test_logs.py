import io
import json
import logging
import os
import sys

import pytest
from statehouse_server import logs


@pytest.fixture(autouse=True)
def _restore_logging():
    """What `configure` changes besides the level and handlers that tests/conftest.py restores."""
    root, node = logging.getLogger(), logging.getLogger(logs.ROOT)
    before = root.handlers[:], root.level, node.propagate
    yield
    root.handlers[:], level, node.propagate = before
    root.setLevel(level)


def capture_log(log_format: str, level: str = "info") -> tuple[logs.Log, io.StringIO]:
    stream = io.StringIO()
    logs.configure(level, log_format, stream)
    return logs.Log("test"), stream


def test_text_line_has_time_level_message_and_fields():
    log, stream = capture_log("text")
    log.info("Bound", address="127.0.0.1:1", count=2, words="two words", empty="")
    line = stream.getvalue()
    assert line.endswith('INFO    Bound address=127.0.0.1:1 count=2 words="two words" empty=""\n')
    assert line[10] == "T"


def test_field_cannot_inject_a_line():
    log, stream = capture_log("text")
    log.info("Refused", name="a\nFAKE line")
    assert stream.getvalue().count("\n") == 1


def test_untrusted_message_is_escaped():
    log, stream = capture_log("text")
    log.info("refused 'n9\n2026-01-01T00:00:00.000Z ERROR forged\x1b[2J\u202e'")
    assert stream.getvalue().count("\n") == 1
    assert r"n9\n2026-01-01T00:00:00.000Z ERROR forged\x1b[2J\u202e" in stream.getvalue()


def test_exception_text_cannot_forge_a_log_line():
    log, stream = capture_log("text")
    try:
        raise ValueError("boom\nINFO forged\rINFO forged")
    except ValueError as error:
        log.error("Failed", cause=error)
    first, *trace = stream.getvalue().splitlines()
    assert first.endswith("ERROR   Failed")
    assert trace
    assert all(line.startswith("  ") for line in trace)


def test_a_json_line_is_one_object():
    log, stream = capture_log("json")
    log.warning("Refused", name='a\n"b"', count=1)
    (line,) = stream.getvalue().splitlines()
    result = json.loads(line)
    assert result["level"] == "warning"
    assert result["message"] == "Refused"
    assert result["name"] == 'a\n"b"'
    assert result["count"] == 1
    assert result["time"].endswith("Z")


@pytest.mark.parametrize("log_format", logs.FORMATS)
def test_cause_adds_its_traceback(log_format):
    log, stream = capture_log(log_format)
    try:
        raise ValueError("boom")
    except ValueError as error:
        log.error("Failed", cause=error)
    assert "ValueError: boom" in stream.getvalue()


def test_lines_below_the_level_are_dropped():
    log, stream = capture_log("text", "warning")
    log.info("hidden")
    log.debug("hidden")
    assert stream.getvalue() == ""


def test_lines_are_dropped_and_counted_while_stderr_is_not_read(monkeypatch):
    reader, writer = os.pipe()
    with open(reader) as lines, open(writer, "w") as stderr:
        monkeypatch.setattr(sys, "stderr", stderr)
        logs.configure("info", "json")
        log, count = logs.Log("test"), 300
        for _ in range(count):
            log.info("x" * 10_000)
        (handler,) = logging.getLogger(logs.ROOT).handlers
        for _ in range(kept := count - handler._dropped):
            assert json.loads(lines.readline())["message"] == "x" * 10_000
        monkeypatch.setattr(logs, "_FLUSH_S", 60)
        logs.flush()
        log.info("Again")
        assert json.loads(lines.readline())["count"] == count - kept > 0
        assert json.loads(lines.readline())["message"] == "Again"
