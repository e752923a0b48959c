"""Planning a merge's commits, each of which records its progress."""

import pytest
from statehouse._client.algorithms.merge import steps as merge_steps
from statehouse._client.algorithms.merge.ancestry import ALL_KEYS, Ancestor, KeyRange, State
from statehouse.errors import TooLargeError
from statehouse.limits import PART_BYTES_MAX, TRANSACTION_OPERATIONS_MAX
from statehouse.models.merge import MergedKey


def merged_keys(count, value=1):
    return tuple(MergedKey(f"k{number:04}", value, "source") for number in range(count))


def plan_steps(written, keys=ALL_KEYS, earlier_merges=(), atomic=True):
    source = Ancestor(State("s", 9), keys)
    return merge_steps.merge_steps(
        written, source, "t", dict(earlier_merges), namespace="n", atomic=atomic
    )


def labels(step):
    return [(label.name, label.commit_ts) for label in step.labels]


def test_small_merge_is_one_commit():
    largest = merged_keys(TRANSACTION_OPERATIONS_MAX - 1)
    for atomic in (True, False):
        (step,) = plan_steps(largest[:-1], atomic=atomic)
        assert (step.written, labels(step)) == (largest[:-1], [("merged/s", 9)])
    assert len(plan_steps(largest)) == 1


def test_large_merge_is_rejected_or_split():
    keys = merged_keys(2500)
    with pytest.raises(TooLargeError, match="atomic=False"):
        plan_steps(keys)
    steps = plan_steps(keys, atomic=False)
    assert sum([step.written for step in steps], ()) == keys
    assert all(len(step.written) + len(step.labels) <= TRANSACTION_OPERATIONS_MAX for step in steps)
    first, second = 'merged-keys/["s","","k1022"]', 'merged-keys/["s","","k2044"]'
    assert [labels(step) for step in steps] == [
        [(first, 9)],
        [(second, 9), (first, 0)],
        [("merged/s", 9), (second, 0)],
    ]


LARGE = merged_keys(5, "x" * (PART_BYTES_MAX - 9))


def test_large_values_also_split_a_merge():
    steps = plan_steps(merged_keys(5, "x" * (PART_BYTES_MAX - 9)), atomic=False)
    assert [len(step.written) for step in steps] == [2, 2, 1]


def test_full_merge_replaces_partial_merge_labels():
    key_range = KeyRange.of_prefix("a")
    (step,) = plan_steps((), key_range)
    ((name, _),) = labels(step)
    assert name == 'merged-keys/["s","a","b"]'
    (step,) = plan_steps((), earlier_merges={name: Ancestor(State("s", 9), key_range)})
    assert labels(step) == [("merged/s", 9), (name, 0)]
