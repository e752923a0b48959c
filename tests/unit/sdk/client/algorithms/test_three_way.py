"""The three-way merge loses no change, and leaves conflicts to the user."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse._client.algorithms.merge.three_way import Choices, KeyValues, merge, union
from statehouse.errors import InvalidRequestError, MergeConflict
from statehouse.models.diff import ABSENT, same

leaves = st.sampled_from([ABSENT, None, 0, 1, True, 1.0, "a", [1], [1, 2], {"a": 1}])
# The base, source and target values of one key, which may or may not conflict.
sides = st.builds(MergeConflict, st.just("k"), leaves, leaves, leaves)
items = st.lists(st.sampled_from([1, 2, 3, "a", {"b": 1}, True, 1.0]), max_size=6)


def merged(side, choose=None, resolve=None):
    """Return the key's value after the merge, and whether it is a conflict."""
    values = KeyValues(side.key, side.base, side.source, side.target)
    outcome = merge([values], Choices(choose, resolve))
    written = {write.key: write.value for write in outcome.written}
    return written.get(side.key, side.target), bool(outcome.conflicts)


@given(sides)
def test_one_sided_change_is_never_lost(side):
    value, in_conflict = merged(side)
    if same(side.source, side.base):
        assert same(value, side.target)
    elif same(side.target, side.base) or same(side.source, side.target):
        assert same(value, side.source)
    else:
        assert in_conflict
        assert same(value, side.target), "an undecided key is left as it is"


@given(sides)
def test_conflicts_are_symmetric(side):
    swapped = MergeConflict(side.key, side.base, side.target, side.source)
    assert merged(side)[1] == merged(swapped)[1]


@given(leaves, leaves)
def test_merging_equal_values_does_nothing(base, value):
    outcome = merge([KeyValues("k", base, value, value)], Choices(None, None))
    assert outcome == merge([], Choices(None, None))


@given(sides, st.sampled_from(["source", "target"]))
def test_choosing_a_side_resolves_every_conflict(side, strategy):
    value, in_conflict = merged(side, strategy)
    assert not in_conflict
    if merged(side)[1]:
        assert same(value, getattr(side, strategy))


@given(items, items, items)
def test_a_union_keeps_every_addition_and_every_removal(base, target, source):
    def count_items(values):
        return Counter(repr(value) for value in values)

    merged, base_counts = count_items(union(base, target, source)), count_items(base)
    for item in merged | base_counts | count_items(target) | count_items(source):
        target_delta, source_delta = (
            count_items(side)[item] - base_counts[item] for side in (target, source)
        )
        delta = (
            max(target_delta, source_delta)
            if min(target_delta, source_delta) >= 0
            else min(target_delta, source_delta)
        )
        expected = delta if target_delta * source_delta >= 0 else target_delta + source_delta
        assert merged[item] == base_counts[item] + expected


@given(items, items)
def test_union_with_one_unchanged_side_has_the_items_of_the_other(base, changed):
    for merged in (union(base, changed, base), union(base, base, changed)):
        assert Counter(map(repr, merged)) == Counter(map(repr, changed))


def test_union_orders_base_items_before_additions():
    assert union([1, 2, 3], [9, 1, 3], [1, 2, 3, 8, 9]) == [1, 3, 9, 8]


def test_union_of_non_lists_is_a_conflict():
    assert merged(MergeConflict("k", [1], ABSENT, [2]), "union")[1]
    assert merged(MergeConflict("k", ABSENT, [1], [2]), "union") == ([2, 1], False)


CONFLICT = MergeConflict("plan/a", 1, 2, 3)


def test_longest_prefix_wins():
    choose = {"": "error", "plan/": "target", "plan/a": "source"}
    assert merged(CONFLICT, choose) == (2, False)
    assert merged(MergeConflict("plan/b", 1, 2, 3), choose) == (3, False)
    assert merged(MergeConflict("goal", 1, 2, 3), choose)[1]


def test_resolver_handles_the_remaining_conflicts():
    conflicts = []

    def resolve(key, base, ours, theirs):
        conflicts.append((key, base, ours, theirs))
        return ours + theirs

    assert merged(CONFLICT, {"goal": "source"}, resolve) == (5, False)
    assert merged(CONFLICT, {"plan/": "target"}, resolve) == (3, False)
    assert conflicts == [("plan/a", 1, 3, 2)]
    assert merged(CONFLICT, {"plan/": lambda *_: ABSENT}) == (ABSENT, False)


def test_error_strategy_overrides_the_resolver():
    assert merged(CONFLICT, {"plan/": "error"}, lambda *_: 1)[1]


@pytest.mark.parametrize("strategy", ["ours", {"": "theirs"}, {1: "source"}, {"a": None}, 5])
def test_invalid_strategy_is_rejected(strategy):
    with pytest.raises(InvalidRequestError):
        Choices(strategy, None)


def test_invalid_resolver_is_rejected():
    with pytest.raises(InvalidRequestError):
        Choices(None, "source")


def test_conflict_formats_its_sides():
    assert str(MergeConflict("k", ABSENT, 1, "x")) == "k: base ABSENT, source 1, target 'x'"
