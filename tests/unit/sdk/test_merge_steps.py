"""Planning a merge's commits, each of which records its progress."""

import pytest
from statehouse._merge import steps as merge_steps
from statehouse._merge.ancestry import ALL_KEYS, KeyRange
from statehouse.errors import TooLargeError
from statehouse.limits import PART_BYTES_MAX, TRANSACTION_OPERATIONS_MAX
from statehouse.models.merge import MergedKey

from tests.unit.sdk.ancestries import ancestry

SOURCE, TARGET = ancestry("s", 9, ("t", 3)), ancestry("t", 9)


def merged_keys(count, value=1):
    return tuple(MergedKey(f"k{number:04}", value, "source") for number in range(count))


def plan_steps(*arguments, atomic=True):
    return merge_steps.merge_steps(*arguments, namespace="n", atomic=atomic)


def labels(step):
    return [(label.name, label.commit_ts) for label in step.labels]


def test_small_merge_is_one_commit():
    largest = merged_keys(TRANSACTION_OPERATIONS_MAX - 1)
    for atomic in (True, False):
        (step,) = plan_steps(largest[:-1], SOURCE, TARGET, ALL_KEYS, atomic=atomic)
        assert (step.written, labels(step)) == (largest[:-1], [("merged/s", 9)])
    assert len(plan_steps(largest, SOURCE, TARGET, ALL_KEYS)) == 1


def test_large_merge_is_rejected_or_split():
    keys = merged_keys(2500)
    with pytest.raises(TooLargeError, match="atomic=False"):
        plan_steps(keys, SOURCE, TARGET, ALL_KEYS)
    steps = plan_steps(keys, SOURCE, TARGET, ALL_KEYS, atomic=False)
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
    steps = plan_steps(
        merged_keys(5, "x" * (PART_BYTES_MAX - 9)), SOURCE, TARGET, ALL_KEYS, atomic=False
    )
    assert [len(step.written) for step in steps] == [2, 2, 1]


def test_only_new_ancestors_of_the_source_are_labelled():
    source = ancestry("s", 9, ("r", 5), ("t", 3), x=4, y=4)
    (step,) = plan_steps((), source, ancestry("t", 9, x=4, y=3), ALL_KEYS)
    assert labels(step) == [("merged/s", 9), ("merged/r", 5), ("merged/y", 4)]


def test_full_merge_replaces_partial_merge_labels():
    key_range = KeyRange.of_prefix("a")
    (step,) = plan_steps((), SOURCE, TARGET, key_range)
    ((name, _),) = labels(step)
    assert name == 'merged-keys/["s","a","b"]'
    target = ancestry("t", 9)
    target.merged[name] = target.ancestors[0]._replace(
        state=SOURCE.ancestors[0].state, keys=key_range
    )
    (step,) = plan_steps((), SOURCE, target, ALL_KEYS)
    assert labels(step) == [("merged/s", 9), (name, 0)]


def test_source_with_too_many_merged_agents_is_rejected_with_advice():
    source = ancestry("s", 9, ("t", 3), **{f"x{number}": 5 for number in range(1100)})
    for atomic in (True, False):
        with pytest.raises(TooLargeError, match="source_at="):
            plan_steps(merged_keys(1), source, TARGET, ALL_KEYS, atomic=atomic)
