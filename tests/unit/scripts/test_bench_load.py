"""The benchmark's load generators and measurements."""

import asyncio
import os
import socket
import subprocess
import sys
import time

import pytest

from scripts.bench.clients import etcd_wire as wire
from scripts.bench.errors import BenchmarkError
from scripts.bench.loads import generators
from scripts.bench.loads.generators import Window, closed_loop, open_loop
from scripts.bench.machine import cpu_clock
from scripts.bench.sections.failover import check_guarantee
from scripts.bench.servers import network
from scripts.bench.timing import percentile


class Clock:
    """Replaces the generators' clock. Tests advance it manually."""

    now_s = 0.0

    def monotonic(self):
        return self.now_s


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(generators, "time", clock)
    return clock


def test_closed_loop_counts_only_calls_that_end_in_the_window(clock):
    durations_s = iter([1, 2, 3, 4, 5])

    async def call():
        clock.now_s += next(durations_s)

    assert asyncio.run(closed_loop([call], Window(2, 7))) == [2, 3]
    assert asyncio.run(closed_loop([call], Window(10, 11))) == [5], "unless none does"


def test_open_loop_charges_a_stall_to_every_call_that_it_delays(clock):
    clock.now_s = 10  # The process stalled until after the window.

    async def call():
        pass

    assert asyncio.run(open_loop(call, Window(0, 6), interval_s=2, phase=0.5)) == [9, 7, 5]


def test_a_failed_call_fails_the_load(clock):
    async def fail():
        raise ConnectionError

    with pytest.raises(ConnectionError):
        asyncio.run(closed_loop([fail], Window(0, 1)))
    with pytest.RaisesGroup(ConnectionError):
        asyncio.run(open_loop(fail, Window(0, 1), interval_s=1))


def test_percentiles_are_nearest_rank():
    values = list(range(200, 0, -1))
    assert [percentile(values, fraction) for fraction in (0.5, 0.99, 1)] == [100, 198, 200]
    with pytest.raises(BenchmarkError, match="no call completed"):
        percentile([], 0.5)


@pytest.mark.parametrize("failovers_s", [[0.2, 2.1, 2.1], [0.2, 0.2, 4.1]])
def test_failover_guarantee_bounds_the_median_and_the_worst_case(failovers_s):
    check_guarantee([0.2, 2.0, 4.0])
    with pytest.raises(BenchmarkError, match="G8"):
        check_guarantee(failovers_s)


def test_cpu_clock_includes_the_time_of_the_process():
    used_s = time.process_time()
    # Other systems than Linux may report user and system time in ticks of 10 ms.
    tolerance_s = 0.0 if sys.platform == "linux" else 0.03
    assert cpu_clock([os.getpid()])() > used_s - tolerance_s


def test_cpu_clock_keeps_the_time_of_a_process_that_has_ended():
    command = [sys.executable, "-c", "print(sum(range(10**6)), flush=True); input()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        clock = cpu_clock([child.pid])
        used_s = clock()
        child.communicate(b"\n")
    assert clock() == used_s > 0


def test_etcd_messages_match_its_wire_format():
    assert wire.PutRequest(key=b"k", value=b"v").SerializeToString() == b"\x0a\x01k\x12\x01v"
    request = wire.RangeRequest(key=b"k", revision=7)
    assert request.SerializeToString() == b"\x0a\x01k\x20\x07"
    response = wire.RangeResponse.FromString(b"\x0a\x02\x18\x05\x12\x06\x0a\x01k\x2a\x01v\x18\x00")
    assert response.header.revision == 5
    assert response.kvs[0].value == b"v"


@pytest.mark.linux
def test_the_proxy_delivers_everything_in_order_and_then_the_end():
    data = os.urandom(100_000)
    with socket.create_server((network.HOST, 0)) as listener:
        port = listener.getsockname()[1]
        with network.proxy([port]):
            with socket.create_connection((network.DISTANT_HOST, port)) as client:
                client.sendall(data)
            with listener.accept()[0] as server, server.makefile("rb") as received:
                assert received.read() == data


@pytest.mark.linux
def test_the_proxy_waits_for_at_least_its_round_trip():
    assert network.round_trip_ms() >= network.ROUND_TRIP_MS
