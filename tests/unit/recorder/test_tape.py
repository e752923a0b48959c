"""The tape matches requests with recorded calls, and reports the first divergence."""

from __future__ import annotations

import pytest
from statehouse.recorder.calls import MODEL, TOOL, Call, CallRequest
from statehouse.recorder.tape import DivergenceError, Tape


def model(text, **fields):
    body = {"model": "m", "messages": [{"role": "user", "content": text}], **fields}
    return CallRequest(MODEL, "m", {"target": "POST /v1", "body": body})


def tool(**arguments):
    return CallRequest(TOOL, "look", {"arguments": arguments})


def call(number, request, response=None, **summary):
    defaults = {"kind": request.kind, "name": request.name, "state": "done", "line": 0}
    return Call(number, defaults | summary, request.request, response or {"number": number})


def recorded(*requests, **summary):
    """These requests as recorded calls, numbered from 1."""
    return [call(number, request, **summary) for number, request in enumerate(requests, 1)]


def test_single_thread_is_served_in_order():
    tape = Tape(recorded(model("a"), tool(x=1), model("a")))
    assert [tape.take(request).number for request in (model("a"), tool(x=1), model("a"))] == [
        1,
        2,
        3,
    ]
    assert not tape.remaining


def test_first_difference_is_reported():
    tape = Tape(recorded(model("a"), tool(city="Paris"), model("b")))
    tape.take(model("a"))
    with pytest.raises(DivergenceError) as caught:
        tape.take(tool(city="Rome"))
    error = caught.value
    assert (error.call.number, error.request) == (2, tool(city="Rome"))
    assert [(change.path, change.before, change.after) for change in error.changes] == [
        ("arguments.city", "Paris", "Rome")
    ]
    assert 'recorded "Paris"' in str(error)
    assert 'actual   "Rome"' in str(error)


def test_order_is_enforced_only_for_a_single_thread():
    requests = [tool(x=1), tool(x=2)]
    with pytest.raises(DivergenceError):
        Tape(recorded(*requests)).take(requests[1])
    overlapping = [call(1, requests[0], line=1), call(2, requests[1], line=2)]
    assert Tape(overlapping).take(requests[1]).number == 2


def test_extra_or_missing_calls_diverge():
    tape = Tape(recorded(tool(x=1)))
    assert "recorded tool look" in str(tape.divergence(None))
    tape.take(tool(x=1))
    with pytest.raises(DivergenceError, match="recorded no more calls"):
        tape.take(tool(x=2))


def test_ignored_fields_may_differ():
    recorded_request, actual_request = (
        model("a", metadata={"trace": 1}),
        model("a", metadata={"trace": 2}),
    )
    assert Tape(recorded(recorded_request), ignore=["metadata"]).take(actual_request).number == 1
    assert (
        Tape(recorded(recorded_request), ignore=["messages[].content", "metadata"])
        .take(model("b"))
        .number
        == 1
    )
    with pytest.raises(DivergenceError):
        Tape(recorded(recorded_request), ignore=["meta", "messages[].role"]).take(actual_request)


def test_sdk_retries_are_served_the_last_attempt():
    rate_limited = {"state": "failed", "status": 429}
    calls = [call(1, model("a"), **rate_limited), call(2, model("a"), retry=1), call(3, model("b"))]
    tape = Tape(calls)
    assert [tape.take(model("a")).number, tape.take(model("b")).number] == [2, 3]

    failed_attempts = [
        call(1, model("a"), **rate_limited),
        call(2, model("a"), retry=1, **rate_limited),
    ]
    tape = Tape(failed_attempts)
    assert [tape.take(model("a"), retry).number for retry in (0, 1, 2)] == [2, 2, 2]


def test_replay_stops_at_a_call_without_a_response():
    incomplete = [Call(1, call(1, tool(x=1)).info, tool(x=1).request, None)]
    with pytest.raises(DivergenceError, match="was interrupted"):
        Tape(incomplete).take(tool(x=1))


def test_fork_may_start_mid_run_but_not_diverge():
    requests = [tool(x=1), tool(x=2), tool(x=3)]
    tape = Tape(recorded(*requests), live=True)
    assert tape.take(requests[1]).number == 2
    with pytest.raises(DivergenceError):
        tape.take(tool(x=9))
    assert tape.take(requests[2]).number == 3
    assert tape.take(tool(x=9)) is None


def test_resumed_run_may_make_any_call():
    tape = Tape(recorded(tool(x=1), tool(x=2), tool(x=3)), live=True, resuming=True)
    assert [
        match and match.number for match in map(tape.take, (tool(x=1), tool(x=9), tool(x=3)))
    ] == [
        1,
        None,
        3,
    ]


def test_serving_a_tool_skips_its_nested_calls():
    calls = [call(1, tool(x=1)), call(2, model("a"), within=1), call(3, tool(x=2), within=2)]
    tape = Tape([*calls, call(4, model("b"))])
    tape.skip_within(tape.take(tool(x=1)))
    assert tape.take(model("b")).number == 4
