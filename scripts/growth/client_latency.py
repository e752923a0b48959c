"""Median end-to-end latencies of a single SDK client, by store size."""

import random
import time
from collections.abc import Callable
from statistics import median
from typing import NamedTuple

from scripts.growth.costs import agent_with
from scripts.growth.workload import Writer
from statehouse import Statehouse

_CALLS = 400
_REPLAYED_EVENTS = 2000


class Latencies(NamedTuple):
    """Microseconds per commit, get, as-of get and replayed event."""

    commit_us: float
    get_us: float
    get_at_us: float
    replay_us: float


def measure(address: str) -> Latencies:
    """Measure the node at `address`, whose store was populated by scripts.growth."""
    with Statehouse(address, namespace="default", timeout=30) as client:
        writer, rng = Writer(seed=4), random.Random(4)
        newest = client.cluster.status().commit_ts

        def commit() -> None:
            tx = client.begin_transaction()
            tx.write(*writer.random_key(), {"value": rng.random()})
            tx.commit()

        agent_id = agent_with(newest, _REPLAYED_EVENTS)
        return Latencies(
            _median_us(commit),
            _median_us(lambda: client.get_state(*writer.random_key())),
            _median_us(lambda: client.get_state(*writer.random_key(), at=rng.randrange(1, newest))),
            _replay_us(lambda: sum(1 for _ in client.replay(agent_id))),
        )


def _median_us(call: Callable[[], object]) -> float:
    spent_s = []
    for _ in range(_CALLS):
        started_s = time.perf_counter()
        call()
        spent_s.append(time.perf_counter() - started_s)
    return median(spent_s) * 1e6


def _replay_us(replay: Callable[[], int]) -> float:
    spent_s = []
    for _ in range(5):
        started_s = time.perf_counter()
        events = replay()
        spent_s.append((time.perf_counter() - started_s) / events)
    return median(spent_s) * 1e6
