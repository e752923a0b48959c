from datetime import UTC, datetime, timedelta

import pytest
from statehouse.console import formatting
from statehouse.conversations._threads.outline import Totals
from statehouse.conversations._threads.prices import Cost
from statehouse.models import ABSENT, Metadata, Preview

from statehouse import Operation, ReplayEvent


def test_value_is_one_line_with_styled_field_names():
    text = formatting.line({"limit": 100, "open": True, "tags": ["a", None], "more": {"x": 1.5}})
    assert text.striptags() == '{limit: 100, open: true, tags: ["a", null], more: {x: 1.5}}'
    assert "<i>limit: </i>100" in text


def test_values_are_escaped():
    hostile = "<script>alert(1)</script></pre>"
    for value in (hostile, {hostile: hostile}, [hostile], Preview(hostile, 9999)):
        assert "<script" not in formatting.line(value)
        assert "</pre" not in formatting.line(value)


def test_long_value_is_truncated():
    assert len(formatting.line("x" * 1_000_000, 50)) < 60
    assert len(formatting.line(list(range(100_000)), 50)) < 70
    deep: list = []
    for _ in range(500):
        deep = [deep]
    assert formatting.line(deep, 20) == "[" * 20 + "…"


def test_truncation_adds_one_ellipsis():
    assert formatting.line({"said": "x" * 500, "and": "more"}).count("…") == 1


def test_bytes_and_absent_values_are_described():
    assert formatting.line(b"\0" * 700_000).striptags() == "700 kB of bytes"
    assert formatting.line(Preview(b"\0", 1_500_000)).striptags() == "1.5 MB of bytes"
    assert formatting.line(ABSENT).striptags() == "nothing"
    assert formatting.line(None) == "null"


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.02, "20 ms"), (45, "45 s"), (119, "1 min"), (7300, "2 h"), (200_000, "2 d"), (-5, "0 ms")],
)
def test_spans_are_short(seconds, text):
    assert formatting.span(seconds) == text


def test_a_span_under_ten_seconds_keeps_a_decimal():
    assert list(map(formatting.span, (1, 1.44, 9.94, 9.96))) == ["1.0 s", "1.4 s", "9.9 s", "10 s"]


def test_time_on_another_day_includes_the_date():
    now = datetime(2026, 3, 2, 12, 0, tzinfo=UTC)
    assert ">11:59:00</time>" in formatting.clock(now - timedelta(minutes=1), now)
    assert ">1 Mar 12:00</time>" in formatting.clock(now - timedelta(days=1), now)
    assert ">2 Mar 2001 12:00</time>" in formatting.clock(now.replace(year=2001), now)
    assert ">3 h ago</time>" in formatting.ago(now - timedelta(hours=3), now)


def test_headline_falls_back_to_the_operations():
    writes = [Operation("plan", 1, 1), Operation("step", 2, 1)]
    assert formatting.headline(ReplayEvent("t", 1, writes)) == "wrote plan and 1 more"
    assert (
        formatting.headline(ReplayEvent("t", 1, [Operation("plan", None, 2, True)]))
        == "deleted plan"
    )
    assert (
        formatting.headline(ReplayEvent("t", 1, writes, metadata=Metadata(reason="why"))) == "why"
    )


def test_a_trace_link_needs_each_value_that_its_template_uses():
    trace_id = "0af7651916cd43dd8448eb211c80319c"
    traced = Metadata(run_id="r", extra={"traceparent": f"00-{trace_id}-b7ad6b7169203331-01"})
    template = "https://t.example/{agent_id}/{run_id}/{trace_id}"
    link = formatting.trace_link(template, traced, "a/{run_id}")
    assert link == f"https://t.example/a%2F%7Brun_id%7D/r/{trace_id}"
    assert formatting.trace_link(template, Metadata(run_id="r"), "a") == ""
    assert formatting.trace_link("/{agent_id}", Metadata(), "a") == "/a"
    assert formatting.trace_link("", traced, "a") == ""


def test_trace_id_is_validated():
    trace_id = "0af7651916cd43dd8448eb211c80319c"
    assert formatting.trace_id(f"00-{trace_id}-b7ad6b7169203331-01") == trace_id
    assert formatting.trace_id("00-../../evil-b7ad6b7169203331-01") == ""


def test_invisible_characters_are_escaped_in_text_but_not_in_links():
    page = '<a href="/?id=a\u202eb">limit\u202e0001</a> a\u200bb \u05e9\u05dc\u05d5\u05dd'
    text = '<a href="/?id=a\u202eb">limit\\u202e0001</a> a\\u200bb \u05e9\u05dc\u05d5\u05dd'
    assert formatting.visible(page) == text


def test_only_a_result_of_more_than_three_lines_is_folded():
    assert formatting.folded_result("1\n2\n3\n") == ""
    assert formatting.folded_result("1\n\n2\n3\n4") == "1\n2"
    assert formatting.folded_result("x" * 1000) == "x" * 240


def test_a_cost_that_may_be_higher_is_marked_or_left_out():
    assert formatting.figures(Totals(cost=Cost(2, is_lower_bound=True))).cost == "≥ $2.00"
    assert formatting.figures(Totals(cost=Cost(2), lacks_calls=True)).cost == "≥ $2.00"
    assert formatting.figures(Totals(cost=Cost(1e-6), lacks_calls=True)).cost == ""


def test_a_value_keeps_its_runs_of_spaces():
    assert formatting.line("a  <b") == '&#34;a<span class="spaces">  </span>&lt;b&#34;'
