"""Fills a node's data directory through the real Raft log and state machine, without the network.

A simulated clock advances one second per log entry, so that old idempotency records expire.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from statehouse.testing import LocalCluster
from statehouse.testing.local_cluster import LAYOUT
from statehouse_cluster.consensus import Consensus
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.interfaces import Outcome
from statehouse_cluster.settings import ClusterSettings
from statehouse_server.core.feature_levels import FEATURE_LEVEL
from statehouse_server.node.disk import NodeFiles

from scripts.bench.sections.capacity.dataset import BATCH_COMMITS, Dataset

_BATCHES_IN_FLIGHT = 4
_WAIT_S = 600.0
"""RocksDB stops writes while its compactions catch up."""
_POLL_S = 0.01


def fill(cluster: LocalCluster, dataset: Dataset, on_progress: Callable[[int], None]) -> None:
    """Create the first node of a one-node cluster, with `dataset` in it, and leave it stopped.

    `on_progress` receives the number of commits so far.
    """
    node = cluster.node(1)
    node.directory.mkdir(parents=True)
    layout = {"nodes": 1, "base_port": cluster.base_port}
    (cluster.directory / LAYOUT).write_text(json.dumps(layout))
    with in_process_node(
        node.data,
        history_s=dataset.commits // BATCH_COMMITS,
        name=node.name,
        peer_listen=node.peer_address,
        client_address=node.client_address,
        peers={node.name: node.peer_address},
    ) as writer:
        writer.write(dataset.batches(), on_progress)


@contextmanager
def in_process_node(data: Path, *, history_s: int, **settings: Any) -> Iterator[InProcessNode]:
    """Run a one-node cluster whose clock starts `history_s` ago. See `ClusterSettings`."""
    files = NodeFiles(data, settings["name"], now_us=_Clock(history_s).now_us)
    limiter = _InFlightLimiter()
    consensus = Consensus(
        ClusterSettings(directory=files.directory, level=FEATURE_LEVEL, **settings),
        files.store,
        deliver=limiter.release,
        on_status=lambda status: None,
        on_fatal=limiter.fail,
        report=lambda line: None,
    )
    consensus.start()
    try:
        deadline_s = time.monotonic() + _WAIT_S
        while not ((status := consensus.status()).ready and status.level == FEATURE_LEVEL):
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"the node did not become ready: {status}")
            time.sleep(_POLL_S)
        yield InProcessNode(consensus, limiter)
        files.store.merge_small_files()  # The daemon does this in the background.
    finally:
        consensus.stop(transfer_leadership=False, timeout_s=_WAIT_S)
        files.close()


class InProcessNode:
    """A single node that accepts commits directly."""

    def __init__(self, consensus: Consensus, limiter: _InFlightLimiter) -> None:
        self._consensus = consensus
        self._limiter = limiter

    @property
    def journal(self) -> Journal:
        """The Raft log. Inspect it only while nothing is being written."""
        return self._consensus._require_components().journal

    def write(
        self, batches: Iterable[list[bytes]], on_progress: Callable[[int], None] = lambda _: None
    ) -> None:
        """Propose batches of submissions, and wait until all are applied."""
        proposed = 0
        for batch in batches:
            self._limiter.acquire(len(batch), len(batch) * _BATCHES_IN_FLIGHT)
            self._consensus.propose_all([(submission, None) for submission in batch])
            proposed += len(batch)
            on_progress(proposed)
        self._limiter.wait_until_empty()


class _Clock:
    """Advances one second per reading, until it reaches the present."""

    def __init__(self, history_s: int) -> None:
        self._us = time.time_ns() // 1000 - history_s * 1_000_000

    def now_us(self) -> int:
        self._us = min(self._us + 1_000_000, time.time_ns() // 1000)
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
