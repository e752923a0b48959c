"""Measures how trimming affects commit throughput and how much disk space it reclaims."""

import time
from statistics import median
from typing import NamedTuple

from statehouse.testing import LocalCluster

from scripts.growth.interference import load
from scripts.growth.processes import tree_bytes
from scripts.growth.workload import Writer, agent_name
from statehouse import Statehouse
from tests.helpers.waiting import eventually

_AGENT = agent_name(0)
_WAIT_S = 600.0
_RECLAIMED = b"Disk space was given back"


class Heartbeats(Writer):
    """Overwrites a single key repeatedly."""

    def group(self, count: int) -> list[bytes]:
        return [self._submission(_AGENT, 0.0) for _ in range(count)]


class TrimImpact(NamedTuple):
    """Commits per second without and with concurrent trimming, and what was trimmed."""

    baseline: float
    concurrent: float
    silence_ms: float
    """The longest gap between commits during trimming."""
    events: float
    """Events trimmed per second under load."""
    seconds: float
    """Time to trim the remainder and reclaim its disk space."""
    megabytes_before: float
    """The size of the state directory."""
    megabytes_after: float
    """Includes what the load has written."""


def measure(cluster: LocalCluster, *, callers: int, seconds: float, rounds: int) -> TrimImpact:
    """Alternate between load alone and load with trimming, then finish trimming without load."""
    state = cluster.node(1).data / "state"
    size_bytes = tree_bytes(state)
    baseline, concurrent, silences = [], [], []
    with cluster.client(timeout=60) as client:
        for _ in range(rounds):
            baseline.append(load(cluster, callers, seconds).commits_per_second)
            client.set_retention(agents=_AGENT, versions=1)
            result = load(cluster, callers, seconds)
            client.delete_retention(agents=_AGENT)
            concurrent.append(result.commits_per_second)
            silences.append(result.silence_ms)
        events = _trimmed(client) / rounds / seconds
        log = cluster.node(1).log
        count, started_s = log.read_bytes().count(_RECLAIMED), time.monotonic()
        client.set_retention(agents=_AGENT, versions=1)
        eventually(
            lambda: log.read_bytes().count(_RECLAIMED) > count,
            timeout_s=_WAIT_S,
            description="disk space to be reclaimed",
        )
    duration_s = time.monotonic() - started_s
    measurements = max(silences), events, duration_s, size_bytes / 1e6, tree_bytes(state) / 1e6
    return TrimImpact(median(baseline), median(concurrent), *measurements)


def _trimmed(client: Statehouse) -> int:
    *_, last = client.verify()
    return last.trimmed
