"""The fault schedule and the evaluation of a run."""

from itertools import islice

from tests.chaos import verdict
from tests.chaos.faults import InjectedFault
from tests.chaos.nemesis import BY_KIND, KINDS, schedule
from tests.checkers.history import Commit, Event, Write, Written, write_history
from tests.helpers import false_alarms

SECOND_NS = 1_000_000_000


def faults_of(seed):
    return [
        (fault.kind, dict(vars(fault)))
        for fault in islice(schedule(seed, list(KINDS)), 3 * len(KINDS))
    ]


def test_schedule_is_determined_by_the_seed():
    assert faults_of(5) == faults_of(5)
    assert faults_of(5) != faults_of(6)


def test_every_kind_occurs_before_any_repeats():
    kinds = [kind for kind, _ in faults_of(5)]
    assert set(kinds[: len(KINDS)]) == set(BY_KIND) == {kind.kind for kind in KINDS}
    assert len(BY_KIND) == len(KINDS)


def commit(number: int) -> Commit:
    return Commit(
        client="p0.0",
        called_at_ns=number * SECOND_NS // 200,
        returned_at_ns=number * SECOND_NS // 200 + 1,
        outcome="ok",
        txn_id=f"t{number}",
        writes=(Write("a/k", str(number)),),
        commit_ts=number,
        versions=(number,),
    )


def event(number: int) -> Event:
    return Event(number, f"t{number}", (Written("a/k", number, str(number)),), number, f"{number}")


PAUSE = InjectedFault("pause", "n1", 2, 3, 0.1, 2 * SECOND_NS, 3 * SECOND_NS)
FAULT_AFTER_LAST_COMMIT = InjectedFault("pause", "n1", 8, 9, 0.1, 8 * SECOND_NS, 9 * SECOND_NS)


def evaluate(directory, events, injected=(PAUSE,), other=None, problems=()):
    write_history(directory / "history-p0.jsonl", [commit(number) for number in range(1, 1001)])
    logs = {"n1": events, "n2": events if other is None else other}
    return verdict.evaluate(directory, injected, logs, problems, 5.0)


EVENTS = [event(number) for number in range(1, 1001)]


def test_correct_run_passes_and_is_counted(tmp_path):
    result = evaluate(tmp_path, EVENTS)
    assert result.violations == []
    assert (result.operations, result.faults, result.events) == (1000, 1, 1000)
    assert result.longest_silence_s < 0.1


def test_the_longest_outage_names_its_fault(tmp_path):
    commits = [commit(number) for number in range(1, 1001) if not 400 < number < 600]
    write_history(tmp_path / "history-p0.jsonl", commits)
    earlier = InjectedFault("kill", "n2", 0, 1, 0.1, 0, SECOND_NS)
    later = InjectedFault("partition", "n3", 4, 5, 0.1, 4 * SECOND_NS, 5 * SECOND_NS)
    result = verdict.evaluate(tmp_path, [earlier, PAUSE, later], {}, [], 5.0)
    assert (result.longest_silence_s, result.longest_silence_fault) == (1.0, "pause")


def test_lost_write_fails_the_run(tmp_path):
    assert evaluate(tmp_path, EVENTS[:-1]).violations


def test_diverged_log_fails_the_run(tmp_path):
    forged = [*EVENTS[:-1], Event(1000, "t1000", EVENTS[-1].writes, 1000, "forged")]
    assert evaluate(tmp_path, EVENTS, other=forged).violations


def test_decreasing_commit_time_fails_the_run(tmp_path):
    events = [*EVENTS[:-1], Event(1000, "t1000", EVENTS[-1].writes, 5, "1000")]
    assert evaluate(tmp_path, events).violations


def test_unexpected_client_errors_and_node_exits_fail_the_run(tmp_path):
    (tmp_path / "errors-p0.txt").write_text("ServerError")
    assert evaluate(tmp_path, EVENTS).violations == ["errors-p0.txt: ServerError"]
    assert evaluate(tmp_path, EVENTS, problems=["n1 exited"]).violations[0] == ("n1 exited")


def test_insufficient_coverage_fails_the_run(tmp_path):
    assert evaluate(tmp_path, EVENTS, injected=()).violations == ["insufficient coverage: no fault"]
    [violation] = evaluate(tmp_path, EVENTS, injected=(PAUSE, FAULT_AFTER_LAST_COMMIT)).violations
    assert violation == "insufficient coverage: 0 operations succeeded during pause at 8 s"


def test_alarm_is_false_unless_the_fault_explains_it():
    lines = ["ERROR Files are gone; the node is stopping", "INFO Leader changed"]
    assert false_alarms.in_logs(lines, BY_KIND["kill one"].alarms) == lines[:1]
    assert false_alarms.in_logs(lines, BY_KIND["delete log files"].alarms) == []
