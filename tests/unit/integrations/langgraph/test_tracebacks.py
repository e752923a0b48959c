"""A stored traceback has the types and the frames of all errors, and none of their messages."""

import traceback

import pytest
from statehouse.integrations.langgraph._saver.recording.tracebacks import format_without_messages

KEY = "sk-made-up-key"


class ServiceError(Exception):
    def __str__(self):
        return f"the service rejected {KEY}"


def call_service():
    raise ConnectionError(f"Bearer {KEY}")


def caught(function):
    try:
        function()
    except Exception as error:
        return error
    raise AssertionError("nothing was raised")


def as_cause():
    raise RuntimeError from caught(call_service)


def as_context():
    try:
        call_service()
    finally:
        raise RuntimeError


def in_nested_groups():
    raise ExceptionGroup("outer", [ValueError(), ExceptionGroup(KEY, [caught(as_cause)])])


def in_a_cycle():
    first, second = caught(call_service), RuntimeError()
    first.__cause__ = second
    raise second from first


@pytest.mark.parametrize("fail", [as_cause, as_context, in_nested_groups, in_a_cycle])
def test_an_inner_error_keeps_its_type_and_its_frames(fail):
    error = caught(fail)
    assert KEY in "".join(traceback.format_exception(error))
    text = format_without_messages(error)
    assert KEY not in text
    for expected in ("in call_service\n", "ConnectionError\n", f"in {fail.__name__}\n"):
        assert expected in text


def with_note():
    error = RuntimeError()
    error.add_note(KEY)
    return error


@pytest.mark.parametrize("error", [ServiceError(), OSError(2, "No file", KEY), with_note()])
def test_the_outermost_error_says_no_more_than_its_repr(error):
    assert KEY in "".join(traceback.format_exception(error))
    assert KEY not in repr(error) + format_without_messages(error)


def test_a_suppressed_context_is_left_out():
    error = caught(as_context)
    error.__suppress_context__ = True
    assert "ConnectionError" not in format_without_messages(error)


def test_thousands_of_causes_are_cut_short():
    error = caught(call_service)
    for _ in range(5000):
        error, error.__cause__ = ValueError(), error
    text = format_without_messages(error)
    assert text.endswith("ValueError\n")
    assert len(text) < 20_000
