"""Measures how a full replay or a backup affects another client's commit throughput.

Each client is a separate process. Rounds alternate between running with and without the replay.
"""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from statehouse.testing import LocalCluster

from scripts.growth.processes import cpu_s
from tests.helpers.waiting import eventually


class ReplayImpact(NamedTuple):
    """Commits per second without and with a concurrent replay, and replayed events per second."""

    baseline: float
    concurrent: float
    silence_ms: float
    """The longest gap between commits during the replay."""
    events: float


class LoadResult(NamedTuple):
    """Throughput and latency of a load, and CPU time per commit on the leader and followers."""

    commits_per_second: float
    latency_ms: float
    silence_ms: float
    leader_us: float
    follower_us: float


def load(cluster: LocalCluster, callers: int, seconds: float) -> LoadResult:
    """Commit to the leader from `callers` concurrent callers."""
    leader = _leader(cluster)
    pids = {node.number: node.pid() for node in cluster.nodes}
    before = {number: cpu_s(pid) for number, pid in pids.items() if pid}
    command = ["scripts.growth.load", cluster.node(leader).client_address]
    command += ["--callers", str(callers), "--seconds", str(seconds)]
    result = json.loads(subprocess.check_output([sys.executable, "-m", *command]))
    cpu_used_s = {number: cpu_s(pids[number]) - before[number] for number in before}
    leader_s = cpu_used_s.pop(leader)
    return LoadResult(
        result["commits"] / result["seconds"],
        result["latency_ms"],
        result["silence_ms"],
        leader_s / result["commits"] * 1e6,
        max(cpu_used_s.values(), default=0.0) / result["commits"] * 1e6,
    )


def measure(cluster: LocalCluster, *, callers: int, seconds: float, rounds: int) -> ReplayImpact:
    """Measure a commit load while the leader serves full replays."""
    leader = _leader(cluster)
    baseline, concurrent, silences, events = [], [], [], []
    for _ in range(rounds):
        baseline.append(load(cluster, callers, seconds).commits_per_second)
        with _replaying(cluster.node(leader).client_address) as replayed:
            result = load(cluster, callers, seconds)
        concurrent.append(result.commits_per_second)
        silences.append(result.silence_ms)
        events.append(replayed[0])
    return ReplayImpact(median(baseline), median(concurrent), max(silences), median(events))


class BackupImpact(NamedTuple):
    """Commits per second without and with a concurrent backup, and its size and duration."""

    baseline: float
    concurrent: float
    silence_ms: float
    """The longest gap between commits during the backup."""
    megabytes: float
    seconds: float


def back_up(cluster: LocalCluster, file: Path, callers: int) -> BackupImpact:
    """Measure a commit load repeatedly while `statehousectl backup` runs."""
    baseline = load(cluster, callers, 5.0).commits_per_second
    url = cluster.node(_leader(cluster)).client_address
    started_s = time.monotonic()
    command = [sys.executable, "-m", "statehouse.cli", "--url", url, "backup", str(file)]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    loads = []
    while process.poll() is None:
        loads.append(load(cluster, callers, 2.0))
        seconds = time.monotonic() - started_s
    if process.returncode:
        raise RuntimeError("the backup failed; see its error above")
    size_bytes = file.stat().st_size
    file.unlink()
    baseline = (baseline + load(cluster, callers, 5.0).commits_per_second) / 2
    concurrent = median(run.commits_per_second for run in loads)
    silence_ms = max(run.silence_ms for run in loads)
    return BackupImpact(baseline, concurrent, silence_ms, size_bytes / 1e6, seconds)


def _leader(cluster: LocalCluster) -> int:
    return eventually(cluster.leader, description=f"a leader in {cluster.directory}")


@contextmanager
def _replaying(address: str) -> Iterator[list[float]]:
    """Replay in a loop in a subprocess; on exit, append its events per second to the list."""
    command = [sys.executable, "-m", "scripts.growth.replayer", address]
    replayed: list[float] = []
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        if process.stdout is None or process.stdout.readline() != "replaying\n":
            raise RuntimeError("the replay did not start; see its error above")
        yield replayed
    finally:
        output, _ = process.communicate("", timeout=60)
        replayed.append(float(output))
