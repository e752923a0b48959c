"""Finding the merge base of each key range from the fork point and the labels."""

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse._client.algorithms.merge.ancestry import (
    ALL_KEYS,
    Ancestor,
    KeyRange,
    State,
    ancestor_of_label,
    label_name,
    ranges_by_base,
)
from statehouse.models.history import ForkPoint, Label

texts = st.text(st.sampled_from("ab~\U0010ffff\ud7ff"), max_size=3)
ranges = st.builds(KeyRange, texts, st.none() | texts)


def label(name, commit_ts):
    return Label(name, commit_ts, 1, commit_ts + 1, datetime(2026, 1, 1, tzinfo=UTC))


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
    fork, source = ForkPoint("fork", "parent", 3, 5), State("fork", 9)
    of_a_removed_agent = Ancestor(State("fork", 4), ALL_KEYS)
    merges = [of_a_removed_agent, Ancestor(State("fork", 7), KeyRange("k", "m"))]
    assert ranges_by_base(ALL_KEYS, fork, source, merges) == {
        ("parent", 3): [("", "k"), ("m", None)],
        ("fork", 7): [("k", "m")],
    }
    assert ranges_by_base(KeyRange("l", "z"), fork, source, merges) == {
        ("parent", 3): [("m", "z")],
        ("fork", 7): [("l", "m")],
    }
