from datetime import UTC, datetime, timedelta

import pytest
from statehouse.console.pages.runs import Axis, parse_call

NOON = datetime(2026, 3, 2, 12, tzinfo=UTC)


def test_call_is_positioned_on_the_axis():
    call = parse_call(
        "a", "k", {"asked_at": NOON.isoformat(), "latency_ms": 1500, "name": "gpt-5"}, 1
    )
    axis = Axis(NOON - timedelta(seconds=1.5), NOON + timedelta(seconds=1.5))
    assert [axis.percent(at) for at in (call.started_at, call.finished_at)] == ["50.00%", "100.00%"]


@pytest.mark.parametrize("latency", [None, "long", -1, 1e300, float("nan"), True])
def test_invalid_latency_is_ignored(latency):
    call = parse_call("a", "k", {"asked_at": NOON.isoformat(), "latency_ms": latency}, 1)
    assert call.finished_at - NOON <= timedelta(milliseconds=1)


@pytest.mark.parametrize(
    "info",
    [
        None,
        [],
        {},
        {"asked_at": 5},
        {"asked_at": "noon"},
        {"asked_at": "2026-03-02T12:00"},
        {"asked_at": "9999-12-31T23:59:59+00:00", "latency_ms": 2000},
    ],
)
def test_invalid_record_is_not_a_call(info):
    assert parse_call("a", "k", info, 1) is None


def test_axis_of_zero_length():
    assert Axis(NOON, NOON).percent(NOON) == "0.00%"
