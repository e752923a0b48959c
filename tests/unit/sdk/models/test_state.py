"""Result types: stable field order, exact timestamps and JSON-compatible dicts."""

from datetime import UTC, datetime, timedelta, timezone

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse.errors import InvalidRequestError
from statehouse.models.events import Operation, ReplayEvent
from statehouse.models.state import StateResult, datetime_of_us, us_of_datetime


def test_positional_field_order_is_stable():
    result = StateResult({"x": 1}, 2, 3, True)
    assert (result.value, result.version, result.commit_ts, result.exists) == ({"x": 1}, 2, 3, True)
    operation = Operation("k", {"x": 1}, 2)
    assert (operation.key, operation.value, operation.version) == ("k", {"x": 1}, 2)
    event = ReplayEvent("t", 3, [operation])
    assert (event.txn_id, event.commit_ts, event.operations) == ("t", 3, [operation])
    assert (event.namespace, event.agent_id) == ("default", "")


@given(st.datetimes(min_value=datetime(1970, 1, 1), max_value=datetime(9999, 12, 31)))
def test_timestamps_are_exact_to_the_microsecond(naive):
    timestamp = naive.replace(tzinfo=UTC)
    assert datetime_of_us(us_of_datetime(timestamp)) == timestamp


def test_timestamp_is_independent_of_the_time_zone():
    timestamp = datetime(2026, 1, 1, tzinfo=UTC)
    other_zone = timestamp.astimezone(timezone(timedelta(hours=-7)))
    assert us_of_datetime(other_zone) == us_of_datetime(timestamp)


def test_naive_datetime_is_rejected():
    with pytest.raises(InvalidRequestError, match="time zone"):
        us_of_datetime(datetime(2026, 1, 1))


def test_result_to_dict():
    result = StateResult(b"\x00", 1, 2, True, "k", datetime(2026, 1, 1, tzinfo=UTC), 5)
    assert result.to_dict() == {
        "key": "k",
        "version": 1,
        "commit_ts": 2,
        "committed_at": "2026-01-01T00:00:00+00:00",
        "exists": True,
        "value": None,
        "value_base64": "AA==",
    }
