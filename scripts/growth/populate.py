"""Populates a node's data directory with any number of events.

It uses the real consensus, journal and store, without the network and the RPC services. A simulated
clock advances one second per group and ends at the present.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from statehouse.testing import Node
from statehouse_cluster.consensus import Consensus
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.interfaces import Outcome
from statehouse_cluster.settings import Bounds, ClusterSettings
from statehouse_server.node.disk import NodeFiles

from scripts.growth import workload
from tests.helpers.waiting import eventually

_BATCHES_IN_FLIGHT = 8
_WAIT_S = 60.0


def grow(
    node: Node,
    events: int,
    *,
    group: int = 200,
    value_bytes: int = workload.VALUE_BYTES,
    writer: workload.Writer | None = None,
) -> float:
    """Bootstrap a single-node cluster and commit `events` events; return the seconds taken.

    Afterwards `node` can be started, and other nodes can join it.
    """
    node.directory.mkdir(parents=True, exist_ok=True)
    started_s = time.monotonic()
    settings = {
        "name": node.name,
        "peer_listen": node.peer_address,
        "client_address": node.client_address,
        "peers": {node.name: node.peer_address},
        "bounds": Bounds(entry_commands_max=group),
    }
    with _consensus(node.data, settings, seconds=events // group + 1) as in_process_node:
        in_process_node.write(events, group, writer or workload.Writer(value_bytes=value_bytes))
    return time.monotonic() - started_s


@contextmanager
def bootstrapped(directory: Path, bounds: Bounds) -> Iterator[InProcessNode]:
    """Yield an in-process single-node cluster."""
    with _consensus(
        directory / "data", {"name": "n1", "bounds": bounds}, seconds=3600
    ) as in_process_node:
        yield in_process_node


@contextmanager
def _consensus(data: Path, settings: dict[str, Any], *, seconds: int) -> Iterator[InProcessNode]:
    files = NodeFiles(data, settings["name"], now_us=_Clock(seconds).now_us)
    limiter = _InFlightLimiter()
    consensus = Consensus(
        ClusterSettings(directory=files.directory, **settings),
        files.store,
        deliver=limiter.release,
        on_status=lambda status: None,
        on_fatal=limiter.fail,
        report=lambda line: None,
    )
    consensus.start()
    try:
        eventually(lambda: consensus.status().ready, description="a leader")
        yield InProcessNode(consensus, limiter)
    finally:
        consensus.stop(transfer_leadership=False, timeout_s=_WAIT_S)
        files.close()


class InProcessNode:
    """A single node that accepts commits directly."""

    def __init__(self, consensus: Consensus, limiter: _InFlightLimiter) -> None:
        self._consensus = consensus
        self._limiter = limiter
        self._writer = workload.Writer()

    @property
    def journal(self) -> Journal:
        """The Raft log. Inspect it only while nothing is being written."""
        return self._consensus._require_components().journal

    def write(self, commits: int, batch_size: int, writer: workload.Writer | None = None) -> None:
        """Propose `commits` commits in batches of `batch_size` and wait until all are applied."""
        for written in range(0, commits, batch_size):
            count = min(batch_size, commits - written)
            self._limiter.acquire(count, batch_size * _BATCHES_IN_FLIGHT)
            self._consensus.propose_all([(c, None) for c in (writer or self._writer).group(count)])
        self._limiter.wait_until_empty()


class _Clock:
    """A simulated clock that reaches the present after `groups` readings."""

    def __init__(self, groups: int) -> None:
        self._us = time.time_ns() // 1000 - groups * 1_000_000

    def now_us(self) -> int:
        self._us += 1_000_000
        return self._us


class _InFlightLimiter:
    """Bounds the commits in flight. Any failure is raised in the waiting thread."""

    def __init__(self) -> None:
        self._in_flight = 0
        self._changed = threading.Condition()
        self._failure: BaseException | None = None

    def acquire(self, count: int, limit: int) -> None:
        with self._changed:
            self._wait(lambda: self._in_flight + count <= limit)
            self._in_flight += count

    def wait_until_empty(self) -> None:
        with self._changed:
            self._wait(lambda: self._in_flight == 0)

    def _wait(self, condition: Callable[[], bool]) -> None:
        is_met = self._changed.wait_for(lambda: condition() or self._failure is not None, _WAIT_S)
        if self._failure is not None:
            raise self._failure
        if not is_met:
            raise RuntimeError(f"{self._in_flight} commits did not complete in {_WAIT_S} s")

    def release(self, outcomes: list[Outcome]) -> None:
        errors = [outcome.error for outcome in outcomes if outcome.error is not None]
        with self._changed:
            self._in_flight -= len(outcomes)
            if errors:
                self._failure = errors[0]
            self._changed.notify()

    def fail(self, error: BaseException) -> None:
        with self._changed:
            self._failure = error
            self._changed.notify()
