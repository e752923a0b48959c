import random

import pytest
from msgspec.structs import replace

from tests.checkers import linearizability, traffic
from tests.checkers.check import check_all, check_replicas
from tests.checkers.history import Commit, MalformedHistory


@pytest.fixture
def run():
    return traffic.make(random.Random(7), traffic.Traffic(operations=200))


def test_valid_run_is_reported_with_its_counts(run):
    report = check_all(*run)
    assert report.ok
    assert report.operations == len(run.history)
    assert report.counts["events"] == len(run.events)
    committed = [op for op in run.history if isinstance(op, Commit) and op.outcome == "ok"]
    assert report.counts["commit ok"] == len(committed)
    assert str(report).startswith(f"ok: {report.operations} operations (")


def test_empty_run_has_no_operations():
    assert check_all([], []).operations == 0


def test_both_checkers_report_violations(run):
    history = list(run.history)
    index = next(index for index, op in enumerate(history) if type(op).__name__ == "Get")
    row = replace(history[index].rows[0], value="nowhere")
    history[index] = replace(
        history[index], rows=(row, *history[index].rows[1:]), stale=False, at=None
    )
    report = check_all(history, run.events)
    assert not report.ok
    rules = {violation.rule for violation in report.violations}
    assert {"reads_are_the_state", "linearizability"} <= rules
    assert "BAD: " in str(report)
    assert "nowhere" in str(report)


def test_undecided_keys_are_not_ok(run):
    report = check_all(*run, linearizability.Limits(configurations_max=3))
    assert not report.ok
    assert report.violations == ()
    assert all(f"undecided: key '{key}'" in str(report) for key in report.undecided)


def test_malformed_history_is_an_error(run):
    with pytest.raises(MalformedHistory):
        check_all([*run.history, *run.history], run.events)


def test_diverged_replicas_are_reported(run):
    events = run.events
    assert check_replicas({"n1": events, "n2": events[:50]}) == []
    other = [*events[:40], replace(events[40], chain="other"), *events[41:]]
    violations = check_replicas({"n1": events, "n2": other})
    assert [violation.rule for violation in violations] == ["replicas_agree"]
