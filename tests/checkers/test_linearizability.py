import itertools
import random

import pytest
from msgspec.structs import replace

from tests.checkers import linearizability, traffic
from tests.checkers.history import FAILED, OK, UNKNOWN, Commit, Get, Precondition, Row, Scan, Write
from tests.checkers.linearizability import INITIAL, NEVER, Limits, after, steps_by_key

numbers = itertools.count()


def put(called, returned, *writes, outcome=OK, **other):
    """A commit; each write "key=value", or "key" for a delete."""
    number = next(numbers)
    pairs = (write.partition("=") for write in writes)
    return Commit(
        client=f"w{number}",
        called_at_ns=called,
        returned_at_ns=returned,
        outcome=outcome,
        txn_id=f"t{number}",
        writes=tuple(Write(key, value if equals else None) for key, equals, value in pairs),
        commit_ts=1 if outcome == OK else 0,
        **other,
    )


def unknown(called, *writes, **other):
    return put(called, None, *writes, outcome=UNKNOWN, **other)


def rejected(called, returned, *precondition):
    return put(
        called, returned, "k=no", outcome=FAILED, conflict=True, preconditions=tuple(precondition)
    )


def get(called, returned, *rows, **other):
    return Get(
        client=f"r{next(numbers)}",
        called_at_ns=called,
        returned_at_ns=returned,
        outcome=OK,
        keys=tuple(row.key for row in rows),
        rows=rows,
        **other,
    )


def scan(called, returned, prefix, *rows, **other):
    return Scan(
        client=f"r{next(numbers)}",
        called_at_ns=called,
        returned_at_ns=returned,
        outcome=OK,
        prefix=prefix,
        rows=rows,
        **other,
    )


def observed_row(version, value):
    return Row("k", version, value)


def is_linearizable(*history):
    result = linearizability.check(history)
    assert not result.undecided
    return result.ok


def test_a_read_sees_the_last_write_before_it():
    assert is_linearizable()
    assert is_linearizable(get(0, 1, observed_row(0, None)))
    assert is_linearizable(put(0, 1, "k=1"), get(2, 3, observed_row(1, "1")))
    assert not is_linearizable(put(0, 1, "k=1"), get(2, 3, observed_row(0, None)))
    assert not is_linearizable(put(0, 1, "k=1"), get(2, 3, observed_row(1, "2")))
    assert not is_linearizable(get(0, 1, observed_row(1, "1")), put(2, 3, "k=1"))


def test_overlapping_operations_may_be_ordered_either_way():
    for seen in (observed_row(0, None), observed_row(1, "1")):
        assert is_linearizable(put(0, 10, "k=1"), get(5, 15, seen))
        assert is_linearizable(put(0, 10, "k=1"), get(10, 15, seen)), "equal times imply no order"
        assert is_linearizable(put(5, 15, "k=1"), get(0, 5, seen)), "equal times imply no order"


def test_two_reads_do_not_disagree_about_the_order():
    writes = [put(0, 100, "k=1"), put(0, 100, "k=2")]
    assert is_linearizable(
        *writes, get(10, 20, observed_row(1, "2")), get(30, 40, observed_row(2, "1"))
    )
    assert not is_linearizable(
        *writes, get(10, 20, observed_row(2, "2")), get(30, 40, observed_row(1, "1"))
    )
    assert not is_linearizable(
        *writes, get(10, 20, observed_row(1, "2")), get(30, 40, observed_row(2, "2"))
    )
    assert not is_linearizable(
        *writes, get(10, 20, observed_row(1, "2")), get(30, 40, observed_row(1, "1"))
    )


def test_versions_are_checked_against_the_write_count():
    assert not is_linearizable(put(0, 1, "k=1"), get(2, 3, observed_row(2, "1")))
    assert not is_linearizable(put(0, 1, "k=1", versions=(2,)))
    assert not is_linearizable(put(0, 9, "k=1", versions=(1,)), put(0, 9, "k=2", versions=(1,)))
    assert not is_linearizable(put(0, 1, "k=1", versions=(2,)), put(2, 3, "k=2", versions=(1,)))
    assert is_linearizable(put(0, 2, "k=1", versions=(2,)), put(2, 3, "k=2", versions=(1,)))


def test_a_commit_is_one_step_of_each_key_it_writes():
    commit = put(0, 1, "k=1", "l=1", "k=2", versions=(1, 1, 2))
    assert is_linearizable(commit, get(2, 3, observed_row(2, "2"), Row("l", 1, "1")))
    assert not is_linearizable(commit, get(2, 3, observed_row(1, "1")))
    assert not is_linearizable(commit, get(2, 3, Row("l", 0, None)))
    assert not is_linearizable(replace(commit, versions=(1, 1, 3)))


def test_a_delete_is_a_version_without_a_value():
    removed = [put(0, 1, "k=1"), put(2, 3, "k")]
    assert is_linearizable(*removed, get(4, 5, observed_row(2, None)))
    assert not is_linearizable(*removed, get(4, 5, observed_row(1, "1")))
    assert not is_linearizable(*removed, get(4, 5, observed_row(0, None)))


def test_an_unknown_commit_takes_effect_once_after_its_call_or_never():
    assert is_linearizable(unknown(0, "k=1"), get(2, 3, observed_row(0, None)))
    assert is_linearizable(unknown(0, "k=1"), get(2, 3, observed_row(1, "1")))
    assert is_linearizable(
        unknown(0, "k=1"), get(2, 3, observed_row(0, None)), get(4, 5, observed_row(1, "1"))
    )
    assert is_linearizable(unknown(2, "k=1"), get(0, 2, observed_row(1, "1"))), (
        "equal times imply no order"
    )
    assert not is_linearizable(unknown(4, "k=1"), get(2, 3, observed_row(1, "1")))
    assert not is_linearizable(
        unknown(0, "k=1"), get(2, 3, observed_row(1, "1")), get(4, 5, observed_row(0, None))
    )
    assert not is_linearizable(unknown(0, "k=1"), put(2, 3, "k=2"), get(4, 5, observed_row(3, "1")))
    assert not is_linearizable(
        unknown(0, "k=1"),
        get(2, 3, observed_row(1, "1")),
        put(4, 5, "k=2"),
        get(6, 7, observed_row(3, "1")),
    )


def test_a_failed_commit_never_takes_effect():
    failed = put(0, 9, "k=1", outcome=FAILED)
    assert is_linearizable(failed, get(2, 3, observed_row(0, None)))
    assert not is_linearizable(failed, get(2, 3, observed_row(1, "1")))


def test_commit_requires_its_preconditions():
    absent, first = Precondition("k", "absent"), Precondition("k", "version", 1)
    for precondition, ok_first in ((absent, True), (first, False)):
        assert is_linearizable(put(0, 1, "k=1", preconditions=(precondition,))) is ok_first
        assert (
            is_linearizable(put(0, 1, "k=1"), put(2, 3, "k=2", preconditions=(precondition,)))
            is not ok_first
        )
        assert is_linearizable(put(0, 9, "k=1"), put(0, 9, "k=2", preconditions=(precondition,)))
    other = put(2, 3, "l=2", preconditions=(first,))
    assert is_linearizable(put(0, 1, "k=1"), other)
    assert not is_linearizable(other)
    assert is_linearizable(
        put(0, 1, "k=1", preconditions=(Precondition("k", "unchanged_since", 0),))
    )


def test_rejection_requires_a_conflict_during_the_call():
    absent = Precondition("k", "absent")
    assert not is_linearizable(rejected(0, 1, absent))
    assert is_linearizable(put(0, 1, "k=1"), rejected(2, 3, absent))
    assert is_linearizable(put(0, 9, "k=1"), rejected(2, 3, absent))
    assert not is_linearizable(rejected(0, 1, absent), put(2, 9, "k=1"))
    assert is_linearizable(
        put(0, 1, "k=1"), rejected(2, 3, absent), get(4, 5, observed_row(1, "1"))
    )
    # These cannot be checked: the failed precondition is unknown, or it needs a commit_ts.
    assert is_linearizable(rejected(0, 1, absent, Precondition("l", "absent")))
    assert is_linearizable(rejected(0, 1, Precondition("k", "unchanged_since", 5)))


def test_scan_also_observes_the_keys_it_omits():
    commits = [put(0, 1, "a/x=1"), put(0, 1, "b/x=1")]
    assert is_linearizable(*commits, scan(2, 3, "a/", Row("a/x", 1, "1")))
    assert is_linearizable(*commits, scan(2, 3, "", Row("a/x", 1, "1"), Row("b/x", 1, "1")))
    assert not is_linearizable(*commits, scan(2, 3, "a/"))
    assert not is_linearizable(*commits, scan(2, 3, "", Row("a/x", 1, "1")))
    assert is_linearizable(*commits, put(2, 3, "a/x"), scan(4, 5, "a/"))


def test_stale_historical_and_failed_reads_are_ignored():
    written = put(0, 1, "k=1")
    old = observed_row(0, None)
    assert is_linearizable(written, get(2, 3, old, stale=True), get(2, 3, old, at=0))
    assert is_linearizable(written, scan(2, 3, "", stale=True), scan(2, 3, "", at=0))
    assert is_linearizable(written, replace(get(2, 3, old), outcome=FAILED))


def test_violation_names_the_operation_that_cannot_be_linearized():
    history = [
        put(0, 1, "k=1"),
        get(2, 3, observed_row(1, "1")),
        put(4, 5, "k=2"),
        get(6, 9, observed_row(1, "1")),
        put(7, 8, "k=3"),
        get(10, 11, observed_row(3, "3")),
    ]
    result = linearizability.check(history)
    assert [violation.rule for violation in result.violations] == ["linearizability"]
    details = result.violations[0].details
    assert "key 'k'" in details
    failed_part, _, concurrent_part = details.partition("concurrent with")
    assert history[3].client in failed_part
    assert history[4].client in concurrent_part
    assert not any(op.client in details for op in (history[0], history[1], history[5]))


def test_search_finds_the_shortest_non_linearizable_prefix():
    violations = 0
    for seed in range(300):
        steps = random_steps(random.Random(seed), steps_max=6)
        failed = linearizability.search(steps, 10**6, float("inf"))
        if failed is None:
            continue
        violations += 1
        cutoff_ns = failed.returned_at_ns
        assert not has_linearization_by_brute_force(
            steps_until(steps, cutoff_ns, inclusive=True)
        ), f"seed {seed}"
        assert has_linearization_by_brute_force(steps_until(steps, cutoff_ns, inclusive=False)), (
            f"seed {seed}"
        )
    assert violations >= 50


def steps_until(steps, cutoff_ns, *, inclusive):
    """Return the steps called up to `cutoff_ns`; writes that return later become unknown."""
    prefix = []
    for step in steps:
        if step.called_at_ns <= cutoff_ns:
            has_returned = (
                step.returned_at_ns <= cutoff_ns if inclusive else step.returned_at_ns < cutoff_ns
            )
            if has_returned:
                prefix.append(step)
            elif step.written:
                prefix.append(step._replace(returned_at_ns=NEVER))
    return prefix


# -- Comparison with brute force


def has_linearization_by_brute_force(steps):
    """Try every permutation, with every subset of the unknown steps."""
    completed_steps = [step for step in steps if step.returned_at_ns != NEVER]
    unknown_steps = [step for step in steps if step.returned_at_ns == NEVER]
    return any(
        respects_time(ordering) and is_legal(ordering)
        for count in range(len(unknown_steps) + 1)
        for subset in itertools.combinations(unknown_steps, count)
        for ordering in itertools.permutations([*completed_steps, *subset])
    )


def respects_time(ordering):
    return not any(
        later.returned_at_ns < earlier.called_at_ns
        for earlier, later in itertools.combinations(ordering, 2)
    )


def is_legal(ordering):
    state = INITIAL
    for step in ordering:
        state = after(step, state)
        if state is None:
            return False
    return True


def random_steps(rng, steps_max):
    """Generate a few operations on one key with plausible responses."""
    history = []
    for number in range(rng.randint(1, steps_max)):
        called = rng.randint(0, 12)
        returned = called + rng.randint(0, 8)
        value = rng.choice(("1", "2", None))
        precondition = Precondition("k", rng.choice(("absent", "version")), rng.randint(0, 2))
        write = f"k={number}" if rng.random() < 0.8 else "k"
        options = {"versions": (rng.randint(1, 3),)} if rng.random() < 0.3 else {}
        match rng.choice("pppggguur"):
            case "p":
                preconditions = (precondition,) if rng.random() < 0.3 else ()
                history.append(put(called, returned, write, preconditions=preconditions, **options))
            case "u":
                history.append(unknown(called, write))
            case "r":
                history.append(rejected(called, returned, precondition))
            case _:
                value = rng.choice((None, *map(str, range(number + 1))))
                history.append(get(called, returned, observed_row(rng.randint(0, 3), value)))
    return steps_by_key(history).get("k", [])


def test_the_search_agrees_with_trying_every_order():
    verdicts = {True: 0, False: 0}
    for seed in range(3_000):
        steps = random_steps(random.Random(f"small {seed}"), steps_max=5)
        verdict = linearizability.search(steps, 10**6, float("inf")) is None
        assert verdict == has_linearization_by_brute_force(steps), f"seed {seed}: {steps}"
        verdicts[verdict] += 1
    assert min(verdicts.values()) >= 300, verdicts


# -- Limits


def concurrent_writers(clients):
    """Return concurrent writes followed by a read that no order of them explains."""
    return [
        *(put(0, 100, f"k={number}") for number in range(clients)),
        get(200, 201, observed_row(1, "0")),
    ]


def test_a_search_that_takes_too_long_is_undecided_which_is_not_ok():
    assert not linearizability.check(concurrent_writers(5)).ok
    assert not linearizability.check(concurrent_writers(5)).undecided
    by_count = linearizability.check(concurrent_writers(12), Limits(configurations_max=500))
    by_time = linearizability.check(concurrent_writers(12), Limits(time_s_max=0.0))
    for result in (by_count, by_time):
        assert result.undecided == ("k",)
        assert result.violations == ()
        assert not result.ok


def test_an_undecided_key_does_not_hide_a_violation_of_another():
    wrong = [put(0, 1, "l=1"), get(2, 3, Row("l", 0, None))]
    result = linearizability.check(
        [*concurrent_writers(12), *wrong], Limits(configurations_max=500)
    )
    assert result.undecided == ("k",)
    assert len(result.violations) == 1


def test_unknown_commits_missing_from_the_log_are_dropped():
    history, events = traffic.make(random.Random(3), traffic.Traffic(unknown=0.5))
    logged = {event.txn_id for event in events}
    resolved = linearizability.resolve(history, events)
    removed = [op for op in history if op not in resolved]
    assert removed
    assert all(op.outcome == UNKNOWN and op.txn_id not in logged for op in removed)
    assert any(op.outcome == UNKNOWN for op in resolved)


@pytest.mark.parametrize("seed", range(3))
def test_history_with_many_unknown_commits_is_decided(seed):
    workload = traffic.Traffic(operations=3_000, keys=6, clients=10, unknown=0.2)
    run = traffic.make(random.Random(seed), workload)
    assert linearizability.check(linearizability.resolve(*run), Limits(time_s_max=240.0)).ok
