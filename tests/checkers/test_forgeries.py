"""Both checkers accept valid histories and reject every kind of forged one."""

import random

import pytest

from tests.checkers import linearizability, order, traffic
from tests.checkers.check import check_all
from tests.checkers.forgeries import FORGERIES, LINEARIZABILITY, ORDER
from tests.checkers.history import validate

VALID_RUNS = 300
FORGED_RUNS = 300
VISIBLE_TO_BOTH = sorted(
    name for name, forgery in FORGERIES.items() if LINEARIZABILITY in forgery.detected_by
)


def forged(name, count):
    """Return `count` forged histories of one kind, skipping seeds where it does not apply."""
    runs = []
    for seed in range(count * 20):
        rng = random.Random(f"{name} {seed}")
        forged_run = FORGERIES[name].forge(rng, traffic.make(rng, traffic.mixed(rng)))
        if forged_run is not None:
            runs.append((seed, forged_run))
            if len(runs) == count:
                return runs
    raise AssertionError(
        f"{len(runs)} of {count} runs had a suitable operation to forge for {name}"
    )


def test_good_histories_are_accepted_by_both():
    for seed in range(VALID_RUNS):
        rng = random.Random(seed)
        report = check_all(*traffic.make(rng, traffic.mixed(rng)))
        assert report.ok, f"seed {seed}: {report}"


def test_good_histories_are_linearizable_without_consulting_the_log():
    for seed in range(VALID_RUNS):
        rng = random.Random(seed)
        history, _ = traffic.make(rng, traffic.mixed(rng))
        result = linearizability.check(history)
        assert result.ok, f"seed {seed}: {result}"


@pytest.mark.parametrize("name", sorted(FORGERIES))
def test_the_order_checker_rejects_every_kind(name):
    assert ORDER in FORGERIES[name].detected_by
    for seed, forged_run in forged(name, -(-FORGED_RUNS // len(FORGERIES))):
        validate(forged_run.history)
        assert order.check(*forged_run), f"{name}, seed {seed}: not detected"


@pytest.mark.parametrize("name", VISIBLE_TO_BOTH)
def test_linearizability_checker_rejects_client_visible_anomalies(name):
    for seed, (history, events) in forged(name, -(-FORGED_RUNS // len(VISIBLE_TO_BOTH))):
        resolved = linearizability.resolve(history, events)
        result = linearizability.check(resolved)
        assert result.violations, f"{name}, seed {seed}: not detected"
        assert not result.undecided


def test_histories_accepted_by_the_order_checker_are_linearizable():
    """The stricter checker never accepts a randomly altered run that the other rejects."""
    accepted = 0
    for seed in range(400):
        rng = random.Random(seed)
        run = traffic.make(rng, traffic.Traffic(operations=30, clients=4, keys=2))
        for _ in range(rng.choice((1, 2))):
            forge = rng.choice(list(FORGERIES.values())).forge
            run = (forge(rng, run) if run.events[1:] else None) or run
            run = widened(rng, run)
        if not order.check(*run):
            accepted += 1
            assert linearizability.check(linearizability.resolve(*run)).ok, f"seed {seed}"
    assert accepted >= 20


def widened(rng, run):
    """Randomly widen call intervals, which can make an invalid history valid."""
    for op in run.history:
        if rng.random() < 0.3 and op.returned_at_ns is not None:
            op.returned_at_ns += rng.randint(0, 5_000)
            op.called_at_ns = max(0, op.called_at_ns - rng.randint(0, 5_000))
    return run
