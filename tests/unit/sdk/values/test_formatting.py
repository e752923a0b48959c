"""Single-line formatting of values, keys and times."""

from datetime import UTC, datetime, timedelta, timezone

import pytest
from statehouse._values import formatting
from statehouse.models import Diff, Explanation, KeyChange

from statehouse import StateResult

TIMESTAMP = datetime(2026, 3, 4, 5, 6, 7, 890, tzinfo=UTC)


def test_timestamps_are_formatted_in_utc():
    assert (
        formatting.format_ts(TIMESTAMP.astimezone(timezone(timedelta(hours=5))))
        == "2026-03-04 05:06:07Z"
    )
    assert formatting.format_ts(None) == "-"


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (None, "null"),
        (True, "true"),
        (7, "7"),
        (1.5, "1.5"),
        ("a\nb\r\tc", '"a\\nb\\r\\tc"'),
        ("x" * 200, '"' + "x" * 114 + '..."'),
        ([1, 2], "[1,2]"),
        ({"a": [1]}, '{"a":[1]}'),
        ("ä", '"ä"'),
        (b"\x00\x01", "<2 bytes>"),
        (list(range(100)), "[0, 1, ...] len=100"),
        (["x" * 120, {"y": 1}], '["' + "x" * 40 + '...", {...}]'),
        ({f"name{n}": "x" * 50 for n in range(5)}, '{"name0":..., "name1":...} n_fields=5'),
        ({"a": "x" * 200}, '{"a":...}'),
        ([[], {}, "x" * 200], "[[], {}, ...] len=3"),
    ],
)
def test_a_summary_is_one_short_line(value, expected):
    assert formatting.format_v1_summary(value) == expected
    assert "\n" not in expected


MALICIOUS_TEXT = "<script>\x1b[2J\u202e"


@pytest.mark.parametrize(
    "result",
    [
        Diff("n", "a", "a", 1, 2, (KeyChange("k", None, StateResult(MALICIOUS_TEXT, 1, 2, True)),)),
        Explanation("n", "a", MALICIOUS_TEXT, None, {}, False, 1),
    ],
    ids=["diff", "explanation"],
)
def test_results_display_stored_data_escaped(result):
    assert "<script>\\x1b[2J\\u202e" in str(result)
    assert "&lt;script&gt;\\x1b[2J\\u202e" in result._repr_html_()
    assert "<script" not in result._repr_html_()
    # IPython ignores an inherited method if the class has its own __repr__.
    assert "_repr_pretty_" in vars(type(result))


def test_empty_diff_reports_no_differences():
    assert str(Diff("n", "a", "b", 1, 2, ())) == "a at 1 -> b at 2\nno differences"
