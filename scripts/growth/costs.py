"""CPU time of commits, reads and replays inside a node, by store size.

The store is called directly, without gRPC, because only the store's cost can depend on the size of
the history. Each value is the minimum over several rounds, since noise only adds time.
"""

import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core.model import Committed
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.views import StateView

from scripts.growth.workload import AGENTS, NAMESPACE, Writer, agent_name

_ROUNDS = 7
_READS_PER_ROUND = 1000
_COMMITS_PER_ROUND = 2000
_REPLAYED_EVENTS = 2000


class Costs(NamedTuple):
    """CPU microseconds per applied commit, get, as-of get and replayed event."""

    commit_us: float
    get_us: float
    get_at_us: float
    replay_us: float


def measure(state: Path, scratch: Path, *, group: int = 200) -> Costs:
    """Measure the closed store at `state` without changing it; `scratch` must not exist."""
    store = StateStore(state, now_us=lambda: 0)
    try:
        with store.view() as view:
            get_us = _reads(view, lambda top: None)
            get_at_us = _reads(view, lambda top: random.Random(top).randrange(1, view.commit_ts))
            replay_us = _replay(view)
        scratch.mkdir(parents=True)
        store.checkpoint(scratch / "copy")
    finally:
        store.close()
    return Costs(_commits(scratch, group), get_us, get_at_us, replay_us)


def _reads(view: StateView, at: Callable[[int], int | None]) -> float:
    writer = Writer(seed=2)
    best = float("inf")
    for round_number in range(_ROUNDS):
        keys = [writer.random_key() for _ in range(_READS_PER_ROUND)]
        points = [
            at(round_number * _READS_PER_ROUND + number) for number in range(_READS_PER_ROUND)
        ]
        started = time.thread_time()
        for (agent_id, key), at_ts in zip(keys, points, strict=True):
            view.get(NAMESPACE, agent_id, key, at_ts)
        best = min(best, time.thread_time() - started)
    return best / _READS_PER_ROUND * 1e6


def _replay(view: StateView) -> float:
    agent_id = agent_with(view.commit_ts, _REPLAYED_EVENTS)
    best = float("inf")
    for _ in range(_ROUNDS):
        started = time.thread_time()
        count = sum(1 for _ in view.events(NAMESPACE, agent_id))
        best = min(best, (time.thread_time() - started) / count)
    return best * 1e6


def agent_with(events: int, own_events: int) -> str:
    """Return an agent that wrote about `own_events` of a store's events."""
    shares = sum(1 / rank for rank in range(1, AGENTS + 1))
    return agent_name(min(AGENTS - 1, int(events / shares / own_events)))


def _commits(scratch: Path, group: int) -> float:
    store = StateStore(scratch / "store", now_us=lambda: 0)
    store.install(scratch / "copy")
    writer = Writer(seed=3, born_at=store.head.commit_ts)
    best = float("inf")
    try:
        for _ in range(_ROUNDS):
            spent_s = 0.0
            for _ in range(_COMMITS_PER_ROUND // group):
                payload = store.build_payload(writer.group(group))
                at = Position(store.position().index + 1, store.position().term)
                started = time.thread_time()
                (results,) = store.apply([Entry(*at, payload)], at, None)
                spent_s += time.thread_time() - started
                if not all(isinstance(result, Committed) for result in results):
                    raise RuntimeError(f"a commit was rejected: {results[0]}")
            best = min(best, spent_s)
    finally:
        store.close()
    return best / _COMMITS_PER_ROUND * 1e6
