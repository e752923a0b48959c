"""Clusters whose first node has a large store, which other nodes join by snapshot."""

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from statehouse.testing import LocalCluster

from scripts.growth.populate import grow
from scripts.growth.processes import tree_bytes
from scripts.growth.startup import start
from scripts.growth.workload import VALUE_BYTES
from statehouse import Statehouse

_PROBE_INTERVAL_S = 0.02


class Join(NamedTuple):
    """The size and duration of a new member's snapshot, and its effect on the leader."""

    megabytes: float
    seconds: float
    silence_s: float
    """The longest read latency on the leader during the transfer."""
    terms: int
    """Elections during the transfer; should be 0."""

    @property
    def megabytes_per_second(self) -> float:
        return self.megabytes / self.seconds


def populated(
    directory: Path, events: int, value_bytes: int = VALUE_BYTES, **options: Any
) -> LocalCluster:
    """Return a stopped single-node cluster with `events` events, reusing an existing store.

    `options` are passed to `grow`.
    """
    cluster = LocalCluster(directory, nodes=1, base_port=0)
    marker = directory / "grown.json"
    if not marker.exists():
        directory.mkdir(parents=True, exist_ok=True)
        layout = {"nodes": 1, "base_port": cluster.base_port}
        (directory / "cluster.json").write_text(json.dumps(layout))
        grow(cluster.node(1), events, value_bytes=value_bytes, **options)
        marker.write_text(json.dumps({"events": events}))
    elif json.loads(marker.read_text())["events"] != events:
        raise ValueError(f"{directory} holds a store of another size; choose another directory")
    return cluster


@contextmanager
def running(cluster: LocalCluster) -> Iterator[LocalCluster]:
    """Start the cluster's first node; on exit, stop it and every node that joined."""
    start(cluster)
    try:
        cluster.wait(lambda reports: reports[0].serving)
        yield cluster
    finally:
        cluster.stop()


def join(cluster: LocalCluster, number: int) -> Join:
    """Adds a node to a running cluster."""
    address = cluster.join(number)
    with Statehouse(cluster.node(1).client_address, timeout=30) as client:
        before = client.cluster.status().term
        probe = _LatencyProbe(client)
        probe.start()
        started_s, snapshot_s = time.monotonic(), 0.0
        total_bytes = 0
        for step in client.cluster.add_member(address):
            total_bytes = max(total_bytes, step.bytes_total)
            if step.phase == "snapshot":
                snapshot_s = time.monotonic() - started_s
        silence_s = probe.stop()
        terms = client.cluster.status().term - before
    total_bytes = total_bytes or tree_bytes(cluster.node(number).data / "state")
    return Join(total_bytes / 1e6, snapshot_s, silence_s, terms)


class _LatencyProbe(threading.Thread):
    """Reads from a node continuously and records the highest latency."""

    def __init__(self, client: Statehouse) -> None:
        super().__init__(name="probe")
        self._client = client
        self._stopped = threading.Event()
        self._longest_s = 0.0

    def run(self) -> None:
        while not self._stopped.wait(_PROBE_INTERVAL_S):
            started_s = time.monotonic()
            self._client.get_state("probe", "nothing")
            self._longest_s = max(self._longest_s, time.monotonic() - started_s)

    def stop(self) -> float:
        self._stopped.set()
        self.join(60)
        return self._longest_s
