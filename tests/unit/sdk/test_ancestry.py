"""Finding the states that two agents share, per key range, from lineages and labels."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse._merge.ancestry import (
    ALL_KEYS,
    Ancestor,
    Ancestry,
    KeyRange,
    State,
    ancestor_of_label,
    common_states,
    label_name,
    uniform_ranges,
)
from statehouse.models.history import Lineage

from tests.unit.sdk.ancestries import ancestry, label

texts = st.text(st.sampled_from("ab~\U0010ffff\ud7ff"), max_size=3)
ranges = st.builds(KeyRange, texts, st.none() | texts)


def common(first, other):
    return common_states(first.points(""), other.points(""))


def test_fork_and_parent_share_the_fork_point():
    fork, parent = ancestry("f", 90, ("p", 5)), ancestry("p", 90)
    assert common(fork, parent) == common(parent, fork) == [("p", 5)]


def test_siblings_share_the_earlier_point():
    assert common(ancestry("f", 90, ("p", 5)), ancestry("g", 90, ("p", 9))) == [("p", 5)]


def test_fork_point_before_the_parent_was_created_bounds_all_ancestors():
    # f was forked from g at 3, before g diverged from p.
    fork = ancestry("f", 90, ("g", 3), ("p", 7))
    assert common(fork, ancestry("p", 90)) == [("p", 3)]


def test_merged_states_are_shared_newest_first():
    first, other = ancestry("f", 90, ("p", 5), x=7), ancestry("p", 90, f=20, x=9)
    assert common(first, other) == [("f", 20), ("x", 7), ("p", 5)]


def test_unrelated_agents_share_nothing():
    assert common(ancestry("a", 9), ancestry("b", 9, ("c", 2))) == []


@given(texts, texts)
def test_prefix_range_covers_keys_with_that_prefix(prefix, key):
    assert KeyRange.of_prefix(prefix).covers(key) == key.startswith(prefix)


@given(ranges, ranges, texts)
def test_overlap_is_the_intersection(first, other, key):
    overlap = first.overlap(other)
    assert (overlap is not None and overlap.covers(key)) == (
        first.covers(key) and other.covers(key)
    )


@given(ranges, texts)
def test_ancestor_is_parsed_from_its_label(keys, agent_id):
    ancestor = Ancestor(State(agent_id, 7), keys)
    assert ancestor_of_label(label(label_name(ancestor), 7)) == ancestor


@pytest.mark.parametrize(
    "name",
    [
        "mine",
        *("merged-keys/" + text for text in ("", "5", "[", '["a",1,2]', '["a"]', "[" * 1000)),
    ],
)
def test_other_labels_are_not_merge_labels(name):
    assert ancestor_of_label(label(name, 7)) is None


def test_ranges_split_at_partial_merge_boundaries():
    name = label_name(Ancestor(State("b", 3), KeyRange("k", "m")))
    source = Ancestry(State("a", 9), Lineage("a", (), ()), [label(name, 3)])
    assert list(uniform_ranges(ALL_KEYS, source)) == [("", "k"), ("k", "m"), ("m", None)]
    assert list(uniform_ranges(KeyRange("l", "z"), source)) == [("l", "m"), ("m", "z")]
    assert [source.points(key).get("b") for key in ("j", "k", "l", "m")] == [None, 3, 3, None]
