"""The benchmark's load generator, failover measurement and CPU accounting."""

import asyncio
import os
import threading
import time

import pytest

from scripts.bench import processes
from scripts.bench.clients import etcd_wire as wire
from scripts.bench.errors import BenchmarkError
from scripts.bench.failover import meets_guarantee, silence_s
from scripts.bench.load import Window, run_in_tasks, run_in_threads


def test_only_responses_inside_the_window_are_recorded():
    window = Window(warm_up_s=0.05, measure_s=0.5)
    calls = 0

    async def call():
        nonlocal calls
        calls += 1
        await asyncio.sleep(0.001)

    asyncio.run(run_in_tasks([call] * 4, window))
    assert 0 < len(window.latencies_s) < calls
    assert window.duration_s >= 0.5
    assert all(latency_s >= 0.001 for latency_s in window.latencies_s)


def test_window_waits_for_a_response():
    window = Window(0.0, 0.01)
    asyncio.run(run_in_tasks([lambda: asyncio.sleep(0.2)], window))
    assert len(window.latencies_s) == 1
    assert window.duration_s >= 0.2


def test_callback_runs_when_the_window_opens_and_closes():
    edges = []
    window = Window(0.0, 0.01, on_edge=lambda: edges.append(1))
    asyncio.run(run_in_tasks([lambda: asyncio.sleep(0.001)], window))
    assert len(edges) == 2


def test_failing_task_stops_the_load():
    async def fail():
        raise ConnectionError("lost")

    with pytest.raises(ExceptionGroup) as raised:
        asyncio.run(run_in_tasks([fail], Window(60.0, 60.0)))
    assert raised.group_contains(ConnectionError, match="lost")


def test_threads_call_concurrently():
    barrier = threading.Barrier(4, timeout=10)
    threads = set()

    def call():
        if threading.get_ident() not in threads:
            barrier.wait()
            threads.add(threading.get_ident())
        time.sleep(0.001)

    window = Window(0.0, 0.5)
    run_in_threads([call] * 4, window)
    assert len(threads) == 4
    assert window.latencies_s


def test_error_in_a_thread_is_raised():
    def fail():
        raise ConnectionError("lost")

    with pytest.raises(ConnectionError, match="lost"):
        run_in_threads([fail], Window(0.0, 0.01))


def test_failover_time_is_the_longest_gap_after_the_loss():
    before = [1.0, 1.1, 5.0]
    assert silence_s([*before, 7.5, 7.6, 9.0], lost_s=5.0) == 2.5
    # A commit acknowledged just after the loss was already in flight.
    assert silence_s([*before, 5.01, 7.5], lost_s=5.005) == pytest.approx(2.49)
    # Time before the loss is not counted.
    assert silence_s([1.0, 5.0, 5.5], lost_s=4.8) == 0.5


@pytest.mark.parametrize("acknowledged_s", [[], [1.0, 2.0], [6.0, 7.0]])
def test_failover_time_needs_commits_before_and_after_the_loss(acknowledged_s):
    with pytest.raises(BenchmarkError, match="on both sides"):
        silence_s(acknowledged_s, lost_s=5.0)


def test_failover_guarantee_bounds_the_median_and_the_worst_case():
    assert meets_guarantee([0.2, 2.0, 4.0])
    assert not meets_guarantee([0.2, 2.1, 2.1])
    assert not meets_guarantee([0.2, 0.2, 4.1])


@pytest.mark.linux
def test_cpu_time_of_a_process_is_read_from_the_kernel():
    usage = processes.Usage([os.getpid()])
    usage.read()
    # Wait on both clocks: the kernel's counts in ticks and may run ahead.
    clocks = (time.process_time, lambda: processes.cpu_s([os.getpid()]))
    started_s = [clock() for clock in clocks]
    deadline_s = time.monotonic() + 10.0
    while min(clock() - start_s for clock, start_s in zip(clocks, started_s, strict=True)) < 0.03:
        assert time.monotonic() < deadline_s
        sum(range(10_000))
    usage.read()
    cpu_usage = usage.cpu_usage()
    assert cpu_usage.client_s >= 0.03
    assert cpu_usage.server_s >= 0.03
    assert 0.0 <= cpu_usage.background_cpu <= 1.1


@pytest.mark.linux
def test_missing_process_has_no_cpu_time():
    assert processes.cpu_s([2**22 + 1]) == 0.0


def test_etcd_messages_match_its_wire_format():
    assert wire.PutRequest(key=b"k", value=b"v").SerializeToString() == b"\x0a\x01k\x12\x01v"
    request = wire.RangeRequest(key=b"k", revision=7)
    assert request.SerializeToString() == b"\x0a\x01k\x20\x07"
    response = wire.RangeResponse.FromString(b"\x0a\x02\x18\x05\x12\x06\x0a\x01k\x2a\x01v\x18\x00")
    assert response.header.revision == 5
    assert response.kvs[0].value == b"v"
