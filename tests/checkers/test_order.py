import random
import sys

import pytest
from msgspec.structs import replace

from tests.checkers import oracle, order, traffic
from tests.checkers.forgeries import FORGERIES
from tests.checkers.history import (
    FAILED,
    OK,
    Commit,
    Event,
    Get,
    Precondition,
    Replay,
    Row,
    Scan,
    Write,
    Written,
)

# For each rule, a forgery that only this rule detects.
FORGERY_BY_RULE = {
    order.real_time: "reordered",
    order.sessions: "session_goes_back",
    order.log_is_dense: "log_gap",
    order.time_never_decreases: "clock_goes_back",
    order.versions_are_dense: "version_gap",
    order.log_accounts_for_commits: "failed_took_effect",
    order.reads_within_the_log: "beyond_the_log",
    order.reads_are_the_state: "time_travel",
    order.replays_are_the_log: "replay_gap",
    order.preconditions_held: "precondition_ignored",
    order.conflicts_are_justified: "spurious_conflict",
}


@pytest.mark.parametrize("rule", order.RULES, ids=lambda rule: rule.__name__)
def test_each_rule_detects_something_that_no_other_does(rule):
    others = [other for other in order.RULES if other is not rule]
    for seed in range(200):
        rng = random.Random(seed)
        run = traffic.make(rng, traffic.Traffic(preconditions=0.0))
        forged_run = FORGERIES[FORGERY_BY_RULE[rule]].forge(rng, run)
        if forged_run is not None and not order.check(*forged_run, others):
            violations = order.check(*forged_run)
            assert {violation.rule for violation in violations} == {rule.__name__}
            return
    raise AssertionError(f"without {rule.__name__} every {FORGERY_BY_RULE[rule]} is still detected")


# -- Fixed histories

EVENTS = [
    Event(1, "t1", (Written("a/x", 1, "1"), Written("a/y", 1, "1")), 100, "c1"),
    Event(2, "t2", (Written("b/x", 1, "2"),), 100, "c2"),
    Event(3, "t3", (Written("a/x", 2, None), Written("a/x", 3, "3")), 105, "c3"),
]


def ok_fields(client, called, returned):
    return {
        "client": client,
        "called_at_ns": called,
        "returned_at_ns": returned,
        "outcome": OK,
    }


def committed(event, client, called, returned):
    return Commit(
        **ok_fields(client, called, returned),
        txn_id=event.txn_id,
        writes=tuple(Write(write.key, write.value) for write in event.writes),
        commit_ts=event.commit_ts,
        versions=tuple(write.version for write in event.writes),
    )


COMMITS = [
    committed(EVENTS[0], "c1", 0, 10),
    committed(EVENTS[1], "c1", 20, 30),
    committed(EVENTS[2], "c1", 40, 50),
]


def violated_rules(*extra, history=COMMITS, events=EVENTS):
    """Return the rules that the history violates once `extra` is appended."""
    violations = order.check([*history, *extra], events)
    return sorted({violation.rule for violation in violations})


def get(called, returned, served_at, *rows, **other):
    keys = tuple(row.key for row in rows)
    return Get(
        **ok_fields("r", called, returned), keys=keys, served_at=served_at, rows=rows, **other
    )


def scan(called, returned, served_at, prefix, *rows, **other):
    return Scan(
        **ok_fields("r", called, returned), prefix=prefix, served_at=served_at, rows=rows, **other
    )


def replay(called, returned, served_at, events, **other):
    return Replay(
        **ok_fields("r", called, returned), served_at=served_at, events=tuple(events), **other
    )


@pytest.mark.parametrize(
    "op",
    [
        get(60, 70, 3, Row("a/x", 3, "3", 3), Row("b/x", 1, "2", 2), Row("z", 0, None, 0)),
        get(60, 70, 3, Row("a/x", 3, "3"), Row("z", 0, None)),
        get(60, 70, 3, Row("a/x", 1, "1", 1), at=2),
        get(60, 70, 1, Row("a/x", 1, "1", 1), stale=True),
        get(60, 70, 3, Row("a/x", 0, None, 0), at=0),
        get(25, 70, 1, Row("a/x", 1, "1", 1)),
        get(50, 70, 2, Row("a/x", 1, "1", 1)),
        get(0, 10, 0, Row("a/x", 0, None, 0)),
        scan(60, 70, 3, "a/", Row("a/x", 3, "3", 3), Row("a/y", 1, "1", 1)),
        scan(60, 70, 3, "c"),
        scan(60, 70, 3, "", Row("a/x", 1, "1"), Row("a/y", 1, "1"), at=1),
        replay(60, 70, 3, EVENTS, after=0),
        replay(60, 70, 3, EVENTS[2:], after=2),
        replay(60, 70, 3, [EVENTS[0], EVENTS[2]], after=0, prefix="a/"),
        replay(60, 70, 3, [Event(2, "t2", EVENTS[1].writes)], after=1, prefix="b/"),
        replay(60, 70, 3, [], after=3),
        replay(60, 70, 1, EVENTS[:1], after=0, stale=True),
    ],
)
def test_correct_response_is_accepted(op):
    assert violated_rules(op) == []


@pytest.mark.parametrize(
    ("op", "rule"),
    [
        (get(51, 70, 2, Row("a/x", 1, "1", 1)), "real_time"),
        (get(0, 39, 3, Row("a/x", 3, "3", 3)), "real_time"),
        (get(0, 39, 3, Row("a/x", 3, "3", 3), stale=True), "real_time"),
        (replay(51, 70, 2, EVENTS[:2], after=0), "real_time"),
        (get(60, 70, 3, Row("a/x", 2, None, 3)), "reads_are_the_state"),
        (get(60, 70, 3, Row("a/x", 3, "3", 1)), "reads_are_the_state"),
        (get(60, 70, 3, Row("a/x", 3, "4")), "reads_are_the_state"),
        (get(60, 70, 3, Row("a/x", 2, "3")), "reads_are_the_state"),
        (get(60, 70, 3, Row("z", 1, None, 0)), "reads_are_the_state"),
        (get(60, 70, 3, Row("a/x", 3, "3", 3), at=2), "reads_are_the_state"),
        (get(60, 70, 2, Row("a/x", 3, "3", 3), stale=True), "reads_are_the_state"),
        (scan(60, 70, 3, "a/", Row("a/x", 3, "3", 3)), "reads_are_the_state"),
        (scan(60, 70, 3, "b/x", Row("b/x", 1, "9")), "reads_are_the_state"),
        (get(60, 70, 4, Row("a/x", 3, "3", 3)), "reads_within_the_log"),
        (replay(60, 70, 4, EVENTS, after=0), "reads_within_the_log"),
        (get(60, 70, 3, Row("a/x", 3, "3", 3), at=4), "reads_within_the_log"),
        (replay(60, 70, 3, EVENTS, after=1), "replays_are_the_log"),
        (replay(60, 70, 3, EVENTS[:2], after=0), "replays_are_the_log"),
        (replay(60, 70, 3, EVENTS, after=0, prefix="a/"), "replays_are_the_log"),
        (replay(60, 70, 3, [EVENTS[0]] * 3, after=0), "replays_are_the_log"),
        (
            replay(60, 70, 3, [replace(EVENTS[2], committed_at_us=99)], after=2),
            "replays_are_the_log",
        ),
        (replay(60, 70, 3, [replace(EVENTS[2], chain="c2")], after=2), "replays_are_the_log"),
        (replay(60, 70, 3, [replace(EVENTS[2], txn_id="t2")], after=2), "replays_are_the_log"),
    ],
)
def test_wrong_response_is_rejected(op, rule):
    assert violated_rules(op) == [rule]


def test_failed_and_unknown_reads_are_ignored():
    ignored = get(60, 70, 0, Row("a/x", 9, "9", 9))
    failed = replace(ignored, outcome=FAILED)
    unknown = replace(ignored, outcome="unknown", returned_at_ns=None, called_at_ns=80)
    assert violated_rules(failed, unknown) == []


def test_a_commit_strictly_follows_what_returned_before_it_was_called():
    overlapping = [COMMITS[0], replace(COMMITS[1], client="c2"), COMMITS[2]]
    read = get(11, 19, 2, Row("b/x", 1, "2", 2))
    assert violated_rules(read, history=overlapping) == ["real_time"]
    assert violated_rules(replace(read, returned_at_ns=20), history=overlapping) == []


def test_logged_unknown_commit_must_respect_its_call_time():
    unknown = replace(
        COMMITS[1],
        client="c2",
        outcome="unknown",
        returned_at_ns=None,
        commit_ts=0,
        versions=(),
    )
    history = [COMMITS[0], unknown, COMMITS[2]]
    assert violated_rules(history=history) == []
    too_late = replace(unknown, called_at_ns=51)
    assert violated_rules(history=[COMMITS[0], too_late, COMMITS[2]]) == ["real_time"]
    assert violated_rules(history=history[:2], events=EVENTS[:1]) == []


def test_a_client_commits_after_all_it_has_seen():
    swapped = [replace(COMMITS[0], called_at_ns=30, returned_at_ns=30), COMMITS[2]]
    second = replace(COMMITS[1], called_at_ns=30, returned_at_ns=30)
    assert violated_rules(history=[second, *swapped]) == ["sessions"]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"outcome": FAILED, "commit_ts": 0, "versions": ()}, "definitely failed"),
        (
            {"writes": (Write("b/x", "2"), Write("b/y", "2")), "versions": ()},
            "different number of writes",
        ),
        ({"writes": (Write("b/x", "other"),)}, "different writes"),
        ({"writes": (Write("b/y", "2"),)}, "different writes"),
        ({"versions": (2,)}, "versions differ"),
        ({"txn_id": "t4", "outcome": FAILED}, "never sent"),
    ],
)
def test_log_is_compared_with_each_commit_and_its_response(change, message):
    violations = order.check([COMMITS[0], replace(COMMITS[1], **change), COMMITS[2]], EVENTS)
    assert [violation.rule for violation in violations] == ["log_accounts_for_commits"]
    assert message in violations[0].details


def test_unrecorded_versions_are_not_checked():
    assert violated_rules(history=[replace(op, versions=()) for op in COMMITS]) == []


def test_stale_read_does_not_reset_the_sessions_position():
    second = replace(COMMITS[1], returned_at_ns=20)
    stale_read = replace(get(20, 20, 1, Row("a/x", 1, "1", 1), stale=True), client="c1")
    last = replace(get(20, 20, 1, Row("a/x", 1, "1", 1)), client="c1")
    assert violated_rules(history=[COMMITS[0], second, stale_read, COMMITS[2]]) == []
    assert violated_rules(history=[COMMITS[0], second, stale_read, last, COMMITS[2]]) == [
        "sessions"
    ]


def test_lost_commit_is_reported():
    violations = order.check(COMMITS, EVENTS[:2])
    assert [str(violation).split(":")[0] for violation in violations] == [
        "log_accounts_for_commits"
    ]
    assert "acknowledged and not in the log" in str(violations[0])


def test_preconditions_apply_to_the_state_before_the_commit():
    satisfied = [
        Precondition("a/x", "version", 1),
        Precondition("z", "absent"),
        Precondition("b/x", "unchanged_since", 2),
        Precondition("z", "unchanged_since", 0),
    ]
    violated = [
        Precondition("a/x", "version", 3),
        Precondition("a/y", "absent"),
        Precondition("b/x", "unchanged_since", 1),
    ]
    for precondition in satisfied:
        last = replace(COMMITS[2], preconditions=(precondition,))
        assert violated_rules(history=[*COMMITS[:2], last]) == [], precondition
    for precondition in violated:
        last = replace(COMMITS[2], preconditions=(*satisfied, precondition))
        assert violated_rules(history=[*COMMITS[:2], last]) == ["preconditions_held"], precondition


def rejected(called, returned, *precondition):
    return Commit(
        **{**ok_fields("r", called, returned), "outcome": FAILED},
        txn_id="r",
        writes=(Write("a/x", "r"),),
        preconditions=precondition,
        conflict=True,
    )


@pytest.mark.parametrize(
    ("op", "rules"),
    [
        (rejected(60, 70, Precondition("a/x", "version", 1)), []),
        (rejected(60, 70, Precondition("a/x", "version", 3)), ["conflicts_are_justified"]),
        (rejected(45, 70, Precondition("a/x", "version", 3)), []),
        (rejected(31, 45, Precondition("a/x", "version", 1)), []),
        (rejected(31, 39, Precondition("a/x", "version", 1)), ["conflicts_are_justified"]),
        (rejected(31, 39, Precondition("a/x", "absent")), []),
        (rejected(5, 8, Precondition("a/x", "version", 0)), []),
        (rejected(5, 8, Precondition("a/x", "version", 1)), []),
        (rejected(5, 8, Precondition("z", "absent")), ["conflicts_are_justified"]),
        (
            rejected(60, 70, Precondition("z", "absent"), Precondition("a/y", "absent")),
            [],
        ),
        (rejected(60, 70), ["conflicts_are_justified"]),
    ],
)
def test_rejection_requires_a_conflict_during_the_call(op, rules):
    assert violated_rules(op) == rules


def test_intermediate_states_of_a_commit_are_invisible():
    event = Event(1, "t1", (Written("k", 1, "1"), Written("k", 2, None)))
    history = [committed(event, "c", 0, 10), rejected(0, 20, Precondition("k", "absent"))]
    assert violated_rules(history=history, events=[event]) == ["conflicts_are_justified"]
    late = rejected(0, 20, Precondition("k", "version", 0))
    assert violated_rules(history=[history[0], late], events=[event]) == []


def test_a_commit_that_failed_for_another_reason_needs_no_conflict():
    op = replace(rejected(60, 70, Precondition("z", "absent")), conflict=False)
    assert violated_rules(op) == []


def test_violation_reports_are_bounded():
    wrong_reads = [get(60 + n, 60 + n, 3, Row("a/x", 7, "x" * 5_000)) for n in range(100)]
    violations = order.check([*COMMITS, *wrong_reads], EVENTS)
    assert len(violations) == order.VIOLATIONS_MAX
    assert all(len(str(violation)) < 1_500 for violation in violations)
    assert all("Row(key='a/x', version=7" in violation.details for violation in violations)


def test_replicas_may_lag_but_not_differ():
    assert list(order.replicas_agree({"n1": EVENTS, "n2": EVENTS[:1], "n3": EVENTS[1:]})) == []
    other = [EVENTS[0], replace(EVENTS[1], chain="other"), replace(EVENTS[2], chain="other")]
    violations = list(order.replicas_agree({"n1": EVENTS, "n2": EVENTS[:1], "n3": other}))
    assert len(violations) == 1
    assert "n1 has" in violations[0].details
    assert "n3 has" in violations[0].details


def executed_lines(history, events):
    """Count the checker's executed lines, which unlike time does not depend on the machine."""
    files = {order.__file__, oracle.__file__}
    count = 0

    def trace(frame, event, _):
        nonlocal count
        if frame.f_code.co_filename not in files:
            return None
        count += event == "line"
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        assert order.check(history, events) == []
    finally:
        sys.settrace(before)
    return count


def test_checker_runs_in_linear_time():
    def lines_per_operation(operations):
        workload = traffic.Traffic(operations=operations, keys=8, clients=10)
        run = traffic.make(random.Random(1), workload)
        return executed_lines(*run) / len(run.history)

    small_run, large_run = lines_per_operation(1_000), lines_per_operation(8_000)
    assert small_run < 120
    assert large_run < 1.1 * small_run
