"""Crash points of a leader or follower in a three-node cluster, which must stay available."""

import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from statehouse.testing import LocalCluster

from tests.crashpoints.points import Point, SeriesResult, kill_options
from tests.crashpoints.workload import Workload, check_disk
from tests.helpers.waiting import eventually

TRANSACTIONS = 30
COMMIT_TIMEOUT_S = 8.0
SERVING_TIMEOUT_S = 60.0

SERVING_CALLS = {"fdatasync": 12, "pwrite64": 12, "write": 30, "sendmsg": 20}
"""The calls that a serving node makes, with a lower bound on their count per workload run."""


def crash_one_of_three(directory: Path, points: Sequence[Point]) -> SeriesResult:
    """Crash the leader and a follower alternately, and check the history at the end."""
    results = SeriesResult()
    cluster = LocalCluster(directory / "three", nodes=3, base_port=0)
    workload = Workload(COMMIT_TIMEOUT_S)
    cluster.start()
    try:
        for index, point in enumerate(points):
            _crash(cluster, workload, point, results, at_leader=index % 2 == 0)
        results.violations += _check_nodes(cluster, workload)
    finally:
        cluster.stop()
    last_commit_ts = max(getattr(operation, "commit_ts", 0) for operation in workload.history)
    for node in cluster.nodes:
        results.violations += [
            f"{node.name}: {violation}" for violation in check_disk(node.data, last_commit_ts)
        ]
    return results


def _crash(
    cluster: LocalCluster,
    workload: Workload,
    point: Point,
    results: SeriesResult,
    *,
    at_leader: bool,
) -> None:
    leader = eventually(cluster.leader, timeout_s=SERVING_TIMEOUT_S, description="a leader") or 0
    number = leader if at_leader else leader % cluster.size + 1
    node = cluster.node(number)
    tracer = _attach(node.pid(), point)
    workload.run(cluster.endpoints, TRANSACTIONS, lambda: node.pid() is not None)
    description = f"{point} of {'the leader' if at_leader else 'a follower'}"
    if node.pid() is None:
        results.hit.append(description)
    else:
        results.missed.append(description)
        cluster.kill(number)
    tracer.wait()
    started_s = time.monotonic()
    # The remaining two nodes must keep committing.
    workload.run(cluster.endpoints, 3, lambda: True)
    cluster.spawn(number)
    cluster.wait(
        lambda reports: all(report.serving for report in reports), timeout=SERVING_TIMEOUT_S
    )
    results.reopened_s.append(time.monotonic() - started_s)


def _check_nodes(cluster: LocalCluster, workload: Workload) -> list[str]:
    """Wait for the nodes to converge, then check each node's event log."""

    def heads() -> set[object]:
        statuses = [report.status for report in cluster.reports()]
        return {
            None if status is None else (status.commit_ts, status.chain_head) for status in statuses
        }

    eventually(
        lambda: len(heads()) == 1 and None not in heads(),
        timeout_s=SERVING_TIMEOUT_S,
        description="one chain head on all nodes",
    )
    return [
        f"{node.name}: {violation}"
        for node in cluster.nodes
        for violation in workload.evaluate(node.client_address)
    ]


def _attach(pid: int | None, point: Point) -> subprocess.Popen[bytes]:
    """Attach strace to a running node and wait until every thread is traced."""
    if pid is None:
        raise RuntimeError("the node that should be killed is not running")
    tracer = subprocess.Popen(
        ["strace", "-f", "-qq", *kill_options(point), "-p", str(pid)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    eventually(lambda: _is_traced(pid) or tracer.poll() is not None, description="strace to attach")
    return tracer


def _is_traced(pid: int) -> bool:
    try:
        threads = [
            path.read_text().splitlines() for path in Path(f"/proc/{pid}/task").glob("*/status")
        ]
    except (FileNotFoundError, ProcessLookupError):
        return True
    return all("TracerPid:\t0" not in lines for lines in threads)
