"""What trimming heartbeats does to the commits of others, and how small it leaves the state."""

from __future__ import annotations

import time
from statistics import median
from typing import TYPE_CHECKING, NamedTuple

from scripts.growth.beside import load
from scripts.growth.processes import tree_bytes
from scripts.growth.writing import Writer, agent_name
from tests.helpers.waiting import eventually

if TYPE_CHECKING:
    from statehouse.testing import LocalCluster

    from statehouse import Statehouse

_AGENT = agent_name(0)
_WAIT_S = 600.0
_GIVEN_BACK = b"Disk space was given back"


class Heartbeats(Writer):
    """Writes one key again and again."""

    def group(self, count: int) -> list[bytes]:
        return [self._submission(_AGENT, 0.0) for _ in range(count)]


class Trimmed(NamedTuple):
    """Commits a second of one load without and with trimming, and what trimming did."""

    alone: float
    beside: float
    silence_ms: float
    """The longest time without any commit, beside trimming."""
    events: float
    """Trimmed a second, beside the load."""
    seconds: float
    """Until the rest was gone, too, and its space given back."""
    megabytes_before: float
    """Of the node's state."""
    megabytes_after: float
    """With what the load has written."""


def measure(cluster: LocalCluster, *, callers: int, seconds: float, rounds: int) -> Trimmed:
    """A load beside trimming, turn by turn; then trimming alone."""
    state = cluster.node(1).data / "state"
    size_bytes = tree_bytes(state)
    alone, beside, silences = [], [], []
    with cluster.client(timeout=60) as client:
        for _ in range(rounds):
            alone.append(load(cluster, callers, seconds).commits_a_second)
            client.set_retention(agents=_AGENT, versions=1)
            told = load(cluster, callers, seconds)
            client.delete_retention(agents=_AGENT)
            beside.append(told.commits_a_second)
            silences.append(told.silence_ms)
        events = _trimmed(client) / rounds / seconds
        log = cluster.node(1).log
        count, began = log.read_bytes().count(_GIVEN_BACK), time.monotonic()
        client.set_retention(agents=_AGENT, versions=1)
        eventually(
            lambda: log.read_bytes().count(_GIVEN_BACK) > count,
            timeout_s=_WAIT_S,
            what="disk space that is given back",
        )
    took_s = time.monotonic() - began
    figures = max(silences), events, took_s, size_bytes / 1e6, tree_bytes(state) / 1e6
    return Trimmed(median(alone), median(beside), *figures)


def _trimmed(client: Statehouse) -> int:
    *_, last = client.verify()
    return last.trimmed
