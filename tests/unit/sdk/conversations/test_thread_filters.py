"""Filters of threads, as URLs hold them."""

from datetime import UTC, datetime
from urllib.parse import parse_qs, urlencode

import pytest
from statehouse.conversations._threads.filters import ThreadFilter

from statehouse import InvalidRequestError


def parse(query):
    values = parse_qs(query, keep_blank_values=True)
    return ThreadFilter.from_query(lambda name: values.get(name, []))


def test_a_filter_survives_its_url():
    original = ThreadFilter(where=("user_id=a=b&c",), tag=("x", "y"), since="2d ago")
    assert parse(urlencode(original.query(), doseq=True)) == original
    arguments = original.arguments(datetime(2026, 3, 3, tzinfo=UTC))
    assert arguments["metadata"] == {"user_id": "a=b&c"}
    assert arguments["since"] == datetime(2026, 3, 1, tzinfo=UTC)


def test_the_empty_fields_of_a_form_are_no_conditions():
    assert not parse("where=&tag=&status=&since=")


@pytest.mark.parametrize(
    "query",
    [
        "where=u217",
        "where==u217",
        "where=a=1&where=a=2",
        "status=done",
        "status=failed&status=waiting",
        "since=someday",
        "until=9999999999999w+ago",
    ],
)
def test_a_malformed_condition_is_rejected(query):
    with pytest.raises(InvalidRequestError):
        parse(query)


@pytest.mark.parametrize(
    ("since", "until"),
    [("2026-03-01", "2026-03-01"), ("1h ago", "2h ago"), ("1h ago", "2026-03-01")],
)
def test_an_empty_range_is_refused(since, until):
    with pytest.raises(InvalidRequestError, match="is empty"):
        ThreadFilter(since=since, until=until).arguments(datetime(2026, 3, 3, tzinfo=UTC))


def test_a_range_may_begin_with_an_age_and_end_with_a_time():
    arguments = ThreadFilter(since="5d ago", until="2026-03-02T00:00Z").arguments(
        datetime(2026, 3, 3, tzinfo=UTC)
    )
    assert arguments["until"] == datetime(2026, 3, 2, tzinfo=UTC)
