from datetime import UTC, datetime, timedelta

from statehouse.console.timeline import COLUMNS, STRETCHES_MAX, bars_path, stretches, timeline

from statehouse import Activity

START = datetime(2026, 3, 2, tzinfo=UTC)


def activity(*busy, columns=COLUMNS, start=START, minutes=COLUMNS):
    """One commit in each of the busy columns; commit_ts count them from 1."""
    counts = [int(column in busy) for column in range(columns)]
    points = [sum(counts[:column]) for column in range(columns + 1)]
    end = start + timedelta(minutes=minutes)
    return Activity(tuple(counts), tuple(points), start, end, len(busy))


def test_a_long_silence_is_folded_and_all_commits_stay():
    first, second = stretches(activity(0, 5, 10, 230, 239))
    assert (first.first, first.last) == (1, 3)
    assert (second.first, second.last) == (4, 5)
    assert first.right < second.left <= first.right + 10
    assert second.right <= COLUMNS


def test_a_steady_agent_is_one_stretch():
    (only,) = stretches(activity(*range(0, COLUMNS, 10)))
    assert (only.left, only.first, only.last) == (0, 1, COLUMNS // 10)


def test_a_silence_of_an_instant_is_none():
    (only,) = stretches(activity(0, 120, 239, minutes=0.5))
    assert (only.first, only.last) == (1, 3)


def test_many_silences_leave_only_the_longest_folds():
    found = stretches(activity(*range(0, COLUMNS, 12), *range(0, COLUMNS, 21)))
    assert 1 <= len(found) <= STRETCHES_MAX
    apart = stretches(activity(*range(0, 1000, 40), columns=1000))
    assert len(apart) == STRETCHES_MAX
    assert apart[0].first == 1
    assert apart[-1].last == 25


def test_nobody_has_no_line():
    nothing = timeline(stretches(Activity((), (), None, None, 0)), [])
    assert (nothing.bars, nothing.columns, nothing.place(5)) == ((), 0, "0%")


def test_a_commit_stands_in_the_bar_that_holds_it():
    parts = stretches(activity(0, 239))
    halves = [
        activity(0, columns=parts[0].right - parts[0].left, minutes=1),
        activity(0, columns=parts[1].right - parts[1].left, start=START + timedelta(hours=3)),
    ]
    line = timeline(parts, halves)
    assert [bar.column for bar in line.bars] == [parts[0].left, parts[1].left]
    assert line.place(1) == line.percent(0.4)
    assert line.place(10**9) == line.percent(parts[1].left + 0.4)
    ((left, right, seconds),) = line.folds
    assert (left, right, seconds) == (parts[0].right, parts[1].left, 179 * 60)


def test_bars_grow_by_the_square_root():
    assert bars_path([(0, 1), (3, 100)], 102) == "M0 102v-12.0h.8V102zM3 102v-102.0h.8V102z"
    assert bars_path([], 10) == ""


def test_flags_of_one_bar_share_a_text_and_none_overlap():
    parts = stretches(activity(*range(0, COLUMNS, 10)))
    line = timeline(parts, [activity(*range(0, parts[0].right, 10), columns=parts[0].right)])
    forks = [("fork", "retry", 1), ("fork", "again", 1), ("fork", "near", 2), ("fork", "far", 9)]
    found = line.flags([("label", "first", 1), *forks])
    assert [flag.text for flag in found] == ["first", "retry and 1 more", "", "far"]
    assert found[1].names == ["retry", "again"]
