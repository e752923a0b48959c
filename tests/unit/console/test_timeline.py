from datetime import UTC, datetime, timedelta

from statehouse.console.timeline import BUCKETS_MAX, COLUMNS, bars_path, time_buckets, timeline
from statehouse.models import Activity

START = datetime(2026, 3, 2, tzinfo=UTC)


def activity(*busy, columns=COLUMNS, start=START, minutes=COLUMNS):
    """Return a histogram with one commit in each busy column, numbered from 1."""
    counts = [int(column in busy) for column in range(columns)]
    points = [sum(counts[:column]) for column in range(columns + 1)]
    end = start + timedelta(minutes=minutes)
    return Activity(tuple(counts), tuple(points), start, end, len(busy))


def test_long_idle_period_is_collapsed():
    first, second = time_buckets(activity(0, 5, 10, 230, 239))
    assert (first.first, first.last) == (1, 3)
    assert (second.first, second.last) == (4, 5)
    assert first.right < second.left <= first.right + 10
    assert second.right <= COLUMNS


def test_steady_activity_is_one_bucket():
    (bucket,) = time_buckets(activity(*range(0, COLUMNS, 10)))
    assert (bucket.left, bucket.first, bucket.last) == (0, 1, COLUMNS // 10)


def test_short_idle_period_is_not_collapsed():
    (bucket,) = time_buckets(activity(0, 120, 239, minutes=0.5))
    assert (bucket.first, bucket.last) == (1, 3)


def test_number_of_buckets_is_bounded():
    result = time_buckets(activity(*range(0, COLUMNS, 12), *range(0, COLUMNS, 21)))
    assert 1 <= len(result) <= BUCKETS_MAX
    sparse = time_buckets(activity(*range(0, 1000, 40), columns=1000))
    assert len(sparse) == BUCKETS_MAX
    assert sparse[0].first == 1
    assert sparse[-1].last == 25


def test_agent_without_commits_has_an_empty_timeline():
    empty = timeline(time_buckets(Activity((), (), None, None, 0)), [])
    assert (empty.bars, empty.columns, empty.position(5)) == ((), 0, "0%")


def test_commit_is_positioned_at_its_bar():
    buckets = time_buckets(activity(0, 239))
    halves = [
        activity(0, columns=buckets[0].right - buckets[0].left, minutes=1),
        activity(0, columns=buckets[1].right - buckets[1].left, start=START + timedelta(hours=3)),
    ]
    chart = timeline(buckets, halves)
    assert [bar.column for bar in chart.bars] == [buckets[0].left, buckets[1].left]
    assert chart.position(1) == chart.percent(0.4)
    assert chart.position(10**9) == chart.percent(buckets[1].left + 0.4)
    ((left, right, seconds),) = chart.gaps
    assert (left, right, seconds) == (buckets[0].right, buckets[1].left, 179 * 60)


def test_bars_grow_by_the_square_root():
    assert bars_path([(0, 1), (3, 100)], 102) == "M0 102v-12.0h.8V102zM3 102v-102.0h.8V102z"
    assert bars_path([], 10) == ""


def test_flags_of_one_bar_share_a_text_and_none_overlap():
    buckets = time_buckets(activity(*range(0, COLUMNS, 10)))
    chart = timeline(buckets, [activity(*range(0, buckets[0].right, 10), columns=buckets[0].right)])
    forks = [("fork", "retry", 1), ("fork", "again", 1), ("fork", "near", 2), ("fork", "far", 9)]
    result = chart.flags([("label", "first", 1), *forks])
    assert [flag.text for flag in result] == ["first", "retry and 1 more", "", "far"]
    assert result[1].names == ["retry", "again"]
    # The text of the last flag extends to the left, into that of the one before it.
    name, middle, last = (
        "x" * (chart.columns // 5),
        chart.bars[len(chart.bars) // 2],
        chart.bars[-1],
    )
    result = chart.flags([("fork", name, middle.at), ("fork", name, last.at)])
    assert [flag.text for flag in result] == [name, ""]
