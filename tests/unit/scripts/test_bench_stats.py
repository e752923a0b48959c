"""Benchmark statistics, on values that can be checked by hand."""

import pytest

from scripts.bench.results import Results, System, UnknownFormatError
from scripts.bench.rounds import turns
from scripts.bench.stats import P50, RATE, CpuUsage, Spread, percentile, sample_of
from scripts.bench.targets import TARGETS, Target
from scripts.bench.workloads import COMMIT, EVERYTHING, GET, QUICK, REPLAY, Workload

COMMITS = Workload(COMMIT, 64)
CPU_USAGE = CpuUsage(client_s=0.002, server_s=0.004, background_cpu=0.1)


def sample(workload, per_s, p50_ms=1.0):
    return sample_of(workload, [p50_ms / 1000] * per_s, 1.0, CPU_USAGE)


def results(**samples):
    return Results({"CPUs": "2"}, {}, samples=samples)


def test_percentile_is_a_measured_value():
    assert percentile([1.0, 2.0, 3.0, 4.0], 0.5) == 2.0
    assert percentile([1.0, 2.0, 3.0, 4.0], 0.99) == 4.0
    assert percentile(list(range(1, 101)), 0.99) == 99
    assert percentile([7.0], 0.5) == 7.0


def test_sample_has_throughput_latencies_and_cpu_time_per_operation():
    latencies_s = [0.004, 0.001, 0.002, 0.003]
    result = sample_of(COMMITS, latencies_s, 2.0, CPU_USAGE)
    assert result.per_s == 2.0
    assert (result.p50_ms, result.p99_ms) == (2.0, 4.0)
    assert (result.client_us, result.server_us) == (500.0, 1000.0)
    assert result.background_cpu == 0.1


def test_a_replay_has_a_rate_and_no_latency():
    result = sample_of(Workload(REPLAY), [], 0.5, CPU_USAGE, count=100)
    assert (result.per_s, result.p50_ms, result.p99_ms) == (200.0, None, None)


def test_window_without_responses_is_an_error():
    with pytest.raises(ValueError, match=r"commit, 64 callers: no response in 0\.5 s"):
        sample_of(COMMITS, [], 0.5, CPU_USAGE)


def test_ratio_is_computed_per_round_and_not_from_the_medians():
    # The second round was slow for both systems, which must not affect the ratio.
    run = results(
        statehouse=[sample(COMMITS, 300), sample(COMMITS, 30), sample(COMMITS, 330)],
        etcd=[sample(COMMITS, 100), sample(COMMITS, 10), sample(COMMITS, 110)],
    )
    ratio = run.ratio(RATE, ("statehouse", COMMITS), ("etcd", COMMITS))
    assert ratio == Spread(3.0, 3.0, 3.0)


def test_missing_workload_has_no_result():
    run = results(statehouse=[sample(COMMITS, 10)])
    assert run.spread("redis", COMMITS, RATE) is None
    assert run.spread("statehouse", Workload(GET), RATE) is None
    assert run.ratio(RATE, ("statehouse", COMMITS), ("etcd", COMMITS)) is None


def test_results_round_trip_through_json():
    run = results(statehouse=[sample(COMMITS, 10), sample(Workload(REPLAY), 5)])
    run.systems["statehouse"] = System("0.1.0", "3 nodes")
    run.skipped["redis"] = "redis-server not found"
    run.failovers_s["dies"] = {"statehouse": [1.5]}
    text = run.to_json()
    assert Results.from_json(text) == run
    assert len([line for line in text.splitlines() if "p50_ms" in line]) == 2, "a line for each"


def test_unknown_results_format_is_rejected():
    with pytest.raises(UnknownFormatError, match="format 99, but this version reads 1"):
        Results.from_json('{"format": 99}')


def test_target_checks_lower_and_upper_bounds():
    lower_bound = Target("rate", RATE, COMMITS, 2.5, other="etcd")
    assert lower_bound.met(Spread(2.5, 1.0, 9.0))
    assert not lower_bound.met(Spread(2.49, 1.0, 9.0))
    upper_bound = Target("latency", P50, COMMITS, 1.0, False, "etcd")
    assert upper_bound.met(Spread(1.0, 0.5, 2.0))
    assert not upper_bound.met(Spread(1.01, 0.5, 2.0))


def test_target_can_compare_two_workloads_of_one_system():
    as_of = next(target for target in TARGETS if target.other_workload is not None)
    run = results(
        statehouse=[sample(as_of.workload, 10, 1.2), sample(as_of.other_workload, 10, 1.0)]
    )
    assert as_of.measured(run).median == pytest.approx(1.2)


def test_target_without_another_system_is_absolute():
    replay = next(target for target in TARGETS if target.workload == Workload(REPLAY))
    run = results(statehouse=[sample_of(Workload(REPLAY), [], 0.5, CPU_USAGE, count=100_000)])
    spread = replay.measured(run)
    assert spread.median == 200_000
    assert replay.met(spread)
    assert (replay.requirement, replay.format(spread)) == (
        "≥ 100,000/s",
        "200,000/s (200,000/s to 200,000/s)",
    )


def test_every_target_is_measured_by_the_quick_run_too():
    for target in TARGETS:
        for workload in (target.workload, target.other_workload or target.workload):
            assert workload in QUICK
            assert workload in EVERYTHING


def test_system_order_rotates_between_rounds():
    assert turns(["a", "b", "c"], 2) == [(0, "a"), (0, "b"), (0, "c"), (1, "b"), (1, "c"), (1, "a")]
