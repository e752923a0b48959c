"""Measures failover time: how long no commit is acknowledged after the leader is lost.

A client process commits continuously and records when each commit is acknowledged. The leader
either dies (SIGKILL: its connections close) or hangs (SIGSTOP: they stay open, as when its host is
lost). Both processes use the same monotonic clock.
"""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median

from scripts.bench.errors import BenchmarkError
from scripts.bench.servers.interface import Replicated

ROOT = Path(__file__).resolve().parents[2]
BEFORE_S = 1.0
END_TIMEOUT_S = 60.0
MEDIAN_S_MAX, WORST_S_MAX = 2.0, 4.0
"""Guarantee G8: the failover time of Statehouse after its leader dies."""


@dataclass(frozen=True, slots=True)
class Loss:
    """A failure mode of the leader, and how long the client keeps running afterwards."""

    signal: int
    after_s: float


LOSSES = {"dies": Loss(signal.SIGKILL, 5.0), "hangs": Loss(signal.SIGSTOP, 8.0)}


def measure(system: str, server: Replicated, loss: Loss, times: int) -> list[float]:
    """Return the seconds without commits for each of `times` failovers of a running cluster."""
    return [_measure_once(system, server, loss) for _ in range(times)]


def meets_guarantee(failovers_s: Sequence[float]) -> bool:
    return median(failovers_s) <= MEDIAN_S_MAX and max(failovers_s) <= WORST_S_MAX


def _measure_once(system: str, server: Replicated, loss: Loss) -> float:
    with subprocess.Popen(
        [sys.executable, "-m", "scripts.bench.failover_client", system, server.addresses],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    ) as client:
        try:
            # The client prints a line after its first acknowledged commit.
            if client.stdout is None or not client.stdout.readline():
                raise BenchmarkError(f"{system}: the client exited before its first commit")
            time.sleep(BEFORE_S)
            lost_s = time.monotonic()
            number = server.lose_leader(loss.signal)
            time.sleep(loss.after_s)
            output, _ = client.communicate("", timeout=END_TIMEOUT_S)
        finally:
            client.kill()
    server.revive(number)
    return silence_s(json.loads(output), lost_s)


def silence_s(acknowledged_s: Sequence[float], lost_s: float) -> float:
    """Return the longest gap between acknowledgements after the loss; raise BenchmarkError."""
    ordered = sorted(acknowledged_s)
    if not ordered or ordered[0] >= lost_s or ordered[-1] <= lost_s:
        raise BenchmarkError("no commit was acknowledged on both sides of the loss")
    return max(
        later - max(earlier, lost_s) for earlier, later in pairwise(ordered) if later > lost_s
    )
