"""The recent rates of each client."""

import time

import pytest
from statehouse_server.node.monitoring.load import Load


def test_rates_follow_the_recent_calls():
    load, start_s = Load(), time.monotonic()
    for tenth in range(1000):
        load.count("reader", False, start_s + tenth / 10)
        if tenth < 500:
            load.count("stopped", True, start_s + tenth / 10)
        if tenth % 5 == 0:
            load.count("writer", True, start_s + tenth / 10)
    assert load.rates(start_s + 100) == {
        "reader": (pytest.approx(10, rel=0.05), 0),
        "writer": (0, pytest.approx(2, rel=0.05)),
    }
    assert load.rates(start_s + 131) == {}


def test_a_node_that_has_just_started_does_not_understate_the_rates():
    load, start_s = Load(), time.monotonic()
    for _ in range(100):
        load.count("reader", False, start_s)
    assert load.rates(start_s + 10)["reader"][0] == pytest.approx(10, rel=0.2)


def test_memory_is_bounded_and_a_busy_client_keeps_its_name():
    load, start_s = Load(), time.monotonic()
    for number in range(50_000):
        load.count(f"host-{number}", False, start_s + number / 1000)
        if number % 10 == 0:
            load.count("busy", False, start_s + number / 1000)
    rates = load.rates(start_s + 50)
    assert len(rates) <= 2001
    assert rates["busy"][0] == pytest.approx(100, rel=0.05)
    assert sum(reads for reads, _ in rates.values()) == pytest.approx(1100, rel=0.05)
